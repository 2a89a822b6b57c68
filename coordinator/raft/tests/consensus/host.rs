//! Runs test members over loopback with real files. A `TestHost` keeps its folder, key and port
//! when its member is killed and restarted.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::machine::{RecordingMachine, SharedHistory};
use obelysk_coordinator_consensus::{Consensus, ProposeError, Role};
use obelysk_coordinator_identity::Authority;
use obelysk_coordinator_raft::core::RaftTuning;
use obelysk_coordinator_raft::member::Member;
use obelysk_coordinator_raft::{Bootstrap, PeerIdentity, RaftConsensus, StartOptions};
use obelysk_net::identity::{NodeKey, unix_now};
use obelysk_net::watch::WatchExt as _;
use tempfile::TempDir;

/// Timeout for any wait; far longer than anything on loopback takes.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of 20 ms retries while the socket of a killed member closes.
const RESTART_RETRIES: u32 = 100;

/// A test cluster's authority, settings and shared history of applied entries.
#[derive(Debug)]
pub struct Cluster {
    pub authority: Authority,
    pub history: Arc<Mutex<SharedHistory>>,
    pub tuning: RaftTuning,
    pub snapshot_padding: usize,
    pub tick: Duration,
}

impl Cluster {
    pub fn new(tuning: RaftTuning, padding: usize) -> Self {
        Self {
            authority: Authority::generate().expect("random"),
            history: Arc::default(),
            tuning,
            snapshot_padding: padding,
            tick: Duration::from_millis(100),
        }
    }

    /// Creates a certified identity for a coordinator, without adding it to the membership.
    pub fn identity(&self) -> (Arc<PeerIdentity>, NodeKey) {
        let key = NodeKey::generate().expect("random");
        let request = key
            .signing_request()
            .expect("the certificate request is created");
        let certificate = self
            .authority
            .certify_coordinator(&request, unix_now())
            .expect("certified");
        let key_copy = NodeKey::from_pkcs8(&key.to_pkcs8()).expect("copied");
        let authority = self.authority.certificate().clone();
        (
            PeerIdentity::new(self.authority.cluster(), authority, key, certificate)
                .expect("the key matches the certificate"),
            key_copy,
        )
    }

    pub fn start_host(&self, bootstrap: Bootstrap) -> TestHost {
        let identity = self.identity().0;
        let address = obelysk_test_support::free_address();
        let folder = tempfile::tempdir().expect("folder");
        let mut host = TestHost {
            folder,
            identity,
            address,
            bootstrap,
            member: None,
            progress: Arc::default(),
            first_unknown: None,
        };
        host.start(self);
        host
    }
}

#[derive(Debug)]
pub struct TestHost {
    pub folder: TempDir,
    pub identity: Arc<PeerIdentity>,
    pub address: SocketAddr,
    pub bootstrap: Bootstrap,
    pub member: Option<Arc<RaftConsensus>>,
    /// Numbers of applied entries and of restored snapshots.
    pub progress: Arc<Mutex<(usize, usize)>>,
    /// The smallest entry number that this host's release does not understand.
    pub first_unknown: Option<u64>,
}

impl TestHost {
    /// Starts or restarts the member.
    pub fn start(&mut self, cluster: &Cluster) {
        *self.progress.lock().expect("no panic") = (0, 0);
        let options = StartOptions {
            folder: self.folder.path().to_owned(),
            identity: self.identity.clone(),
            listen: self.address,
            peer: String::new(),
            service: self.address.to_string(),
            begin: self.bootstrap.clone(),
            pace: cluster.tuning,
            tick: cluster.tick,
            questions: None,
        };
        let history = cluster.history.clone();
        let progress = self.progress.clone();
        let padding = cluster.snapshot_padding;
        let first_unknown = self.first_unknown;
        let machine = || {
            Box::new(RecordingMachine {
                history: history.clone(),
                progress: progress.clone(),
                padding,
                first_unknown,
                ..RecordingMachine::default()
            })
        };
        // The endpoint's own task closes the socket of a killed member a moment later.
        let mut started = RaftConsensus::start(options.clone(), machine());
        for _ in 0..RESTART_RETRIES {
            if started.is_ok() {
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
            started = RaftConsensus::start(options.clone(), machine());
        }
        self.member = Some(started.expect("starts"));
    }

    /// Stops the member as in a crash, without notifying its peers.
    pub fn kill(&mut self) {
        self.member = None;
    }

    pub fn me(&self) -> Member {
        self.raft().me().clone()
    }

    pub fn raft(&self) -> &Arc<RaftConsensus> {
        self.member.as_ref().expect("the member is running")
    }

    pub fn leader_term(&self) -> Option<u64> {
        match self.member.as_ref()?.role().get() {
            Role::Leader { term } => Some(term),
            _ => None,
        }
    }

    pub fn applied_entries(&self) -> usize {
        self.progress.lock().expect("no panic").0
    }

    pub fn restored_snapshots(&self) -> usize {
        self.progress.lock().expect("no panic").1
    }
}

/// Waits until `condition` is true, and returns the time that took.
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let started_at = Instant::now();
    while !condition() {
        assert!(
            started_at.elapsed() < TIMEOUT,
            "timed out waiting for {description}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    started_at.elapsed()
}

/// Waits until one of the hosts is the leader, and returns its index and term.
pub async fn wait_for_leader(hosts: &[TestHost]) -> (usize, u64) {
    let find_leader = || {
        hosts
            .iter()
            .enumerate()
            .find_map(|(n, host)| Some((n, host.leader_term()?)))
    };
    wait_until("a leader", || find_leader().is_some()).await;
    find_leader().expect("a leader was just found")
}

/// Proposes the numbers to the current leader, each as one log entry, until all of them are
/// committed.
pub async fn commit_numbers(hosts: &[TestHost], numbers: std::ops::Range<u64>) {
    let started_at = Instant::now();
    let mut remaining: Vec<u64> = numbers.collect();
    while !remaining.is_empty() {
        assert!(
            started_at.elapsed() < TIMEOUT,
            "{} numbers were not committed",
            remaining.len()
        );
        let (leader_index, term) = wait_for_leader(hosts).await;
        let entries = remaining.iter().map(|n| n.to_le_bytes().to_vec()).collect();
        match hosts[leader_index].raft().propose(term, entries).await {
            Ok(()) => remaining.clear(),
            Err(ProposeError::NotLeader { .. }) => {
                tokio::time::sleep(Duration::from_millis(20)).await
            }
            Err(other) => panic!("{other}"),
        }
    }
}
