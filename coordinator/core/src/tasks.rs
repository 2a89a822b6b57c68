//! Handles the inputs of the jobs that compress or register, and advances their graphs.
//!
//! Their items have the leases, shares, retries and hedges of all others. Only the results are in the ledger.
//! A new leader's caller opens each job again with them, and so repeats no finished step.

use obelysk_net::service::task_jobs::{Outcome, Step};
use obelysk_net::service::tasks::{Cause, TaskFailure};

use crate::fact::{Fact, RunChange};
use crate::job::Job;
use crate::leases::Lease;
use crate::limits::MAX_TASK_JOBS;
use crate::messages::Effect;
use crate::outcome::JobFailure;
use crate::state::State;
use crate::task_graph::{Graph, step_of};
use crate::task_messages::{TaskEffect, TaskInput, TaskProgress, TaskRecord, TaskRequest};
use crate::types::{JobId, NodeId};

/// Time for which a node may fail to read the checkpoint before those failures count. An outage of the
/// source hits all nodes at once, and is no reason to end a registration that has run for hours.
const MAX_SOURCE_OUTAGE_MS: u64 = 1_800_000;
/// Time after such a failure for which its item waits.
const SOURCE_PAUSE_MS: u64 = 3_000;

impl State {
    pub(super) fn graph(&self, id: JobId) -> Option<&Graph> {
        self.jobs.get(&id)?.graph.as_deref()
    }

    pub(super) fn is_task_lease(&self, epoch: u64) -> bool {
        let lease = self.leases.get(epoch);
        lease.is_some_and(|lease| self.graph(lease.job).is_some())
    }

    /// Returns a job's graph for modification, and has it advanced afterwards.
    pub(super) fn graph_mut(&mut self, id: JobId) -> Option<&mut Graph> {
        let job = self.jobs.get_mut(&id)?;
        job.needs_advance = true;
        job.graph.as_deref_mut()
    }

    pub(super) fn on_task_input(&mut self, input: TaskInput, out: &mut Vec<Effect>) {
        match input {
            TaskInput::Offer { node, offer } => self.on_task_offer(node, offer, out),
            TaskInput::Done {
                node,
                epoch,
                job,
                record,
            } => self.on_task_done(node, epoch, job, record, out),
            TaskInput::Failed {
                node,
                epoch,
                failure,
            } => self.on_task_failed(node, epoch, failure, out),
            TaskInput::Request {
                job,
                opening,
                request,
            } => self.on_task_request(job, opening, request, out),
        }
    }

    fn on_task_request(
        &mut self,
        id: JobId,
        opening: u64,
        request: TaskRequest,
        out: &mut Vec<Effect>,
    ) {
        let current = self.graph(id).map(|graph| graph.opening);
        match request {
            TaskRequest::Open { settings, results } if current < Some(opening) => {
                let others = self
                    .jobs
                    .values()
                    .filter(|job| job.graph.is_some() && job.id != id);
                if others.count() >= MAX_TASK_JOBS {
                    let reason = JobFailure::TooMany(MAX_TASK_JOBS).to_string();
                    let effect = TaskEffect::Ended(Outcome::Failed(reason));
                    return out.push(Effect::Task {
                        job: id,
                        opening,
                        effect,
                    });
                }
                let mut graph = Box::new(Graph::new(opening, settings));
                for (author, result) in results {
                    graph.add_result(author, result);
                }
                self.replace_job(Job::of_tasks(id, graph), out);
            }
            TaskRequest::Open { .. } => {}
            _ if current != Some(opening) => {}
            TaskRequest::SetSteps(steps) => self.set_steps(id, steps, out),
            TaskRequest::AccessRenewed => {
                if let Some(graph) = self.graph_mut(id) {
                    graph.has_access = true;
                }
            }
            TaskRequest::Verified {
                step,
                result,
                is_valid,
            } => {
                let graph = self.graph_mut(id);
                let effect = graph.and_then(|graph| graph.take_verdict(step, result, is_valid));
                self.emit_task_effects(id, effect, out);
            }
            TaskRequest::Close => self.close_job(id, out),
        }
    }

