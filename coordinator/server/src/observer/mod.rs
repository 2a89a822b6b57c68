//! Observes the scheduler: updates metrics, records how jobs ended, and logs each job's events. No
//! scheduling decision depends on this module.
//!
//! A lease is the time-limited assignment of a work item to a node, and its epoch is its unique
//! number.

mod demand;
pub(crate) mod gauges;
mod journal;
mod metrics;
mod task_events;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use obelysk_coordinator_core::demand::{Cost, Costs};
use obelysk_coordinator_core::ledger::{EndedJob, JobOutcome, OpenJob};
use obelysk_coordinator_core::{Effect, Input, JobEvent, JobFailure, JobId, NodeId, Report, Work};
use obelysk_net::engine::{Verdict, WorkKind};
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::supply::FailureCause;
use obelysk_net::trace::trace_id;
use obelysk_net::traffic::Traffic;
use obelysk_wire::{BlobRef, MAX_TEXT_BYTES};
use tracing::Span;

use crate::accounts::Accounts;
use crate::accounts::is_cancellation;
use crate::overview::storage::PeerStorage;
use crate::reachability::{ClockOffsets, ClosedPorts};
use crate::replies::clip;
pub(crate) use journal::MAX_RETAINED_JOBS;
pub use journal::{DONE, Entry, FAILED, Id, JobSummary, Journal, Replay, replay};
pub(super) use metrics::{Metrics, MetricsSnapshot, WORK_OUTCOMES};
use timeline::Timeline;

/// Maximum number of leases, and of results, tracked until their verdict. Each node has one;
/// entries that never get a verdict are evicted.
const MAX_PENDING: usize = 8192;

/// A node's name and id, for logs.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeLabel {
    pub(super) name: String,
    pub(super) id: [u8; 32],
}

/// A node's totals since this coordinator started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NodeTotals {
    pub(super) accepted: u64,
    pub(super) core_us: u64,
}

/// The observer's record of a job.
#[derive(Debug, Clone, Default)]
pub(super) struct JobRecord {
    pub(super) summary: JobSummary,
    /// The job's end time in seconds since the Unix epoch, and whether it was proved.
    pub(super) end_time: Option<(u64, bool)>,
    pub(super) proof: Option<BlobRef>,
    /// The reason why the job failed; empty otherwise.
    pub(super) failure_reason: String,
    /// The same as a type, if this process saw the job fail.
    failure_cause: Option<FailureCause>,
    /// The reason that no connected node could work on the job when it last waited, if known.
    pub(super) wait_reason: Option<String>,
    /// The name of the credential that submitted it; empty if unknown.
    owner: String,
    /// Sequence number of the job's last event.
    last_event_number: u64,
    span: Option<Span>,
}

impl JobRecord {
    /// Returns whether this process started or resumed the job, and has not seen it end.
    pub(super) const fn is_in_progress(&self) -> bool {
        self.span.is_some() && self.end_time.is_none()
    }
}

#[derive(Debug)]
struct Lease {
    model: [u8; 32],
    kind: WorkKind,
    started: Instant,
    /// CPU time that the node reported, in core-microseconds.
    core_us: u64,
    wall_time: Duration,
    /// The part of `wall_time` in which the node loaded weights, which later items do not need.
    loading_time: Duration,
    /// Tracing span from assignment to report, then from report to verdict.
    span: Span,
}

#[derive(Debug, Default)]
struct Inner {
    /// The leases that await a verdict, by epoch.
    leases: BTreeMap<u64, Lease>,
    /// The lease epoch and digest of each result that is being checked.
    results: BTreeMap<(JobId, Work), (u64, BlobRef)>,
    jobs: BTreeMap<JobId, JobRecord>,
    node_totals: BTreeMap<NodeId, NodeTotals>,
    quarantined: BTreeSet<NodeId>,
    /// Measured cost of each kind of work, for time estimates and autoscaling.
    costs: Costs,
    desired_nodes: u32,
    queued_core_us: u64,
    generating_nodes: u32,
    /// The highest `generating_nodes` since the last update, so that short answers count too.
    peak_generating_nodes: u32,
}

