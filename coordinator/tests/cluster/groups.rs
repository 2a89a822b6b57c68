//! Tests registrations with layer groups. Nodes crash, lie or lack memory, and the proof must
//! always equal the single-process proof.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use crate::fixture::{Fixture, Intercepted, SECURITY, prove_locally};
use crate::leadership::state_with_roles;
use crate::loopback::{Outcome, RunningNode, TIMEOUT, node, prove_on, wait_for_nodes};
use obelysk_coordinator::consensus::Role;
use obelysk_coordinator::{Handle, Progress};
use obelysk_model::IntegerModel;
use obelysk_model::infer::generate_batch;
use obelysk_net::engine::{CheckError, Checker as _, Engine, Piece, WorkKind, WorkRequest};
use obelysk_node::{CacheLimits, ProverEngine, SuiteEngine};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{HashSuite, Poseidon252};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_runtime::machine::MemoryBudget;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::registration::register_groups;
use obelysk_test_models::toy::{self, DecoderToy, Int16Toy, SMALL, Shape};

/// An encoder of two groups. Its head accepts any state, so a false one stays provable.
static ENCODER: LazyLock<Fixture> = LazyLock::new(|| encoder::<NodeSuite>(SECURITY));

/// An int16 decoder of two groups, whose text is proved as 64 + 4 of its states' 128 rows.
static SHORT_TEXT: LazyLock<Fixture> = LazyLock::new(|| {
    fixture::<NodeSuite>(&toy::int16(&Int16Toy::default()), &[2, 2], SECURITY, 65)
});

fn encoder<S: HashSuite>(security: SecurityParams) -> Fixture {
    let shape = Shape {
        layers: 1,
        row_log: 10,
        ..SMALL
    };
    fixture::<S>(&toy::model_with_shape(5, shape), &[1, 2], security, 3)
}

