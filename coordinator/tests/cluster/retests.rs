//! Tests the second chance of a GPU node after a wrong result, and the ways in which a dishonest
//! node could try to get more: restarting, outliving a leader, and avoiding the trial.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use obelysk_coordinator::consensus::Role;
use obelysk_coordinator::{Coordinator, CoordinatorConfig, Handle};
use obelysk_net::engine::{Engine, EngineError, WorkOutput, WorkRequest};
use obelysk_net::error::NodeError;
use obelysk_net::identity::{IdentityStore, send_request};
use obelysk_net::service::gpu::GpuReport;
use obelysk_net::transport::connect;
use obelysk_node::{ExitReason, Node, NodeSettings};
use obelysk_wire::{Message, NodeEntry, NodeState, NodesAfter};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::fleet::{CALIBRATION_MODEL, CalibratingChecker};
use crate::joining::{assert_refused, coordinator_address, token};
use crate::leadership::state_with_roles;
use crate::loopback::{Outcome, TIMEOUT, admissions, config, node, prove, wait_for_nodes};
use crate::toy::{MODEL, expected_proof, spec, toy};

/// The items of a trial: three for each of three groups.
const TRIAL_ITEMS: usize = 9;
const GPU: Option<GpuReport> = Some(GpuReport::new(Some(156_000), false));

/// The behaviour of a node, which changes while it runs, and what it has done.
#[derive(Default)]
struct Script {
    gpu: Option<GpuReport>,
    /// Whether the next item of a job gets a wrong result.
    lies_once: bool,
    /// Whether the node hides the calibration model once it has lied.
    avoids_trial: bool,
    fails_self_test: bool,
    /// Whether trials get wrong results once the node has lied.
    fails_trial: bool,
    has_lied: bool,
    /// The number of times that the node listed its models, as it does for every connection.
    greetings: usize,
    /// The node's actions in order: `L` for a lie, `S` for a self-test, `t` for an item of a trial,
    /// and `j` for an item of a job.
    history: String,
}

#[derive(Clone)]
struct ScriptedEngine(Arc<Mutex<Script>>);

impl ScriptedEngine {
    fn script(&self) -> MutexGuard<'_, Script> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

impl Engine for ScriptedEngine {
    fn models(&self) -> Vec<[u8; 32]> {
        let mut script = self.script();
        script.greetings += 1;
        if script.has_lied && script.avoids_trial {
            return vec![MODEL];
        }
        vec![MODEL, CALIBRATION_MODEL]
    }

    fn gpu_report(&self) -> Option<GpuReport> {
        self.script().gpu
    }

    fn retest_gpu(&self) -> Result<(), EngineError> {
        let mut script = self.script();
        script.history.push('S');
        if script.fails_self_test {
            return Err(EngineError::Internal("the GPU is faulty".to_owned()));
        }
        Ok(())
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], progress: &dyn Fn(u32)) -> Outcome {
        let mut output: WorkOutput = toy().run(request, inputs, progress)?;
        let mut script = self.script();
        if request.model == CALIBRATION_MODEL {
            script.history.push('t');
            if script.has_lied && script.fails_trial {
                output.blob.pop();
            }
        } else if std::mem::take(&mut script.lies_once) {
            script.history.push('L');
            script.has_lied = true;
            output.blob.pop();
        } else {
            script.history.push('j');
        }
        Ok(output)
    }
}

/// A coordinator whose terms the test ends, and one node that keeps its identity when it restarts.
struct Cluster {
    handle: Handle,
    role: watch::Sender<Role>,
    term: u64,
    state_folder: tempfile::TempDir,
    engine: ScriptedEngine,
    node: Option<JoinHandle<Result<ExitReason, NodeError>>>,
}

