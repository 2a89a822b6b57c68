//! Assigns tasks to nodes and decides by vote which result counts. This module does no
//! I/O and reads no clock: the caller passes the time.
//!
//! A *machine* is a node process, which has one node for each GPU. Its nodes share its memory, its
//! disk and its operator. Once two machines can take part, each has one vote. Until then each node
//! has one, which still exposes a faulty GPU or a passing fault.

use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::task_jobs::TaskNeeds;
use obelysk_net::service::tasks::{Blob, Cause, TaskFailure, TaskId, TaskResult, Worker};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Number of consecutive failures after which a node gets no more tasks.
const MAX_FAILURES: u32 = 3;
/// Time for which a node may fail to read the checkpoint before those failures count against it.
const MAX_SOURCE_OUTAGE: Duration = Duration::from_secs(1800);
/// Time for which a node gets no task after a failure, so that another node takes the failed task
/// first.
const FAILURE_PAUSE: Duration = Duration::from_secs(3);
/// Number of votes on one task after which agreement is no longer expected.
const MAX_RESULTS: usize = 5;
/// A task is also given to another node once it has run for longer than both this time and
/// [`OVERDUE_FACTOR`] times the longest finished task.
const MIN_OVERDUE: Duration = Duration::from_secs(600);
/// Multiple of the longest finished task's duration after which a running task is overdue.
const OVERDUE_FACTOR: u32 = 4;

/// A task whose inputs exist and whose result is not yet decided.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingTask {
    pub id: TaskId,
    /// The segment whose tensors the task reads.
    pub segment: Option<usize>,
}

/// The outcome of comparing a task's results.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// More nodes must compute the task.
    Undecided,
    /// Enough nodes returned these outputs.
    Agreed {
        outputs: Vec<Blob>,
        /// The different results of nodes that had not been outvoted before.
        outvoted: Vec<TaskResult>,
        /// Whether two machines should have agreed, and only the nodes of one did.
        is_from_one_machine: bool,
    },
    /// Enough nodes report that the task cannot be done, for this reason.
    Refused(String),
    /// These nodes all gave different results.
    NoAgreement(Vec<String>),
}

#[derive(Debug, Default)]
struct NodeRecord {
    /// The reason why the node gets no more tasks, if it is excluded.
    exclusion_reason: Option<String>,
    was_outvoted: bool,
    consecutive_failures: u32,
    source_failing_since: Option<Instant>,
    paused_until: Option<Instant>,
    /// The node's machine, once the node has been seen.
    machine: Option<NodeKeyId>,
}

/// A task that a node is running, or is about to get.
#[derive(Debug, PartialEq, Eq)]
struct ActiveTask {
    id: TaskId,
    machine: NodeKeyId,
    voter: NodeKeyId,
}

/// Tracks the results and nodes of one job.
#[derive(Debug)]
pub(crate) struct Votes {
    /// Number of nodes that must agree on each result.
    replicas: usize,
    needs: TaskNeeds,
    /// Whether two machines have been able to take part. It is never reset, so that a lost
    /// connection cannot weaken the check.
    has_several_machines: bool,
    /// The segments whose tensors each machine has probably cached.
    cached_segments: BTreeMap<NodeKeyId, BTreeSet<usize>>,
    results: BTreeMap<TaskId, Vec<TaskResult>>,
    /// The reason that each node gave for refusing a task.
    refusals: BTreeMap<TaskId, BTreeMap<NodeKeyId, String>>,
    nodes: BTreeMap<NodeKeyId, NodeRecord>,
    /// Each node's task, and when it was first seen running.
    running: BTreeMap<NodeKeyId, (TaskId, Instant)>,
    longest_task: Duration,
}

/// Formats a node for display: its name and an id prefix long enough for `obelysk node evict`.
pub(crate) fn describe_node(name: &str, node: NodeKeyId) -> String {
    format!("{} ({:.12})", name.escape_debug(), node.to_string())
}

