//! Tests a coordinator that repeatedly loses and regains leadership within one process, using a
//! mock consensus log whose role and term the test controls.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::loopback::{FaultyEngine, Outcome, TIMEOUT, admissions, config, wait_for_nodes};
use crate::toy::{MODEL, expected_proof, spec, toy};
use obelysk_coordinator::consensus::{Consensus, Machine as _, Proposal, ProposeError, Role};
use obelysk_coordinator::ledger::SharedLedger;
use obelysk_coordinator::{Coordinator, CoordinatorState, submit_remote};
use obelysk_net::engine::WorkRequest;
use obelysk_net::identity::IdentityStore;
use obelysk_net::watch::WatchExt as _;
use obelysk_node::{Node, NodeSettings};
use tokio::sync::watch;

/// A mock consensus log that commits after a short delay, and only if it is still the leader in the
/// proposal's term.
#[derive(Debug)]
struct MockConsensus {
    ledger: Arc<Mutex<SharedLedger>>,
    role: watch::Sender<Role>,
}

impl Consensus for MockConsensus {
    fn propose(&self, term: u64, entries: Vec<Vec<u8>>) -> Proposal {
        let ledger = self.ledger.clone();
        let role = self.role.subscribe();
        let committed = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(3)).await;
            if role.get() != (Role::Leader { term }) {
                return Err(ProposeError::NotLeader { leader: None });
            }
            let mut ledger = ledger.lock().expect("the lock is not poisoned");
            entries.iter().for_each(|entry| ledger.apply(0, entry));
            Ok(())
        });
        Box::pin(async move { committed.await.unwrap_or(Err(ProposeError::Unknown)) })
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }
}

/// Returns the state of a coordinator that leads whenever `role` says so.
pub fn state_with_roles(role: &watch::Sender<Role>) -> CoordinatorState {
    let ledger = SharedLedger::default();
    let consensus = Arc::new(MockConsensus {
        ledger: Arc::new(Mutex::new(ledger.clone())),
        role: role.clone(),
    });
    // With `outlive`, nodes are not dismissed at shutdown, and reconnect instead.
    CoordinatorState {
        ledger,
        consensus,
        blobs: None,
        outlive: true,
        evidence: None,
        members: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_pauses_without_leadership_and_resumes_when_it_returns() {
    let role = watch::Sender::new(Role::Leader { term: 1 });
    let state = state_with_roles(&role);
    let handle = Coordinator::start_with(config(), admissions(), toy(), None, state)
        .await
        .expect("starts");
    let runs = Arc::new(AtomicU32::new(0));
    let run_counter = runs.clone();
    let slow_engine = Arc::new(FaultyEngine(move |_: &WorkRequest, outcome: Outcome| {
        run_counter.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(100));
        outcome
    }));
    let membership = (
        IdentityStore::Memory,
        Some(handle.invite(TIMEOUT, 1).expect("created")),
    );
    let node = tokio::spawn(Node::run_until(
        NodeSettings::new("n"),
        membership,
        slow_engine,
        std::future::pending(),
    ));
    wait_for_nodes(&handle, 1).await;
    let address = handle.address().parse().expect("valid address");
    // A toy job of three segments, each with four work items. 400 is its seed.
    let spec = spec(3, 400);
    let leadership_changes = async {
        for term in [2, 4, 9] {
            let before = runs.load(Ordering::SeqCst);
            while runs.load(Ordering::SeqCst) < before + 2 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            role.send_replace(Role::Follower { leader: None });
            tokio::time::sleep(Duration::from_millis(300)).await;
            role.send_replace(Role::Leader { term });
        }
    };
    let progress_text = Mutex::new(String::new());
    let proving = submit_remote(&address, "laptop", &spec, MODEL, |event| {
        progress_text
            .lock()
            .expect("the lock is not poisoned")
            .push_str(&event.text)
    });
    let both = async { tokio::join!(proving, leadership_changes) };
    let (result, ()) = tokio::time::timeout(TIMEOUT, both).await.expect("ends");
    assert!(result.expect("proved").proof == expected_proof(&spec, 64));
    assert!(
        progress_text
            .lock()
            .expect("the lock is not poisoned")
            .contains("calling again")
    );
    assert_eq!(
        runs.load(Ordering::SeqCst),
        9,
        "the node retains its results, so each of the 9 items must run once"
    );
    handle.shutdown().await;
    node.abort();
}
