//! Tests the forwarding of finished proofs to a destination. The client does not wait for delivery,
//! a delivery that a coordinator's exit interrupts is retried, and a completed delivery is not
//! repeated.

use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::loopback::{TIMEOUT, config, new_membership, prove, wait_for_nodes};
use crate::toy::{MODEL, expected_proof, spec, toy};
use obelysk_coordinator::identity::{Document, Storage as _};
use obelysk_coordinator::server::{DONE, Entry};
use obelysk_coordinator::{
    Admissions, Coordinator, CoordinatorConfig, CoordinatorState, Delivery, Destination, Handle,
};
use obelysk_node::{Node, NodeSettings};
use tokio::sync::Semaphore;

/// A mock destination that records the proofs it receives.
struct MockDestination {
    name: &'static str,
    model: [u8; 32],
    received_proofs: Mutex<Vec<Vec<u8>>>,
    /// Each response consumes one semaphore permit. When none are left, a delivery hangs.
    responses: Semaphore,
    /// Number of deliveries to defer with `Delivery::Later` before one succeeds.
    deferrals: AtomicU32,
}

impl MockDestination {
    fn new(name: &'static str, model: [u8; 32], responses: usize, deferrals: u32) -> Arc<Self> {
        let received_proofs = Mutex::default();
        let responses = Semaphore::new(responses);
        let deferrals = AtomicU32::new(deferrals);
        Arc::new(Self {
            name,
            model,
            received_proofs,
            responses,
            deferrals,
        })
    }

    fn received_proofs(&self) -> Vec<Vec<u8>> {
        self.received_proofs
            .lock()
            .expect("the lock is not poisoned")
            .clone()
    }