/// Collects metrics and job logs. Shared by the scheduler, the sessions and admin queries.
#[derive(Debug)]
pub(super) struct Observer {
    accounts: OnceLock<Weak<Accounts>>,
    inner: Mutex<Inner>,
    journal: Journal,
    started: Instant,
    pub(super) metrics: Metrics,
    pub(super) traffic: Traffic,
    pub(super) timeline: Timeline,
    pub(super) peer_storage: PeerStorage,
    pub(super) closed_ports: ClosedPorts,
    pub(super) clock_offsets: ClockOffsets,
}

impl Inner {
    fn forget_oldest_jobs(&mut self) {
        let end_time =
            |(job, record): (&JobId, &JobRecord)| record.end_time.map(|(at, _)| (at, *job));
        while self.jobs.len() > MAX_RETAINED_JOBS
            && let Some((_, oldest)) = self.jobs.iter().filter_map(end_time).min()
        {
            self.jobs.remove(&oldest);
        }
    }
}

impl Observer {
    /// Creates an observer that writes job logs to `folder`. If the path is empty or unusable, job
    /// logs are disabled and everything else still works.
    pub(super) fn new(folder: &Path) -> Self {
        let opened = if folder.as_os_str().is_empty() {
            Ok(Default::default())
        } else {
            Journal::open(folder)
        };
        let (journal, log_summaries) = opened.unwrap_or_else(|error| {
            tracing::warn!(%error, folder = %folder.display(), "cannot open the job log folder, so job logs are disabled; jobs continue");
            Default::default()
        });
        let to_record = |log_summary: journal::LogSummary| {
            let ended = log_summary.final_entry.is_last().then(|| {
                (
                    log_summary.final_entry.unix_ms / 1000,
                    log_summary.final_entry.event == DONE,
                )
            });
            let is_proved = ended.is_some_and(|(_, is_proved)| is_proved);
            JobRecord {
                summary: log_summary.summary,
                end_time: ended,
                proof: is_proved.then(|| log_summary.final_entry.result()),
                failure_reason: if is_proved {
                    String::new()
                } else {
                    log_summary.final_entry.text
                },
                last_event_number: log_summary.last_number,
                ..JobRecord::default()
            }
        };
        let jobs = log_summaries
            .into_iter()
            .map(|(job, log_summary)| (job, to_record(log_summary)))
            .collect();
        let inner = Mutex::new(Inner {
            jobs,
            ..Inner::default()
        });
        Self {
            accounts: OnceLock::new(),
            inner,
            journal,
            started: Instant::now(),
            metrics: Metrics::default(),
            traffic: Traffic::default(),
            timeline: Timeline::default(),
            peer_storage: PeerStorage::default(),
            closed_ports: ClosedPorts::default(),
            clock_offsets: ClockOffsets::default(),
        }
    }

    /// Makes the events of jobs name their owners.
    pub(super) fn name_owners_from(&self, accounts: &Arc<Accounts>) {
        let _ = self.accounts.set(Arc::downgrade(accounts));
    }

    /// Locks the records and the ledger, so the caller must hold no lock.
    fn owner_name(&self, job: JobId) -> String {
        let record = self
            .accounts
            .get()
            .and_then(|accounts| accounts.upgrade()?.job(job));
        record.map(|record| record.owner_name).unwrap_or_default()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time since this coordinator started.
    pub(super) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) const fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Measures a step of the checker.
    pub(super) fn time_check_step<T>(&self, step: &'static str, run: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let outcome = run();
        let seconds = self.metrics.check_seconds.get_or_create(&[("step", step)]);
        seconds.observe(started.elapsed().as_secs_f64());
        outcome
    }

    /// Observes an input before the scheduler processes it.
    pub(super) fn on_input(&self, input: &Input) {
        if let Input::JobSubmitted {
            job, model, groups, ..
        } = input
        {
            return self.on_submitted(*job, *model, *groups);
        }
        self.timeline.on_input(input, unix_ms());
        let inner = &mut *self.inner();
        match input {
            Input::WorkDone { epoch, core_us, .. } => {
                let Some(lease) = inner.leases.get_mut(epoch) else {
                    return;
                };
                lease.core_us = *core_us;
                lease.wall_time = lease.started.elapsed();
                let seconds = self
                    .metrics
                    .lease_seconds
                    .get_or_create(&metrics::kind_label(lease.kind));
                seconds.observe(lease.wall_time.as_secs_f64());
                lease.span = Span::none();
            }
            Input::Loading { epoch, .. } => {
                inner
                    .leases
                    .get_mut(epoch)
                    .into_iter()
                    .for_each(|lease| lease.loading_time = lease.started.elapsed());
            }
            Input::WorkFailed { epoch, .. } => {
                inner.leases.remove(epoch);
            }
            Input::CheckResult {
                work,
                epoch,
                verdict,
                ..
            } => {
                if matches!(verdict, Verdict::Reject(_)) {
                    self.metrics.outcome_counter(work.kind, "rejected").inc();
                }
                if let Some(lease) = inner.leases.get_mut(epoch) {
                    lease.span = Span::none();
                }
            }
            _ => {}
        }
    }

