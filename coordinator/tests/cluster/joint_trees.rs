//! Tests registrations with joint trees, whose opened symbols can be checked only all together.
//! Nodes crash or lie, and the proof must always equal the single-process proof.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crate::aggregated::{Fixture, prove_locally};
use crate::loopback::{Outcome, node, prove_on, wait_for_nodes};
use obelysk_coordinator::ProofChecker;
use obelysk_model::toy::{SMALL, Shape};
use obelysk_node::aggregated_bytes::{AggregatedRecord, AggregatedStep, Payload, read_part};
use obelysk_node::job_bytes::{CommitBlob, JobSpec, decode_claims};
use obelysk_node::joint_trees::{JobChallenge, Tree, WeightPaths};
use obelysk_node::{
    Checker as _, Engine, JoinOutcome, NodeBackend, NodeSuite, Pieces, SuiteEngine, Verdict,
    WorkKind, WorkRequest,
};
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, SegmentBoundaries, SegmentInstance, StatementView as _, verify_segment,
};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::{OpeningProof, ReducedOracle};
use obelysk_protocol::verifier::proof::{SegmentProof, opening_shape};
use obelysk_protocol::verifier::registered::SecurityParams;

/// More queries replace grinding, which would dominate the time of these small proofs.
pub const SECURITY: SecurityParams = SecurityParams {
    queries: 150,
    g_seed: 0,
    g_fold: 0,
    g_query: 0,
}
.joint();

const ONE_LAYER: Shape = Shape { layers: 1, ..SMALL };

/// Rows are short, so that every oracle has many.
static FIXTURE: LazyLock<Fixture> =
    LazyLock::new(|| Fixture::with_suite::<NodeSuite>(ONE_LAYER, SECURITY));

/// An engine whose items pass through a function, which also has an honest engine.
pub struct Intercepted<F> {
    pub honest: SuiteEngine,
    pub intercept: F,
}

impl<F> Engine for Intercepted<F>
where
    F: Fn(&SuiteEngine, &WorkRequest, &[Vec<u8>]) -> Outcome + Send + Sync + 'static,
{
    fn models(&self) -> Vec<[u8; 32]> {
        self.honest.models()
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], _: &dyn Fn(u32)) -> Outcome {
        (self.intercept)(&self.honest, request, inputs)
    }
}

fn intercepted(
    intercept: impl Fn(&SuiteEngine, &WorkRequest, &[Vec<u8>]) -> Outcome + Send + Sync + 'static,
) -> Arc<dyn Engine> {
    let honest = FIXTURE.engine();
    Arc::new(Intercepted { honest, intercept })
}

/// Returns the record of an aggregated step or audit, if it has the query positions.
fn queries_of(request: &WorkRequest) -> Option<AggregatedRecord> {
    let record = AggregatedRecord::decode(Tree::audited_by(&request.extra).1).ok()?;
    (request.kind == WorkKind::Joint && !record.positions.is_empty()).then_some(record)
}