impl Cluster {
    async fn start(script: Script) -> Self {
        let role = watch::Sender::new(Role::Leader { term: 1 });
        let config = CoordinatorConfig {
            metrics_listen: "127.0.0.1:0".to_owned(),
            wait_deadline_ms: TIMEOUT.as_millis() as u64,
            ..config()
        };
        let checker = Arc::new(CalibratingChecker);
        let state = state_with_roles(&role);
        let handle = Coordinator::start_with(config, admissions(), checker, None, state).await;
        let mut cluster = Self {
            handle: handle.expect("starts"),
            role,
            term: 1,
            state_folder: tempfile::tempdir().expect("a folder"),
            engine: ScriptedEngine(Arc::new(Mutex::new(script))),
            node: None,
        };
        cluster.restart_node().await;
        wait_for_nodes(&cluster.handle, 1).await;
        cluster
    }

    async fn restart_node(&mut self) {
        if let Some(node) = self.node.take() {
            node.abort();
            let _ = node.await;
        }
        let store = IdentityStore::folder(self.state_folder.path()).expect("it is not locked");
        self.node = Some(tokio::spawn(Node::run_until(
            NodeSettings::new("gpu"),
            (store, Some(token(&self.handle))),
            Arc::new(self.engine.clone()),
            std::future::pending(),
        )));
    }

    /// Begins a new term, whose scheduler knows only the ledger.
    async fn change_leader(&mut self) {
        self.term += 1;
        self.role.send_replace(Role::Follower { leader: None });
        wait_until(|| self.handle.connected_nodes() == 0).await;
        self.role.send_replace(Role::Leader { term: self.term });
    }

    /// Waits until the node has been refused at least twice more.
    async fn wait_for_attempts(&self) {
        let before = self.engine.script().greetings;
        wait_until(|| self.engine.script().greetings >= before + 3).await;
    }

    /// Proves a job, during which the node lies once. With `has_helper`, an honest node takes over.
    async fn prove_with_lie(&self, seed: u64, has_helper: bool) -> String {
        self.engine.script().lies_once = true;
        let spec = spec(2, seed);
        let helper = async {
            wait_until(|| !self.engine.script().lies_once).await;
            has_helper.then(|| node(&self.handle, "helper", toy()))
        };
        let ((result, events), _helper) = tokio::join!(prove(&self.handle, spec.clone()), helper);
        assert!(result.expect("proved").proof == expected_proof(&spec, 64));
        events.into_iter().map(|event| event.text).collect()
    }

    /// Returns the node's line of `node list`.
    async fn entry(&self) -> NodeEntry {
        let addresses = self.handle.addresses().to_vec();
        let admin = self
            .handle
            .admissions()
            .new_admin(addresses)
            .expect("created");
        let address = coordinator_address(&self.handle);
        let identity = admin.client_identity();
        let (_endpoint, connection) = connect(&address, Some(&identity)).await.expect("connects");
        let request = Message::NodesAfter(NodesAfter { node: [0; 32] });
        let Ok(Message::Nodes(list)) = send_request(&connection, &request).await else {
            panic!("the nodes are not listed")
        };
        let mut entries = list.nodes.into_iter();
        entries
            .find(|entry| entry.name == "gpu")
            .expect("it is listed")
    }

    async fn assert_listed(&self, state: NodeState, phrase: &str) {
        let entry = self.entry().await;
        assert!(
            entry.state == state as u8 && entry.reason.contains(phrase),
            "{entry:?}"
        );
    }

    async fn assert_metrics(&self, lines: &[&str]) {
        let address = self
            .handle
            .serve_metrics()
            .await
            .expect("bound")
            .expect("configured");
        let mut stream = tokio::net::TcpStream::connect(address)
            .await
            .expect("connects");
        let request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        stream.write_all(request).await.expect("sent");
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("received");
        lines
            .iter()
            .for_each(|line| assert!(text.contains(line), "no `{line}` in {text}"));
    }

    /// Asserts that the node's process ends because it is quarantined for good.
    async fn assert_banned(&mut self, phrase: &str) {
        let node = self.node.take().expect("it was started");
        let exit = tokio::time::timeout(TIMEOUT, node).await.expect("it ends");
        assert_refused(exit.expect("no panic"), phrase);
    }

