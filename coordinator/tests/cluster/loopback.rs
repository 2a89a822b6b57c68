//! Tests complete clusters on loopback with the toy engine: cluster sizes, killed and lying nodes,
//! draining, version skew, malformed frames and remote clients. Also provides helpers for the other
//! cluster tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crate::toy::{MODEL, Toy, expected_proof, spec, toy};
use obelysk_coordinator::{
    Admissions, Coordinator, CoordinatorConfig, CoordinatorError, Handle, JobResult, Progress,
    submit_remote,
};
use obelysk_net::CoordinatorAddress;
use obelysk_net::engine::{Engine, EngineError, WorkKind, WorkOutput, WorkRequest};
use obelysk_net::error::{NodeError, TransportError};
use obelysk_net::identity::{IdentityStore, Token};
use obelysk_net::transport::quinn::Connection;
use obelysk_net::transport::{connect, connect_alpn, read_message};
use obelysk_netem::{Faults, UdpRelay};
use obelysk_node::{ExitReason, Node, NodeSettings};
use obelysk_wire::{FrameHeader, MAX_CONTROL_BYTES, Message, MessageId, ResultAck};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Longer than any of these jobs takes on a loaded machine. A test that reaches this timeout has
/// hung.
pub const TIMEOUT: Duration = Duration::from_secs(180);

pub fn config() -> CoordinatorConfig {
    CoordinatorConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        open_to_clients: true,
        lease_ms: 3000,
        away_grace_ms: 300,
        idle_timeout_ms: 1500,
        wait_deadline_ms: 20_000,
        retry_pause_ms: 50,
        ..CoordinatorConfig::default()
    }
}

pub fn admissions() -> Arc<Admissions> {
    Arc::new(Admissions::in_memory().expect("created"))
}

/// Returns an in-memory identity store and a single-use join token for one node.
pub fn new_membership(handle: &Handle) -> (IdentityStore, Option<Token>) {
    (
        IdentityStore::Memory,
        Some(handle.invite(TIMEOUT, 1).expect("created")),
    )
}

pub async fn start(checker: Arc<Toy>, referee: Option<Arc<dyn Engine>>) -> Handle {
    Coordinator::start(config(), admissions(), checker, referee)
        .await
        .expect("starts")
}

/// A node that runs in a background task.
pub struct RunningNode {
    /// Sending on this channel, or dropping it, makes the node drain and exit.
    stop: Option<oneshot::Sender<()>>,
    pub task: JoinHandle<Result<ExitReason, NodeError>>,
}

/// Starts a node that joins the coordinator with a new join token.
pub fn node(handle: &Handle, name: &str, engine: Arc<dyn Engine>) -> RunningNode {
    let (stop, stopped) = oneshot::channel::<()>();
    let config = NodeSettings {
        threads: 1,
        ..NodeSettings::new(name)
    };
    let stopped = async {
        let _ = stopped.await;
    };
    RunningNode {
        stop: Some(stop),
        task: tokio::spawn(Node::run_until(
            config,
            new_membership(handle),
            engine,
            stopped,
        )),
    }
}

/// Runs a job on the toy model, and returns its result and progress events.
pub async fn prove(
    handle: &Handle,
    spec: Vec<u8>,
) -> (Result<JobResult, CoordinatorError>, Vec<Progress>) {
    prove_on(handle, spec, MODEL).await
}

/// Runs a job on `model`, and returns its result and progress events.
pub async fn prove_on(
    handle: &Handle,
    spec: Vec<u8>,
    model: [u8; 32],
) -> (Result<JobResult, CoordinatorError>, Vec<Progress>) {
    let mut job = handle.submit(spec, model).await.expect("submitted");
    let collect = async {
        let mut events = Vec::new();
        while let Some(event) = job.next().await {
            events.push(event);
        }
        (job.result().await, events)
    };
    tokio::time::timeout(TIMEOUT, collect)
        .await
        .expect("the job hangs")
}

pub async fn wait_for_nodes(handle: &Handle, nodes: usize) {
    handle
        .wait_for_nodes(nodes, TIMEOUT)
        .await
        .expect("nodes join");
}

/// An engine that passes the toy's result through a closure. This is how these tests inject faults.
pub struct FaultyEngine<F>(pub F);

pub type Outcome = Result<WorkOutput, EngineError>;

