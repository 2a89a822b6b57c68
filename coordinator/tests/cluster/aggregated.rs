//! Tests aggregated mode (mode 2) over real connections. Nodes compute one aggregated opening for
//! all segments, and crash or return wrong results in each of its steps. The proof must always be
//! byte-identical to the single-process proof.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crate::loopback::{
    FaultyEngine, Outcome, TIMEOUT, admissions, config, node, prove_on, start, wait_for_nodes,
};
use crate::toy::{UNGROUPED_MODEL, expected_proof, toy, ungrouped_spec};
use obelysk_coordinator::evidence::{Case, Evidence};
use obelysk_coordinator::{Coordinator, CoordinatorConfig, CoordinatorState, Handle, SuiteChecker};
use obelysk_model::toy::{SMALL, Shape, model_with_shape};
use obelysk_node::aggregated_bytes::{AggregatedRecord, AggregatedStep};
use obelysk_node::engine::{Engine, Verdict, WorkKind, WorkOutput, WorkRequest};
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::{ModelFolder, NodeBackend, NodeSuite, SuiteEngine};
use obelysk_protocol::field::{ONE, QM31};
use obelysk_protocol::transcript::{HashSuite, Poseidon252};
use obelysk_protocol::verifier::bytes::{Reader, put_felts};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::local;
use obelysk_shard::registration::register;
use obelysk_test_support::sample;
use tempfile::TempDir;

/// A registered model, a job specification in aggregated mode, and the proof that a single process
/// produces for it.
pub struct Fixture {
    pub folder: ModelFolder,
    pub spec: JobSpec,
    pub local_proof: Vec<u8>,
    pub _dir: TempDir,
}

static FIXTURE: LazyLock<Fixture> =
    LazyLock::new(|| Fixture::with_suite::<NodeSuite>(SMALL, SecurityParams::standard(2)));

/// A model registered with the Poseidon suite that contracts use. Its hashing is slow, so more
/// queries replace grinding (the `g_*` fields, in bits), and long rows make each query open fewer
/// cells.
static POSEIDON_FIXTURE: LazyLock<Fixture> = LazyLock::new(|| {
    Fixture::with_suite::<Poseidon252>(
        Shape {
            row_log: 10,
            ..SMALL
        },
        SecurityParams {
            queries: 145,
            g_seed: 0,
            g_fold: 0,
            g_query: 0,
        },
    )
});

/// Returns the proof that a single process produces.
pub fn prove_locally<S: HashSuite>(folder: &ModelFolder, spec: &JobSpec, mode: Mode) -> Vec<u8> {
    let backend = NodeBackend::default();
    let loaded = folder.load::<S, NodeBackend>().expect("loads");
    local::prove_with_mode(&backend, &loaded, &spec.input(), mode, &|_, _, _| ())
        .expect("proved")
        .0
        .write()
}

