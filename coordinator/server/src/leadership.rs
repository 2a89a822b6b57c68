//! Runs the scheduler while this coordinator is the leader. The scheduler is restored from the
//! ledger (the coordinators' replicated state) at the start of each term and dropped, with all its
//! in-memory state, when leadership is lost. Each scheduler has its own command queue, so nothing
//! meant for an earlier one reaches a later one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use obelysk_coordinator_consensus::Role;
use obelysk_coordinator_core::MAX_TERM;
use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::watch::WatchExt as _;
use tokio::sync::{mpsc, watch};

use crate::commands::{MAX_COMMANDS, SchedulerGate};
use crate::replica::hand_over;
use crate::scheduler::context::SchedulerContext;
use crate::scheduler::{ExitReason, Scheduler};
use crate::{clock, reachability};

/// Delay between two attempts to reach the blob store.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A leader that cannot reach the blob store for this long hands over to another coordinator, if
/// there is one. This is longer than an automatic restart of the store's server.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a scheduler whenever consensus makes this coordinator the leader, until `stop` is set.
pub(super) async fn run(
    context: SchedulerContext,
    gate: watch::Sender<SchedulerGate>,
    mut stop: watch::Receiver<bool>,
) {
    let mut role = context.state.consensus.role();
    loop {
        let current_role = role.get_and_update();
        let closed_reason = match current_role.clone() {
            Role::Leader { term } if term <= MAX_TERM => {
                tracing::info!(term, "leading");
                let exit_reason = lead_term(&context, term, &gate, &mut role, &mut stop).await;
                // The blobs and leases of this term's jobs are no longer needed here.
                context.store.reset_for_term_change();
                match exit_reason {
                    ExitReason::Stopped => break,
                    ExitReason::LostLeadership(reason) | ExitReason::Unfit(reason) => {
                        // Lease numbers (epochs) derive from the term and must never repeat, so the
                        // next scheduler must run in a new term.
                        let consensus = context.state.consensus.clone();
                        let _ =
                            tokio::task::spawn_blocking(move || consensus.step_down(term)).await;
                        reason
                    }
                }
            }
            Role::Leader { term } => {
                format!("term {term} is too large to be encoded in leases; create a new cluster")
            }
            Role::Follower { leader } => {
                let leader_name = leader.unwrap_or_else(|| "another one, not known yet".to_owned());
                format!("this coordinator does not lead; {leader_name} does")
            }
            Role::Stopped { reason } => {
                tracing::error!(
                    reason,
                    "this coordinator no longer participates in consensus"
                );
                reason
            }
        };
        gate.send_replace(SchedulerGate::Closed(closed_reason));
        // The role changed during the term, and that change has already been consumed, so do not
        // wait for another.
        if role.get() != current_role {
            continue;
        }
        tokio::select! {
            changed = role.changed() => if changed.is_err() { break },
            _ = stop.wait_until(|stop| *stop) => break,
        }
    }
    gate.send_replace(SchedulerGate::Closed("the coordinator stops".to_owned()));
}

/// Prepares the blob store, restores the scheduler and runs it until this term of leadership ends.
async fn lead_term(
    context: &SchedulerContext,
    term: u64,
    gate: &watch::Sender<SchedulerGate>,
    role: &mut watch::Receiver<Role>,
    stop: &mut watch::Receiver<bool>,
) -> ExitReason {
    if let Some(exit_reason) = take_over_blob_store(context, term, gate, role, stop).await {
        return exit_reason;
    }
    let leader_role = Role::Leader { term };
    // The loading goes on until the term ends, if it takes that long.
    let mut loading = tokio::task::JoinSet::new();
    let loading_context = context.clone();
    loading.spawn(async move { loading_context.load_registrations().await });
    tokio::select! {
        _ = loading.join_next() => {}
        // Continue without the registration: only the jobs of that model wait for it.
        () = tokio::time::sleep(STORE_TIMEOUT) => tracing::warn!("leading without the registration of an open job's model"),
        _ = role.wait_until(|role| *role != leader_role) => return ExitReason::LostLeadership("another coordinator leads".to_owned()),
        _ = stop.wait_until(|stop| *stop) => return ExitReason::Stopped,
    }
    let (commands, inbox) = mpsc::channel(MAX_COMMANDS);
    let restore_context = context.clone();
    let sender = commands.clone();
    // Restoring blocks, because it checks every file of every job.
    let restoring = tokio::task::spawn_blocking(move || {
        // The previous leader may have admitted or evicted nodes.
        restore_context.admissions.reload()?;
        restore_context.adopt_blobs();
        Ok::<_, AdmissionError>(Scheduler::restore(restore_context, term, sender))
    });
    let scheduler = match restoring.await {
        Ok(Ok(scheduler)) => scheduler,
        Ok(Err(error)) => return ExitReason::LostLeadership(error.to_string()),
        Err(_) => {
            return ExitReason::LostLeadership(
                "the scheduler could not be restored; report this with the log".to_owned(),
            );
        }
    };
    gate.send_replace(SchedulerGate::Open(commands));
    match scheduler
        .run(inbox, role, stop, context.becomes_unfit())
        .await
    {
        ExitReason::Unfit(reason) => {
            gate.send_replace(SchedulerGate::Closed(reason.clone()));
            resign(
                context,
                term,
                stop,
                format!("handing over leadership: {reason}"),
            )
            .await
        }
        exit_reason => exit_reason,
    }
}

