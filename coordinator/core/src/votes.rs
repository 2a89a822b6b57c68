//! Decides by vote which result of a task counts, and which nodes may still vote on it.
//!
//! A *machine* is a node process, which has one node for each GPU. Its nodes share its memory, its
//! disk and its operator. Once two machines can take part, each has one vote. Until then each node
//! has one, which still exposes a faulty GPU or a passing fault.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::task_jobs::TaskNeeds;
use obelysk_net::service::tasks::{Blob, TaskId, TaskResult, Worker};

/// Number of votes on one task after which agreement is no longer expected.
const MAX_VOTES: usize = 5;

/// The outcome of comparing a task's results.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Tally {
    /// More nodes must compute the task.
    Undecided,
    /// Enough nodes returned these outputs.
    Agreed {
        outputs: Vec<Blob>,
        /// Whether two machines should have agreed, and only the nodes of one did.
        is_from_one_machine: bool,
    },
    /// Enough nodes report that the task cannot be done, for this reason.
    Refused(String),
    /// These nodes all gave different results.
    NoAgreement(Vec<String>),
}

/// A node's claim that no node can do a task.
#[derive(Debug, Clone)]
struct Refusal {
    machine: NodeKeyId,
    reason: String,
}

/// The responses of nodes to the tasks of one job.
#[derive(Debug, Clone)]
pub(super) struct Votes {
    /// Number of nodes that must agree on each result.
    pub(super) replicas: usize,
    needs: TaskNeeds,
    /// Whether two machines have been able to take part. It is never reset, so that a lost
    /// connection cannot weaken the check.
    pub(super) has_several_machines: bool,
    results: BTreeMap<TaskId, Vec<TaskResult>>,
    refusals: BTreeMap<TaskId, BTreeMap<NodeKeyId, Refusal>>,
    /// The nodes that gave a wrong result.
    pub(super) wrong_nodes: BTreeSet<NodeKeyId>,
}

/// Formats a node for display: its name and an id prefix long enough for `obelysk node evict`.
#[must_use]
pub fn describe_node(name: &str, node: NodeKeyId) -> String {
    format!("{} ({:.12})", name.escape_debug(), node.to_string())
}

impl Votes {
    pub(super) const fn new(replicas: usize, needs: TaskNeeds) -> Self {
        Self {
            replicas,
            needs,
            has_several_machines: false,
            results: BTreeMap::new(),
            refusals: BTreeMap::new(),
            wrong_nodes: BTreeSet::new(),
        }
    }

