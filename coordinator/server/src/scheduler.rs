//! Runs the scheduler task, which owns the pure scheduling [`State`]. The task feeds it one input
//! at a time, and executes its effects once the facts (ledger entries) that they depend on are
//! committed to the replicated log. It never blocks on a peer or on the check of a result.
//!
//! A scheduler lasts for one leadership term; the next leader restores its own from the ledger.

mod check_blobs;
pub(crate) mod checks;
pub(crate) mod context;
mod departures;
mod effects;
mod gpus;
mod groups;
mod membership;
mod owners;
mod reruns;
mod restored_jobs;
mod retention;
mod snapshot;
mod supply;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_coordinator_consensus::{Consensus, Role};
use obelysk_coordinator_core::ledger::{EndedJob, JobOutcome, OpenJob, Roster, SharedLedger};
use obelysk_coordinator_core::{Effect, Input, JobEvent, JobId, NodeId, State};
use obelysk_coordinator_identity::Admissions;
use obelysk_net::engine::{Checker, Engine};
use obelysk_net::identity::{NodeKeyId, unix_now};
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::{Goodbye, MAX_TEXT_BYTES, Message, Refused};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use crate::accounts::Accounts;
use crate::commands::{Command, Departure};
use crate::delivery::record::{Deliveries, event_name};
use crate::evidence::Evidence;
use crate::observer::{NodeLabel, Observer};
use crate::peer_checks::PeerChecks;
use crate::progress::Watcher;
use crate::records::Records;
use crate::replies::clip;
use crate::state::CoordinatorState;
use crate::store::Store;
use crate::tasks::state::Tasks;
use crate::write_health::{self, HandoverLimiter};
use context::SchedulerContext;
use effects::EffectQueue;
use membership::NodeRecord;
use retention::RetainedJob;

/// Interval between clock ticks, well below any sensible lease duration.
const TICK: Duration = Duration::from_millis(50);
/// Maximum number of watchers of one job. Equal commands share a job, so all clients may watch one.
const MAX_WATCHERS: usize = crate::limits::MAX_CLIENTS;
/// Interval between checks for ended jobs to forget.
const RETENTION_SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The reason that a scheduler stopped.
#[derive(Debug)]
pub(super) enum ExitReason {
    /// The coordinator is shutting down.
    Stopped,
    /// The coordinator lost leadership, for the given reason.
    LostLeadership(String),
    /// The coordinator is unfit to lead, for the given reason, and must hand over to another.
    Unfit(String),
}

/// The scheduler of one leadership term.
pub(super) struct Scheduler {
    state: State,
    started: Instant,
    store: Store,
    /// Verifies nodes' results and assembles proofs.
    checker: Arc<dyn Checker>,
    /// The coordinator's own prover, which settles disputes between nodes.
    referee: Option<Arc<dyn Engine>>,
    /// Limits the number of concurrent checks.
    check_permits: Arc<Semaphore>,
    peer_checks: Arc<PeerChecks>,
    commands: mpsc::Sender<Command>,
    ledger: SharedLedger,
    consensus: Arc<dyn Consensus>,
    /// Whether the state outlives this process, so that nodes should reconnect after a shutdown.
    is_persistent: bool,
    evidence: Option<Evidence>,
    term: u64,
    /// Maps the nodes' keys to their numbers in this term.
    roster: Roster,
    effects: EffectQueue,
    nodes: BTreeMap<NodeId, NodeRecord>,
    /// The channels on which each job's submitters receive its progress and result.
    watchers: BTreeMap<JobId, Vec<Watcher>>,
    /// The channel that starts each open job's rerun.
    reruns: BTreeMap<JobId, oneshot::Sender<()>>,
    /// The submitters that wait for their job to be committed.
    pending_submissions: BTreeMap<JobId, Vec<oneshot::Sender<()>>>,
    /// The models of jobs from earlier terms, until their registrations are loaded.
    restored_models: BTreeSet<[u8; 32]>,
    /// Time of the last check for ended jobs to forget.
    swept_at: Option<Instant>,
    /// Time of the last report that results cannot be stored.
    stuck_reported_at: Option<Instant>,
    handover: HandoverLimiter,
    connected_nodes: Arc<watch::Sender<usize>>,
    observer: Arc<Observer>,
    accounts: Arc<Accounts>,
    records: Arc<Records>,
    tasks: Arc<Tasks>,
    admissions: Arc<Admissions>,
    /// The time up to which leases on GPUs have been billed.
    gpus_billed_at: Instant,
}

