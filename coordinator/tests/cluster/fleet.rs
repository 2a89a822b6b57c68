//! Tests the life cycle of nodes in a mixed fleet: calibration before the first job, preemption
//! with notice, and exit when idle. In calibration, a new node proves a small trial job, which the
//! checker (the coordinator's verifier of results) must accept.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::loopback::{
    FaultyEngine, Outcome, TIMEOUT, admissions, config, new_membership, node, prove, start,
    wait_for_nodes,
};
use crate::toy::{MODEL, Toy, expected_proof, spec, toy};
use obelysk_coordinator::{Coordinator, Handle, ProofChecker};
use obelysk_net::engine::{
    CheckError, Checker, Engine, EngineError, GroupChecker, Trial, WorkKind, WorkOutput,
    WorkRequest,
};
use obelysk_net::error::{NodeError, TransportError};
use obelysk_net::watch::WatchExt as _;
use obelysk_node::{ExitReason, Leave, Node, NodeSettings, ProverEngine, calibration};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::{NodeBackend, NodeSuite};

/// Id of the toy's calibration model.
pub const CALIBRATION_MODEL: [u8; 32] = [9; 32];

/// The toy checker, extended with a calibration trial.
pub struct CalibratingChecker;

impl Checker for CalibratingChecker {
    fn job(&self, spec: &[u8]) -> Result<Box<dyn GroupChecker + '_>, CheckError> {
        Ok(Box::new(toy().group_job(spec)))
    }

    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        toy().registration(model)
    }

    fn trial(&self, number: u64) -> Option<Trial> {
        Some(Trial {
            model: CALIBRATION_MODEL,
            spec: spec(3, number),
            groups: 3,
        })
    }
}

/// The toy checker of a coordinator on which the model is not registered, as can happen to a new
/// leader after failover.
#[derive(Default)]
struct CheckerWithoutModel(AtomicBool);

impl Checker for CheckerWithoutModel {
    fn job(&self, spec: &[u8]) -> Result<Box<dyn GroupChecker + '_>, CheckError> {
        if self.0.load(Ordering::SeqCst) {
            return Err(CheckError::Spec(
                "the model is not registered at this coordinator".to_owned(),
            ));
        }
        Ok(Box::new(toy().group_job(spec)))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_without_the_model_blames_no_node() {
    let checker = Arc::new(CheckerWithoutModel::default());
    let handle = Coordinator::start(config(), admissions(), checker.clone(), None)
        .await
        .expect("starts");
    // The model is gone by the time that the first result arrives.
    let engine = Arc::new(FaultyEngine(move |_: &WorkRequest, outcome: Outcome| {
        checker.0.store(true, Ordering::SeqCst);
        outcome
    }));
    let _honest_nodes = ["one", "two"].map(|name| node(&handle, name, engine.clone()));
    wait_for_nodes(&handle, 2).await;
    let (result, events) = prove(&handle, spec(3, 1)).await;
    let reason = result
        .expect_err("this coordinator cannot check any result")
        .to_string();
    assert!(
        reason.contains("not registered at this coordinator"),
        "{reason}"
    );
    assert!(
        !events
            .iter()
            .any(|event| event.text.starts_with("quarantined")),
        "{events:?}"
    );
    handle.shutdown().await;
}

/// An engine that has the toy model but may not prove it, like a GPU with an int8 decoder.
#[derive(Default)]
struct RefusingEngine {
    item_count: AtomicU32,
}

impl Engine for RefusingEngine {
    fn models(&self) -> Vec<[u8; 32]> {
        vec![MODEL, CALIBRATION_MODEL]
    }

    fn refused_models(&self) -> Vec<[u8; 32]> {
        vec![MODEL]
    }