/// Runs a job without a network. The checker is replaced before it assembles the proof, as it is
/// when another coordinator takes over. Returns the proof, and each segment's number of rows.
fn prove_with_new_leader(fixture: &Fixture) -> (Vec<u8>, Vec<usize>) {
    let engine = fixture.engine();
    let checker = fixture.checker();
    let spec = fixture.spec.encode();
    let segments = segment_count(&fixture.folder.registered.descriptor);
    let run = |kind, segment: usize, inputs: Vec<Vec<u8>>, against: Option<&[u8]>, extra: &[u8]| {
        let request = WorkRequest {
            job: [1; 32],
            model: fixture.spec.model,
            kind,
            segment: segment as u32,
            spec: spec.clone(),
            extra: extra.to_vec(),
        };
        let blob = engine.run(&request, &inputs, &|_| ()).expect("runs").blob;
        let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).chain(against).collect();
        let verdict = checker.check(&spec, kind, request.segment, &inputs, extra, &blob);
        assert_eq!(verdict, Verdict::Accept, "{kind:?} of segment {segment}");
        blob
    };
    let mut states: Vec<Vec<u8>> = Vec::new();
    for segment in 0..segments {
        let before = states.last().cloned().into_iter().collect();
        states.push(run(WorkKind::Forward, segment, before, None, &[]));
    }
    let run_all = |kind, inputs: &[&[Vec<u8>]], against: Option<&[Vec<u8>]>, extra: &[u8]| {
        let run_one = |segment: usize| {
            let before = segment.checked_sub(1).map(|before| &states[before]);
            let own = inputs.iter().map(|results| &results[segment]);
            let inputs = before.into_iter().chain(own).cloned().collect();
            let against = against.map(|results| results[segment].as_slice());
            run(kind, segment, inputs, against, extra)
        };
        (0..segments).map(run_one).collect::<Vec<_>>()
    };
    let commits = run_all(WorkKind::Commit, &[], Some(&states), &[]);
    let challenge = checker.challenge(&spec, &slices(&commits)).expect("drawn");
    let proves = run_all(WorkKind::Prove, &[], Some(&states), &challenge);
    let opens = run_all(WorkKind::Open, &[&proves], None, &challenge);
    let pieces = Pieces {
        commits: &slices(&commits),
        challenge: &challenge,
        proves: &slices(&proves),
        opens: &slices(&opens),
    };
    let challenges = vec![challenge.clone(); segments];
    let mut step = Vec::new();
    let mut parts = opens.clone();
    loop {
        let is_last =
            AggregatedRecord::decode(&step).is_ok_and(|record| !record.positions.is_empty());
        let new_leader = is_last.then(|| fixture.checker());
        let leader = new_leader.as_ref().unwrap_or(&checker);
        match leader.join(&spec, pieces, &step, &slices(&parts)) {
            Ok(JoinOutcome::Step(next)) if !is_last => step = next,
            Ok(JoinOutcome::Proof(proof)) => {
                // The head's commit has an output before its number of rows.
                let rows = |commit: &Vec<u8>| Reader::new(&commit[64..]).u32().expect("rows");
                let rows = commits[..segments - 1].iter().map(|c| rows(c) as usize);
                return (proof, rows.collect());
            }
            other => panic!("{other:?}"),
        }
        let inputs = [&proves[..], &opens, &challenges];
        parts = run_all(WorkKind::Joint, &inputs, Some(&parts), &step);
    }
}

fn slices(blobs: &[Vec<u8>]) -> Vec<&[u8]> {
    blobs.iter().map(Vec::as_slice).collect()
}

/// With these rows, the embedding sends its uncoded rows, and the layer sends hashes.
#[test]
#[ignore = "long: proves without layer groups"]
fn a_new_leader_builds_the_tree_of_values_again() {
    let shape = Shape {
        row_log: 15,
        ..ONE_LAYER
    };
    let fixture = Fixture::with_suite::<NodeSuite>(shape, SECURITY);
    let (proof, rows) = prove_with_new_leader(&fixture);
    assert!(proof == fixture.local_proof);
    let uncoded = rows.iter().filter(|&&rows| rows <= MAX_PACKED_ROWS).count();
    assert!(uncoded > 0 && uncoded < rows.len(), "{rows:?}");
}