    fn set_steps(&mut self, id: JobId, steps: Vec<Step>, out: &mut Vec<Effect>) {
        let Some(mut graph) = self.jobs.get_mut(&id).and_then(|job| job.graph.take()) else {
            return;
        };
        let is_valid = graph.set_steps(steps);
        self.replace_job(Job::of_tasks(id, graph), out);
        if !is_valid {
            let reason = "the job's steps are malformed; install the same release on both machines";
            self.fail_graph(id, reason.to_owned(), out);
        }
    }

    /// Records a result. A node cannot stop a task, so the result also counts if its lease has ended: a
    /// later graph, or a repeated command, may need it.
    fn on_task_done(
        &mut self,
        node: NodeId,
        epoch: u64,
        id: JobId,
        record: TaskRecord,
        out: &mut Vec<Effect>,
    ) {
        if let Some(lease) = self.close_lease(node, epoch) {
            self.measure_task(&lease, record.spent.cpu_us);
            self.revoke_leases(self.leases.of_item(lease.job, lease.work), out);
        }
        if self.members.is_quarantined(node) {
            return;
        }
        if let Some(graph) = self.graph_mut(id) {
            graph.source_failing_since_ms.remove(&node);
            graph.add_result(node, record.result.clone());
        }
        let change = RunChange::Done(record);
        out.push(Effect::Record(Fact::Run { job: id, change }));
        self.emit_task_effects(id, [TaskEffect::Recorded], out);
    }

    /// Replaces the estimate with which a task was charged by its measured cost.
    fn measure_task(&mut self, lease: &Lease, core_us: u64) {
        let wall_ms = self.now_ms.saturating_sub(lease.since_ms);
        let cores = self
            .members
            .get(lease.node)
            .map_or(1, |member| member.cores);
        let cost_us = self
            .fleet
            .measured_cost(lease.node, cores, core_us, wall_ms);
        self.shares.correct(lease.job, lease.charged_us, cost_us);
        // A decided task has no lease, so a late result cannot raise the time that stragglers are allowed.
        if let Some(graph) = self.graph_mut(lease.job) {
            graph.times.add(wall_ms, cost_us);
        }
    }

    pub(super) fn on_task_failed(
        &mut self,
        node: NodeId,
        epoch: u64,
        failure: TaskFailure,
        out: &mut Vec<Effect>,
    ) {
        let is_fault_of_node = self.is_fault_of_node(node, epoch, &failure.reason);
        let Some(lease) = self.close_lease(node, epoch) else {
            return;
        };
        let now = self.now_ms;
        let worker = self.members.task_worker(node).cloned();
        let Some(graph) = self.graph_mut(lease.job) else {
            return;
        };
        let Some(task) = graph.open_step(lease.work).map(|open| open.id) else {
            return;
        };
        // Where results are verified, one node's word must not end a job that another can finish.
        let cause = if graph.is_verified() {
            Cause::Node
        } else {
            failure.cause
        };
        let mut text = format!(
            "failed when {}: {}",
            graph.label(lease.work),
            failure.reason
        );
        // A task that could not be sent, because its node has just lost its stream, has not been tried.
        let mut is_counted = cause == Cause::Node && worker.is_some();
        if cause == Cause::Source {
            text.push_str("\nits link may have expired, so the task is repeated with a new one");
            let since_ms = *graph.source_failing_since_ms.entry(node).or_insert(now);
            is_counted = now - since_ms >= MAX_SOURCE_OUTAGE_MS;
        } else if let Some(worker) = worker.filter(|_| cause == Cause::Task) {
            graph.votes.refuse(task, &worker, failure.reason.clone());
        }
        let step = step_of(lease.work);
        let mut effects = vec![TaskEffect::Failed { step, node, text }];
        // A refusal may also mean that the checkpoint has changed, which the client then finds out.
        if cause != Cause::Node {
            graph.has_access = false;
            effects.push(TaskEffect::AccessLost);
        }
        self.emit_task_effects(lease.job, effects, out);

        if is_counted {
            if is_fault_of_node {
                self.fleet.record_fault(node, now);
            }
            self.count_failure(&lease, failure.reason, out);
        } else if cause == Cause::Source
            && let Some(item) = self
                .jobs
                .get_mut(&lease.job)
                .and_then(|job| job.item_mut(lease.work))
        {
            item.avoided_nodes.insert(node);
            item.not_before_ms = now + SOURCE_PAUSE_MS;
        }
    }