/// Registers a model with groups of these sizes, and proves a text in one process.
pub fn fixture<S: HashSuite>(
    model: &IntegerModel,
    sizes: &[usize],
    security: SecurityParams,
    tokens: u32,
) -> Fixture {
    let dir = tempfile::tempdir().expect("folder");
    model.save(dir.path(), None).expect("saved");
    let groups = Groups::from_sizes(sizes.iter().copied()).expect("valid");
    let registered = register_groups::<S, _>(
        &NodeBackend::default(),
        model,
        &groups,
        security,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    std::fs::write(
        dir.path().join("registered.obr"),
        registered.expect("registered").write(),
    )
    .expect("written");
    let folder = ModelFolder::open::<S>(dir.path()).expect("opens");
    let mut ids: Vec<u32> = (1..=tokens).map(|i| i % 7).collect();
    let mut sequences = Vec::new();
    if model.descriptor.generates() {
        let completions = generate_batch(&model.descriptor, &model.weights, &[&ids], 2, &[]);
        ids.extend(completions.expect("generated").concat());
        sequences.push(Sequence::greedy(tokens, 2));
    }
    let spec = JobSpec::new(folder.id, Mode::Aggregated as u8, ids, sequences);
    Fixture {
        local_proof: prove_locally::<S>(&folder, &spec, Mode::Aggregated),
        folder,
        spec,
        _dir: dir,
    }
}

fn intercepted(
    intercept: impl Fn(&SuiteEngine, &WorkRequest, &[Vec<u8>]) -> Outcome + Send + Sync + 'static,
) -> Arc<dyn Engine> {
    let honest = ENCODER.engine();
    Arc::new(Intercepted { honest, intercept })
}

fn counting_engine(fixture: &Fixture) -> Arc<ProverEngine<NodeSuite, NodeBackend>> {
    Arc::new(ProverEngine::new(
        NodeBackend::default(),
        [fixture.folder.clone()],
    ))
}

/// Starts nodes one by one, so that the node named `n{i}` gets group `i`.
pub async fn join_in_order(handle: &Handle, engines: Vec<Arc<dyn Engine>>) -> Vec<RunningNode> {
    let mut nodes = Vec::new();
    for engine in engines {
        nodes.push(node(handle, &format!("n{}", nodes.len()), engine));
        wait_for_nodes(handle, nodes.len()).await;
    }
    nodes
}

async fn prove_with(fixture: &Fixture, engines: Vec<Arc<dyn Engine>>) -> Vec<Progress> {
    let handle = fixture.start().await;
    let _nodes = join_in_order(&handle, engines).await;
    let events = fixture.assert_matches_local_proof(&handle).await;
    handle.shutdown().await;
    events
}

async fn assert_two_nodes_prove(fixture: &Fixture) {
    let events = prove_with(
        fixture,
        vec![Arc::new(fixture.engine()), Arc::new(fixture.engine())],
    )
    .await;
    assert!(
        events.iter().all(|event| event.text.is_empty()),
        "{events:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn every_mode_gives_the_bytes_of_one_process_and_commits_each_group_once() {
    let handle = ENCODER.start().await;
    let engine = counting_engine(&ENCODER);
    let _nodes = join_in_order(&handle, vec![engine.clone()]).await;
    for mode in [Mode::Sequential, Mode::Forked, Mode::Aggregated] {
        let spec = JobSpec {
            mode: mode as u8,
            ..ENCODER.spec.clone()
        };
        let (result, _) = prove_on(&handle, spec.encode(), spec.model).await;
        let local_proof = prove_locally::<NodeSuite>(&ENCODER.folder, &spec, mode);
        assert!(result.expect("proved").proof == local_proof, "{mode:?}");
    }
    assert_eq!(engine.commit_count(), 3 * 2);
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_kinds_of_decoder_are_proved() {
    let merged = toy::int16(&Int16Toy::default());
    assert_two_nodes_prove(&fixture::<NodeSuite>(&merged, &[1, 2, 1], SECURITY, 65)).await;
    let int8 = toy::decoder(&DecoderToy {
        layers: 1,
        ..DecoderToy::default()
    });
    assert_two_nodes_prove(&fixture::<NodeSuite>(&int8, &[2, 1], SECURITY, 3)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: Poseidon hashes slowly"]
async fn groups_open_the_function_tables_of_poseidon() {
    assert_two_nodes_prove(&encoder::<Poseidon252>(SECURITY)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves 4,200 tokens twice"]
async fn the_passes_of_a_long_text_stay_in_their_group() {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        group: 1,
        positions: 8192,
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(decoder) = &mut model.descriptor {
        decoder.row_log = 16;
        decoder.layers[0].window = 64;
    }
    let fixture = fixture::<NodeSuite>(&model, &[1, 1, 1], SecurityParams::standard(2), 4200);
    assert!(
        fixture
            .folder
            .registered
            .segments(&fixture.spec.input())
            .passes()
            > 1
    );
    assert_two_nodes_prove(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_told_that_a_node_is_left_over() {
    let engines = (0..3).map(|_| ENCODER.engine().into_shared());
    let events = prove_with(&ENCODER, engines.collect()).await;
    let text = &events[0].text;
    assert!(
        text.contains("2 of the 3 nodes") && text.contains("--groups"),
        "{events:?}"
    );
}

/// Gives one group to a liar, and the other to an honest node. Only the liar may be quarantined,
/// and for `reason`. Returns the number of the honest node's commitments.
async fn assert_liar_is_named(group: usize, liar: Arc<dyn Engine>, reason: &str) -> u64 {
    let honest = counting_engine(&ENCODER);
    let mut engines: Vec<Arc<dyn Engine>> = vec![honest.clone()];
    engines.insert(group, liar);
    assert_only_quarantined(&prove_with(&ENCODER, engines).await, group, reason);
    honest.commit_count()
}

pub fn assert_only_quarantined(events: &[Progress], group: usize, reason: &str) {
    let quarantines: Vec<_> = events
        .iter()
        .filter(|event| event.text.starts_with("quarantined"))
        .collect();
    let [event] = quarantines[..] else {
        panic!("{events:?}")
    };
    assert!(event.text.contains(reason), "{event:?}");
    assert_eq!(event.node, Some(format!("n{group} (node {})", group + 1)));
}

fn editing(kind: WorkKind, edit: fn(&mut Vec<u8>)) -> Arc<dyn Engine> {
    intercepted(move |honest, request, inputs| {
        let mut output = honest.run(request, inputs, &|_| ())?;
        if request.kind == kind {
            edit(&mut output.blob);
        }
        Ok(output)
    })
}

/// The honest node would commit a third time if it had to prove its own group again.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_or_oversized_piece_costs_only_its_group() {
    let damaged = editing(WorkKind::Prove, |piece| piece[500] ^= 1);
    assert_eq!(assert_liar_is_named(0, damaged, "prove/0").await, 2);
    let oversized = editing(WorkKind::Prove, |piece| piece.resize(10 << 20, 0));
    assert_eq!(assert_liar_is_named(0, oversized, "too many").await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_that_would_invalidate_the_statement_is_rejected() {
    let liar = editing(WorkKind::Commit, |commit| {
        commit[..32].copy_from_slice(&ENCODER.folder.registered.group_roots()[0])
    });
    assert_liar_is_named(0, liar, "no tree of values").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_proves_another_input_is_named() {
    let liar = intercepted(|honest, request, inputs| {
        let mut inputs = inputs.to_vec();
        inputs[0][0] ^= 1;
        honest.run(request, &inputs, &|_| ())
    });
    assert_liar_is_named(1, liar, "boundary values").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_hands_on_another_state_than_it_proves_is_named() {
    let false_digest = std::sync::OnceLock::new();
    let liar = intercepted(move |honest, request, inputs| {
        let mut output = honest.run(request, inputs, &|_| ())?;
        if request.kind == WorkKind::Forward {
            output.blob[0] ^= 1;
            false_digest.get_or_init(|| blake3::hash(&output.blob));
        } else if request.kind == WorkKind::Commit {
            output.blob[32..].copy_from_slice(false_digest.get().expect("sent").as_bytes());
        }
        Ok(output)
    });
    assert_liar_is_named(0, liar, "boundary values").await;
}

/// Proves a text whose first node fills the dropped rows of its output with garbage. Its commit
/// names either that state or the true one.
async fn prove_with_garbage(commits_to_garbage: bool) -> Vec<Progress> {
    let digest = std::sync::OnceLock::new();
    let intercept = move |honest: &SuiteEngine, request: &WorkRequest, inputs: &[Vec<u8>]| {
        let mut output = honest.run(request, inputs, &|_| ())?;
        if request.kind == WorkKind::Forward {
            let cells = (0i32..).zip(output.blob.as_chunks_mut().0);
            for (i, cell) in cells.filter(|(i, _)| i % 128 >= 68) {
                *cell = (i.wrapping_mul(0x3779_b97f) >> 8).to_le_bytes();
            }
            digest.get_or_init(|| blake3::hash(&output.blob));
        } else if request.kind == WorkKind::Commit && commits_to_garbage {
            output.blob[32..].copy_from_slice(digest.get().expect("sent").as_bytes());
        }
        Ok(output)
    };
    let sender = Intercepted {
        honest: SHORT_TEXT.engine(),
        intercept,
    };
    prove_with(
        &SHORT_TEXT,
        vec![Arc::new(sender), Arc::new(SHORT_TEXT.engine())],
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn garbage_in_dropped_rows_changes_no_proof_and_blames_no_receiver() {
    let events = prove_with_garbage(true).await;
    assert!(
        events.iter().all(|event| event.text.is_empty()),
        "{events:?}"
    );
    assert_only_quarantined(&prove_with_garbage(false).await, 0, "forward");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_proves_the_group_of_a_killed_node() {
    let handle = ENCODER.start().await;
    let reached = Arc::new(AtomicBool::new(false));
    let reached_flag = reached.clone();
    let victim = intercepted(move |honest, request, inputs| {
        if request.kind == WorkKind::Prove {
            reached_flag.store(true, Ordering::SeqCst);
            std::thread::sleep(Duration::from_secs(2));
        }
        honest.run(request, inputs, &|_| ())
    });
    let survivor = counting_engine(&ENCODER);
    let nodes = join_in_order(&handle, vec![survivor.clone(), victim]).await;
    let killer = async {
        while !reached.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        nodes[1].task.abort();
    };
    tokio::join!(ENCODER.assert_matches_local_proof(&handle), killer);
    assert_eq!(survivor.commit_count(), 2);
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_schedules_groups_although_nobody_submits_the_job_again() {
    let role = tokio::sync::watch::Sender::new(Role::Leader { term: 1 });
    let state = state_with_roles(&role);
    let ledger = state.ledger.clone();
    let handle = ENCODER.start_with(state).await;
    let wait_for_open_jobs = async |count: usize| {
        while ledger.lock().open_jobs().count() != count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        _ = ENCODER.assert_matches_local_proof(&handle) => panic!("there is no node yet"),
        () = wait_for_open_jobs(1) => {}
    }
    role.send_replace(Role::Leader { term: 2 });
    tokio::time::sleep(Duration::from_millis(300)).await;

    let kinds = Arc::new(Mutex::new(Vec::new()));
    let recorded = kinds.clone();
    let engine = intercepted(move |honest, request, inputs| {
        recorded.lock().unwrap().push(request.kind);
        honest.run(request, inputs, &|_| ())
    });
    let _nodes = join_in_order(&handle, vec![engine]).await;
    let ended = tokio::time::timeout(TIMEOUT, wait_for_open_jobs(0)).await;
    ended.expect("the job ends");
    handle.shutdown().await;
    let kinds = kinds.lock().unwrap();
    let count = |kind| kinds.iter().filter(|&&other| other == kind).count();
    assert_eq!(count(WorkKind::Prove), 2);
}

/// The results of a job with two groups.
struct TwoPieces {
    /// The state between the groups.
    state: Vec<u8>,
    challenge: Vec<u8>,
    pieces: [Vec<u8>; 2],
}

/// Proves two groups on a node that has no memory for caches.
fn prove_two_groups(fixture: &Fixture) -> Result<TwoPieces, CheckError> {
    let engine =
        ProverEngine::<NodeSuite, _>::new(NodeBackend::default(), [fixture.folder.clone()])
            .with_limits(CacheLimits::from_budget(MemoryBudget::new(0)));
    let spec = fixture.spec.encode();
    let run = |kind, group, inputs: &[Vec<u8>], extra: &[u8]| {
        let request = WorkRequest {
            job: [1; 32],
            model: fixture.spec.model,
            kind,
            group,
            spec: spec.clone(),
            extra: extra.to_vec(),
        };
        engine.run(&request, inputs, &|_| ()).expect("runs").blob
    };
    let state = [run(WorkKind::Forward, 0, &[], &[])];
    let both = |kind, extra: &[u8]| [run(kind, 0, &[], extra), run(kind, 1, &state, extra)];
    let commits = both(WorkKind::Commit, &[]);
    let checker = fixture.checker();
    let challenge = checker.job(&spec)?.challenge(&[&commits[0], &commits[1]])?;
    let pieces = both(WorkKind::Prove, &challenge);
    assert_eq!(engine.commit_count(), 3, "only the newest group waits");
    let [state] = state;
    Ok(TwoPieces {
        state,
        challenge,
        pieces,
    })
}

/// Has a coordinator that has checked none of the pieces assemble them, after `edit` has changed the
/// last.
fn assemble_unchecked(fixture: &Fixture, edit: fn(&mut Vec<u8>)) -> Result<Vec<u8>, CheckError> {
    let TwoPieces {
        challenge,
        pieces: [first, mut last],
        ..
    } = prove_two_groups(fixture)?;
    edit(&mut last);
    let checker = fixture.checker();
    checker
        .job(&fixture.spec.encode())?
        .assemble(&challenge, &[&first, &last])
}

#[test]
fn a_follower_confirms_no_false_piece_and_its_word_covers_no_other() {
    let confirms = |fixture: &Fixture, piece: &Piece<'_>| {
        let follower = fixture.checker();
        let job = follower.job(&fixture.spec.encode()).expect("is known");
        job.confirms(piece)
    };
    let job = prove_two_groups(&ENCODER).expect("proves");
    let [first, last] = &job.pieces;
    let honest = Piece {
        group: 0,
        boundaries: &[&[], &job.state],
        challenge: &job.challenge,
        bytes: first,
    };
    assert!(confirms(&ENCODER, &honest));
    let changed =
        |bytes: &[u8], at: usize| [&bytes[..at], &[bytes[at] ^ 1], &bytes[at + 1..]].concat();
    let forged = changed(first, 500);
    let other_state = changed(&job.state, job.state.len() / 2 / 4 * 4);
    let other_challenge = changed(&job.challenge, job.challenge.len() / 2);
    let cheats = [
        Piece {
            bytes: &forged,
            ..honest
        },
        Piece {
            bytes: last,
            ..honest
        },
        Piece { group: 1, ..honest },
        Piece {
            boundaries: &[&[], &other_state],
            ..honest
        },
        Piece {
            challenge: &other_challenge,
            ..honest
        },
    ];
    for (index, cheat) in cheats.iter().enumerate() {
        assert!(!confirms(&ENCODER, cheat), "cheat {index}");
    }

    // A leader that was told of the honest piece still verifies any other.
    let leader = ENCODER.checker();
    let spec = ENCODER.spec.encode();
    let leader = leader.job(&spec).expect("is known");
    leader.trust(&honest);
    let finish = |first: &[u8]| leader.assemble(&job.challenge, &[first, last]);
    assert!(finish(&forged).is_err());
    assert!(finish(first).expect("valid") == ENCODER.local_proof);
}

#[test]
fn a_new_leader_verifies_the_pieces_and_their_security_level() {
    assert!(assemble_unchecked(&ENCODER, |_| ()).expect("valid") == ENCODER.local_proof);
    assert!(assemble_unchecked(&ENCODER, |piece| piece[500] ^= 1).is_err());
    let weak = encoder::<NodeSuite>(SecurityParams {
        queries: 20,
        ..SECURITY
    });
    assert!(
        weak.checker()
            .job(&weak.spec.encode())
            .and_then(|job| job.plan())
            .is_err()
    );
    let refusal = assemble_unchecked(&weak, |_| ())
        .expect_err("too weak")
        .to_string();
    assert!(refusal.contains("bits"), "{refusal}");
}
