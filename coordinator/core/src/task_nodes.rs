//! Tracks the nodes that offer to run tasks, and adds the rules that only tasks have to the choice of a node:
//! each vote needs another voter, and the tasks of a machine must fit it together.

use std::collections::BTreeSet;

use obelysk_net::service::tasks::{Cause, TaskFailure, Worker};

use crate::choose::Choice;
use crate::job::Job;
use crate::messages::Effect;
use crate::state::State;
use crate::task_graph::{Graph, items_of, step_of};
use crate::task_messages::{TaskEffect, TaskOffer};
use crate::types::{JobId, NodeId, Work};
use crate::votes::describe_node;

/// Delay before missing nodes are reported to the user. Nodes need a moment to reconnect to a
/// restarted coordinator.
const REPORT_DELAY_MS: u64 = 3_000;
/// Maximum number of nodes that a report lists.
const MAX_LISTED_NODES: usize = 32;

/// The reason why a node suits a task, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Affinity {
    /// It began the task on an earlier connection.
    Begun,
    /// Its machine has probably cached the task's tensors.
    Cached,
    Unrelated,
}

impl Graph {
    fn affinity(&self, work: Work, worker: &Worker) -> Affinity {
        let segment = self
            .steps
            .all
            .get(step_of(work))
            .and_then(|step| step.segment);
        let cached = self.cached_segments.get(&worker.machine()).zip(segment);
        if self
            .open_step(work)
            .is_some_and(|open| worker.resources.holds == Some(open.id))
        {
            Affinity::Begun
        } else if cached.is_some_and(|(segments, segment)| segments.contains(&segment)) {
            Affinity::Cached
        } else {
            Affinity::Unrelated
        }
    }
}

impl State {
    pub(super) fn on_task_offer(
        &mut self,
        node: NodeId,
        offer: Option<TaskOffer>,
        out: &mut Vec<Effect>,
    ) {
        let Some(member) = self.members.get(node) else {
            return;
        };
        let stream = |offer: &Option<TaskOffer>| offer.as_ref().map(|offer| offer.stream);
        let lost_task = member
            .running_task()
            .filter(|_| stream(&member.task_offer) != stream(&offer));
        let has_stream = offer.is_some();
        self.members.set_task_offer(node, offer);
        match lost_task {
            Some(epoch) if has_stream => {
                let failure = TaskFailure::new(Cause::Node, "its stream of tasks broke");
                self.on_task_failed(node, epoch, failure, out);
            }
            // Usually the whole connection has ended, and what counts is whether the node returns.
            Some(epoch) => self
                .leases
                .set_deadline(epoch, self.now_ms + self.policy.lease_ms),
            None => {}
        }
        // The node may be the one that a vote needs to start, or be on a second machine.
        for job in self.jobs.values_mut() {
            job.needs_advance |= job.graph.as_ref().is_some_and(|graph| !graph.is_verified());
        }
    }

    /// Returns whether a node's result for an item would be a further vote. For a proof's item it always is.
    pub(super) fn may_vote(&self, job: &Job, work: Work, node: NodeId) -> bool {
        let Some(graph) = &job.graph else { return true };
        let Some((worker, open)) = self.members.task_worker(node).zip(graph.open_step(work)) else {
            return false;
        };
        let mut other_voters = items_of(step_of(work), graph.votes.replicas)
            .filter(|other| *other != work)
            .flat_map(|other| self.leases.of_item(job.id, other))
            .filter_map(|epoch| self.members.task_worker(self.leases.get(epoch)?.node));
        graph
            .votes
            .may_take(worker, open.id, self.members.task_workers())
            && !other_voters.any(|other| graph.votes.share_a_vote(worker, other))
    }

    /// Returns whether an idle node could start an item of this job now. For a proof it always can.
    pub(super) fn can_start(&self, job: &Job, node: NodeId) -> bool {
        let Some(graph) = &job.graph else { return true };
        let Some(worker) = self.members.task_worker(node) else {
            return false;
        };
        let resources = worker.resources;
        let capacity = graph
            .settings
            .needs
            .count_in(resources.memory_bytes, resources.disk_bytes);
        // A late task may never end, so it does not count against its machine. One whose lease has ended
        // cannot become late, and counts only until the job's timeout.
        let running = self.members.iter().filter(|(other, member)| {
            let Some((epoch, offer)) = member.running_task().zip(member.task_offer.as_ref()) else {
                return false;
            };
            let is_given_up = match self.leases.get(epoch) {
                Some(_) => self.is_late(*other),
                None => self.now_ms - member.task_since_ms >= graph.settings.timeout_ms,
            };
            offer.worker.machine() == worker.machine() && !is_given_up
        });
        graph.has_access && graph.has_started && running.count() < capacity as usize
    }