    /// Observes an effect when it is executed.
    pub(super) fn on_effect(&self, effect: &Effect, node_label: &dyn Fn(NodeId) -> NodeLabel) {
        self.timeline
            .on_effect(effect, |node| node_label(node).name, unix_ms());
        let inner = &mut *self.inner();
        match effect {
            Effect::Assign {
                node,
                epoch,
                job,
                model,
                work,
                ..
            } => {
                self.metrics
                    .leases
                    .get_or_create(&metrics::kind_label(work.kind))
                    .inc();
                let span = lease_phase_span("lease", *job, *work, *epoch, &node_label(*node).name);
                let model = *model;
                let kind = work.kind;
                let started = Instant::now();
                inner.leases.insert(
                    *epoch,
                    Lease {
                        model,
                        kind,
                        started,
                        core_us: 0,
                        wall_time: Duration::ZERO,
                        loading_time: Duration::ZERO,
                        span,
                    },
                );
                if inner.leases.len() > MAX_PENDING {
                    inner.leases.pop_first();
                }
            }
            Effect::Revoke { epoch, .. } => {
                inner.leases.remove(epoch);
            }
            Effect::Check {
                job,
                work,
                epoch,
                output,
                ..
            } => {
                if let Some(lease) = inner.leases.get_mut(epoch) {
                    lease.span = lease_phase_span("check", *job, *work, *epoch, "");
                }
                inner.results.insert((*job, *work), (*epoch, *output));
                if inner.results.len() > MAX_PENDING {
                    inner.results.pop_first();
                }
            }
            Effect::Quarantine { node, .. } => {
                if inner.quarantined.insert(*node) {
                    self.metrics.quarantines.inc();
                }
            }
            Effect::Notify { job, event } => self.on_job_event(inner, *job, event, node_label),
            Effect::Publish { job, proof, report } => {
                let nodes: Vec<String> = report
                    .nodes
                    .iter()
                    .map(|node| node_label(*node).name)
                    .collect();
                self.on_job_ended(inner, *job, Ok((*proof, report, nodes)));
            }
            Effect::FailJob { job, failure } => self.on_job_ended(inner, *job, Err(failure)),
            Effect::Record(_)
            | Effect::Resume { .. }
            | Effect::Opened { .. }
            | Effect::Task { .. }
            | Effect::Forgotten { .. }
            | Effect::Ack { .. }
            | Effect::DeriveChallenge { .. }
            | Effect::Finish { .. } => {}
        }
    }

    /// Records that a job that was taken over starts again as one group, without any results.
    pub(super) fn on_restart(&self, job: JobId) {
        let inner = &mut *self.inner();
        let record = inner.jobs.entry(job).or_default();
        record.summary = JobSummary {
            groups: 1,
            accepted: [0; 4],
            ..record.summary
        };
        let entry = Entry {
            event: journal::TAKEN_OVER.to_owned(),
            job: Some(record.summary),
            text: "the job starts again as one group".to_owned(),
            ..Entry::default()
        };
        self.log(record, job, entry);
    }

