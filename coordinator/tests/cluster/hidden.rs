//! Tests jobs with hidden weights and a hidden prompt over real connections: the data that nodes
//! receive, the data that the coordinator stores, and a permit whose commitment roots change after
//! a coordinator restart. A permit is the model owner's authorisation for one proof, and only one
//! challenge may ever be drawn under it.

use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};

use crate::loopback::{Outcome, admissions, config, node, prove_on, wait_for_nodes};
use obelysk_coordinator::evidence::{Case, Evidence, Exhibits};
use obelysk_coordinator::{Coordinator, CoordinatorConfig, CoordinatorState, Handle, SuiteChecker};
use obelysk_model::infer::generate_batch;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_net::engine::{Engine, WorkKind, WorkRequest};
use obelysk_node::SuiteEngine;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::Seed;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::text::HiddenParts;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::hidden::{self, GroupPermit, GroupShare, HiddenError, Share};
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::local_prover;
use obelysk_shard::kernels::simd::Simd;
use tempfile::TempDir;

/// A registered model with hidden weights, and the token ids of a prompt and its completion.
struct Fixture {
    model: ModelFolder,
    ids: Vec<u32>,
    _dir: TempDir,
}

static GROUPED: LazyLock<Fixture> = LazyLock::new(|| register(Groups::from_sizes([2, 1])));

fn register(groups: Option<Groups>) -> Fixture {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        biases: true,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(decoder) = &mut model.descriptor {
        decoder.row_log = 16;
    }
    let dir = tempfile::tempdir().expect("folder");
    model.save(dir.path(), None).expect("saved");
    let registered = hidden::register_with(
        &Simd::default(),
        &model,
        groups.as_ref(),
        SecurityParams::with_tails(model.descriptor.blowup_log()),
        [7; 32],
        dir.path(),
        &|_| (),
    )
    .expect("written")
    .expect("registered");
    std::fs::write(dir.path().join("registered.obr"), registered.write()).expect("written");
    let mut ids = vec![3, 14, 15];
    ids.extend(
        generate_batch(&model.descriptor, &model.weights, &[&ids], 1, &[])
            .expect("answers")
            .concat(),
    );
    Fixture {
        model: ModelFolder::open_any(dir.path()).expect("opens"),
        ids,
        _dir: dir,
    }
}

fn job_with_permit(fixture: &Fixture) -> JobSpec {
    let Fixture { model, ids, .. } = fixture;
    let sequences = vec![Sequence::greedy(3, 1)];
    let mut job = JobSpec::new(
        model.id,
        model.registered.default_mode() as u8,
        ids.clone(),
        sequences,
    );
    let text = hidden::hide(
        &mut job,
        HiddenParts {
            prompt: true,
            completion: false,
        },
    )
    .expect("randomness is available");
    JobSpec {
        permit: Some(hidden::permit(model, &job, Some(text)).expect("the permit is issued")),
        ..job
    }
}

/// An engine with its own copy of the model, without the model's secret. It records every request,
/// and can corrupt the first byte of one kind of result.
struct RecordingEngine {
    engine: SuiteEngine,
    requests: Mutex<Vec<WorkRequest>>,
    corrupted_kind: Option<WorkKind>,
    _dir: TempDir,
}

impl RecordingEngine {
    fn new(fixture: &Fixture, corrupted_kind: Option<WorkKind>) -> Arc<Self> {
        let dir = tempfile::tempdir().expect("folder");
        for file in std::fs::read_dir(&fixture.model.path)
            .expect("folder")
            .flatten()
        {
            let name = file.file_name().into_string().expect("text");
            if file.path().is_file() && name != hidden::SECRET_FILE && !name.starts_with("proofs.")
            {
                std::fs::copy(file.path(), dir.path().join(name)).expect("copied");
            }
        }
        let engine = SuiteEngine::on_cpu([ModelFolder::open_any(dir.path()).expect("opens")]);
        Arc::new(Self {
            engine,
            requests: Mutex::default(),
            corrupted_kind,
            _dir: dir,
        })
    }

    fn requests(&self) -> Vec<WorkRequest> {
        self.requests
            .lock()
            .expect("the lock is not poisoned")
            .clone()
    }
}

impl Engine for RecordingEngine {
    fn models(&self) -> Vec<[u8; 32]> {
        self.engine.models()
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], progress: &dyn Fn(u32)) -> Outcome {
        self.requests
            .lock()
            .expect("the lock is not poisoned")
            .push(request.clone());
        let mut output = self.engine.run(request, inputs, progress)?;
        if self.corrupted_kind == Some(request.kind) {
            output.blob[0] ^= 1;
        }
        Ok(output)
    }
}

async fn start(fixture: &Fixture, state: CoordinatorState) -> Handle {
    let checker = SuiteChecker::new([fixture.model.registered.clone()]);
    let config = CoordinatorConfig {
        lease_ms: 30_000,
        ..config()
    };
    Coordinator::start_with(config, admissions(), Arc::new(checker), None, state)
        .await
        .expect("starts")
}