    /// Returns the item that an idle node should take: the first of those that suit it best.
    pub(super) fn find_task_for(&self, job: &Job, graph: &Graph, node: NodeId) -> Option<Work> {
        let worker = self
            .members
            .task_worker(node)
            .filter(|_| self.can_start(job, node))?;
        let mut items: Vec<Work> = job
            .agenda
            .ready()
            .filter(|work| self.may_vote(job, *work, node))
            .collect();
        items.sort_by_cached_key(|work| graph.affinity(*work, worker));
        items
            .into_iter()
            .find(|work| matches!(self.choose_node(job.id, *work), Choice::Node(_)))
    }

    /// Returns the idle node that suits an item best, and the fastest of equal ones.
    pub(super) fn choose_task_node(
        &self,
        job: &Job,
        graph: &Graph,
        work: Work,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let mut nodes: Vec<NodeId> = job.workers.free.iter().map(|(.., node)| *node).collect();
        // The layers are spread evenly, so that their tensors are still cached when later steps need them.
        nodes.sort_by_cached_key(|node| {
            let worker = self.members.task_worker(*node)?;
            let cached = graph.cached_segments.get(&worker.machine());
            Some((
                graph.affinity(work, worker),
                cached.map_or(0, BTreeSet::len),
            ))
        });
        nodes.into_iter().find(|node| is_eligible(*node))
    }

    /// Wakes the idle nodes of each graph that has ready items, because whether a node may take one depends on
    /// the other nodes and jobs. Returns whether there are any.
    pub(super) fn reconsider_tasks(&mut self) -> bool {
        let mut has_woken = false;
        for job in self.jobs.values_mut() {
            if job.graph.is_some() && job.agenda.ready().next().is_some() {
                job.workers
                    .free
                    .iter()
                    .for_each(|(.., node)| job.agenda.wake(*node));
                has_woken |= job.workers.has_free_node();
            }
        }
        has_woken
    }

    /// Sends a node the task of its new lease.
    pub(super) fn send_task(
        &mut self,
        id: JobId,
        work: Work,
        node: NodeId,
        epoch: u64,
        out: &mut Vec<Effect>,
    ) {
        let graph = self.jobs.get_mut(&id).and_then(|job| job.graph.as_mut());
        let Some((graph, offer)) = graph.zip(self.members.start_task(node, epoch, self.now_ms))
        else {
            return;
        };
        let cached = graph
            .cached_segments
            .entry(offer.worker.machine())
            .or_default();
        cached.extend(graph.steps.all[step_of(work)].segment);
        let effect = graph.open_step(work).map(|open| TaskEffect::Run {
            node,
            stream: offer.stream,
            epoch,
            task: open.task.clone(),
            was_held: offer.worker.resources.holds.take() == Some(open.id),
        });
        self.emit_task_effects(id, effect, out);
    }

    /// Returns a graph's first wanted item if none is running or being checked, and no connected node could
    /// take one, even when it is free.
    fn stuck_item(&self, job: &Job, graph: &Graph) -> Option<Work> {
        let has_node = |work: &Work| {
            let may_take = |worker: &Worker| {
                graph.open_step(*work).is_some_and(|open| {
                    graph
                        .votes
                        .may_take(worker, open.id, self.members.task_workers())
                })
            };
            job.items.get(work).is_some_and(|item| item.lease.is_some())
                || self.members.task_workers().any(may_take)
        };
        let steps = &graph.steps;
        let is_busy = steps.open.values().any(|open| open.is_being_verified)
            || graph.has_started && steps.wanted.iter().any(has_node);
        steps.wanted.first().copied().filter(|_| !is_busy)
    }