impl Votes {
    pub(crate) fn new(replicas: usize, needs: TaskNeeds) -> Self {
        Self {
            replicas,
            needs,
            has_several_machines: false,
            cached_segments: BTreeMap::new(),
            results: BTreeMap::new(),
            refusals: BTreeMap::new(),
            nodes: BTreeMap::new(),
            running: BTreeMap::new(),
            longest_task: Duration::ZERO,
        }
    }

    pub(crate) const fn replicas(&self) -> usize {
        self.replicas
    }

    pub(crate) const fn has_several_machines(&self) -> bool {
        self.has_several_machines
    }

    /// Gives each machine one vote, because two could take part before the client's connection was lost.
    pub(crate) const fn require_several_machines(&mut self) {
        self.has_several_machines = true;
    }

    /// Records the machines of the current workers.
    pub(crate) fn observe(&mut self, workers: &[Worker]) {
        for worker in workers {
            self.nodes.entry(worker.node).or_default().machine = Some(worker.machine());
        }
        let usable = workers
            .iter()
            .filter(|worker| self.exclusion_reason(worker).is_none());
        let machines: BTreeSet<NodeKeyId> = usable.map(Worker::machine).collect();
        self.has_several_machines |= machines.len() > 1;
    }

    /// Returns the node or machine whose vote a node casts.
    const fn voter(&self, node: NodeKeyId, machine: NodeKeyId) -> NodeKeyId {
        if self.has_several_machines {
            machine
        } else {
            node
        }
    }

    fn voter_of(&self, node: NodeKeyId) -> NodeKeyId {
        let machine = self.nodes.get(&node).and_then(|record| record.machine);
        self.voter(node, machine.unwrap_or(node))
    }

    /// Replaces all results with those that the coordinator has stored.
    pub(crate) fn restore(&mut self, results: Vec<TaskResult>) {
        self.results.clear();
        results.into_iter().for_each(|result| self.insert(result));
    }

    /// Records a result. A node has one vote per task, however often it responds.
    fn insert(&mut self, result: TaskResult) {
        let results = self.results.entry(result.task).or_default();
        results.retain(|known| known.node != result.node);
        results.push(result);
    }

    pub(crate) fn record_result(&mut self, result: TaskResult, now: Instant) {
        if let Some((_, since)) = self.running.remove(&result.node) {
            // A late result for a decided task must not raise the overdue limit, or one node could
            // extend the limit indefinitely.
            if self.leading_outputs(result.task).1 > 0 {
                self.longest_task = self.longest_task.max(now.saturating_duration_since(since));
            }
        }
        let record = self.nodes.entry(result.node).or_default();
        record.consecutive_failures = 0;
        record.source_failing_since = None;
        self.insert(result);
    }

    pub(crate) fn record_failure(
        &mut self,
        task: TaskId,
        node: NodeKeyId,
        failure: &TaskFailure,
        now: Instant,
    ) {
        self.running.remove(&node);
        if failure.cause == Cause::Task {
            self.refusals
                .entry(task)
                .or_default()
                .insert(node, failure.reason.clone());
            return;
        }
        let record = self.nodes.entry(node).or_default();
        record.paused_until = Some(now + FAILURE_PAUSE);
        // A hub outage hits all nodes at once, and is no reason to exclude them for the rest of the
        // run.
        if failure.cause == Cause::Source
            && now < *record.source_failing_since.get_or_insert(now) + MAX_SOURCE_OUTAGE
        {
            return;
        }
        record.consecutive_failures += 1;
        if record.consecutive_failures >= MAX_FAILURES {
            record.exclusion_reason = Some(format!(
                "failed {MAX_FAILURES} times in a row: {}",
                failure.reason
            ));
        }
    }

