//! Tests the transfer of large blobs over a failing network: interrupted transfers resume, and
//! oversized blobs are refused.

use std::os::unix::fs::MetadataExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::loopback::{
    FaultyEngine, Outcome, TIMEOUT, admissions, config, new_membership, prove, wait_for_nodes,
};
use crate::toy::{MODEL, Toy, expected_proof, spec, toy};
use obelysk_coordinator::{Blobs, Coordinator, CoordinatorConfig, submit_remote};
use obelysk_net::CoordinatorAddress;
use obelysk_net::engine::WorkRequest;
use obelysk_net::identity::IdentityStore;
use obelysk_netem::{Faults, UdpRelay};
use obelysk_node::{Node, NodeSettings};
use obelysk_wire::BlobRef;

const MIB: u64 = 1 << 20;

/// The connection is cut two thirds of the way through a 24 MiB result. The bytes that already
/// arrived are not sent again.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_upload_resumes() {
    let large_blob_toy = Arc::new(Toy { size: 24 << 20 });
    let config = CoordinatorConfig {
        lease_ms: 30_000,
        away_grace_ms: 20_000,
        idle_timeout_ms: 600,
        // Nothing listens there, so the node cannot bypass the relay during the outage.
        advertise: "127.0.0.2".to_owned(),
        ..config()
    };
    let handle = Coordinator::start(config, admissions(), large_blob_toy.clone(), None)
        .await
        .expect("starts");
    let relay = UdpRelay::start(handle.local_address(), Faults::default()).expect("starts");
    let mut token = handle.invite(TIMEOUT, 1).expect("created");
    token.addresses = vec![relay.address().to_string()];
    let dir = tempfile::tempdir().expect("folder");
    let store = IdentityStore::folder(&dir.path().join("n")).expect("available");
    let node = tokio::spawn(Node::run_until(
        NodeSettings::new("far"),
        (store, Some(token)),
        large_blob_toy.clone(),
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let spec = spec(2, 77);
    let proving = prove(&handle, spec.clone());
    let outage = async {
        // `relayed()` returns the bytes sent to the coordinator and the bytes received from it.
        while relay.relayed()[0] < 16 * MIB {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        relay.set_black_hole(true);
        let uploaded_before_outage = relay.relayed()[0];
        // Longer than the idle timeout of both sides.
        tokio::time::sleep(Duration::from_millis(2500)).await;
        relay.set_black_hole(false);
        uploaded_before_outage
    };
    let ((result, _), uploaded_before_outage) = tokio::join!(proving, outage);
    assert!(result.expect("proved").proof == expected_proof(&spec, large_blob_toy.size));
    let [uploaded_bytes, _] = relay.relayed();
    // Expect two results of 24 MiB and some small ones. Restarting the upload would add another 16
    // MiB.
    assert!(
        uploaded_bytes > 48 * MIB && uploaded_bytes < 57 * MIB,
        "{uploaded_bytes} bytes were uploaded, {uploaded_before_outage} of them before the cut"
    );
    handle.shutdown().await;
    let _ = tokio::time::timeout(TIMEOUT, node).await;
}

/// The upload takes two lease periods.
#[tokio::test(flavor = "multi_thread")]
async fn an_advancing_upload_renews_its_lease() {
    let toy = Arc::new(Toy { size: 10 << 20 });
    let config = CoordinatorConfig {
        lease_ms: 2500,
        idle_timeout_ms: 10_000,
        ..config()
    };
    let handle = Coordinator::start(config, admissions(), toy.clone(), None)
        .await
        .expect("starts");
    let faults = Faults {
        rate: 2 << 20,
        ..Faults::default()
    };
    let relay = UdpRelay::start(handle.local_address(), faults).expect("starts");
    let mut token = handle.invite(TIMEOUT, 1).expect("created");
    token.addresses = vec![relay.address().to_string()];
    let node = tokio::spawn(Node::run_until(
        NodeSettings::new("far"),
        (IdentityStore::Memory, Some(token)),
        toy,
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let mut job = handle.submit(spec(1, 5), MODEL).await.expect("submitted");
    let first = job.next().await.expect("an event");
    assert!(
        first.done == 1 && first.elapsed > Duration::from_secs(4),
        "{first:?}"
    );
    handle.shutdown().await;
    let _ = tokio::time::timeout(TIMEOUT, node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_received_file_is_checked_and_then_renamed_into_the_store() {
    let dir = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(&dir.path().join("store"), 0).expect("opens");
    let path = dir.path().join("received");
    std::fs::write(&path, b"a result").expect("written");
    let file = std::fs::File::open(&path).expect("opens");
    assert!(
        blobs
            .move_file(BlobRef::of(b"a_result"), &path)
            .await
            .is_err()
    );
    let blob = BlobRef::of(b"a result");
    blobs.move_file(blob, &path).await.expect("stored");
    assert!(!path.exists());
    assert_eq!(file.metadata().expect("open").nlink(), 1, "the same file");
    assert_eq!(*blobs.get(blob).await.expect("stored"), b"a result");
}

/// A result above the coordinator's size limit is refused with an error that names the limit. Only
/// the job fails, not the node or the coordinator.
#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_result_is_refused_before_upload() {
    let large_blob_toy = Arc::new(Toy { size: 3 << 20 });
    let config = CoordinatorConfig {
        max_blob_bytes: 2 * MIB,
        ..config()
    };
    let handle = Coordinator::start(config, admissions(), large_blob_toy.clone(), None)
        .await
        .expect("starts");
    let relay = UdpRelay::start(handle.local_address(), Faults::default()).expect("starts");
    let mut token = handle.invite(TIMEOUT, 1).expect("created");
    token.addresses = vec![relay.address().to_string()];
    let node = Node::run_until(
        NodeSettings::new("n"),
        (IdentityStore::Memory, Some(token)),
        large_blob_toy,
        std::future::pending(),
    );
    let node = tokio::spawn(node);
    wait_for_nodes(&handle, 1).await;
    let error = prove(&handle, spec(1, 5))
        .await
        .0
        .expect_err("too large")
        .to_string();
    assert!(error.contains("exceeds the limit of 2097152"), "{error}");
    assert!(
        relay.relayed()[0] < MIB,
        "the result must be refused before it is uploaded"
    );
    handle.shutdown().await;
    let _ = tokio::time::timeout(TIMEOUT, node).await;
}

/// Environment variable that gives the child process its join token.
const TOKEN_VARIABLE: &str = "OBELYSK_TEST_FAR_TOKEN";
/// Size of the child's results, in bytes.
const RESULT_BYTES: usize = 16 << 20;

#[test]
#[ignore = "entry point of the child processes that the tests below spawn"]
fn child_far_node() {
    let Ok(token) = std::env::var(TOKEN_VARIABLE) else {
        return;
    };
    let membership = (IdentityStore::Memory, Some(token.parse().expect("a token")));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("runtime");
    let end = runtime.block_on(Node::run(
        NodeSettings::new("far"),
        membership,
        Arc::new(Toy { size: RESULT_BYTES }),
    ));
    end.expect("the node exits cleanly");
}

struct RemoteNode(Child);

impl RemoteNode {
    fn spawn(token: &str) -> Self {
        let test_binary = std::env::current_exe().expect("path of the test binary");
        let arguments = ["--exact", "transfer::child_far_node", "--ignored"];
        Self(
            Command::new(test_binary)
                .args(arguments)
                .env(TOKEN_VARIABLE, token)
                .stdout(Stdio::null())
                .spawn()
                .expect("starts"),
        )
    }
}

impl Drop for RemoteNode {
    /// Kills the process with SIGKILL.
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A node process on a slow link is killed while uploading its result, and another while fetching
/// its inputs.
#[tokio::test(flavor = "multi_thread")]
async fn killing_a_node_during_a_transfer_does_not_change_the_proof() {
    let large_blob_toy = Arc::new(Toy { size: RESULT_BYTES });
    for (direction, activity) in [(0, "uploads"), (1, "fetches")] {
        let config = CoordinatorConfig {
            lease_ms: 30_000,
            ..config()
        };
        let handle = Coordinator::start(config, admissions(), large_blob_toy.clone(), None)
            .await
            .expect("starts");
        let slow_link = Faults {
            rate: 16 * MIB,
            ..Faults::default()
        };
        let relay = UdpRelay::start(handle.local_address(), slow_link).expect("starts");
        let mut token = handle.invite(TIMEOUT, 1).expect("created");
        token.addresses = vec![relay.address().to_string()];
        let remote_node = RemoteNode::spawn(token.to_line().as_str());
        wait_for_nodes(&handle, 1).await;
        let spec = spec(2, 400 + direction as u64);
        let replace_node = async {
            while relay.relayed()[direction] < 6 * MIB {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            drop(remote_node);
            assert!(
                relay.relayed()[direction] < 15 * MIB,
                "the kill must happen during the transfer"
            );
            let replacement_node = Node::run_until(
                NodeSettings::new("near"),
                new_membership(&handle),
                large_blob_toy.clone(),
                std::future::pending(),
            );
            let _running = tokio::spawn(replacement_node);
        };
        let ((result, events), ()) = tokio::join!(prove(&handle, spec.clone()), replace_node);
        assert!(
            result.expect("proved").proof == expected_proof(&spec, RESULT_BYTES),
            "killed while it {activity}"
        );
        assert!(
            events
                .iter()
                .any(|event| event.text.contains("another node")),
            "{activity}: {events:?}"
        );
        handle.shutdown().await;
    }
}

/// The client is cut off for longer than the idle timeout. It reconnects, and no work is repeated
/// in the meantime.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_is_cut_off_comes_back_for_its_proof() {
    let config = CoordinatorConfig {
        lease_ms: 60_000,
        away_grace_ms: 20_000,
        idle_timeout_ms: 600,
        ..config()
    };
    let handle = Coordinator::start(config, admissions(), toy(), None)
        .await
        .expect("starts");
    let relay = UdpRelay::start(handle.local_address(), Faults::default()).expect("starts");
    let direct: CoordinatorAddress = handle.address().parse().expect("valid address");
    let address = CoordinatorAddress {
        port: relay.address().port(),
        ..direct
    };
    let runs = Arc::new(AtomicU32::new(0));
    let run_counter = runs.clone();
    let reconnects = Arc::new(AtomicU32::new(0));
    let seen_reconnects = reconnects.clone();
    let started = std::time::Instant::now();
    let slow_engine = Arc::new(FaultyEngine(move |_: &WorkRequest, outcome: Outcome| {
        // The second half of the job waits until the client has noticed the outage.
        let must_wait = run_counter.fetch_add(1, Ordering::SeqCst) >= 12;
        while must_wait
            && seen_reconnects.load(Ordering::SeqCst) == 0
            && started.elapsed() < TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        std::thread::sleep(Duration::from_millis(60));
        outcome
    }));
    let node = tokio::spawn(Node::run_until(
        NodeSettings::new("n"),
        new_membership(&handle),
        slow_engine,
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let spec = spec(6, 402);
    let submitting = submit_remote(&address, "laptop", &spec, MODEL, |event| {
        reconnects.fetch_add(
            u32::from(event.text.contains("calling again")),
            Ordering::SeqCst,
        );
    });
    let outage = async {
        while runs.load(Ordering::SeqCst) < 4 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        relay.set_black_hole(true);
        while reconnects.load(Ordering::SeqCst) == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        relay.set_black_hole(false);
    };
    let (result, ()) = tokio::time::timeout(TIMEOUT, async { tokio::join!(submitting, outage) })
        .await
        .expect("ends");
    assert!(result.expect("proved").proof == expected_proof(&spec, 64));
    assert_eq!(runs.load(Ordering::SeqCst), 18, "each item must run once");
    handle.shutdown().await;
    node.abort();
}