    /// Ends a job's current graph with an error.
    pub(super) fn fail_graph(&mut self, id: JobId, reason: String, out: &mut Vec<Effect>) {
        let mut effects = Vec::new();
        if let Some(graph) = self.graph_mut(id) {
            graph.end(Outcome::Failed(reason), &mut effects);
        }
        self.emit_task_effects(id, effects, out);
        self.update_task_items(id, out);
    }

    /// Checks the new results of every graph that has changed.
    pub(super) fn advance_graphs(&mut self, out: &mut Vec<Effect>) {
        let has_changed = |job: &&mut Job| job.needs_advance && job.graph.is_some();
        // A quarantine changes the other graphs too, so this looks again after each.
        while let Some(job) = self.jobs.values_mut().find(has_changed) {
            job.needs_advance = false;
            let id = job.id;
            let mut effects = Vec::new();
            if let Some(graph) = &mut job.graph {
                // Whether a stored result counts depends on the machines that can confirm it.
                let usable = graph.votes.observe(self.members.task_workers());
                graph.has_started |= usable >= graph.votes.replicas;
                graph.decide(&mut effects);
            }
            self.report_task_progress(id, out);
            self.emit_task_effects(id, effects, out);
            self.update_task_items(id, out);
        }
    }

    /// Makes an item ready for each missing vote, and revokes the leases of decided steps.
    fn update_task_items(&mut self, id: JobId, out: &mut Vec<Effect>) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let Some(graph) = &mut job.graph else { return };
        let changed = graph.choose_wanted(|work| {
            job.items
                .get(&work)
                .is_some_and(|item| item.lease.or(item.hedge_lease).is_some())
        });
        let mut needless = self.leases.of_job(id);
        needless.retain(|epoch| {
            self.leases
                .get(*epoch)
                .is_some_and(|lease| graph.open_step(lease.work).is_none())
        });
        changed.into_iter().for_each(|work| job.touch(work));
        self.revoke_leases(needless, out);
    }

    pub(super) fn report_task_progress(&mut self, id: JobId, out: &mut Vec<Effect>) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let Some(graph) = &mut job.graph else { return };
        let progress = TaskProgress {
            steps: graph.steps.all.len(),
            decided: graph.steps.outputs.len(),
            has_several_machines: graph.votes.has_several_machines,
            is_waiting: job.waiting_since_ms.is_some(),
        };
        if graph.reported_progress.replace(progress) != Some(progress) {
            self.emit_task_effects(id, [TaskEffect::Progress(progress)], out);
        }
    }

    /// Emits a job's effects. A wrong result is also retracted, and its node quarantined if the evidence is certain.
    pub(super) fn emit_task_effects(
        &mut self,
        id: JobId,
        effects: impl IntoIterator<Item = TaskEffect>,
        out: &mut Vec<Effect>,
    ) {
        let opening = self.graph(id).map_or(0, |graph| graph.opening);
        for effect in effects {
            if let TaskEffect::Rejected {
                result,
                text,
                is_certain,
                ..
            } = &effect
            {
                let author = self
                    .graph(id)
                    .and_then(|graph| graph.authors.get(&result.node));
                // The quarantine goes first, so that a change of leader cannot lose it with its evidence.
                if let Some(&author) =
                    author.filter(|author| *is_certain && !self.members.is_quarantined(**author))
                {
                    self.quarantine(author, format!("in job {id} it {text}"), out);
                }
                // That lowers the job's cost, so the result's replacement is free.
                let change = RunChange::Retracted {
                    task: result.task,
                    node: result.node,
                };
                out.push(Effect::Record(Fact::Run { job: id, change }));
            }
            out.push(Effect::Task {
                job: id,
                opening,
                effect,
            });
        }
    }
}