/// Poseidon252 also has function tables, which keep a tree of their own.
#[test]
#[ignore = "long: proves without layer groups"]
fn function_tables_are_opened_once_for_all_segments() {
    let shape = Shape {
        row_log: 10,
        ..ONE_LAYER
    };
    let fixture = Fixture::with_suite::<Poseidon252>(shape, SECURITY);
    assert!(prove_with_new_leader(&fixture).0 == fixture.local_proof);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_match_the_single_process_proof_in_modes_1_and_2() {
    let handle = FIXTURE.start().await;
    let _nodes = ["a", "b"].map(|name| node(&handle, name, Arc::new(FIXTURE.engine())));
    wait_for_nodes(&handle, 2).await;
    FIXTURE.assert_matches_local_proof(&handle).await;
    let spec = JobSpec {
        mode: Mode::Forked as u8,
        ..FIXTURE.spec.clone()
    };
    let (result, _) = prove_on(&handle, spec.encode(), spec.model).await;
    let local_proof = prove_locally::<NodeSuite>(&FIXTURE.folder, &spec, Mode::Forked);
    assert!(result.expect("proved").proof == local_proof);
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn a_node_that_is_killed_after_the_challenge_is_replaced() {
    let targets: [fn(&WorkRequest) -> bool; 2] = [
        |request| request.kind == WorkKind::Prove,
        |request| queries_of(request).is_some(),
    ];
    for is_target in targets {
        let handle = FIXTURE.start().await;
        let reached = Arc::new(AtomicBool::new(false));
        let reached_flag = reached.clone();
        let engine = intercepted(move |honest, request, inputs| {
            if is_target(request) {
                reached_flag.store(true, Ordering::SeqCst);
                std::thread::sleep(Duration::from_secs(2));
            }
            honest.run(request, inputs, &|_| ())
        });
        let victim = node(&handle, "victim", engine);
        wait_for_nodes(&handle, 1).await;
        let killer = async {
            while !reached.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            victim.task.abort();
            node(&handle, "successor", Arc::new(FIXTURE.engine()))
        };
        let (events, _successor) =
            tokio::join!(FIXTURE.assert_matches_local_proof(&handle), killer);
        let was_redone = events.iter().any(|event| event.text.contains("done again"));
        assert!(!was_redone, "{events:?}");
        handle.shutdown().await;
    }
}

/// Runs a job that starts on the liar alone. Honest nodes join once it has been quarantined, for a
/// reason that must contain `reason`, and none of them may be blamed.
async fn assert_liar_is_named(liar: Arc<dyn Engine>, reason: &str) {
    let handle = FIXTURE.start().await;
    let liar = node(&handle, "liar", liar);
    wait_for_nodes(&handle, 1).await;
    let replace_liar = async {
        let _ = liar.task.await;
        ["honest-1", "honest-2"].map(|name| node(&handle, name, Arc::new(FIXTURE.engine())))
    };
    let (events, _honest) = tokio::join!(FIXTURE.assert_matches_local_proof(&handle), replace_liar);
    let mut quarantines = events
        .iter()
        .filter(|event| event.text.starts_with("quarantined"));
    let first = quarantines.clone().next().expect("a node is quarantined");
    assert!(first.text.contains(reason), "{first:?}");
    assert!(
        quarantines.all(|event| event.node.as_deref() == Some("liar (node 1)")),
        "{events:?}"
    );
    handle.shutdown().await;
}

/// The liar commits to false hashes for segment 1, and proves with its true values.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn a_node_that_sends_false_parts_is_named() {
    let true_digest = std::sync::OnceLock::new();
    let liar = intercepted(move |honest, request, inputs| {
        let mut request = request.clone();
        let mut inputs = inputs.to_vec();
        let challenge = match request.kind {
            WorkKind::Prove | WorkKind::Open => Some(&mut request.extra),
            WorkKind::Joint => inputs.last_mut(),
            WorkKind::Forward | WorkKind::Commit => None,
        };
        if let Some(challenge) = challenge {
            let segments = segment_count(&FIXTURE.folder.registered.descriptor);
            let start = challenge.len() - 32 * (segments - 1);
            let digest: &[u8; 32] = true_digest.get().expect("committed");
            challenge[start..start + 32].copy_from_slice(digest);
        }
        let mut output = honest.run(&request, &inputs, &|_| ())?;
        if request.kind == WorkKind::Commit && request.segment == 1 {
            let (commit, values) = output.blob.split_at_mut(64);
            true_digest.get_or_init(|| CommitBlob::decode(commit, 0).expect("valid").root);
            values[4..].iter_mut().for_each(|byte| *byte ^= 1);
            commit[..32].copy_from_slice(blake3::hash(values).as_bytes());
        }
        Ok(output)
    });
    assert_liar_is_named(liar, "the audited values are not the committed ones").await;
}

/// Returns a segment's oracles, from the inputs of one of its aggregated steps.
fn oracles_of(segment: usize, inputs: &[Vec<u8>]) -> Vec<ReducedOracle> {
    let [.., claims, rows, challenge] = inputs else {
        panic!("not the inputs of a joint step")
    };
    let model = &FIXTURE.folder.registered;
    let challenge =
        JobChallenge::decode(challenge, model, model.segment_roots().len()).expect("valid");
    let job = challenge
        .challenge()
        .open::<NodeSuite>(model, &FIXTURE.spec);
    let job = job.expect("valid");
    let circuit = job.statement.circuit(model, segment).expect("built");
    let tokens = job.statement.input.tokens();
    let ((incoming, outgoing), claims) =
        decode_claims(claims, model, tokens, segment, &circuit).expect("valid");
    let shape = opening_shape(&circuit, &model.opening());
    let proof = SegmentProof {
        claims,
        pads: None,
        opening: OpeningProof::read_rows(&mut Reader::new(rows), &shape).expect("valid"),
    };
    let root = challenge.value_root(segment).expect("committed");
    let fork = verify_segment::<NodeSuite>(
        model,
        &job.statement,
        ForkSeeds::new(job.seed),
        SegmentInstance::new(segment, &circuit, root),
        SegmentBoundaries::default()
            .with_incoming(&incoming)
            .with_outgoing(&outgoing),
        &proof,
    );
    fork.expect("valid").reduced
}

/// Changes the first five symbols of a leaf, but not their combination with `coefficients`.
fn corrupt_preserving_sum(leaf: &mut [M31], coefficients: &[QM31]) {
    // Gauss-Jordan elimination expresses the fifth coefficient by the first four.
    let mut equations: [[M31; 5]; 4] = std::array::from_fn(|coordinate| {
        std::array::from_fn(|row| coefficients[row].to_m31_array()[coordinate])
    });
    for pivot in 0..4 {
        let inverse = equations[pivot][pivot].inverse();
        let unit = equations[pivot].map(|x| x * inverse);
        equations = equations.map(|row| std::array::from_fn(|i| row[i] - row[pivot] * unit[i]));
        equations[pivot] = unit;
    }
    leaf[4] -= M31::from_u32_unchecked(1);
    for (symbol, equation) in leaf.iter_mut().zip(equations) {
        *symbol += equation[4];
    }
}

/// The false symbols agree with the liar's share of the combined row, so only an audit finds them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn a_node_that_opens_false_symbols_is_named() {
    for (oracle, name) in [(0, "weights"), (1, "values")] {
        let liar = intercepted(move |honest, request, inputs| {
            let mut output = honest.run(request, inputs, &|_| ())?;
            let Some(record) = queries_of(request).filter(|_| request.segment == 1) else {
                return Ok(output);
            };
            let answers_request = WorkRequest {
                extra: record.encode(),
                ..request.clone()
            };
            let true_answers = honest.run(&answers_request, inputs, &|_| ())?.blob;
            let oracles = oracles_of(1, inputs);
            let rows: Vec<_> = oracles
                .iter()
                .map(|oracle| oracle.residual.coefficients.len())
                .collect();
            let (answers, paths) = WeightPaths::split_from(&true_answers).expect("valid");
            let step = (
                AggregatedStep::Answers,
                &FIXTURE.folder.registered.opening(),
            );
            let Ok((previous, Payload::Trees(mut openings))) = read_part(answers, step, &rows)
            else {
                panic!("not answers")
            };
            let coefficients = &oracles[oracle].residual.coefficients;
            corrupt_preserving_sum(&mut openings[oracle].symbols, coefficients);
            let mut answers = previous.to_vec();
            for opening in openings {
                opening.write(&mut answers);
            }
            paths.append_to(&mut answers);
            if request.extra == answers_request.extra {
                output.blob = answers;
            } else {
                output.blob[..32].copy_from_slice(blake3::hash(&answers).as_bytes());
            }
            Ok(output)
        });
        assert_liar_is_named(liar, &format!("not those of the committed {name}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn a_node_that_sends_false_paths_is_named() {
    let liar = intercepted(|honest, request, inputs| {
        let mut output = honest.run(request, inputs, &|_| ())?;
        if request.segment == 0 && queries_of(request).is_some() {
            let last_path_byte = output.blob.len() - 5;
            output.blob[last_path_byte] ^= 1;
        }
        Ok(output)
    });
    assert_liar_is_named(liar, "the paths in the tree of weights").await;
}

#[test]
fn a_job_whose_tree_exceeds_the_coordinators_memory_is_refused() {
    let admit = |memory_bytes| {
        ProofChecker::<NodeSuite, _>::new(
            NodeBackend::default(),
            [FIXTURE.folder.registered.clone()],
        )
        .with_memory_bytes(memory_bytes)
        .segments(&FIXTURE.spec.encode())
    };
    let refusal = admit(1 << 10).expect_err("refused").to_string();
    assert!(refusal.contains("--trees groups"), "{refusal}");
    assert_eq!(admit(1 << 30), Ok(3));
}
