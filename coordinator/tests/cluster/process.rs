//! Tests nodes in child processes that receive real signals. Each node is this test binary, run
//! again with one ignored test as its entry point.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use obelysk_coordinator::Handle;
use obelysk_net::engine::WorkRequest;
use obelysk_net::identity::IdentityStore;
use obelysk_node::{ExitReason, Node, NodeSettings};

use crate::loopback::{FaultyEngine, Outcome, TIMEOUT, prove, start, wait_for_nodes};
use crate::toy::{expected_proof, spec, toy};

/// Environment variable that gives the child its join token.
const TOKEN_VARIABLE: &str = "OBELYSK_TEST_TOKEN";
/// Duration of each work item in a child, long enough for a signal to arrive while an item is
/// running.
const WORK_DURATION: Duration = Duration::from_millis(100);

#[test]
#[ignore = "entry point of the child processes that the tests below spawn"]
fn child_node() {
    let Ok(token) = std::env::var(TOKEN_VARIABLE) else {
        return;
    };
    let membership = (IdentityStore::Memory, Some(token.parse().expect("a token")));
    let slow_engine = std::sync::Arc::new(FaultyEngine(|_: &WorkRequest, outcome: Outcome| {
        std::thread::sleep(WORK_DURATION);
        outcome
    }));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("runtime");
    let exit = runtime
        .block_on(Node::run(
            NodeSettings::new("child"),
            membership,
            slow_engine,
        ))
        .expect("the node exits cleanly");
    // The exit code tells the parent whether the node drained (42) or ended for another reason
    // (43).
    std::process::exit(if exit == ExitReason::Drained { 42 } else { 43 });
}

fn spawn_node(handle: &Handle) -> Child {
    let token = handle.invite(TIMEOUT, 1).expect("created");
    let test_binary = std::env::current_exe().expect("path of the test binary");
    let arguments = ["--exact", "process::child_node", "--ignored"];
    Command::new(test_binary)
        .args(arguments)
        .env(TOKEN_VARIABLE, token.to_line().as_str())
        .stdout(Stdio::null())
        .spawn()
        .expect("starts")
}

fn signal(child: &Child, signal_name: &str) {
    let id = child.id().to_string();
    assert!(
        Command::new("kill")
            .args([signal_name, &id])
            .status()
            .expect("kill runs")
            .success()
    );
}

async fn exit_code(mut child: Child) -> Option<i32> {
    tokio::task::spawn_blocking(move || child.wait().expect("ends").code())
        .await
        .expect("waited")
}

#[tokio::test(flavor = "multi_thread")]
async fn sigkill_and_sigstop_cost_no_job_and_sigterm_drains() {
    for signal_name in ["-KILL", "-STOP", "-TERM"] {
        let handle = start(toy(), None).await;
        let victim = spawn_node(&handle);
        wait_for_nodes(&handle, 1).await;
        let survivor = spawn_node(&handle);
        wait_for_nodes(&handle, 2).await;
        // With more segments, a hedge could finish the victim's item before it is reassigned.
        let spec = spec(4, 200);
        let send_signal = async {
            // Signal the victim in the middle of its second work item.
            tokio::time::sleep(WORK_DURATION + WORK_DURATION / 2).await;
            signal(&victim, signal_name);
        };
        let ((result, events), ()) = tokio::join!(prove(&handle, spec.clone()), send_signal);
        assert!(
            result.expect("proved").proof == expected_proof(&spec, 64),
            "{signal_name}"
        );
        let was_reassigned = events
            .iter()
            .any(|event| event.text.contains("another node"));
        assert_eq!(
            was_reassigned,
            signal_name != "-TERM",
            "{signal_name}: {events:?}"
        );
        if signal_name == "-STOP" {
            signal(&victim, "-KILL");
        }
        let code = exit_code(victim).await;
        assert_eq!(
            code,
            if signal_name == "-TERM" {
                Some(42)
            } else {
                None
            },
            "{signal_name}"
        );
        handle.shutdown().await;
        assert_eq!(
            exit_code(survivor).await,
            Some(43),
            "dismissed by the coordinator"
        );
    }
}