    /// Notes the machines that can take part now, and returns the number of their nodes.
    pub(super) fn observe<'a>(&mut self, workers: impl Iterator<Item = &'a Worker>) -> usize {
        let usable = workers.filter(|worker| self.exclusion_reason(worker).is_none());
        let machines: Vec<NodeKeyId> = usable.map(Worker::machine).collect();
        self.has_several_machines |= machines.iter().any(|machine| *machine != machines[0]);
        machines.len()
    }

    /// Returns the node or machine whose vote a node casts.
    const fn voter(&self, node: NodeKeyId, machine: NodeKeyId) -> NodeKeyId {
        if self.has_several_machines {
            machine
        } else {
            node
        }
    }

    pub(super) fn share_a_vote(&self, first: &Worker, second: &Worker) -> bool {
        self.voter(first.node, first.machine()) == self.voter(second.node, second.machine())
    }

    /// Records a result. A node has one vote per task, however often it responds.
    pub(super) fn insert(&mut self, result: TaskResult) {
        self.remove(&result);
        self.results.entry(result.task).or_default().push(result);
    }

    /// Discards the result of this node for this task.
    pub(super) fn remove(&mut self, result: &TaskResult) {
        if let Some(results) = self.results.get_mut(&result.task) {
            results.retain(|known| known.node != result.node);
        }
    }

    pub(super) fn refuse(&mut self, task: TaskId, worker: &Worker, reason: String) {
        let machine = worker.machine();
        let refusals = self.refusals.entry(task).or_default();
        refusals.insert(worker.node, Refusal { machine, reason });
    }

    /// Returns the voter and the reason of each refusal of a task.
    fn refusals_of(&self, task: TaskId) -> impl Iterator<Item = (NodeKeyId, &str)> {
        let refusals = self.refusals.get(&task).into_iter().flatten();
        refusals.map(|(node, it)| (self.voter(*node, it.machine), it.reason.as_str()))
    }

    pub(super) fn results_of(&self, task: TaskId) -> &[TaskResult] {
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

    /// Returns the number of further matching results that would decide a task.
    pub(super) fn missing_votes(&self, task: TaskId) -> usize {
        self.leading_outputs(task).1
    }

    /// Compares a task's results.
    pub(super) fn tally(&self, task: TaskId) -> Tally {
        let results = self.results_of(task);
        if let (Some(outputs), 0) = self.leading_outputs(task) {
            let agreeing = results.iter().filter(|result| result.outputs == *outputs);
            let machines: BTreeSet<NodeKeyId> = agreeing.map(TaskResult::machine).collect();
            return Tally::Agreed {
                outputs: outputs.clone(),
                is_from_one_machine: machines.len() < self.replicas,
            };
        }
        let refusing: BTreeMap<NodeKeyId, &str> = self.refusals_of(task).collect();
        if let Some(reason) = refusing.values().nth(self.replicas - 1) {
            return Tally::Refused((*reason).to_owned());
        }
        let voter = |result: &TaskResult| self.voter(result.node, result.machine());
        if results.iter().map(voter).collect::<BTreeSet<_>>().len() < MAX_VOTES {
            return Tally::Undecided;
        }
        let describe = |result: &TaskResult| describe_node(&result.name, result.node);
        Tally::NoAgreement(results.iter().map(describe).collect())
    }

    /// Returns the reason why a node cannot take any task, or `None` if it is usable.
    pub(super) fn exclusion_reason(&self, worker: &Worker) -> Option<String> {
        if self.wrong_nodes.contains(&worker.node) {
            return Some("gave a wrong result".to_owned());
        }
        let resources = worker.resources;
        self.needs
            .shortage(resources.memory_bytes, resources.disk_bytes)
    }

    /// Describes the response that keeps a node from taking a task: its own result or refusal, or
    /// that of another node with which it shares a vote.
    pub(super) fn describe_response(&self, worker: &Worker, task: TaskId) -> Option<String> {
        let own_vote = self.voter(worker.node, worker.machine());
        if let Some((_, reason)) = self.refusals_of(task).find(|(voter, _)| *voter == own_vote) {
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
    pub(super) fn may_take<'a>(
        &self,
        worker: &Worker,
        task: TaskId,
        mut workers: impl Iterator<Item = &'a Worker>,
    ) -> bool {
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
            && !workers.any(|other| has_vote(other) && is_usable(other))
    }
}

#[cfg(test)]
mod tests {
    use obelysk_net::identity::Id;
    use obelysk_net::service::tasks::Resources;

    use super::*;

    const TASK: TaskId = Id([9; 32]);

    /// Returns `count` nodes, of which the first `shared` are in the process of node 0, and votes that know them.
    fn cluster(replicas: usize, count: u8, shared: u8) -> (Votes, Vec<Worker>) {
        let worker = |n: u8| Worker {
            node: Id([n; 32]),
            name: format!("n{n}"),
            resources: Resources {
                first_node: (1..shared).contains(&n).then_some(Id([0; 32])),
                ..Resources::default()
            },
        };
        let workers: Vec<Worker> = (0..count).map(worker).collect();
        let mut votes = Votes::new(replicas, TaskNeeds::default());
        votes.observe(workers.iter());
        (votes, workers)
    }

    fn outputs(value: u8) -> Vec<Blob> {
        vec![Blob {
            digest: Id([value; 32]),
            length: 1,
        }]
    }

    fn result(worker: &Worker, value: u8) -> TaskResult {
        TaskResult {
            task: TASK,
            node: worker.node,
            name: worker.name.clone(),
            outputs: outputs(value),
            first_node: worker.resources.first_node,
        }
    }

    fn agreed(value: u8, is_from_one_machine: bool) -> Tally {
        Tally::Agreed {
            outputs: outputs(value),
            is_from_one_machine,
        }
    }

    /// Returns the nodes that may take the task.
    fn takers(votes: &Votes, workers: &[Worker]) -> Vec<u8> {
        let takers = workers
            .iter()
            .filter(|it| votes.may_take(it, TASK, workers.iter()));
        takers.map(|worker| worker.node.0[0]).collect()
    }

    #[test]
    fn the_nodes_of_a_single_machine_check_each_other_and_outvote_a_faulty_gpu() {
        let (mut votes, workers) = cluster(2, 4, 4);
        votes.insert(result(&workers[0], 1));
        votes.insert(result(&workers[1], 7));
        assert_eq!(takers(&votes, &workers), [2, 3]);
        votes.insert(result(&workers[2], 1));
        assert_eq!(votes.tally(TASK), agreed(1, true));
    }

    #[test]
    fn a_machine_has_one_vote_once_another_can_take_part() {
        let (mut votes, workers) = cluster(2, 9, 8);
        // These may be left from a run on one machine.
        workers[..3]
            .iter()
            .for_each(|worker| votes.insert(result(worker, 7)));
        assert_eq!(votes.tally(TASK), Tally::Undecided);
        assert_eq!(takers(&votes, &workers), [8]);
        votes.observe(workers[..8].iter());
        assert!(
            takers(&votes, &workers[..8]).is_empty(),
            "the other has left"
        );
        votes.insert(result(&workers[8], 1));
        assert_eq!(
            votes.tally(TASK),
            Tally::Undecided,
            "three nodes do not outvote one"
        );
    }

    #[test]
    fn a_node_that_claims_another_machine_cannot_take_its_vote() {
        for refuses in [false, true] {
            // Node 1 claims to be on the machine of node 0.
            let (mut votes, workers) = cluster(2, 4, 2);
            if refuses {
                votes.refuse(TASK, &workers[1], "no scale".to_owned());
            } else {
                votes.insert(result(&workers[1], 7));
            }
            votes.insert(result(&workers[2], 1));
            assert_eq!(takers(&votes, &workers), [3]);
            assert_eq!(takers(&votes, &workers[..3]), [0]);
            votes.insert(result(&workers[0], 1));
            assert_eq!(votes.tally(TASK), agreed(1, false));
        }
    }

    #[test]
    fn one_of_two_machines_can_neither_refuse_a_task_nor_end_the_run() {
        let (mut votes, workers) = cluster(2, 9, 8);
        for (value, worker) in (0..).zip(&workers[..6]) {
            votes.insert(result(worker, value));
        }
        for worker in &workers[6..8] {
            votes.refuse(TASK, worker, "no scale".to_owned());
        }
        assert_eq!(votes.tally(TASK), Tally::Undecided);
        votes.refuse(TASK, &workers[8], "no scale".to_owned());
        assert_eq!(votes.tally(TASK), Tally::Refused("no scale".to_owned()));
    }

    #[test]
    fn repeated_results_from_one_node_count_as_one_vote() {
        let (mut votes, workers) = cluster(2, 3, 1);
        votes.insert(result(&workers[0], 1));
        votes.insert(result(&workers[0], 1));
        assert_eq!(votes.missing_votes(TASK), 1);
        assert_eq!(takers(&votes, &workers), [1, 2]);
    }

    #[test]
    fn a_tie_needs_a_third_node_even_among_trusted_ones() {
        for replicas in [1, 2] {
            let (mut votes, workers) = cluster(replicas, 3, 1);
            votes.insert(result(&workers[0], 7));
            votes.insert(result(&workers[1], 1));
            assert_eq!(votes.tally(TASK), Tally::Undecided);
            votes.insert(result(&workers[2], 1));
            assert_eq!(votes.tally(TASK), agreed(1, false));
        }
    }

    #[test]
    fn results_that_never_agree_end_the_run() {
        let (mut votes, workers) = cluster(2, 5, 1);
        (0..)
            .zip(&workers)
            .for_each(|(value, worker)| votes.insert(result(worker, value)));
        assert!(matches!(votes.tally(TASK), Tally::NoAgreement(nodes) if nodes.len() == 5));
    }
}