    /// Records that this coordinator resumes a job. Logs every accepted result again, because this
    /// coordinator may have seen none of them. Blocks on disk I/O.
    pub(super) fn on_takeover(
        &self,
        job: JobId,
        open: &OpenJob,
        node_label: &dyn Fn(NodeKeyId) -> NodeLabel,
    ) {
        let owner = self.owner_name(job);
        let inner = &mut *self.inner();
        let record = inner.jobs.entry(job).or_default();
        record.owner = owner;
        let trace = hex::encode(trace_id(&job.0));
        record.span = Some(tracing::info_span!(parent: None, "job", %job, trace));
        record.end_time = None;
        let groups = open.groups;
        let submitted_unix_s = open.opened_unix_s;
        record.summary = JobSummary {
            model: Id(open.model),
            groups,
            submitted_unix_s,
            ..JobSummary::default()
        };
        for (work, result) in open
            .accepted
            .iter()
            .filter(|(work, _)| work.kind <= WorkKind::Prove)
        {
            update_accepted(&mut record.summary, work.kind, |done| done + 1);
            record.summary.core_us[usize::from(work.kind.code())] += result.core_us;
        }
        let summary = record.summary;
        let text = format!("{} results stand", open.accepted.len());
        self.log(
            record,
            job,
            Entry {
                event: journal::TAKEN_OVER.to_owned(),
                job: Some(summary),
                text,
                ..Entry::default()
            },
        );
        for (work, result) in &open.accepted {
            let event = journal::CARRIED_OVER.to_owned();
            let work = work.to_string();
            let NodeLabel { name: node, id } = node_label(result.node);
            let id = hex::encode(id);
            let digest = hex::encode(result.output.digest);
            let bytes = result.output.length;
            self.log(
                record,
                job,
                Entry {
                    event,
                    work,
                    node,
                    id,
                    digest,
                    bytes,
                    ..Entry::default()
                },
            );
        }
    }

    fn on_submitted(&self, job: JobId, model: [u8; 32], groups: u32) {
        let now_unix_s = unix_ms() / 1000;
        let owner = self.owner_name(job);
        let inner = &mut *self.inner();
        let record = inner.jobs.entry(job).or_default();
        record.owner = owner;
        if record.span.is_some() {
            return;
        }
        let trace = hex::encode(trace_id(&job.0));
        record.span = Some(tracing::info_span!(parent: None, "job", %job, trace));
        record.end_time = None;
        record.summary = JobSummary {
            model: Id(model),
            groups,
            submitted_unix_s: now_unix_s,
            ..JobSummary::default()
        };
        let summary = record.summary;
        let text = format!("{groups} work items of each kind");
        self.log(
            record,
            job,
            Entry {
                event: "submitted".to_owned(),
                job: Some(summary),
                text,
                ..Entry::default()
            },
        );
    }

    fn on_job_event(
        &self,
        inner: &mut Inner,
        job: JobId,
        event: &JobEvent,
        node_label: &dyn Fn(NodeId) -> NodeLabel,
    ) {
        let mut entry = Entry::default();
        let describe =
            |entry: &mut Entry, work: Option<&Work>, node: Option<&NodeId>, text: &str| {
                let node = node.map(|node| node_label(*node)).unwrap_or_default();
                entry.work = work.map(ToString::to_string).unwrap_or_default();
                entry.id = if node.id == [0; 32] {
                    String::new()
                } else {
                    hex::encode(node.id)
                };
                entry.node = node.name;
                entry.text = clip(text.to_owned(), MAX_TEXT_BYTES);
            };
        let count_outcome =
            |kind: WorkKind, outcome| self.metrics.outcome_counter(kind, outcome).inc();
        let record = inner.jobs.entry(job).or_default();
        entry.event = match event {
            JobEvent::Accepted { work, node, .. } => {
                count_outcome(work.kind, "accepted");
                describe(&mut entry, Some(work), Some(node), "");
                if let Some((epoch, output)) = inner.results.remove(&(job, *work)) {
                    entry.epoch = epoch;
                    entry.digest = hex::encode(output.digest);
                    entry.bytes = output.length;
                }
                update_accepted(&mut record.summary, work.kind, |done| done + 1);
                if let Some(lease) = inner.leases.remove(&entry.epoch) {
                    self.metrics
                        .core_seconds
                        .get_or_create(&metrics::kind_label(work.kind))
                        .inc_by(lease.core_us as f64 / 1e6);
                    record.summary.core_us[usize::from(work.kind.code())] += lease.core_us;
                    let wall_ms = u64::try_from(
                        lease
                            .wall_time
                            .saturating_sub(lease.loading_time)
                            .as_millis(),
                    )
                    .unwrap_or(u64::MAX);
                    let cost = Cost {
                        items: 1,
                        core_us: lease.core_us,
                        wall_ms,
                    };
                    inner.costs.add_item(job, lease.model, *work, cost);
                    let totals = inner.node_totals.entry(*node).or_default();
                    totals.accepted += 1;
                    totals.core_us += lease.core_us;
                }
                "accepted"
            }
            JobEvent::Redo { work, reason } => {
                count_outcome(work.kind, "redone");
                update_accepted(&mut record.summary, work.kind, |done| {
                    done.saturating_sub(1)
                });
                describe(&mut entry, Some(work), None, reason);
                "redo"
            }
            JobEvent::Challenged => "challenged",
            JobEvent::Finishing => "finishing",
            JobEvent::Disputed { work, node, reason } => {
                count_outcome(work.kind, "disputed");
                describe(&mut entry, Some(work), Some(node), reason);
                "disputed"
            }
            JobEvent::Lost { work, node, reason } => {
                count_outcome(work.kind, "lost");
                describe(&mut entry, Some(work), Some(node), reason);
                "lost"
            }
            JobEvent::Failed { work, node, reason } => {
                count_outcome(work.kind, "failed");
                describe(&mut entry, Some(work), Some(node), reason);
                "item_failed"
            }
            JobEvent::Quarantined { node, reason } => {
                describe(&mut entry, None, Some(node), reason);
                "quarantined"
            }
            JobEvent::Stuck { reason } => {
                describe(&mut entry, None, None, reason);
                "stuck"
            }
            JobEvent::Waiting { left_ms } => {
                let text = format!(
                    "no node can work on this job; it fails within {} s unless one joins",
                    left_ms / 1000
                );
                describe(&mut entry, None, None, &text);
                record.wait_reason = None;
                "waiting"
            }
        }
        .to_owned();
        self.log(record, job, entry);
    }