    /// Discards a result that has failed its check, and gives its node no more tasks.
    pub(crate) fn reject(&mut self, wrong: &TaskResult) {
        let results = self.results.entry(wrong.task).or_default();
        results.retain(|result| result.node != wrong.node);
        let record = self.nodes.entry(wrong.node).or_default();
        record.exclusion_reason = Some("gave a wrong result".to_owned());
    }

    /// Keeps one of a task's results, which have all passed their check. They may differ, for example in a
    /// proof's nonce, and a vote would then blame an honest node.
    pub(crate) fn keep_one(&mut self, task: TaskId) {
        let results = self.results.entry(task).or_default();
        results.sort_by(|a, b| a.outputs.cmp(&b.outputs));
        results.truncate(1);
    }

    pub(crate) fn results_of(&self, task: TaskId) -> &[TaskResult] {
        self.results.get(&task).map_or(&[], Vec::as_slice)
    }

    /// Returns the outputs with the most votes, and the number of further matching results needed
    /// to decide the task.
    fn leading_outputs(&self, task: TaskId) -> (Option<&Vec<Blob>>, usize) {
        let mut voters: BTreeMap<&Vec<Blob>, BTreeSet<NodeKeyId>> = BTreeMap::new();
        for result in self.results_of(task) {
            let voter = self.voter(result.node, result.machine());
            voters.entry(&result.outputs).or_default().insert(voter);
        }
        let mut counts: Vec<_> = voters
            .into_iter()
            .map(|(outputs, voters)| (outputs, voters.len()))
            .collect();
        counts.sort_by_key(|(_, count)| *count);
        let Some((outputs, votes)) = counts.pop() else {
            return (None, self.replicas);
        };
        // A tie decides nothing, even among trusted nodes.
        let required = self.replicas.max(
            counts
                .last()
                .map_or(0, |(_, runner_up_votes)| runner_up_votes + 1),
        );
        (Some(outputs), required.saturating_sub(votes))
    }

    /// Compares a task's results and returns the verdict. Nodes that are outvoted get no more
    /// tasks.
    pub(crate) fn judge(&mut self, task: TaskId) -> Verdict {
        let results = self.results_of(task).to_vec();
        if let (Some(outputs), 0) = self.leading_outputs(task) {
            let outputs = outputs.clone();
            let mut outvoted = Vec::new();
            for wrong_result in results.iter().filter(|result| result.outputs != outputs) {
                let record = self.nodes.entry(wrong_result.node).or_default();
                record.exclusion_reason = Some("gave a wrong result".to_owned());
                if !std::mem::replace(&mut record.was_outvoted, true) {
                    outvoted.push(wrong_result.clone());
                }
            }
            let agreeing = results.iter().filter(|result| result.outputs == outputs);
            let machines: BTreeSet<NodeKeyId> = agreeing.map(TaskResult::machine).collect();
            return Verdict::Agreed {
                outputs,
                outvoted,
                is_from_one_machine: machines.len() < self.replicas,
            };
        }
        let refusals = || self.refusals.get(&task).into_iter().flatten();
        let refusing: BTreeSet<_> = refusals().map(|(node, _)| self.voter_of(*node)).collect();
        let voter = |result: &TaskResult| self.voter(result.node, result.machine());
        let voters: BTreeSet<_> = results.iter().map(voter).collect();
        match refusals()
            .next()
            .filter(|_| refusing.len() >= self.replicas)
        {
            Some((_, reason)) => Verdict::Refused(reason.clone()),
            None if voters.len() >= MAX_RESULTS => Verdict::NoAgreement(
                results
                    .iter()
                    .map(|result| describe_node(&result.name, result.node))
                    .collect(),
            ),
            None => Verdict::Undecided,
        }
    }

    /// Returns the reason why a node cannot take any task, or `None` if it is usable.
    pub(crate) fn exclusion_reason(&self, worker: &Worker) -> Option<String> {
        let resources = worker.resources;
        let shortage = self
            .needs
            .shortage(resources.memory_bytes, resources.disk_bytes);
        shortage.or_else(|| self.nodes.get(&worker.node)?.exclusion_reason.clone())
    }