impl Fixture {
    pub fn with_suite<S: HashSuite>(shape: Shape, security: SecurityParams) -> Self {
        let dir = tempfile::tempdir().expect("folder");
        let model = model_with_shape(5, shape);
        model.save(dir.path(), None).expect("saved");
        let registered = register::<S, _>(
            &NodeBackend::default(),
            &model,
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
        let spec = JobSpec {
            model: folder.id,
            mode: Mode::Aggregated as u8,
            ids: vec![1, 2, 3],
            sequences: Vec::new(),
            permit: None,
        };
        Self {
            local_proof: prove_locally::<S>(&folder, &spec, Mode::Aggregated),
            folder,
            spec,
            _dir: dir,
        }
    }

    /// Returns log2 of the length of a committed row, which is also the number of joint sumcheck
    /// rounds.
    fn row_log(&self) -> usize {
        usize::from(self.folder.registered.descriptor.row_log())
    }

    pub fn engine(&self) -> SuiteEngine {
        SuiteEngine::on_cpu([self.folder.clone()])
    }

    pub fn checker(&self) -> SuiteChecker {
        SuiteChecker::new([self.folder.registered.clone()])
    }

    pub async fn start(&self) -> Handle {
        self.start_with(CoordinatorState::in_memory()).await
    }

    /// Starts a coordinator whose leases are long enough for a machine that is busy with other
    /// tests.
    pub async fn start_with(&self, state: CoordinatorState) -> Handle {
        start_with_checker(self.checker(), state).await
    }

    pub async fn assert_matches_local_proof(
        &self,
        handle: &Handle,
    ) -> Vec<obelysk_coordinator::Progress> {
        let (result, events) = prove_on(handle, self.spec.encode(), self.spec.model).await;
        assert!(
            result.expect("proved").proof == self.local_proof,
            "the proof differs from the single-process proof"
        );
        events
    }
}

async fn start_with_checker(checker: SuiteChecker, state: CoordinatorState) -> Handle {
    let config = CoordinatorConfig {
        lease_ms: 60_000,
        wait_deadline_ms: 60_000,
        ..config()
    };
    Coordinator::start_with(config, admissions(), Arc::new(checker), None, state)
        .await
        .expect("starts")
}

/// An engine that passes the output of each aggregated step through `tamper`, along with the step's
/// record of the challenges drawn so far.
struct TamperingEngine<F> {
    engine: SuiteEngine,
    tamper: F,
}

impl<F: Fn(AggregatedStep, &AggregatedRecord, WorkOutput) -> WorkOutput + Send + Sync + 'static>
    Engine for TamperingEngine<F>
{
    fn models(&self) -> Vec<[u8; 32]> {
        self.engine.models()
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], progress: &dyn Fn(u32)) -> Outcome {
        let output = self.engine.run(request, inputs, progress)?;
        if request.kind != WorkKind::Joint {
            return Ok(output);
        }
        let record =
            AggregatedRecord::decode(&request.extra).expect("the coordinator sends a valid record");
        Ok((self.tamper)(
            record.step(FIXTURE.row_log()),
            &record,
            output,
        ))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn any_number_of_nodes_matches_the_single_process_proof() {
    for nodes in sample(1, 1..=3) {
        let handle = FIXTURE.start().await;
        let _nodes: Vec<_> = (0..nodes)
            .map(|i| node(&handle, &format!("n{i}"), Arc::new(FIXTURE.engine())))
            .collect();
        wait_for_nodes(&handle, nodes).await;
        let events = FIXTURE.assert_matches_local_proof(&handle).await;
        let aggregated_step_count = events
            .iter()
            .filter(|event| event.phase == "joint")
            .map(|event| event.total)
            .max();
        assert!(
            aggregated_step_count.is_some()
                && !events.iter().any(|event| event.text.contains("again")),
            "{nodes} nodes: {events:?}"
        );
        handle.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn a_node_killed_in_an_aggregated_step_is_replaced_without_repeating_other_work() {
    let row_log = FIXTURE.row_log();
    for target_step in sample(
        1,
        [
            AggregatedStep::Round(0),
            AggregatedStep::Round(row_log / 2),
            AggregatedStep::Values,
            AggregatedStep::Fold,
            AggregatedStep::Answers,
        ],
    ) {
        let handle = FIXTURE.start().await;
        let reached = Arc::new(AtomicBool::new(false));
        let reached_flag = reached.clone();
        let tamper = move |step: AggregatedStep, _: &AggregatedRecord, output: WorkOutput| {
            if step == target_step {
                reached_flag.store(true, Ordering::SeqCst);
                std::thread::sleep(Duration::from_secs(2));
            }
            output
        };
        let victim = node(
            &handle,
            "victim",
            Arc::new(TamperingEngine {
                engine: FIXTURE.engine(),
                tamper,
            }),
        );
        wait_for_nodes(&handle, 1).await;
        let _survivor = node(&handle, "survivor", Arc::new(FIXTURE.engine()));
        wait_for_nodes(&handle, 2).await;
        let killer = async {
            while !reached.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            victim.task.abort();
        };
        let (events, ()) = tokio::join!(FIXTURE.assert_matches_local_proof(&handle), killer);
        let was_reassigned = events.iter().any(|event| {
            event.text.starts_with("joint/") && event.text.contains("goes to another node")
        });
        let was_redone = events.iter().any(|event| event.text.contains("done again"));
        assert!(was_reassigned && !was_redone, "{target_step:?}: {events:?}");
        handle.shutdown().await;
    }
}

/// Each model's registration selects its hash suite, and both nodes hold models of both suites. The
/// first node is killed during an aggregated step of the Poseidon model.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the journeys prove with each suite on a cluster"]
async fn one_cluster_proves_models_of_both_suites() {
    let fixtures = [&*POSEIDON_FIXTURE, &*FIXTURE];
    let engine = || SuiteEngine::on_cpu(fixtures.map(|fixture| fixture.folder.clone()));
    let checker = SuiteChecker::new(fixtures.map(|fixture| fixture.folder.registered.clone()));
    let handle = start_with_checker(checker, CoordinatorState::in_memory()).await;
    let reached = Arc::new(AtomicBool::new(false));
    let reached_flag = reached.clone();
    let tamper = move |_: AggregatedStep, record: &AggregatedRecord, output: WorkOutput| {
        if record.step(POSEIDON_FIXTURE.row_log()) == AggregatedStep::Values
            && !reached_flag.swap(true, Ordering::SeqCst)
        {
            std::thread::sleep(Duration::from_secs(2));
        }
        output
    };
    let victim = node(
        &handle,
        "victim",
        Arc::new(TamperingEngine {
            engine: engine(),
            tamper,
        }),
    );
    wait_for_nodes(&handle, 1).await;
    let _survivor = node(&handle, "survivor", Arc::new(engine()));
    wait_for_nodes(&handle, 2).await;
    let killer = async {
        while !reached.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        victim.task.abort();
    };
    let job = handle
        .submit(POSEIDON_FIXTURE.spec.encode(), POSEIDON_FIXTURE.spec.model)
        .await
        .expect("submitted");
    // Poseidon hashing is slow on a machine that is busy with other tests.
    let (result, ()) = tokio::join!(tokio::time::timeout(TIMEOUT * 2, job.result()), killer);
    assert!(
        result.expect("in time").expect("proved").proof == POSEIDON_FIXTURE.local_proof,
        "the proof differs from the single-process proof"
    );
    FIXTURE.assert_matches_local_proof(&handle).await;
    handle.shutdown().await;
}

fn decode_felts(data: &[u8]) -> Vec<QM31> {
    let mut reader = Reader::new(data);
    (0..data.len() / 16)
        .map(|_| {
            reader
                .felt()
                .expect("the engine writes valid field elements")
        })
        .collect()
}

/// Corrupts a node's part of an aggregated step (its result for one segment) at a position that the
/// step's check covers.
fn corrupt_part(part: &[u8], step: AggregatedStep) -> Vec<u8> {
    if step == AggregatedStep::Answers {
        let mut out = part.to_vec();
        *out.last_mut().expect("not empty") ^= 1;
        return out;
    }
    // The first 32 bytes are a header, which stays intact; field elements follow.
    let mut out = part[..32].to_vec();
    let mut values = decode_felts(&part[32..]);
    values[0] += ONE;
    put_felts(&mut out, &values);
    out
}

/// Corrupts a share of the combined row in a way that preserves its value at the joint point
/// `zeta`, at which the joint sumcheck ends.
fn corrupt_row_preserving_value(part: &[u8], record: &AggregatedRecord) -> Vec<u8> {
    let mut out = part[..32].to_vec();
    let mut row = decode_felts(&part[32..]);
    // With `z = zeta[0]`, the first two entries have weights proportional to `1 - z` and `z`, so
    // these two changes cancel out.
    row[0] += record.zeta[0];
    row[1] += record.zeta[0] - ONE;
    put_felts(&mut out, &row);
    out
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn a_liar_in_an_aggregated_step_is_quarantined_there_and_others_finish() {
    let row_log = FIXTURE.row_log();
    let lies = [
        (AggregatedStep::Round(0), false),
        (AggregatedStep::Round(row_log - 1), false),
        (AggregatedStep::Values, false),
        (AggregatedStep::Fold, false),
        (AggregatedStep::Fold, true),
        (AggregatedStep::Answers, false),
    ];
    for (target_step, consistent_at_point) in sample(2, lies) {
        let handle = FIXTURE.start().await;
        let tamper =
            move |step: AggregatedStep, record: &AggregatedRecord, output: WorkOutput| match step
                == target_step
            {
                true if consistent_at_point => WorkOutput {
                    blob: corrupt_row_preserving_value(&output.blob, record),
                    ..output
                },
                true => WorkOutput {
                    blob: corrupt_part(&output.blob, step),
                    ..output
                },
                false => output,
            };
        let liar = node(
            &handle,
            "liar",
            Arc::new(TamperingEngine {
                engine: FIXTURE.engine(),
                tamper,
            }),
        );
        wait_for_nodes(&handle, 1).await;
        let _honest =
            ["honest-1", "honest-2"].map(|name| node(&handle, name, Arc::new(FIXTURE.engine())));
        wait_for_nodes(&handle, 3).await;
        let events = FIXTURE.assert_matches_local_proof(&handle).await;
        let quarantines: Vec<_> = events
            .iter()
            .filter(|event| event.text.starts_with("quarantined"))
            .collect();
        let names: Vec<_> = quarantines
            .iter()
            .map(|event| event.node.as_deref())
            .collect();
        assert_eq!(
            names,
            [Some("liar (node 1)")],
            "{target_step:?}: {events:?}"
        );
        assert!(quarantines[0].text.contains("joint/"), "{quarantines:?}");
        liar.task.abort();
        handle.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn evidence_against_a_liar_can_be_rechecked_independently() {
    let dir = tempfile::tempdir().expect("folder");
    let evidence = Evidence::of_coordinator(dir.path());
    let handle = FIXTURE
        .start_with(CoordinatorState {
            evidence: Some(evidence.clone()),
            ..CoordinatorState::in_memory()
        })
        .await;
    // Pairs of the correct output and the corrupted output that the node sent.
    let outputs = Arc::new(std::sync::Mutex::new(Vec::new()));
    let recorded = outputs.clone();
    let tamper = move |step: AggregatedStep, _: &AggregatedRecord, output: WorkOutput| {
        if step != AggregatedStep::Values {
            return output;
        }
        let blob = corrupt_part(&output.blob, step);
        recorded
            .lock()
            .expect("the lock is not poisoned")
            .push((output.blob, blob.clone()));
        WorkOutput { blob, ..output }
    };
    let liar = node(
        &handle,
        "liar",
        Arc::new(TamperingEngine {
            engine: FIXTURE.engine(),
            tamper,
        }),
    );
    wait_for_nodes(&handle, 1).await;
    let _honest = node(&handle, "honest", Arc::new(FIXTURE.engine()));
    wait_for_nodes(&handle, 2).await;
    FIXTURE.assert_matches_local_proof(&handle).await;
    liar.task.abort();
    handle.shutdown().await;
    // The node may have lied about other segments before its first wrong result was checked.
    let cases = evidence.list().expect("reads");
    assert!(!cases.is_empty());
    for case in cases {
        let mut case = Case::read(&case).expect("valid evidence file");
        assert_eq!(
            (
                case.charge.name.as_str(),
                case.charge.kind.as_str(),
                case.charge.disputed
            ),
            ("liar (node 1)", "joint", false)
        );
        assert_eq!(
            case.judge(&FIXTURE.checker()),
            Some(Verdict::Reject(case.charge.reason.clone()))
        );
        // With the correct output substituted, the same check passes.
        let correct_output = outputs
            .lock()
            .expect("the lock is not poisoned")
            .iter()
            .find(|(_, sent)| *sent == case.exhibits.output)
            .map(|(truth, _)| truth.clone());
        case.exhibits.output =
            correct_output.expect("the evidence contains an output that this node corrupted");
        assert_eq!(case.judge(&FIXTURE.checker()), Some(Verdict::Accept));
    }
}

/// Repeats the liar test with the toy engine, whose results are hashes, so that any byte of a
/// node's part can be corrupted. Runs with and without a referee (the coordinator's own prover,
/// which settles disputes).
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves without layer groups"]
async fn a_node_that_corrupts_any_byte_of_a_part_is_identified() {
    // The job has five segments and four aggregated steps. In a toy part, bytes 0, 32 and 64 begin the
    // previous part's digest, the share, and a suffix that only the last step checks.
    let spec = ungrouped_spec(5, 1, 4);
    for (byte, referee) in [0, 32, 64]
        .into_iter()
        .flat_map(|byte| [(byte, None), (byte, Some(toy() as Arc<dyn Engine>))])
    {
        let has_referee = referee.is_some();
        let handle = start(toy(), referee).await;
        let lie = move |request: &WorkRequest, outcome: Outcome| {
            outcome.map(|mut output| {
                if request.kind == WorkKind::Joint {
                    output.blob[byte] ^= 1;
                }
                output
            })
        };
        let _liar = node(&handle, "liar", Arc::new(FaultyEngine(lie)));
        wait_for_nodes(&handle, 1).await;
        let _honest = ["honest-1", "honest-2"].map(|name| node(&handle, name, toy()));
        wait_for_nodes(&handle, 3).await;
        let (result, events) = prove_on(&handle, spec.clone(), UNGROUPED_MODEL).await;
        assert!(result.expect("proved").proof == expected_proof(&spec, 64));
        let quarantines: Vec<_> = events
            .iter()
            .filter(|event| event.text.starts_with("quarantined"))
            .map(|event| event.node.as_deref())
            .collect();
        assert_eq!(
            quarantines,
            [Some("liar (node 1)")],
            "byte {byte}, referee {has_referee}: {events:?}"
        );
        handle.shutdown().await;
    }
}