    /// Logs why the connected nodes cannot work on a waiting job, or forgets the reason.
    pub(super) fn on_wait_explained(&self, job: JobId, reason: Option<&str>) {
        let inner = &mut *self.inner();
        let Some(record) = inner.jobs.get_mut(&job) else {
            return;
        };
        record.wait_reason = reason.map(str::to_owned);
        if let Some(reason) = reason {
            let entry = Entry {
                event: "waiting".to_owned(),
                text: reason.to_owned(),
                ..Entry::default()
            };
            self.log(record, job, entry);
        }
    }

    fn on_job_ended(
        &self,
        inner: &mut Inner,
        job: JobId,
        outcome: Result<(BlobRef, &Report, Vec<String>), &JobFailure>,
    ) {
        let now = unix_ms() / 1000;
        let record = inner.jobs.entry(job).or_default();
        let is_proved = outcome.is_ok();
        let label = match &outcome {
            Ok(_) => "done",
            Err(failure) if is_cancellation(&failure.to_string()) => "cancelled",
            Err(_) => "failed",
        };
        self.metrics
            .jobs_ended
            .get_or_create(&[("outcome", label)])
            .inc();
        record.end_time = Some((now, is_proved));
        let mut entry = Entry {
            event: if is_proved { DONE } else { FAILED }.to_owned(),
            ..Entry::default()
        };
        match outcome {
            Ok((proof, report, nodes)) => {
                record.proof = Some(proof);
                entry.digest = hex::encode(proof.digest);
                entry.bytes = proof.length;
                let phases = report
                    .phases
                    .iter()
                    .map(|(name, wall_ms, _)| format!("{name} {:.2} s", *wall_ms as f64 / 1e3));
                let phases = phases.collect::<Vec<_>>().join(", ");
                entry.text = clip(format!("by {}: {phases}", nodes.join(", ")), MAX_TEXT_BYTES);
            }
            Err(failure) => {
                let reason = failure.message(record.wait_reason.take().as_deref());
                entry.text = clip(reason, MAX_TEXT_BYTES);
                record.failure_cause = Some(failure.cause());
                record.failure_reason.clone_from(&entry.text);
            }
        }
        entry.job = Some(record.summary);
        self.log(record, job, entry);
        record.span = None;
        inner.results.retain(|(owner, _), _| *owner != job);
        inner.forget_oldest_jobs();
    }

