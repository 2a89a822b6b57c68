//! Holds the state that all sessions, services and handles share.

use std::sync::{Arc, Mutex};

use obelysk_coordinator_blobs::Blobs;
use obelysk_coordinator_consensus::Role;
use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::SharedLedger;
use obelysk_coordinator_identity::{Admissions, LedgerStorage};
use obelysk_coordinator_raft::RaftConsensus;
use obelysk_net::engine::Checker;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::transport::PartialBlobs;
use obelysk_net::watch::WatchExt as _;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};

use crate::accounts::{Accounts, Counts, Owner};
use crate::calibration::results::Calibrations;
use crate::commands::{Command, SchedulerGate, SchedulerUnavailable, ask};
use crate::config::CoordinatorConfig;
use crate::delivery::state::Forwarding;
use crate::generation::events::Generation;
use crate::large_specs::LargeSpecs;
use crate::limits::LEADER_READY_TIMEOUT;
use crate::models::PublishedModels;
use crate::observer::Observer;
use crate::peer_checks::PeerChecks;
use crate::raft_membership::Confirmation;
use crate::records::Records;
use crate::relay_keys::KeyIssuer;
use crate::sources::table::SourceTable;
use crate::store::Store;
use crate::supply::state::Supply;
use crate::tasks::state::Tasks;

/// State shared by all sessions and handles.
pub(crate) struct Shared {
    pub(super) config: CoordinatorConfig,
    /// Tracks which jobs own which blobs. The bytes themselves are in `blobs`.
    pub(super) store: Store,
    pub(super) blobs: Blobs,
    /// Partially received blobs.
    pub(super) partial_blobs: Arc<PartialBlobs>,
    /// The published models, which nodes may download.
    pub(super) models: Arc<PublishedModels>,
    /// Verifies nodes' results and assembles proofs.
    pub(super) checker: Arc<dyn Checker>,
    /// Passes checks on to the followers.
    pub(super) peer_checks: Arc<PeerChecks>,
    /// The nodes that share weights, and the running downloads.
    pub(super) sources: Mutex<SourceTable>,
    /// The scheduler's command queue, or the reason why no scheduler is running here.
    pub(super) gate: watch::Receiver<SchedulerGate>,
    /// The state that the replicated log has committed.
    pub(super) ledger: SharedLedger,
    pub(super) storage: Arc<LedgerStorage>,
    pub(super) admissions: Arc<Admissions>,
    /// The `host:port` at which nodes can dial this coordinator.
    pub(super) addresses: Vec<String>,
    /// The fallback `host:port`, if there is one.
    pub(super) fallback: std::sync::OnceLock<String>,
    /// Issues the keys of this coordinator's relay, if it has one.
    pub(super) relay: std::sync::OnceLock<KeyIssuer>,
    /// The secret without which a standalone coordinator refuses backups.
    pub(super) backup_key: std::sync::OnceLock<blake3::Hash>,
    pub(super) forwarding: Forwarding,
    /// This coordinator's Raft member, or `None` if it is standalone.
    pub(super) raft: Option<Arc<RaftConsensus>>,
    pub(super) role: watch::Receiver<Role>,
    pub(super) confirmation: Confirmation,
    /// Announces evicted nodes to the sessions.
    pub(super) evictions: broadcast::Sender<NodeKeyId>,
    pub(super) node_slots: Semaphore,
    pub(super) admin_slots: Semaphore,
    /// For the files that are sent on a ticket.
    pub(super) upload_slots: Semaphore,
    pub(super) link_test_slots: Semaphore,
    pub(super) client_slots: Counts<Owner>,
    pub(super) large_specs: LargeSpecs,
    /// The connections that wait for each job.
    pub(super) job_waiters: Counts<JobId>,
    pub(super) records: Arc<Records>,
    pub(super) accounts: Arc<Accounts>,
    pub(super) observer: Arc<Observer>,
    pub(super) calibrations: Calibrations,
    pub(super) supply: Supply,
    pub(super) tasks: Arc<Tasks>,
    /// Held while it is decided whose a model or a name is.
    pub(super) team_model_turn: tokio::sync::Mutex<()>,
    pub(super) team_uploads: crate::team_uploads::TeamUploads,
    pub(super) generation: Generation,
    /// Whether models with hidden weights may generate on the nodes.
    pub(super) generates_hidden: std::sync::atomic::AtomicBool,
    /// Set at the end of a shutdown.
    pub(super) has_stopped: watch::Sender<bool>,
}

impl Shared {
    /// Spawns a task that is cancelled when the coordinator has stopped. Use it for tasks that hold
    /// this state, because the state folder stays locked until the last of them ends.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = Box::pin(task);
        let mut has_stopped = self.has_stopped.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                () = task => {}
                _ = has_stopped.wait_until(|has_stopped| *has_stopped) => {}
            }
        });
    }

    /// Returns the scheduler's command queue, or the reason why it is unavailable. Waits briefly
    /// for a start or a leader change in progress.
    pub(super) async fn scheduler_queue(
        &self,
    ) -> Result<mpsc::Sender<Command>, SchedulerUnavailable> {
        let mut gate = self.gate.clone();
        let open = gate.wait_until(|gate| matches!(gate, SchedulerGate::Open(_)));
        if let Ok(Ok(SchedulerGate::Open(commands))) =
            tokio::time::timeout(LEADER_READY_TIMEOUT, open).await
        {
            return Ok(commands);
        }
        Err(match self.gate.get() {
            SchedulerGate::Open(_) => SchedulerUnavailable::Busy,
            SchedulerGate::Closed(reason) => SchedulerUnavailable::NotLeading(reason),
        })
    }

    /// Returns the current term if this coordinator believes that it is the leader.
    pub(super) fn leader_term(&self) -> Option<u64> {
        if let Role::Leader { term } = self.role.get() {
            Some(term)
        } else {
            None
        }
    }

    /// Returns the number of commands queued for the scheduler, or 0 if it is not running here.
    pub(super) fn waiting_commands(&self) -> usize {
        match self.gate.get() {
            SchedulerGate::Open(commands) => commands.max_capacity() - commands.capacity(),
            SchedulerGate::Closed(_) => 0,
        }
    }

    /// Sends the scheduler a command, and returns its reply if there is one.
    pub(super) async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        ask(&self.scheduler_queue().await.ok()?, command).await
    }

    pub(super) async fn send_command(&self, command: Command) -> Result<(), ()> {
        self.scheduler_queue()
            .await
            .map_err(|_| ())?
            .send(command)
            .await
            .map_err(|_| ())
    }
}