    /// Describes the response that keeps a node from taking a task: its own result or refusal, or
    /// that of another node with which it shares a vote.
    pub(crate) fn describe_response(&self, worker: &Worker, task: TaskId) -> Option<String> {
        let own_vote = self.voter(worker.node, worker.machine());
        let mut refusals = self.refusals.get(&task).into_iter().flatten();
        let refusal = refusals.find(|(node, _)| self.voter_of(**node) == own_vote);
        if let Some((_, reason)) = refusal {
            return Some(format!("refuses it: {reason}"));
        }
        let mut results = self.results_of(task).iter();
        let result =
            results.find(|result| self.voter(result.node, result.machine()) == own_vote)?;
        Some(if result.node == worker.node {
            "has given its result".to_owned()
        } else {
            "is on a machine that has given its result".to_owned()
        })
    }

    /// Returns whether a node may take a task. Its machine's response bars it, unless that response
    /// is contested and no other machine can decide: it may be from a faulty GPU, or from a node that
    /// falsely claims to be on this machine.
    fn may_take(&self, worker: &Worker, task: TaskId, workers: &[Worker]) -> bool {
        let is_usable = |worker: &Worker| self.exclusion_reason(worker).is_none();
        let has_vote = |worker: &Worker| self.describe_response(worker, task).is_none();
        if has_vote(worker) {
            return is_usable(worker);
        }
        let results = self.results_of(task);
        let refusals = self.refusals.get(&task);
        let has_responded = results.iter().any(|result| result.node == worker.node)
            || refusals.is_some_and(|refusals| refusals.contains_key(&worker.node));
        let is_contested = refusals.is_some()
            || results
                .iter()
                .any(|result| result.outputs != results[0].outputs);
        !has_responded
            && is_contested
            && is_usable(worker)
            && !workers
                .iter()
                .any(|other| has_vote(other) && is_usable(other))
    }

    /// Returns whether no node is computing a pending task and no node could take one.
    pub(crate) fn is_stuck(&self, pending: &[PendingTask], workers: &[Worker]) -> bool {
        !pending.iter().any(|task| {
            workers.iter().any(|worker| {
                worker.running == Some(task.id) || self.may_take(worker, task.id, workers)
            })
        })
    }

    /// Returns whether the node's task has been running for suspiciously long.
    pub(crate) fn is_overdue(&self, node: NodeKeyId, now: Instant) -> bool {
        let limit = MIN_OVERDUE.max(self.longest_task * OVERDUE_FACTOR);
        self.running
            .get(&node)
            .is_some_and(|(_, since)| now.saturating_duration_since(*since) > limit)
    }