    /// Returns what the node has done since its first lie.
    fn history_since_lie(&self) -> String {
        let script = self.engine.script();
        script
            .history
            .split_once('L')
            .expect("it has lied")
            .1
            .to_owned()
    }
}

/// Returns whether a whole trial comes just before the first item of a job. On a busy machine, a
/// trial that broke off may precede it.
fn has_trial_before_work(history: &str) -> bool {
    let before_work = history.split('j').next().unwrap_or_default();
    before_work.ends_with(&"t".repeat(TRIAL_ITEMS))
}

async fn wait_until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .expect("the condition is met");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gpu_node_gets_one_retest_however_often_it_and_the_leader_restart() {
    let mut cluster = Cluster::start(Script {
        gpu: GPU,
        ..Script::default()
    })
    .await;
    let events = cluster.prove_with_lie(1, false).await;
    assert!(
        events.contains("may return if it passes a test"),
        "{events}"
    );
    let history = cluster.history_since_lie();
    assert!(
        history.starts_with('S') && has_trial_before_work(&history),
        "{history}"
    );
    cluster
        .assert_listed(NodeState::Here, "passed a test of its GPU")
        .await;
    cluster
        .assert_metrics(&[
            r#"obelysk_gpu_retests_total{event="requested"} 1"#,
            r#"obelysk_gpu_retests_total{event="passed"} 1"#,
            "obelysk_quarantines_total 0",
        ])
        .await;

    cluster.change_leader().await;
    cluster.restart_node().await;
    wait_for_nodes(&cluster.handle, 1).await;
    cluster.prove_with_lie(2, true).await;
    cluster.assert_banned("quarantined: forward").await;
    cluster
        .assert_metrics(&["obelysk_quarantines_total 1"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_self_test_or_trial_makes_the_quarantine_permanent() {
    for fails_self_test in [true, false] {
        let mut cluster = Cluster::start(Script {
            gpu: GPU,
            fails_self_test,
            fails_trial: !fails_self_test,
            ..Script::default()
        })
        .await;
        cluster.prove_with_lie(3, true).await;
        cluster.assert_banned("failed the test of its GPU").await;
        // This job's entries follow the quarantine in the log.
        let _helper = node(&cluster.handle, "helper", toy());
        prove(&cluster.handle, spec(1, 4)).await.0.expect("proved");
        cluster
            .assert_metrics(&[r#"obelysk_gpu_retests_total{event="failed"} 1"#])
            .await;

        *cluster.engine.script() = Script::default();
        cluster.change_leader().await;
        cluster.restart_node().await;
        cluster.assert_banned("failed the test of its GPU").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_avoids_its_trial_gets_no_work() {
    let mut cluster = Cluster::start(Script {
        gpu: GPU,
        avoids_trial: true,
        ..Script::default()
    })
    .await;
    cluster.prove_with_lie(5, true).await;
    cluster.wait_for_attempts().await;
    cluster
        .assert_listed(NodeState::Quarantined, "until it has passed")
        .await;

    // Now it claims to be a CPU node, before a leader that never saw its GPU.
    cluster.engine.script().gpu = None;
    cluster.change_leader().await;
    cluster.restart_node().await;
    cluster.wait_for_attempts().await;
    cluster
        .assert_listed(NodeState::Quarantined, "until it has passed")
        .await;
    assert_eq!(cluster.history_since_lie(), "");

    cluster.engine.script().avoids_trial = false;
    wait_until(|| has_trial_before_work(&cluster.history_since_lie())).await;
    wait_until(|| cluster.handle.connected_nodes() == 1).await;
    prove(&cluster.handle, spec(1, 6)).await.0.expect("proved");
    cluster
        .assert_listed(NodeState::Here, "passed a test")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_computes_on_its_cpu_gets_no_retest() {
    for gpu in [None, Some(GpuReport::new(Some(156_000), true))] {
        let mut cluster = Cluster::start(Script {
            gpu,
            ..Script::default()
        })
        .await;
        cluster.prove_with_lie(7, true).await;
        cluster.assert_banned("quarantined: forward").await;
        assert_eq!(cluster.history_since_lie(), "");
    }
}