/// Returns the concatenated bytes of all files below a folder, except for blobs, which are deleted
/// with their job.
fn stored_bytes(folder: &Path) -> Vec<u8> {
    let paths = std::fs::read_dir(folder)
        .expect("folder")
        .flatten()
        .map(|entry| entry.path());
    let bytes = |path: std::path::PathBuf| {
        if path.is_dir() {
            stored_bytes(&path)
        } else {
            std::fs::read(path).unwrap_or_default()
        }
    };
    paths
        .filter(|path| !path.ends_with("blobs"))
        .flat_map(bytes)
        .collect()
}

/// Returns whether `haystack` contains `needle`, either raw or in hexadecimal.
fn contains_bytes(haystack: &[u8], needle: &[u8]) -> bool {
    let hex = hex::encode(needle);
    [needle, hex.as_bytes()]
        .iter()
        .any(|form| haystack.windows(form.len()).any(|window| window == *form))
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_get_their_groups_shares_and_a_coordinator_keeps_no_key() {
    let fixture = &*GROUPED;
    let registered = &fixture.model.registered;
    let job = job_with_permit(fixture);
    let state = tempfile::tempdir().expect("folder");
    let local_proof = local_prover::load(&fixture.model, Vec::new())
        .expect("loads")
        .prove(&job, &|_, _, _| ())
        .expect("proved");
    let handle = start(
        fixture,
        CoordinatorState::open(state.path()).expect("opens"),
    )
    .await;
    let [liar, honest] =
        [Some(WorkKind::Prove), None].map(|kind| RecordingEngine::new(fixture, kind));
    let _nodes = [
        node(&handle, "liar", liar.clone()),
        node(&handle, "honest", honest.clone()),
    ];
    wait_for_nodes(&handle, 2).await;
    let (result, events) = prove_on(&handle, job.encode(), job.model).await;
    assert!(
        result.expect("proved").proof == local_proof.0.write(),
        "the proof differs from the single-process proof: {events:?}"
    );
    handle.shutdown().await;
    // Each node must receive only its share: the job with the keys of that group.
    for request in [liar.requests(), honest.requests()].concat() {
        let segments = registered.groups().ranges()[request.group as usize].clone();
        let share = GroupShare::for_group(&job, segments).map(|share| share.encode());
        assert!(share == Some(request.spec), "{}", request.group);
    }

    let cases = Evidence::of_coordinator(state.path())
        .list()
        .expect("reads");
    assert!(!cases.is_empty(), "{events:?}");
    assert!(cases.iter().all(
        |case| Case::read(case).expect("valid evidence file").exhibits == Exhibits::default()
    ));
    let permit = job.permit.as_ref().expect("permitted");
    let stored = [
        stored_bytes(state.path()),
        format!("{events:?}{job:?}").into(),
    ]
    .concat();
    let shares = (0..3).filter_map(|segment| Share::for_segment(&job, segment));
    // `grant.sealed` is a segment's encrypted key for this proof, and `boundaries[1]` is the key of
    // the boundary after it.
    let mut secrets: Vec<_> = shares
        .flat_map(|share| [share.grant.sealed, share.edges.boundaries[1].clone()])
        .collect();
    secrets.extend([
        permit.shared.key.clone(),
        job.text().expect("hidden").salt.clone(),
    ]);
    assert!(
        secrets
            .iter()
            .all(|key| !contains_bytes(&stored, key.bytes()))
    );
    assert!(
        contains_bytes(&stored, &permit.ticket()),
        "control: the search finds data that is stored"
    );
    // An attacker who guesses the text can compute the first state, but not the salted digest that
    // the coordinator stores for it.
    let first_forward_request = [liar.requests(), honest.requests()]
        .concat()
        .into_iter()
        .find(|request| (request.kind, request.group) == (WorkKind::Forward, 0));
    let blob = honest
        .engine
        .run(
            &first_forward_request.expect("a node received the first forward item"),
            &[],
            &|_| (),
        )
        .expect("computed")
        .blob;
    let digest_is_stored = |bytes: &[u8]| contains_bytes(&stored, blake3::hash(bytes).as_bytes());
    // The last 32 bytes of the blob are its salt.
    assert!(digest_is_stored(&blob) && !digest_is_stored(&blob[..blob.len() - 32]));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_layer_groups_a_node_needs_a_permit_with_grants_and_no_secret() {
    let fixture = &register(None);
    let job = job_with_permit(fixture);
    let handle = start(fixture, CoordinatorState::in_memory()).await;
    let engine = RecordingEngine::new(fixture, None);
    // Grants are the encrypted keys, one per segment, that let nodes prove without the model's
    // secret.
    let mut ungranted = job.clone();
    ungranted
        .permit
        .iter_mut()
        .for_each(|permit| permit.grants.clear());
    let unpermitted = JobSpec {
        permit: None,
        ..job.clone()
    };
    for (spec, reason) in [
        (ungranted, "not valid for this model"),
        (unpermitted, "needs a permit"),
    ] {
        let refusal = handle
            .submit(spec.encode(), spec.model)
            .await
            .expect_err("refused");
        assert!(refusal.to_string().contains(reason), "{refusal}");
        // A client that can have layers computed freely could solve for their weights.
        let request = WorkRequest {
            job: [0; 32],
            model: spec.model,
            kind: WorkKind::Prove,
            group: 0,
            spec: spec.encode(),
            extra: Vec::new(),
        };
        let refusal = engine.run(&request, &[], &|_| ()).expect_err("refused");
        assert!(refusal.to_string().contains("not permitted"), "{refusal}");
    }
    let _node = node(&handle, "only", engine);
    let (result, events) = prove_on(&handle, job.encode(), job.model).await;
    let prover = local_prover::load(&fixture.model, Vec::new()).expect("loads");
    let (local_proof, _) = prover.prove(&job, &|_, _, _| ()).expect("proved");
    assert!(
        result.expect("proved").proof == local_proof.write(),
        "{events:?}"
    );
    handle.shutdown().await;
}

/// The first coordinator draws the proof seed from false commitment roots. Its successor has the
/// same log, but uses a node that has not recorded any seed, so the coordinator itself must refuse
/// to draw a second one.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_seed_for_layer_groups_needs_a_new_permit() {
    let fixture = &*GROUPED;
    let job = job_with_permit(fixture);
    let state = tempfile::tempdir().expect("folder");
    let state_copy = tempfile::tempdir().expect("folder");
    let handle = start(
        fixture,
        CoordinatorState::open(state.path()).expect("opens"),
    )
    .await;
    let liar = RecordingEngine::new(fixture, Some(WorkKind::Commit));
    let liar_node = node(&handle, "liar", liar.clone());
    let mut first_job = handle
        .submit(job.encode(), job.model)
        .await
        .expect("submitted");
    while !liar
        .requests()
        .iter()
        .any(|request| request.kind == WorkKind::Prove)
    {
        assert!(
            first_job.next().await.is_some(),
            "the job ended before the challenge was drawn"
        );
    }
    liar_node.task.abort();
    first_job.cancel().await;
    assert!(first_job.result().await.is_err());
    handle.shutdown().await;
    // Copy the ledger as it is on disk now, because this process still holds the original folder.
    std::fs::create_dir(state_copy.path().join("ledger")).expect("created");
    for name in ["ledger/log", "ledger/term"] {
        std::fs::copy(state.path().join(name), state_copy.path().join(name)).expect("copied");
    }

    let handle = start(
        fixture,
        CoordinatorState::open(state_copy.path()).expect("opens"),
    )
    .await;
    let honest = RecordingEngine::new(fixture, None);
    let _node = node(&handle, "honest", honest.clone());
    let refused = prove_on(&handle, job.encode(), job.model)
        .await
        .0
        .map(drop)
        .expect_err("no proof")
        .to_string();
    assert!(refused.contains("another seed"), "{refused}");
    assert!(
        honest
            .requests()
            .iter()
            .all(|request| request.kind < WorkKind::Prove)
    );
    handle.shutdown().await;
}

#[test]
fn a_node_opens_only_a_whole_groups_share_of_one_permit_for_one_seed() {
    let ModelFolder {
        path, registered, ..
    } = &GROUPED.model;
    let [job, other_job] = [(); 2].map(|()| job_with_permit(&GROUPED));
    let layout = registered.layout(job.input().tokens());
    let share = |job, segments| GroupShare::for_group(job, segments).expect("granted");
    let open = |share: &GroupShare, group: usize| {
        GroupPermit::new(path, registered, share, &layout.groups()[group])
    };
    let mut mixed = job.clone();
    mixed.permit.as_mut().expect("permitted").grants[1] =
        other_job.permit.as_ref().expect("permitted").grants[1].clone();
    for share in [
        share(&job, 0..1),
        share(&job, 0..3),
        share(&job, 1..3),
        share(&mixed, 0..2),
    ] {
        assert!(matches!(open(&share, 0), Err(HiddenError::Forbidden)));
    }
    let bytes = share(&job, 0..2).encode();
    for position in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[position] ^= 1;
        let decoded = GroupShare::decode(&changed).ok().flatten();
        assert!(
            decoded.is_none_or(|share| open(&share, 0).is_err()),
            "byte {position}"
        );
    }

    // The seed is bound to the permit, whichever group comes first.
    let bind = |job, group: usize, seed| {
        let permit = open(&share(job, layout.groups()[group].registered()), group)?;
        permit.bind_seed(&Seed([seed; 32]))
    };
    bind(&job, 0, 1).expect("the first seed");
    assert!(matches!(bind(&job, 1, 2), Err(HiddenError::SecondSeed)));
    bind(&job, 1, 1).expect("the same seed");
    bind(&other_job, 1, 2).expect("a new permit");
}