impl Scheduler {
    /// Restores the scheduler for the leader of `term` from the ledger.
    pub(super) fn restore(
        context: SchedulerContext,
        term: u64,
        commands: mpsc::Sender<Command>,
    ) -> Self {
        let SchedulerContext {
            policy,
            store,
            checker,
            referee,
            permits,
            peer_checks,
            state: coordinator_state,
            connected_nodes,
            observer,
            handover,
            admissions,
            accounts,
            records,
            tasks,
            ..
        } = context;
        let CoordinatorState {
            ledger,
            consensus,
            outlive,
            evidence,
            ..
        } = coordinator_state;
        let store = store.in_this_term();
        let ledger_guard = ledger.lock();
        let roster = Roster::from_ledger(&ledger_guard);
        let state = State::restore(policy, &ledger_guard, &roster, term);
        let quarantined = ledger_guard.quarantined().filter_map(|(key, reason)| {
            Some((roster.number(key)?, NodeRecord::quarantined(reason)))
        });
        let nodes = quarantined.collect();
        // The jobs are copied, so that the ledger is not locked while the observer and the registry
        // are called.
        let open_jobs: Vec<(JobId, OpenJob)> = ledger_guard
            .open_jobs()
            .map(|(id, job)| (id, job.clone()))
            .collect();
        drop(ledger_guard);
        let label_node = |key: NodeKeyId| {
            let node = roster.number(key).unwrap_or(NodeId::REFEREE);
            // No node has sent its name to this scheduler yet, so the name comes from the registry.
            let name = admissions.member(key).map_or_else(
                |_| node.to_string(),
                |member| format!("{} ({node})", member.name),
            );
            NodeLabel { name, id: key.0 }
        };
        open_jobs
            .iter()
            .for_each(|(id, job)| observer.on_takeover(*id, job, &label_node));
        let mut scheduler = Self {
            state,
            started: Instant::now(),
            store,
            checker,
            referee,
            check_permits: permits,
            peer_checks,
            commands,
            ledger,
            consensus,
            is_persistent: outlive,
            evidence,
            term,
            roster,
            effects: EffectQueue::default(),
            nodes,
            watchers: BTreeMap::new(),
            reruns: BTreeMap::new(),
            pending_submissions: BTreeMap::new(),
            restored_models: open_jobs.iter().map(|(_, job)| job.model).collect(),
            swept_at: None,
            stuck_reported_at: None,
            handover,
            connected_nodes,
            observer,
            accounts,
            records,
            tasks,
            admissions,
            gpus_billed_at: Instant::now(),
        };
        scheduler.restore_retests();
        scheduler
    }

    /// Runs until the term ends, the coordinator stops, or `unfit` yields a reason to hand over.
    pub(super) async fn run(
        mut self,
        mut inbox: mpsc::Receiver<Command>,
        role: &mut watch::Receiver<Role>,
        stop: &mut watch::Receiver<bool>,
        unfit: impl Future<Output = String>,
    ) -> ExitReason {
        tokio::pin!(unfit);
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        self.examine_restored_models();
        if let Some(referee) = self.referee.clone() {
            let models = referee.models().into_iter().collect();
            self.feed(Input::NodeJoined {
                node: NodeId::REFEREE,
                models,
                cores: 1,
                held: BTreeSet::new(),
            });
        }
        let own_role = Role::Leader { term: self.term };
        let exit_reason = loop {
            self.examine_restored_models();
            let has_capacity = !self.effects.is_full();
            tokio::select! {
                committed = self.effects.wait_for_commit() => match committed {
                    Ok(()) => self.run_ready_effects(),
                    Err(error) => break ExitReason::LostLeadership(error.to_string()),
                },
                _ = role.wait_until(|role| *role != own_role) => break ExitReason::LostLeadership("this coordinator does not lead any more".to_owned()),
                _ = stop.wait_until(|stop| *stop) => break ExitReason::Stopped,
                reason = &mut unfit => break ExitReason::Unfit(reason),
                _ = tick.tick(), if has_capacity => {
                    if let Some(reason) = self.check_storage() {
                        break ExitReason::Unfit(reason);
                    }
                    self.tick();
                }
                command = inbox.recv(), if has_capacity => match command {
                    None => break ExitReason::Stopped,
                    Some(command) => self.handle_command(command),
                },
            }
        };
        self.disconnect_nodes(&exit_reason);
        exit_reason
    }