    /// Logs an event about the submission of an ended job's proof. The job may have ended under
    /// another coordinator.
    pub(super) fn on_delivery_event(
        &self,
        job: JobId,
        ended: &EndedJob,
        event: &'static str,
        text: &str,
    ) {
        self.metrics
            .submissions
            .get_or_create(&[("event", event)])
            .inc();
        let inner = &mut *self.inner();
        let record = inner.jobs.entry(job).or_default();
        if record.end_time.is_none() {
            let groups = ended.groups;
            let submitted_unix_s = ended.opened_unix_s;
            // The job was proved, so every group has a result of all four kinds: forward, commit,
            // prove and open.
            let accepted = [groups; 4];
            record.summary = JobSummary {
                model: Id(ended.model),
                groups,
                submitted_unix_s,
                accepted,
                ..JobSummary::default()
            };
            record.end_time = Some((ended.ended_unix_s, true));
            record.proof = if let JobOutcome::Proved { proof, .. } = &ended.end {
                Some(*proof)
            } else {
                None
            };
        }
        let event = event.to_owned();
        let text = text.to_owned();
        let summary = Some(record.summary);
        self.log(
            record,
            job,
            Entry {
                event,
                text,
                job: summary,
                ..Entry::default()
            },
        );
    }

    fn log(&self, record: &mut JobRecord, job: JobId, mut entry: Entry) {
        record.last_event_number += 1;
        entry.number = record.last_event_number;
        entry.unix_ms = unix_ms();
        let Entry {
            event,
            work,
            node,
            epoch,
            text,
            ..
        } = &entry;
        let owner = record.owner.as_str();
        let emit = || match event.as_str() {
            "accepted"
            | "submitted"
            | "challenged"
            | "finishing"
            | "submitting"
            | "verified"
            | journal::JOINING
            | DONE => {
                tracing::info!(%job, owner, event, work, epoch, node, text, "job");
            }
            journal::CARRIED_OVER => tracing::debug!(%job, event, work, node, "job"),
            _ => tracing::warn!(%job, owner, event, work, node, text, "job"),
        };
        match &record.span {
            Some(span) => span.in_scope(emit),
            None => emit(),
        }
        if matches!(
            entry.event.as_str(),
            journal::TAKEN_OVER | journal::CARRIED_OVER
        ) {
            self.journal.write_blocking(job, entry);
        } else {
            self.journal.write(job, entry);
        }
    }

    /// Forgets the jobs that ended under another leader, once the ledger does not retain them.
    pub(super) fn forget_unfinished(&self, is_retained: impl Fn(&JobId) -> bool) {
        let jobs = &mut self.inner().jobs;
        jobs.retain(|job, record| record.end_time.is_some() || is_retained(job));
    }

    /// Returns the records of running and past jobs.
    pub(super) fn jobs(&self) -> BTreeMap<JobId, JobRecord> {
        self.inner().jobs.clone()
    }

    /// Returns why a job failed, if this process saw it fail.
    pub(super) fn failure_cause(&self, job: JobId) -> Option<FailureCause> {
        self.inner().jobs.get(&job)?.failure_cause
    }

    /// Returns a node's totals.
    pub(super) fn node_totals(&self, node: NodeId) -> NodeTotals {
        self.inner()
            .node_totals
            .get(&node)
            .copied()
            .unwrap_or_default()
    }
}

/// Creates the tracing span for one phase of a lease. Trace ids are derived from the job and the
/// epoch.
fn lease_phase_span(phase: &'static str, job: JobId, work: Work, epoch: u64, node: &str) -> Span {
    let trace = hex::encode(trace_id(&job.0));
    match phase {
        "lease" => tracing::info_span!(parent: None, "lease", %job, trace, %work, epoch, node),
        _ => tracing::info_span!(parent: None, "check", %job, trace, %work, epoch),
    }
}

/// Updates a job's count of accepted items of one kind. A piece includes its group's opening, so it
/// counts as both.
fn update_accepted(summary: &mut JobSummary, kind: WorkKind, update: impl Fn(u32) -> u32) {
    if let Some(accepted) = summary.accepted.get_mut(usize::from(kind.code())) {
        *accepted = update(*accepted);
    }
    summary.accepted[WorkKind::Open as usize] = summary.accepted[WorkKind::Prove as usize];
}

/// Returns the milliseconds since the Unix epoch.
pub(super) fn unix_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