/// Transfers leadership to another coordinator, for the given reason.
async fn resign(
    context: &SchedulerContext,
    term: u64,
    stop: &mut watch::Receiver<bool>,
    reason: String,
) -> ExitReason {
    tracing::error!(reason, "giving way to another coordinator as leader");
    if let Some(raft) = &context.state.members {
        tokio::select! {
            () = hand_over(raft, term, &context.observer.closed_ports) => {}
            _ = stop.wait_until(|stop| *stop) => return ExitReason::Stopped,
        }
    }
    ExitReason::LostLeadership(reason)
}

/// Takes over the blob store for this term, so that no other coordinator deletes blobs any more.
/// Returns `None` on success.
///
/// A standalone coordinator waits for as long as the store is unreachable. A replicated one hands
/// over to another coordinator, which may be able to reach it.
async fn take_over_blob_store(
    context: &SchedulerContext,
    term: u64,
    gate: &watch::Sender<SchedulerGate>,
    role: &mut watch::Receiver<Role>,
    stop: &mut watch::Receiver<bool>,
) -> Option<ExitReason> {
    let blobs = context.state.blobs.as_ref()?;
    let leader_role = Role::Leader { term };
    let reason = Arc::new(Mutex::new("the blob store does not answer".to_owned()));
    let attempts = async {
        loop {
            let error = match blobs.take_over(term).await {
                Ok(()) => return true,
                Err(error) => error,
            };
            tracing::error!(%error, "this coordinator cannot lead until its blob store is available");
            gate.send_replace(SchedulerGate::Closed(error.to_string()));
            *reason.lock().unwrap_or_else(PoisonError::into_inner) = error.to_string();
            // Retrying cannot fix a wrong setting. `members` is set only for a replicated
            // coordinator, which can hand over instead.
            if error.is_setting() && context.state.members.is_some() {
                return false;
            }
            tokio::time::sleep(STORE_RETRY_DELAY).await;
        }
    };
    let has_taken_over = tokio::select! {
        has_taken_over = attempts => has_taken_over,
        () = tokio::time::sleep(STORE_TIMEOUT), if context.state.members.is_some() => false,
        _ = role.wait_until(|role| *role != leader_role) => return Some(ExitReason::LostLeadership("another coordinator leads".to_owned())),
        _ = stop.wait_until(|stop| *stop) => return Some(ExitReason::Stopped),
    };
    // A takeover that completes after leadership was lost does not count.
    if role.get() != leader_role {
        return Some(ExitReason::LostLeadership(
            "another coordinator leads".to_owned(),
        ));
    }
    if has_taken_over {
        return None;
    }
    let reason = reason
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    Some(
        resign(
            context,
            term,
            stop,
            format!(
                "handing over leadership, because this coordinator cannot access the blob store: \
                 {reason}"
            ),
        )
        .await,
    )
}

impl SchedulerContext {
    /// Loads the registrations for open jobs that another coordinator accepted and whose models
    /// were not here when this process started. Without its registration, a job would fail at its
    /// first result.
    async fn load_registrations(&self) {
        let models: BTreeSet<[u8; 32]> = self
            .state
            .ledger
            .lock()
            .open_jobs()
            .map(|(_, job)| job.model)
            .collect();
        let mut pending: Vec<[u8; 32]> = models.into_iter().collect();
        while !pending.is_empty() {
            let mut failed = Vec::new();
            for model in pending {
                if let Err(error) = self.models.load_registration(&self.checker, model).await {
                    tracing::warn!(%error, "the registration of an open job's model cannot be read now; retrying");
                    failed.push(model);
                }
            }
            pending = failed;
            if !pending.is_empty() {
                tokio::time::sleep(STORE_RETRY_DELAY).await;
            }
        }
    }

    /// Completes, with the reason, when the other coordinators show that this one's clock is wrong, or
    /// that its port is closed.
    async fn becomes_unfit(&self) -> String {
        let Some(raft) = &self.state.members else {
            return std::future::pending().await;
        };
        let pin = self.admissions.pin();
        let closed = &self.observer.closed_ports;
        tokio::select! {
            reason = clock::wait_for_skew(raft, pin) => reason,
            reason = reachability::wait_until_unreachable(raft, pin, closed, &self.observer.clock_offsets, &self.handover) => reason,
        }
    }

    /// Marks the stored blobs that the ledger references as owned by their jobs, and clears all
    /// leases.
    fn adopt_blobs(&self) {
        self.store.reset_for_term_change();
        let job_blobs = self.state.ledger.lock().blobs();
        for (job, blobs) in job_blobs {
            let missing = blobs
                .into_iter()
                .filter(|blob| !self.store.adopt(job, *blob))
                .count();
            if missing > 0 {
                tracing::warn!(%job, missing, "blobs of this job are missing; recomputing them where possible");
            }
        }
    }
}