    /// Sends every node a final message: either a goodbye or a request to reconnect.
    fn disconnect_nodes(&mut self, exit_reason: &ExitReason) {
        let message = match exit_reason {
            ExitReason::Stopped if !self.is_persistent => Message::Goodbye(Goodbye {
                reason: "the coordinator stops".to_owned(),
            }),
            ExitReason::Stopped => Message::Refused(Refused {
                retry: true,
                reason: "the coordinator is restarting".to_owned(),
            }),
            ExitReason::LostLeadership(reason) | ExitReason::Unfit(reason) => {
                Message::Refused(Refused {
                    retry: true,
                    reason: clip(reason.clone(), MAX_TEXT_BYTES),
                })
            }
        };
        for node in self
            .nodes
            .values()
            .filter_map(|record| record.session.as_ref())
        {
            let _ = node.messages.try_send(message.clone());
        }
        self.connected_nodes.send_replace(0);
    }

    /// Periodically reports that results cannot be stored. Returns a reason if another coordinator
    /// should take over leadership.
    fn check_storage(&mut self) -> Option<String> {
        let (failing_for, reason) = self.store.write_health.current_problem()?;
        if failing_for.is_some_and(|failing_for| failing_for >= write_health::RESIGN_AFTER)
            && self.handover.try_start()
        {
            return Some(format!("this coordinator cannot store results: {reason}"));
        }
        if self
            .stuck_reported_at
            .is_none_or(|at| at.elapsed() >= write_health::WARN_INTERVAL)
        {
            self.stuck_reported_at = Some(Instant::now());
            tracing::error!(reason, "results cannot be kept; jobs wait");
            let jobs: Vec<JobId> = self.ledger.lock().open_jobs().map(|(id, _)| id).collect();
            for job in jobs {
                self.execute(Effect::Notify {
                    job,
                    event: JobEvent::Stuck {
                        reason: reason.clone(),
                    },
                });
            }
        }
        None
    }

    fn tick(&mut self) {
        for blob in self.store.take_lost() {
            self.feed(Input::BlobLost { blob });
        }
        self.bill_gpus();
        self.forget_expired_jobs();
        self.forget_departed_nodes();
        self.feed(Input::Tick);
    }