    /// Tracks how long a graph has had no usable node, reports why, and fails it after its timeout.
    pub(super) fn check_task_deadline(&mut self, id: JobId, out: &mut Vec<Effect>) {
        let now = self.now_ms;
        let Some((job, graph)) = self.jobs.get(&id).zip(self.graph(id)) else {
            return;
        };
        let stuck_item = self.stuck_item(job, graph);
        let waiting_since_ms = stuck_item.map(|_| job.waiting_since_ms.unwrap_or(now));
        let waited_ms = now - waiting_since_ms.unwrap_or(now);
        let timeout_ms = graph.settings.timeout_ms;
        let trust_hint = match graph.votes.replicas {
            1 => "",
            _ => ", or pass --trust-nodes to accept each result from a single node",
        };
        let report = stuck_item
            .filter(|_| waited_ms >= REPORT_DELAY_MS.min(timeout_ms))
            .map(|work| self.describe_missing_nodes(graph, work));
        if let Some(job) = self.jobs.get_mut(&id) {
            job.waiting_since_ms = waiting_since_ms;
        }
        self.report_task_progress(id, out);

        let Some(report) = report else { return };
        if waited_ms >= timeout_ms {
            let remedy = "running this command again keeps the finished work";
            self.fail_graph(
                id,
                format!("{report}\nadd nodes{trust_hint}; {remedy}"),
                out,
            );
        } else if let Some(graph) = self
            .graph_mut(id)
            .filter(|graph| graph.reported_wait != report)
        {
            let note = format!("{report}\nwaiting up to {} s for more", timeout_ms / 1000);
            graph.reported_wait = report;
            self.emit_task_effects(id, [TaskEffect::Note(note)], out);
        }
    }

    /// Says what an item needs, and why each node cannot take it.
    fn describe_missing_nodes(&self, graph: &Graph, work: Work) -> String {
        let votes = &graph.votes;
        let needed = match (votes.replicas, votes.has_several_machines) {
            (1, _) => "one node",
            (_, true) => "two different nodes that agree, on different machines",
            (_, false) => "two different nodes that agree",
        };
        let nodes = self.members.iter().map(|(node, _)| node);
        let connected = nodes
            .filter(|node| *node != NodeId::REFEREE && self.members.is_connected(*node))
            .count();
        let mut lines = vec![format!(
            "too few nodes for {}: each result needs {needed}; connected: {connected}",
            graph.label(work)
        )];
        for worker in self.members.task_workers().take(MAX_LISTED_NODES) {
            let response = || votes.describe_response(worker, graph.open_step(work)?.id);
            let reason = votes.exclusion_reason(worker).or_else(response);
            lines.push(format!(
                "  {} {}",
                describe_node(&worker.name, worker.node),
                reason.as_deref().unwrap_or("can take part")
            ));
        }
        let others = connected.saturating_sub(self.members.task_workers().count());
        if others > 0 {
            lines.push(format!(
                "  {others} without registration tasks: they were started with --model or --fetch-models 0"
            ));
        }
        lines.join("\n")
    }

    /// Returns the autoscaling demand of tasks: enough nodes to finish the queued ones within `target_ms`,
    /// but no more than could work on them now.
    #[must_use]
    pub fn task_nodes_needed(&self, target_ms: u64) -> u32 {
        let mut queued_ms = 0_u64;
        let mut useful = 0;
        let mut minimum = 0;
        let graphs = self.jobs.values().filter_map(|job| job.graph.as_deref());
        // Between two graphs of a registration, its nodes are about to be needed again.
        for graph in graphs.filter(|graph| graph.steps.is_running || !graph.is_verified()) {
            let replicas = graph.votes.replicas;
            let results = (graph.steps.all.len() - graph.steps.outputs.len()) * replicas;
            queued_ms =
                queued_ms.saturating_add(graph.times.mean_ms().saturating_mul(results as u64));
            useful += graph.steps.open.len() * replicas;
            minimum = minimum.max(replicas);
        }
        let queued = queued_ms.div_ceil(target_ms.max(1)).min(useful as u64) as usize;
        // A node that is released in the middle of a task wastes it.
        let busy = self
            .members
            .iter()
            .filter_map(|(_, member)| member.running_task())
            .count();
        u32::try_from(queued.max(minimum).max(busy)).unwrap_or(u32::MAX)
    }
}