    /// Assigns up to `max_count` tasks to idle nodes. Returns pairs of an index into `pending`, which is
    /// ordered by priority, and a node.
    pub(crate) fn assign(
        &mut self,
        pending: &[PendingTask],
        workers: &[Worker],
        max_count: usize,
        now: Instant,
    ) -> Vec<(usize, NodeKeyId)> {
        // Rebuild the running tasks from the nodes' reports, keeping the start times of known
        // tasks.
        let previously_running = std::mem::take(&mut self.running);
        for worker in workers {
            let Some(task) = worker.running else { continue };
            let since = previously_running
                .get(&worker.node)
                .filter(|(known, _)| *known == task)
                .map_or(now, |(_, since)| *since);
            self.running.insert(worker.node, (task, since));
        }
        // An overdue task may never end, so it counts neither as a vote nor against its machine.
        let mut active: Vec<ActiveTask> = workers
            .iter()
            .filter(|worker| !self.is_overdue(worker.node, now))
            .filter_map(|worker| Some(self.active_task(worker, worker.running?)))
            .collect();
        // Count the nodes that each task still needs, beyond those that are running it.
        let mut results_needed: Vec<usize> = pending
            .iter()
            .map(|task| {
                let running = active.iter().filter(|active| active.id == task.id);
                self.leading_outputs(task.id)
                    .1
                    .saturating_sub(running.count())
            })
            .collect();
        let is_paused = |worker: &Worker| {
            self.nodes
                .get(&worker.node)
                .and_then(|node| node.paused_until)
                .is_some_and(|until| now < until)
        };
        let mut idle: Vec<&Worker> = workers
            .iter()
            .filter(|worker| worker.running.is_none() && !is_paused(worker))
            .collect();
        let cached = |worker: &Worker| self.cached_segments.get(&worker.machine());
        // Spreads the layers evenly, so that their tensors are still cached when the later steps
        // need them.
        idle.sort_by_key(|worker| cached(worker).map_or(0, BTreeSet::len));
        // `holds` is the task that the node has already begun.
        let has_begun =
            |worker: &Worker, task: &PendingTask| worker.resources.holds == Some(task.id);
        let has_tensors = |worker: &Worker, task: &PendingTask| {
            cached(worker)
                .zip(task.segment)
                .is_some_and(|(segments, segment)| segments.contains(&segment))
        };
        let mut assignments = Vec::new();
        // Match nodes first to tasks that they have begun, then to tasks whose tensors they have
        // cached, then to any task.
        for is_preferred in [
            &has_begun as &dyn Fn(&Worker, &PendingTask) -> bool,
            &has_tensors,
            &|_, _| true,
        ] {
            idle.retain(|worker| {
                let resources = worker.resources;
                let capacity = self
                    .needs
                    .count_in(resources.memory_bytes, resources.disk_bytes);
                let on_machine = active
                    .iter()
                    .filter(|task| task.machine == worker.machine());
                let is_assignable = |index: &usize| {
                    let task = &pending[*index];
                    results_needed[*index] > 0
                        && is_preferred(worker, task)
                        && self.may_take(worker, task.id, workers)
                        && !active.contains(&self.active_task(worker, task.id))
                };
                let has_room =
                    assignments.len() < max_count && on_machine.count() < capacity as usize;
                let Some(index) = (0..pending.len()).find(|index| has_room && is_assignable(index))
                else {
                    return true;
                };
                results_needed[index] -= 1;
                active.push(self.active_task(worker, pending[index].id));
                assignments.push((index, *worker));
                false
            });
        }
        let record = |(index, worker): (usize, &Worker)| {
            let task = pending[index];
            let segments = self.cached_segments.entry(worker.machine()).or_default();
            segments.extend(task.segment);
            self.running.insert(worker.node, (task.id, now));
            (index, worker.node)
        };
        assignments.into_iter().map(record).collect()
    }