    /// Forgets ended jobs that exceed the retention limits on number or age.
    fn forget_expired_jobs(&mut self) {
        if self
            .swept_at
            .is_some_and(|at| at.elapsed() < RETENTION_SWEEP_INTERVAL)
        {
            return;
        }
        self.swept_at = Some(Instant::now());
        // This also gives a new leader the owners, and applies changed weights.
        let open_jobs: Vec<JobId> = self.state.job_states().into_keys().collect();
        open_jobs.into_iter().for_each(|job| self.set_owner(job));
        let deliveries = Deliveries::read(&self.ledger);
        let retained = |(job, ended): (JobId, &EndedJob)| RetainedJob {
            ended_unix_s: ended.ended_unix_s,
            number: ended.number,
            job,
            unsent: deliveries.is_pending(job, ended),
            owner: None,
            is_awaited: matches!(ended.end, JobOutcome::Proved { .. }),
            is_held: false,
            proof_bytes: match &ended.end {
                JobOutcome::Proved { proof, .. } => proof.length,
                JobOutcome::Failed { .. } => 0,
            },
        };
        let mut ended_jobs: Vec<_> = self.ledger.lock().ended_jobs().map(retained).collect();
        for ended in &mut ended_jobs {
            let record = self.accounts.job(ended.job);
            ended.owner = record.as_ref().map(|record| record.owner);
            ended.is_held = ended.is_awaited && record.as_ref().is_some_and(|it| it.is_held());
            ended.is_awaited &= record.is_none_or(|record| !record.is_claimed);
        }
        // A job must be billed before it is forgotten.
        self.accounts.settle();
        for RetainedJob { job, unsent, .. } in
            retention::expired_jobs(ended_jobs, self.accounts.max_retained_bytes(), unix_now())
        {
            let ended = self.ledger.lock().ended(job).filter(|_| unsent).cloned();
            if let Some(ended) = ended {
                let (max_jobs, days) = retention::UNSENT_RETENTION;
                let text = format!(
                    "its proof is dropped unsent, because at most {max_jobs} proofs are retained, \
                     for {days} days: find out why submissions are delayed, and send the client's \
                     file with `obelysk submit`"
                );
                self.observer
                    .on_delivery_event(job, &ended, event_name(false), &text);
            }
            self.feed(Input::Forget { job });
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Core(input) => {
                if let Input::NodeDraining { node } | Input::WorkReturned { node, .. } = &input
                    && let Some(record) = self.nodes.get_mut(node)
                {
                    record.is_draining = true;
                }
                self.feed(input);
            }
            Command::Drain { key, reply } => {
                let _ = reply.send(self.drain(key));
            }
            Command::PlaceModel { model, nodes } => self.place_model(model, nodes),
            Command::DescribeNode {
                node,
                gpu_bytes,
                gpus,
            } => {
                self.describe_node(node, gpu_bytes);
                if let Some(record) = self.nodes.get_mut(&node) {
                    record.offer.gpus = gpus;
                }
            }
            Command::SetEstimate { job, estimate } => self.set_estimate(job, estimate),
            Command::MarkLink { job, link } => self.state.mark_link(job, link),
            Command::CanContinue { model, text, reply } => {
                let _ = reply.send(self.state.can_continue(&model, &text));
            }
            Command::GetLinkMemory { model, reply } => {
                let _ = reply.send(self.state.link_memory(&model));
            }
            Command::Supply(command) => self.handle_supply_command(command),
            Command::Task(command) => self.handle_task_command(command),
            Command::Gpu(command) => self.handle_gpu_command(command),
            Command::ContestBoundary { job, group, reason } => {
                self.state.contest_boundary(job, group);
                self.feed(Input::Finished {
                    job,
                    result: Err(reason),
                });
            }
            Command::GetNodeSpeed { node, reply } => {
                let _ = reply.send(self.state.node_speed(node));
            }
            Command::QuarantineNode {
                key,
                reason,
                generated_at,
            } => self.quarantine_stage(key, reason, generated_at),
            Command::Evict { key, reason } => self.evict(key, &reason),
            Command::GetNodeStates { reply } => {
                let _ = reply.send(self.node_states());
            }
            Command::GetJobStates { reply } => {
                let _ = reply.send(self.state.job_states());
            }
            Command::GetSnapshot { reply } => {
                let _ = reply.send(self.snapshot());
            }
            Command::Join(join) => self.join(*join),
            Command::SessionEnded {
                node,
                session,
                clean,
            } => {
                let Some(record) = self.nodes.get_mut(&node) else {
                    return;
                };
                // The node may already have a newer session, in which case the end of this one is
                // ignored.
                if record
                    .session
                    .take_if(|handle| handle.session == session)
                    .is_some()
                {
                    record.departure = Some(Departure::now(clean));
                    self.feed(if clean {
                        Input::NodeLeft { node }
                    } else {
                        Input::NodeAway { node }
                    });
                }
            }
            // As above: a node that has reconnected has already reported its leases, and would wait
            // forever if it were marked as away now.
            Command::SessionDropped { node }
                if self
                    .nodes
                    .get(&node)
                    .is_some_and(|record| record.session.is_none()) =>
            {
                self.feed(Input::NodeAway { node });
            }
            Command::SessionDropped { .. } => {}
            Command::Submit {
                job,
                model,
                spec,
                groups,
                requirements: (priority, peak_bytes),
                estimate,
                link,
                forward_results,
                watcher,
                opened,
            } => {
                self.report_idle_nodes(model, &watcher);
                let watchers = self.watchers.entry(job).or_default();
                watchers.retain(|watcher| !watcher.is_closed());
                if watchers.len() < MAX_WATCHERS {
                    watchers.push(watcher);
                    self.pending_submissions
                        .entry(job)
                        .or_default()
                        .push(opened);
                }
                self.feed(Input::JobSized {
                    job,
                    priority,
                    peak_bytes,
                });
                self.set_owner(job);
                self.set_estimate(job, estimate);
                self.state
                    .offer_forward_results(job, forward_results.results);
                self.expect_rerun(job, forward_results.on_failure);
                if forward_results.is_text_attributed {
                    self.state.attribute_text_to_last_stage(job);
                }
                if let Some(link) = link {
                    self.state.mark_link(job, link);
                }
                self.feed(Input::JobSubmitted {
                    job,
                    model,
                    spec,
                    groups,
                });
            }
        }
        let connected = self
            .nodes
            .values()
            .filter(|record| record.session.is_some())
            .count();
        self.connected_nodes
            .send_if_modified(|count| std::mem::replace(count, connected) != connected);
    }
}