impl<F: Fn(&WorkRequest, Outcome) -> Outcome + Send + Sync + 'static> Engine for FaultyEngine<F> {
    fn models(&self) -> Vec<[u8; 32]> {
        vec![MODEL]
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], progress: &dyn Fn(u32)) -> Outcome {
        (self.0)(request, toy().run(request, inputs, progress))
    }
}

/// Returns an engine that flips a bit in every result of this kind.
fn corrupting_engine(kind: WorkKind) -> Arc<dyn Engine> {
    Arc::new(FaultyEngine(
        move |request: &WorkRequest, outcome: Outcome| {
            outcome.map(|mut output| {
                if request.kind == kind {
                    output.blob[0] ^= 1;
                }
                output
            })
        },
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn any_number_of_nodes_gives_the_same_bytes() {
    // A toy job has a number of groups and a seed. The 64 below is the size of the toy's
    // boundaries, in bytes.
    let spec = spec(7, 1);
    for nodes in [1, 2, 3, 5] {
        let handle = start(toy(), None).await;
        let running: Vec<RunningNode> = (0..nodes)
            .map(|i| node(&handle, &format!("n{i}"), toy()))
            .collect();
        wait_for_nodes(&handle, nodes).await;
        let (result, events) = prove(&handle, spec.clone()).await;
        let result = result.expect("proved");
        assert!(result.proof == expected_proof(&spec, 64), "{nodes} nodes");
        assert_eq!(
            result.nodes.len(),
            nodes,
            "every node contributes: {:?}",
            result.nodes
        );
        // The toy reports a peak of 1000 bytes plus the segment's index.
        assert_eq!(result.peak_memory_bytes, 1006);
        let names: Vec<&str> = result
            .phases
            .iter()
            .map(|phase| phase.name.as_str())
            .collect();
        assert_eq!(names, ["forward", "commit", "prove", "finish", "total"]);
        assert_eq!(
            events
                .iter()
                .filter(|event| event.phase == "prove" && event.done > 0)
                .map(|event| event.done)
                .max(),
            Some(7)
        );
        handle.shutdown().await;
        for node in running {
            let exit = tokio::time::timeout(TIMEOUT, node.task)
                .await
                .expect("node ends")
                .expect("no panic");
            assert_eq!(
                exit.expect("the node exits cleanly"),
                ExitReason::Dismissed("the coordinator stops".to_owned())
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn multi_chunk_blobs_are_transferred() {
    let large_blob_toy = Arc::new(Toy { size: 2_500_000 });
    let handle = start(large_blob_toy.clone(), None).await;
    let _nodes = [
        node(&handle, "a", large_blob_toy.clone()),
        node(&handle, "b", large_blob_toy.clone()),
    ];
    wait_for_nodes(&handle, 2).await;
    let spec = spec(3, 2);
    assert!(
        prove(&handle, spec.clone()).await.0.expect("proved").proof
            == expected_proof(&spec, large_blob_toy.size)
    );
    handle.shutdown().await;
}

/// Aborting the node's task simulates a kill: the connection dies without a goodbye, as after
/// SIGKILL.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_killed_mid_job_costs_only_its_work() {
    for kind in WorkKind::OF_GROUP {
        let handle = start(toy(), None).await;
        let reached = Arc::new(AtomicBool::new(false));
        let reached_flag = reached.clone();
        let slow_engine = Arc::new(FaultyEngine(
            move |request: &WorkRequest, outcome: Outcome| {
                if request.kind == kind {
                    reached_flag.store(true, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_secs(2));
                }
                outcome
            },
        ));
        let victim = node(&handle, "victim", slow_engine);
        wait_for_nodes(&handle, 1).await;
        let _survivor = node(&handle, "survivor", toy());
        wait_for_nodes(&handle, 2).await;
        let killer = async {
            while !reached.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            victim.task.abort();
        };
        let spec = spec(4, 3);
        let ((result, events), ()) = tokio::join!(prove(&handle, spec.clone()), killer);
        assert!(result.expect("proved").proof == expected_proof(&spec, 64));
        let was_reassigned = events.iter().any(|event| {
            event.text.contains("goes to another node")
                && event.node.as_deref() == Some("victim (node 1)")
        });
        assert!(was_reassigned, "{kind:?}: {events:?}");
        handle.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_liar_is_quarantined_by_name_whatever_it_lies_about() {
    for kind in WorkKind::OF_GROUP {
        for referee in [None, Some(toy() as Arc<dyn Engine>)] {
            let handle = start(toy(), referee.clone()).await;
            let liar = node(&handle, "liar", corrupting_engine(kind));
            wait_for_nodes(&handle, 1).await;
            let _honest = [
                node(&handle, "honest-1", toy()),
                node(&handle, "honest-2", toy()),
            ];
            wait_for_nodes(&handle, 3).await;
            let spec = spec(6, 4);
            let (result, events) = prove(&handle, spec.clone()).await;
            assert!(result.expect("proved").proof == expected_proof(&spec, 64));
            let quarantined: Vec<_> = events
                .iter()
                .filter(|event| event.text.starts_with("quarantined"))
                .map(|event| event.node.clone())
                .collect();
            assert_eq!(
                quarantined,
                [Some("liar (node 1)".to_owned())],
                "{kind:?} {}",
                referee.is_some()
            );
            let exit = tokio::time::timeout(TIMEOUT, liar.task)
                .await
                .expect("ends")
                .expect("no panic");
            assert!(
                matches!(
                    exit,
                    Err(NodeError::Transport(TransportError::Refused {
                        retry: false,
                        ..
                    }))
                ),
                "{exit:?}"
            );
            handle.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_item_that_fits_no_node_is_not_tried_again_and_again() {
    let handle = start(toy(), None).await;
    let engine = Arc::new(FaultyEngine(|_: &WorkRequest, _: Outcome| {
        Err(EngineError::out_of_memory())
    }));
    let _small = node(&handle, "small", engine);
    wait_for_nodes(&handle, 1).await;
    let (result, _) = prove(&handle, spec(1, 5)).await;
    let message = result.expect_err("no node fits").to_string();
    assert!(
        message.contains("failed 2 times") && message.contains("ran out of memory"),
        "{message}"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_panics_and_stalls_are_survived() {
    let handle = start(toy(), None).await;
    let calls = AtomicU32::new(0);
    let flaky_engine = Arc::new(FaultyEngine(
        move |_: &WorkRequest, outcome: Outcome| match calls.fetch_add(1, Ordering::SeqCst) {
            0 => Err(EngineError::Resources("memory".to_owned())),
            1 => panic!("bug"),
            2 => {
                std::thread::sleep(Duration::from_secs(5));
                outcome
            }
            _ => outcome,
        },
    ));
    let _shaky = node(&handle, "shaky", flaky_engine);
    wait_for_nodes(&handle, 1).await;
    let _steady = node(&handle, "steady", toy());
    wait_for_nodes(&handle, 2).await;
    let spec = spec(5, 5);
    let (result, events) = prove(&handle, spec.clone()).await;
    assert!(result.expect("proved").proof == expected_proof(&spec, 64));
    for text in [
        "ran out of memory",
        "panicked: bug",
        "no progress for a whole lease",
    ] {
        assert!(
            events.iter().any(|event| event.text.contains(text)),
            "{text}: {events:?}"
        );
    }
    assert!(
        !events
            .iter()
            .any(|event| event.text.contains("quarantined"))
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_node_delivers_and_leaves() {
    let handle = start(toy(), None).await;
    let working = Arc::new(AtomicBool::new(false));
    let started = working.clone();
    let slow_engine = Arc::new(FaultyEngine(move |_: &WorkRequest, outcome: Outcome| {
        started.store(true, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(300));
        outcome
    }));
    let mut leaving = node(&handle, "leaving", slow_engine);
    wait_for_nodes(&handle, 1).await;
    let spec = spec(3, 6);
    let stopper = async {
        while !working.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        leaving.stop.take().expect("once").send(()).expect("runs");
        let exit = tokio::time::timeout(TIMEOUT, leaving.task)
            .await
            .expect("ends")
            .expect("no panic");
        assert_eq!(exit.expect("the node exits cleanly"), ExitReason::Drained);
        node(&handle, "next", toy())
    };
    let ((result, events), _next) = tokio::join!(prove(&handle, spec.clone()), stopper);
    let result = result.expect("proved");
    assert!(result.proof == expected_proof(&spec, 64));
    assert_eq!(
        result.nodes,
        ["leaving (node 1)", "next (node 2)"],
        "the drained node must deliver the work it ran"
    );
    assert!(
        events
            .iter()
            .any(|event| event.text.contains("no node can work on this job")),
        "{events:?}"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_submits_over_the_network() {
    let handle = start(toy(), None).await;
    let _node = node(&handle, "only", toy());
    wait_for_nodes(&handle, 1).await;
    let address: CoordinatorAddress = handle.address().parse().expect("valid address");
    let spec = spec(4, 7);
    let mut phases = Vec::new();
    let result = submit_remote(&address, "laptop", &spec, MODEL, |event| {
        phases.push(event.phase.clone())
    })
    .await
    .expect("proved");
    assert!(result.proof == expected_proof(&spec, 64));
    phases.dedup();
    assert!(
        phases.ends_with(&["finish".to_owned()]) && phases.contains(&"challenge".to_owned()),
        "{phases:?}"
    );
    let refused = submit_remote(&address, "laptop", b"nonsense", MODEL, |_| {})
        .await
        .expect_err("no job");
    assert!(refused.to_string().contains("1 to 64 groups"), "{refused}");
    // Anyone may connect as a client, so the amount of data that a client can make the coordinator
    // buffer is limited.
    let refused = submit_remote(&address, "laptop", &vec![0; 18 << 20], MODEL, |_| {})
        .await
        .expect_err("no job");
    assert!(
        refused.to_string().contains("no specification"),
        "{refused}"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_nodes_and_cancel_are_clear_errors() {
    let config = CoordinatorConfig {
        wait_deadline_ms: 200,
        ..config()
    };
    let handle = Coordinator::start(config, admissions(), toy(), None)
        .await
        .expect("starts");
    let error = prove(&handle, spec(2, 8))
        .await
        .0
        .expect_err("there are no nodes")
        .to_string();
    assert!(error.contains("no node could work on this job"), "{error}");
    // The next job must not reach its deadline before it is cancelled.
    handle.shutdown().await;
    let handle = start(toy(), None).await;
    let job = handle.submit(spec(2, 8), MODEL).await.expect("submitted");
    job.cancel().await;
    assert!(
        job.result()
            .await
            .expect_err("cancelled")
            .to_string()
            .contains("cancelled")
    );
    let result = handle.wait_for_nodes(1, Duration::from_millis(50)).await;
    assert!(matches!(
        result,
        Err(CoordinatorError::TooFewNodes {
            joined: 0,
            wanted: 1,
            ..
        })
    ));
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_or_version_ends_the_node_with_the_reason() {
    let handle = start(toy(), None).await;
    let other = start(toy(), None).await;
    let mut wrong_pin_token = other.invite(TIMEOUT, 1).expect("created");
    wrong_pin_token.addresses = handle.addresses().to_vec();
    let membership = (IdentityStore::Memory, Some(wrong_pin_token));
    let exit = Node::run_until(
        NodeSettings::new("n"),
        membership,
        toy(),
        std::future::pending(),
    )
    .await;
    assert!(
        matches!(
            exit,
            Err(NodeError::Transport(TransportError::WrongKey { .. }))
        ),
        "{exit:?}"
    );

    let address: CoordinatorAddress = handle.address().parse().expect("valid address");
    let skewed = connect_alpn(&address, None, &[b"obelysk/1"])
        .await
        .expect_err("no common version");
    assert!(
        matches!(skewed, TransportError::NoCommonVersion),
        "{skewed}"
    );
    handle.shutdown().await;
    other.shutdown().await;
}

/// Sends raw bytes at the start of a connection, and returns the coordinator's reason for refusing
/// or closing it.
async fn rejection_reason(handle: &Handle, bytes: &[u8]) -> String {
    let address: CoordinatorAddress = handle.address().parse().expect("valid address");
    let (_endpoint, connection) = connect(&address, None).await.expect("connects");
    let (mut send, mut recv) = connection.open_bi().await.expect("opens");
    send.write_all(bytes).await.expect("writes");
    send.finish().expect("open");
    let close = async |connection: &Connection| connection.closed().await.to_string();
    match tokio::time::timeout(TIMEOUT, read_message(&mut recv))
        .await
        .expect("an answer")
    {
        Ok(Some(Message::Refused(refusal))) => refusal.reason,
        _ => tokio::time::timeout(TIMEOUT, close(&connection))
            .await
            .expect("a close"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_frames_end_their_connection_and_nothing_else() {
    let handle = start(toy(), None).await;
    let header = |message, length| FrameHeader { message, length }.encode().to_vec();
    let mut older_version_frame = header(MessageId::NodeHello, 0);
    // In a frame's header, the wire version begins at byte 4 and the payload's length at byte 8.
    older_version_frame[4] = 1;
    let mut oversize = header(MessageId::NodeHello, 0);
    oversize[8..12].copy_from_slice(&(MAX_CONTROL_BYTES + 1).to_le_bytes());
    let garbage = [header(MessageId::NodeHello, 64), vec![0xff; 64]].concat();
    let ack_before_hello = Message::ResultAck(ResultAck { epoch: 1 })
        .encode()
        .expect("encodes");
    let cases = [
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), "does not speak obelysk"),
        (older_version_frame, "wire version 1"),
        (oversize, "at most 1048576 are allowed"),
        (garbage, "malformed"),
        (header(MessageId::NodeHello, 64), "inside a payload"),
        (
            header(MessageId::NodeHello, 64)[..9].to_vec(),
            "cut off after 9",
        ),
        (header(MessageId::Chunk, 0), "raw chunk"),
        (ack_before_hello, "expected a hello"),
    ];
    for (bytes, hint) in cases {
        let reason = rejection_reason(&handle, &bytes).await;
        assert!(reason.contains(hint), "{hint}: {reason}");
    }
    let _node = node(&handle, "fine", toy());
    wait_for_nodes(&handle, 1).await;
    prove(&handle, spec(2, 9)).await.0.expect("still proves");
    handle.shutdown().await;
}

/// The network fails while a node is working and recovers after the result is ready. No work is
/// repeated.
#[tokio::test(flavor = "multi_thread")]
async fn a_result_survives_a_lost_connection() {
    let config = CoordinatorConfig {
        lease_ms: 30_000,
        away_grace_ms: 20_000,
        idle_timeout_ms: 600,
        ..config()
    };
    let handle = Coordinator::start(config, admissions(), toy(), None)
        .await
        .expect("starts");
    let relay = UdpRelay::start(handle.local_address(), Faults::default()).expect("starts");
    let working = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicU32::new(0));
    let started = working.clone();
    let call_counter = calls.clone();
    let slow_engine = Arc::new(FaultyEngine(
        move |request: &WorkRequest, outcome: Outcome| {
            call_counter.fetch_add(1, Ordering::SeqCst);
            if request.kind == WorkKind::Prove && !started.swap(true, Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(1500));
            }
            outcome
        },
    ));
    let mut token = handle.invite(TIMEOUT, 1).expect("created");
    token.addresses = vec![relay.address().to_string()];
    let membership = (IdentityStore::Memory, Some(token));
    let _node = tokio::spawn(Node::run_until(
        NodeSettings::new("remote"),
        membership,
        slow_engine,
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let spec = spec(2, 10);
    let outage = async {
        while !working.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        relay.set_black_hole(true);
        tokio::time::sleep(Duration::from_millis(2500)).await;
        relay.set_black_hole(false);
    };
    let ((result, events), ()) = tokio::join!(prove(&handle, spec.clone()), outage);
    assert!(result.expect("proved").proof == expected_proof(&spec, 64));
    assert_eq!(
        calls.load(Ordering::SeqCst),
        6,
        "each of the 6 items ran once: {events:?}"
    );
    assert!(
        events
            .iter()
            .all(|event| !event.text.contains("another node")),
        "{events:?}"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_share_the_cluster() {
    let handle = start(toy(), None).await;
    let _nodes = [node(&handle, "a", toy()), node(&handle, "b", toy())];
    wait_for_nodes(&handle, 2).await;
    let specs: Vec<Vec<u8>> = (0..4).map(|i| spec(3, 100 + i)).collect();
    let [a, b, c, d] = [0, 1, 2, 3].map(|i: usize| prove(&handle, specs[i].clone()));
    let (a, b, c, d) = tokio::join!(a, b, c, d);
    for ((result, _), spec) in [a, b, c, d].into_iter().zip(&specs) {
        assert!(result.expect("proved").proof == expected_proof(spec, 64));
    }
    handle.shutdown().await;
}