    fn active_task(&self, worker: &Worker, id: TaskId) -> ActiveTask {
        ActiveTask {
            id,
            machine: worker.machine(),
            voter: self.voter(worker.node, worker.machine()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_net::identity::Id;
    use obelysk_net::service::tasks::Resources;

    const TASK: TaskId = Id([9; 32]);
    const PENDING: [PendingTask; 1] = [PendingTask {
        id: TASK,
        segment: Some(1),
    }];

    fn workers(count: u8) -> Vec<Worker> {
        let resources = Resources {
            memory_bytes: 1 << 30,
            disk_bytes: 1 << 30,
            ..Resources::default()
        };
        (0..count)
            .map(|n| Worker {
                node: Id([n; 32]),
                name: format!("n{n}"),
                resources,
                running: None,
            })
            .collect()
    }

    fn outputs(value: u8) -> Vec<Blob> {
        vec![Blob {
            digest: Id([value; 32]),
            length: 1,
        }]
    }

    fn result(node: u8, value: u8) -> TaskResult {
        TaskResult {
            task: TASK,
            node: Id([node; 32]),
            name: format!("n{node}"),
            outputs: outputs(value),
            first_node: None,
        }
    }

    fn assign_nodes(votes: &mut Votes, workers: &[Worker], now: Instant) -> Vec<u8> {
        votes
            .assign(&PENDING, workers, usize::MAX, now)
            .into_iter()
            .map(|(_, node)| node.0[0])
            .collect()
    }

    /// Returns `count` nodes, of which the first `shared` are in the process of node 0.
    fn workers_on_one_machine(count: u8, shared: usize) -> Vec<Worker> {
        let mut workers = workers(count);
        for worker in &mut workers[1..shared] {
            worker.resources.first_node = Some(Id([0; 32]));
        }
        workers
    }

    fn result_of(worker: &Worker, value: u8) -> TaskResult {
        TaskResult {
            first_node: worker.resources.first_node,
            ..result(worker.node.0[0], value)
        }
    }

    #[test]
    fn a_check_decides_instead_of_a_vote() {
        let needs = TaskNeeds {
            memory_bytes: 1,
            disk_bytes: 1,
        };
        let mut votes = Votes::new(1, needs);
        let results = [result(0, 1), result(1, 3), result(2, 2)];
        votes.results.insert(TASK, results.to_vec());
        votes.reject(&results[0]);
        votes.keep_one(TASK);
        let Verdict::Agreed {
            outputs: chosen,
            outvoted,
            ..
        } = votes.judge(TASK)
        else {
            panic!("two valid results decide nothing");
        };
        assert_eq!((chosen, outvoted.len()), (outputs(2), 0));
        let is_excluded = |node: u8| {
            votes
                .nodes
                .get(&Id([node; 32]))
                .is_some_and(|record| record.exclusion_reason.is_some())
        };
        assert_eq!([0, 1, 2].map(is_excluded), [true, false, false]);
    }

    #[test]
    fn the_nodes_of_a_single_machine_check_each_other_and_outvote_a_faulty_gpu() {
        let now = Instant::now();
        let workers = workers_on_one_machine(8, 8);
        let mut votes = Votes::new(2, TaskNeeds::default());
        votes.observe(&workers);
        assert_eq!(assign_nodes(&mut votes, &workers, now), [0, 1]);
        votes.restore(vec![result_of(&workers[0], 1), result_of(&workers[1], 7)]);
        assert_eq!(assign_nodes(&mut votes, &workers, now), [2]);
        votes.record_result(result_of(&workers[2], 1), now);
        let verdict = Verdict::Agreed {
            outputs: outputs(1),
            outvoted: vec![result_of(&workers[1], 7)],
            is_from_one_machine: true,
        };
        assert_eq!(votes.judge(TASK), verdict);
    }

    #[test]
    fn a_machine_has_one_vote_once_another_can_take_part() {
        let now = Instant::now();
        let mut workers = workers_on_one_machine(9, 8);
        let mut votes = Votes::new(2, TaskNeeds::default());
        votes.observe(&workers);
        assert_eq!(assign_nodes(&mut votes, &workers, now), [0, 8]);
        workers[8].running = Some(Id([1; 32]));
        assert_eq!(
            assign_nodes(&mut votes, &workers, now),
            [0],
            "the other is awaited"
        );
        workers[8].running = None;

        // These may be left from a run on one machine.
        votes.restore(
            workers[..3]
                .iter()
                .map(|worker| result_of(worker, 7))
                .collect(),
        );
        assert_eq!(votes.judge(TASK), Verdict::Undecided);
        assert_eq!(assign_nodes(&mut votes, &workers, now), [8]);
        votes.observe(&workers[..8]);
        assert!(
            votes.is_stuck(&PENDING, &workers[..8]),
            "the other has left"
        );
        votes.record_result(result_of(&workers[8], 1), now);
        assert_eq!(
            votes.judge(TASK),
            Verdict::Undecided,
            "three nodes do not outvote one"
        );
    }

    #[test]
    fn a_node_that_claims_another_machine_cannot_take_its_vote() {
        let now = Instant::now();
        // Node 1 claims to be on the machine of node 0.
        let workers = workers_on_one_machine(4, 2);
        for refuses in [false, true] {
            let mut votes = Votes::new(2, TaskNeeds::default());
            votes.observe(&workers);
            if refuses {
                let refusal = TaskFailure::new(Cause::Task, "no scale");
                votes.record_failure(TASK, workers[1].node, &refusal, now);
            } else {
                votes.record_result(result_of(&workers[1], 7), now);
            }
            votes.record_result(result_of(&workers[2], 1), now);
            assert_eq!(assign_nodes(&mut votes, &workers, now), [3]);
            assert_eq!(assign_nodes(&mut votes, &workers[..3], now), [0]);
            votes.record_result(result_of(&workers[0], 1), now);
            let verdict = votes.judge(TASK);
            assert!(
                matches!(verdict, Verdict::Agreed { outputs: agreed, .. } if agreed == outputs(1))
            );
        }
    }

    #[test]
    fn one_of_two_machines_can_neither_refuse_a_task_nor_end_the_run() {
        let now = Instant::now();
        let workers = workers_on_one_machine(9, 8);
        let mut votes = Votes::new(2, TaskNeeds::default());
        votes.observe(&workers);
        for (value, worker) in (0..).zip(&workers[..6]) {
            votes.record_result(result_of(worker, value), now);
        }
        for worker in &workers[6..8] {
            let refusal = TaskFailure::new(Cause::Task, "no scale");
            votes.record_failure(TASK, worker.node, &refusal, now);
        }
        assert_eq!(votes.judge(TASK), Verdict::Undecided);
    }

    #[test]
    fn a_machine_runs_only_the_tasks_that_fit_it_together() {
        let needs = TaskNeeds {
            memory_bytes: (1 << 29) / 3,
            disk_bytes: 1,
        };
        let task = |number| PendingTask {
            id: Id([number; 32]),
            segment: None,
        };
        let pending: Vec<PendingTask> = (0..8).map(task).collect();
        let mut workers = workers_on_one_machine(8, 8);
        let mut votes = Votes::new(2, needs);
        assert_eq!(
            votes
                .assign(&pending, &workers, usize::MAX, Instant::now())
                .len(),
            3
        );
        workers[5].running = Some(TASK);
        assert_eq!(
            votes
                .assign(&pending, &workers, usize::MAX, Instant::now())
                .len(),
            2
        );
    }

    #[test]
    fn repeated_results_from_one_node_count_as_one_vote() {
        let now = Instant::now();
        let mut votes = Votes::new(2, TaskNeeds::default());
        votes.record_result(result(0, 1), now);
        votes.record_result(result(0, 1), now);
        assert_eq!(votes.judge(TASK), Verdict::Undecided);
        assert!(votes.is_stuck(&PENDING, &workers(1)));
        assert_eq!(assign_nodes(&mut votes, &workers(3), now), [1]);
    }

    #[test]
    fn a_third_node_decides_and_the_wrong_one_is_excluded() {
        for replicas in [1, 2] {
            let now = Instant::now();
            let workers = workers(3);
            let mut votes = Votes::new(replicas, TaskNeeds::default());
            votes.restore(vec![result(0, 7), result(1, 1)]);
            assert_eq!(votes.judge(TASK), Verdict::Undecided);
            assert_eq!(assign_nodes(&mut votes, &workers, now), [2]);
            votes.record_result(result(2, 1), now);
            assert_eq!(
                votes.judge(TASK),
                Verdict::Agreed {
                    outputs: outputs(1),
                    outvoted: vec![result(0, 7)],
                    is_from_one_machine: false,
                }
            );
            assert!(
                votes.exclusion_reason(&workers[0]).is_some()
                    && votes.exclusion_reason(&workers[1]).is_none()
            );
        }
    }

    #[test]
    fn results_that_never_agree_end_the_run() {
        let mut votes = Votes::new(2, TaskNeeds::default());
        votes.restore((0..5).map(|n| result(n, n)).collect());
        assert!(matches!(votes.judge(TASK), Verdict::NoAgreement(nodes) if nodes.len() == 5));
    }

    #[test]
    fn one_node_cannot_refuse_a_model() {
        let now = Instant::now();
        let mut votes = Votes::new(2, TaskNeeds::default());
        let refusal = TaskFailure::new(Cause::Task, "no scale");
        votes.record_failure(TASK, Id([0; 32]), &refusal, now);
        assert_eq!(votes.judge(TASK), Verdict::Undecided);
        assert_eq!(assign_nodes(&mut votes, &workers(3), now), [1, 2]);
        votes.record_failure(TASK, Id([1; 32]), &refusal, now);
        assert_eq!(votes.judge(TASK), Verdict::Refused("no scale".into()));
    }

    #[test]
    fn a_task_that_hangs_is_given_to_another_node_too() {
        let now = Instant::now();
        let mut workers = workers(2);
        let mut votes = Votes::new(1, TaskNeeds::default());
        assert_eq!(assign_nodes(&mut votes, &workers, now), [0]);
        workers[0].running = Some(TASK);
        assert!(assign_nodes(&mut votes, &workers, now + MIN_OVERDUE).is_empty());
        assert_eq!(
            assign_nodes(&mut votes, &workers, now + 2 * MIN_OVERDUE),
            [1]
        );
    }

    #[test]
    fn late_result_for_a_decided_task_does_not_raise_the_overdue_limit() {
        let now = Instant::now();
        let mut votes = Votes::new(1, TaskNeeds::default());
        assert_eq!(assign_nodes(&mut votes, &workers(1), now), [0]);
        votes.record_result(result(1, 1), now);
        votes.record_result(result(0, 1), now + 100 * MIN_OVERDUE);
        assert_eq!(votes.longest_task, Duration::ZERO);
    }

    #[test]
    fn an_outage_of_the_source_excludes_a_node_only_if_it_lasts() {
        let now = Instant::now();
        let worker = &workers(1)[0];
        let mut votes = Votes::new(1, TaskNeeds::default());
        for (time, is_excluded) in [
            (now, false),
            (now + MAX_SOURCE_OUTAGE / 2, false),
            (now + MAX_SOURCE_OUTAGE, true),
        ] {
            (0..MAX_FAILURES).for_each(|_| {
                votes.record_failure(
                    TASK,
                    worker.node,
                    &TaskFailure::new(Cause::Source, "503"),
                    time,
                )
            });
            assert_eq!(votes.exclusion_reason(worker).is_some(), is_excluded);
        }
    }

    #[test]
    fn a_node_that_has_begun_a_task_gets_it_back() {
        let mut workers = workers(3);
        workers[2].resources.holds = Some(TASK);
        assert_eq!(
            assign_nodes(
                &mut Votes::new(1, TaskNeeds::default()),
                &workers,
                Instant::now()
            ),
            [2]
        );
    }

    #[test]
    fn undersized_and_failing_nodes_are_excluded_with_a_reason() {
        let now = Instant::now();
        let mut workers = workers(4);
        let mut votes = Votes::new(
            2,
            TaskNeeds {
                memory_bytes: 1 << 29,
                disk_bytes: 1 << 29,
            },
        );
        workers[0].resources.memory_bytes = 1 << 20;
        workers[1].resources.disk_bytes = 1 << 20;
        for _ in 0..MAX_FAILURES {
            votes.record_failure(
                TASK,
                workers[2].node,
                &TaskFailure::new(Cause::Node, "it is broken"),
                now,
            );
        }
        assert_eq!(
            assign_nodes(&mut votes, &workers, now + 2 * FAILURE_PAUSE),
            [3]
        );
        for (worker, reason) in workers
            .iter()
            .zip(["of memory", "of free disk", "it is broken"])
        {
            assert!(votes.exclusion_reason(worker).unwrap().contains(reason));
        }
    }
}