    async fn wait_for_proofs(&self, count: usize) {
        let started = Instant::now();
        while self.received_proofs().len() < count {
            assert!(
                started.elapsed() < TIMEOUT,
                "{} of {count} sent",
                self.received_proofs().len()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Destination for MockDestination {
    fn name(&self) -> String {
        self.name.to_owned()
    }

    fn takes(&self, model: &[u8; 32]) -> bool {
        *model == self.model
    }

    fn confirms_published(&self) -> bool {
        true
    }

    fn send(
        &self,
        _model: [u8; 32],
        proof: Arc<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = Delivery> + Send + '_>> {
        Box::pin(async move {
            self.received_proofs
                .lock()
                .expect("the lock is not poisoned")
                .push(proof.to_vec());
            self.responses.acquire().await.expect("open").forget();
            let deferral =
                self.deferrals
                    .try_update(Ordering::SeqCst, Ordering::SeqCst, |remaining| {
                        remaining.checked_sub(1)
                    });
            if deferral.is_ok() {
                Delivery::Later("closed today".to_owned())
            } else {
                Delivery::Done("it is there".to_owned())
            }
        })
    }
}

async fn open_state(folder: &Path) -> CoordinatorState {
    let started = Instant::now();
    loop {
        match CoordinatorState::open(&folder.join("state")) {
            Ok(state) => break state,
            // The previous coordinator's last tasks may still hold the folder.
            Err(error) => assert!(started.elapsed() < TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Starts a coordinator on `folder` that forwards proofs to `destination`, together with one node.
async fn start(folder: &Path, destination: &Arc<MockDestination>) -> Handle {
    let state = open_state(folder).await;
    let admissions = Arc::new(Admissions::open(Arc::new(state.storage())).expect("opens"));
    let config = CoordinatorConfig {
        job_logs: folder.join("jobs"),
        ..config()
    };
    let handle = Coordinator::start_with(config, admissions, toy(), None, state)
        .await
        .expect("starts");
    handle.forward_proofs(destination.clone());
    tokio::spawn(Node::run_until(
        NodeSettings::new("n"),
        new_membership(&handle),
        toy(),
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    handle
}

/// Waits until some job has logged the event `wanted`, and returns the (event, text) pairs of all
/// jobs.
async fn wait_for_event(folder: &Path, event_name: &str) -> Vec<(String, String)> {
    let started = Instant::now();
    loop {
        let files = std::fs::read_dir(folder.join("jobs"))
            .expect("lists")
            .flatten();
        let text: String = files
            .map(|file| std::fs::read_to_string(file.path()).expect("reads"))
            .collect();
        let entries = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Entry>(line).ok());
        let entries: Vec<_> = entries.map(|entry| (entry.event, entry.text)).collect();
        if entries.iter().any(|(event, _)| event == event_name) {
            return entries;
        }
        assert!(started.elapsed() < TIMEOUT, "no {event_name}: {entries:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proof_is_forwarded_until_delivery_succeeds() {
    let folder = tempfile::tempdir().expect("folder");
    let spec = spec(3, 500);
    let proof = expected_proof(&spec, 64);
    // The destination never responds. The client still gets its proof, and the coordinator stops in
    // the middle of the delivery.
    let silent_destination = MockDestination::new("letterbox", MODEL, 0, 0);
    let handle = start(folder.path(), &silent_destination).await;
    assert!(prove(&handle, spec).await.0.expect("proved").proof == proof);
    silent_destination.wait_for_proofs(1).await;
    handle.shutdown().await;
    // The next coordinator sends the proof again, retries once after a deferral, and then completes
    // the delivery.
    let deferring_destination = MockDestination::new("letterbox", MODEL, 2, 1);
    let handle = start(folder.path(), &deferring_destination).await;
    deferring_destination.wait_for_proofs(2).await;
    let job_events = wait_for_event(folder.path(), "verified").await;
    assert!(
        job_events.contains(&("verified".to_owned(), "it is there".to_owned())),
        "{job_events:?}"
    );
    assert!(
        job_events
            .iter()
            .any(|(event, text)| event == "delayed" && text.contains("closed today")),
        "{job_events:?}"
    );
    assert_eq!(
        (
            silent_destination.received_proofs(),
            deferring_destination.received_proofs()
        ),
        (vec![proof.clone()], vec![proof.clone(); 2])
    );
    handle.shutdown().await;
    // A completed delivery is not repeated, and the job still counts as successful.
    let ready_destination = MockDestination::new("letterbox", MODEL, 9, 0);
    let handle = start(folder.path(), &ready_destination).await;
    let other_spec = self::spec(2, 501);
    prove(&handle, other_spec.clone()).await.0.expect("proved");
    ready_destination.wait_for_proofs(1).await;
    assert_eq!(
        ready_destination.received_proofs(),
        [expected_proof(&other_spec, 64)]
    );
    assert_eq!(
        wait_for_event(folder.path(), DONE)
            .await
            .iter()
            .filter(|(event, _)| event == DONE)
            .count(),
        2
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn proofs_of_other_models_and_earlier_jobs_are_not_forwarded() {
    let folder = tempfile::tempdir().expect("folder");
    let other_model = MockDestination::new("letterbox", [9; 32], 9, 0);
    let handle = start(folder.path(), &other_model).await;
    prove(&handle, spec(2, 510)).await.0.expect("proved");
    wait_for_event(folder.path(), "skipped").await;
    handle.shutdown().await;
    // Job end times have a resolution of one second.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let new_destination = MockDestination::new("another", MODEL, 9, 0);
    let handle = start(folder.path(), &new_destination).await;
    let new_spec = spec(2, 511);
    prove(&handle, new_spec.clone()).await.0.expect("proved");
    new_destination.wait_for_proofs(1).await;
    handle.shutdown().await;
    assert_eq!(
        (
            other_model.received_proofs(),
            new_destination.received_proofs()
        ),
        (vec![], vec![expected_proof(&new_spec, 64)])
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: runs 260 jobs"]
async fn an_undelivered_proof_is_not_evicted_by_later_jobs() {
    let folder = tempfile::tempdir().expect("folder");
    let silent_destination = MockDestination::new("letterbox", MODEL, 0, 0);
    let handle = start(folder.path(), &silent_destination).await;
    // Run more jobs than the coordinator normally retains.
    for seed in 600..860 {
        prove(&handle, spec(2, seed)).await.0.expect("proved");
    }
    silent_destination.wait_for_proofs(1).await;
    handle.shutdown().await;
    // A coordinator prunes old jobs when it becomes leader, which is before its destination is set.
    let ready_destination = MockDestination::new("letterbox", MODEL, 1, 0);
    let handle = start(folder.path(), &ready_destination).await;
    ready_destination.wait_for_proofs(1).await;
    handle.shutdown().await;
    assert_eq!(
        ready_destination.received_proofs()[0],
        expected_proof(&spec(2, 600), 64)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proof_pending_for_a_previous_destination_is_reported_as_not_sent() {
    let folder = tempfile::tempdir().expect("folder");
    let silent_destination = MockDestination::new("letterbox", MODEL, 0, 0);
    let handle = start(folder.path(), &silent_destination).await;
    prove(&handle, spec(2, 520)).await.0.expect("proved");
    silent_destination.wait_for_proofs(1).await;
    handle.shutdown().await;
    // Job end times have a resolution of one second.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let new_destination = MockDestination::new("another", MODEL, 9, 0);
    let handle = start(folder.path(), &new_destination).await;
    let job_events = wait_for_event(folder.path(), "unverified").await;
    handle.shutdown().await;
    assert!(
        job_events
            .iter()
            .any(|(event, text)| event == "unverified" && text.contains("waited for letterbox")),
        "{job_events:?}"
    );
    assert!(new_destination.received_proofs().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_does_not_pay_for_proofs_that_version_0_1_skipped() {
    let folder = tempfile::tempdir().expect("folder");
    let destination = MockDestination::new("letterbox", [9; 32], 9, 0);
    let handle = start(folder.path(), &destination).await;
    prove(&handle, spec(2, 530)).await.0.expect("proved");
    handle.shutdown().await;
    let storage = open_state(folder.path()).await.storage();
    storage
        .write(Document::Deliveries, b"to 0 letterbox\n")
        .expect("written");
    drop(storage);
    std::fs::remove_dir_all(folder.path().join("jobs")).expect("removed");
    std::fs::create_dir(folder.path().join("jobs")).expect("created");

    let handle = start(folder.path(), &destination).await;
    let events = wait_for_event(folder.path(), "skipped").await;
    assert!(
        events
            .iter()
            .any(|(_, text)| text.contains("before --submit-published")),
        "{events:?}"
    );
    handle.shutdown().await;
    // Even when the destination accepts the model, only new proofs are sent.
    let destination = MockDestination::new("letterbox", MODEL, 9, 0);
    let handle = start(folder.path(), &destination).await;
    prove(&handle, spec(2, 531)).await.0.expect("proved");
    destination.wait_for_proofs(1).await;
    handle.shutdown().await;
    assert_eq!(
        destination.received_proofs(),
        [expected_proof(&spec(2, 531), 64)]
    );
}