    fn run(
        &self,
        _: &WorkRequest,
        _: &[Vec<u8>],
        _: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        self.item_count.fetch_add(1, Ordering::SeqCst);
        Err(EngineError::Model("only a CPU can prove it".to_owned()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_no_item_of_a_model_that_its_engine_refuses() {
    let handle = Coordinator::start(config(), admissions(), toy(), None)
        .await
        .expect("starts");
    let refusing = Arc::new(RefusingEngine::default());
    let _gpu = node(&handle, "gpu", refusing.clone());
    let _cpu = node(&handle, "cpu", toy());
    wait_for_nodes(&handle, 2).await;
    let (result, _) = prove(&handle, spec(8, 1)).await;
    result.expect("the other node proves it");
    assert_eq!(refusing.item_count.load(Ordering::SeqCst), 0);
    handle.shutdown().await;
}

/// An engine that has the calibration model, counts the calibration items it runs, and can corrupt
/// those of one kind.
struct CalibrationEngine {
    calibration_item_count: AtomicU32,
    corrupted_kind: Option<WorkKind>,
}

impl CalibrationEngine {
    fn new(corrupted_kind: Option<WorkKind>) -> Arc<Self> {
        Arc::new(Self {
            calibration_item_count: AtomicU32::new(0),
            corrupted_kind,
        })
    }
}

impl Engine for CalibrationEngine {
    fn models(&self) -> Vec<[u8; 32]> {
        vec![MODEL, CALIBRATION_MODEL]
    }

    fn run(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        let is_calibration = request.model == CALIBRATION_MODEL;
        self.calibration_item_count
            .fetch_add(u32::from(is_calibration), Ordering::SeqCst);
        let mut output = toy().run(request, inputs, progress)?;
        if is_calibration && self.corrupted_kind == Some(request.kind) {
            output.blob.pop();
        }
        Ok(output)
    }
}

/// An engine that fails its first work item and reports a lost GPU from then on.
#[derive(Default)]
struct LostGpuEngine(AtomicBool);

impl Engine for LostGpuEngine {
    fn models(&self) -> Vec<[u8; 32]> {
        vec![MODEL]
    }

    fn lost(&self) -> Option<String> {
        self.0
            .load(Ordering::SeqCst)
            .then(|| "the GPU was lost".to_owned())
    }

    fn run(
        &self,
        _: &WorkRequest,
        _: &[Vec<u8>],
        _: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        self.0.store(true, Ordering::SeqCst);
        Err(EngineError::Resources("GPU memory".to_owned()))
    }
}

async fn start_calibrating() -> Handle {
    Coordinator::start(config(), admissions(), Arc::new(CalibratingChecker), None)
        .await
        .expect("starts")
}

fn node_config(name: &str) -> NodeSettings {
    NodeSettings {
        threads: 1,
        ..NodeSettings::new(name)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_calibrated_once_and_then_works() {
    let handle = start_calibrating().await;
    let engine = CalibrationEngine::new(None);
    let node = tokio::spawn(Node::run_until(
        node_config("a"),
        new_membership(&handle),
        engine.clone(),
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    assert_eq!(
        engine.calibration_item_count.load(Ordering::SeqCst),
        9,
        "three groups of three kinds"
    );
    // A toy job has a number of groups and a seed. The 64 below is the size of the toy's
    // boundaries, in bytes.
    let spec = spec(4, 900);
    assert!(
        prove(&handle, spec.clone()).await.0.expect("proved").proof == expected_proof(&spec, 64)
    );
    assert_eq!(engine.calibration_item_count.load(Ordering::SeqCst), 9);
    handle.shutdown().await;
    node.await
        .expect("no panic")
        .expect("the node exits cleanly");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_fails_calibration_is_refused_with_the_reason() {
    for kind in WorkKind::OF_GROUP {
        let handle = start_calibrating().await;
        let run = Node::run_until(
            node_config("liar"),
            new_membership(&handle),
            CalibrationEngine::new(Some(kind)),
            std::future::pending(),
        );
        let error = tokio::time::timeout(TIMEOUT, run)
            .await
            .expect("ends")
            .expect_err("refused");
        let NodeError::Transport(TransportError::Refused {
            reason,
            retry: false,
        }) = &error
        else {
            panic!("{error}")
        };
        assert!(
            reason.contains(&format!(
                "calibration, {} of layer group 0 is wrong",
                kind.name()
            )),
            "{reason}"
        );
        assert_eq!(handle.connected_nodes(), 0);
        handle.shutdown().await;
    }
}

/// The built-in calibration model, run with the real prover and checker, passes and does not take
/// long.
#[tokio::test(flavor = "multi_thread")]
async fn the_real_calibration_is_passed_in_time() {
    let dir = tempfile::tempdir().expect("folder");
    let folder = calibration::open_or_create(&dir.path().join("calibration")).expect("created");
    let checker = ProofChecker::<NodeSuite, _>::new(NodeBackend::default(), [])
        .with_trial(folder.registered.clone());
    let error = checker
        .job(&calibration::spec(folder.id, 1).encode())
        .and_then(|job| job.plan())
        .expect_err("the calibration model is not available for jobs");
    assert!(error.to_string().contains("calibration"), "{error}");
    let handle = Coordinator::start(config(), admissions(), Arc::new(checker), None)
        .await
        .expect("starts");
    let engine = Arc::new(ProverEngine::<NodeSuite, _>::new(
        NodeBackend::default(),
        [folder],
    ));
    let cpu_time_before = obelysk_net::usage::cpu_time();
    let started = Instant::now();
    let node = tokio::spawn(Node::run_until(
        node_config("a"),
        new_membership(&handle),
        engine,
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let cpu_spent = obelysk_net::usage::cpu_time() - cpu_time_before;
    println!(
        "calibrated in {:?}, with {cpu_spent:?} of CPU time for node and coordinator together",
        started.elapsed()
    );
    assert!(
        cpu_spent < Duration::from_secs(20),
        "{cpu_spent:?}: far above the two seconds expected in a release build"
    );
    handle.shutdown().await;
    node.await
        .expect("no panic")
        .expect("the node exits cleanly");
}

/// Work that cannot finish before the preemption deadline is handed back immediately, and does not
/// count as a failed attempt.
#[tokio::test(flavor = "multi_thread")]
async fn a_preempted_node_hands_back_work_that_cannot_finish_in_time() {
    let handle = start(toy(), None).await;
    let (commit_started_sender, mut has_started) = tokio::sync::watch::channel(false);
    let slow_engine = Arc::new(FaultyEngine(
        move |request: &WorkRequest, outcome: Outcome| {
            if request.kind == WorkKind::Commit {
                commit_started_sender.send_replace(true);
                std::thread::sleep(Duration::from_secs(30));
            }
            outcome
        },
    ));
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let leave = async {
        let _ = stopped.await;
        Leave::Preempted(Duration::from_secs(1))
    };
    let victim = tokio::spawn(Node::run_leaving(
        node_config("spot"),
        new_membership(&handle),
        slow_engine,
        leave,
    ));
    wait_for_nodes(&handle, 1).await;
    let spec = spec(3, 901);
    let mut job = handle.submit(spec.clone(), MODEL).await.expect("submitted");
    // A commit may begin while an earlier forward step is still being checked.
    tokio::time::timeout(TIMEOUT, has_started.wait_until(|has_started| *has_started))
        .await
        .expect("in time")
        .expect("the engine is still alive");
    let survivor = tokio::spawn(Node::run_until(
        node_config("b"),
        new_membership(&handle),
        toy(),
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 2).await;
    let started = Instant::now();
    stop.send(()).expect("the node runs");
    let exit = tokio::time::timeout(TIMEOUT, victim)
        .await
        .expect("ends")
        .expect("no panic")
        .expect("the node exits cleanly");
    assert_eq!(exit, ExitReason::Preempted);
    assert!(
        started.elapsed() < Duration::from_secs(15),
        "the node must not wait for its work to finish"
    );
    let mut fault_messages = Vec::new();
    while let Some(event) = job.next().await {
        if !event.text.is_empty() {
            fault_messages.push(event.text);
        }
    }
    assert!(job.result().await.expect("proved").proof == expected_proof(&spec, 64));
    assert!(fault_messages.is_empty(), "{fault_messages:?}");
    handle.shutdown().await;
    survivor
        .await
        .expect("no panic")
        .expect("the node exits cleanly");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_nothing_to_do_leaves() {
    let handle = start(toy(), None).await;
    let config = NodeSettings {
        exit_when_idle_s: 2,
        ..node_config("a")
    };
    let run = tokio::spawn(Node::run_until(
        config,
        new_membership(&handle),
        toy(),
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let spec = spec(2, 902);
    assert!(
        prove(&handle, spec.clone()).await.0.expect("proved").proof == expected_proof(&spec, 64)
    );
    let idle_since = Instant::now();
    let exit = tokio::time::timeout(TIMEOUT, run)
        .await
        .expect("ends")
        .expect("no panic")
        .expect("the node exits cleanly");
    assert_eq!(exit, ExitReason::Idle);
    assert!(
        idle_since.elapsed() >= Duration::from_secs(1),
        "the node must wait for the idle timeout"
    );
    handle.shutdown().await;
}

/// A preemption hook that exits with status 0 counts as a preemption notice. The engine itself is
/// not notified.
#[tokio::test(flavor = "multi_thread")]
async fn a_successful_preemption_hook_drains_the_node() {
    let handle = start(toy(), None).await;
    let config = NodeSettings {
        preempt_hook: "exit 0".to_owned(),
        ..node_config("spot")
    };
    let engine = Toy { size: 64 };
    let exit = tokio::time::timeout(
        TIMEOUT,
        Node::run(config, new_membership(&handle), Arc::new(engine)),
    )
    .await
    .expect("ends");
    assert_eq!(exit.expect("the node exits cleanly"), ExitReason::Preempted);
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_engine_is_lost_leaves_and_others_do_the_work() {
    let handle = start(toy(), None).await;
    let failing_engine = Arc::new(LostGpuEngine::default());
    let run = tokio::spawn(Node::run_until(
        node_config("a"),
        new_membership(&handle),
        failing_engine,
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let spec = spec(2, 903);
    let replace_node = async {
        let exit = tokio::time::timeout(TIMEOUT, run)
            .await
            .expect("ends")
            .expect("no panic")
            .expect("the node exits cleanly");
        (
            exit,
            tokio::spawn(Node::run_until(
                node_config("b"),
                new_membership(&handle),
                toy(),
                std::future::pending(),
            )),
        )
    };
    let ((result, _), (exit, replacement)) =
        tokio::join!(prove(&handle, spec.clone()), replace_node);
    assert_eq!(exit, ExitReason::Lost("the GPU was lost".to_owned()));
    assert!(result.expect("proved").proof == expected_proof(&spec, 64));
    handle.shutdown().await;
    replacement
        .await
        .expect("no panic")
        .expect("the node exits cleanly");
}
