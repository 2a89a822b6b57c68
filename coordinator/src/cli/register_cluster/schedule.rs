//! Which node gets which task, and which result counts. No I/O and no clock: the caller passes the time.

use super::super::output::size;
use obelysk_node::identity::NodeKeyId;
use obelysk_node::service::tasks::{Blob, Cause, TaskFailure, TaskId, TaskResult, Worker};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Failures in a row after which a node gets no more tasks.
const MAX_FAILURES: u32 = 3;
/// How long a node may fail to read the checkpoint before that counts against it.
const MAX_SOURCE_OUTAGE: Duration = Duration::from_secs(1800);
/// A node that failed gets no task for this long, so that another node takes the task first.
const FAILURE_PAUSE: Duration = Duration::from_secs(3);
/// Results of one task after which no agreement is expected any more.
const MAX_RESULTS: usize = 5;
/// A task is also given to another node when it has run for this long, and for [`OVERDUE_FACTOR`] times the longest finished one.
const MIN_OVERDUE: Duration = Duration::from_secs(600);
const OVERDUE_FACTOR: u32 = 4;

/// The resources that a node needs to take part.
#[derive(Clone, Copy, Debug, Default)]
pub struct Needs {
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

/// A task whose inputs exist and whose result is not yet decided.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    pub id: TaskId,
    /// The segment whose tensors it reads.
    pub segment: Option<usize>,
}

/// The conclusion drawn from a task's results.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// More nodes must compute it.
    Open,
    Agreed {
        outputs: Vec<Blob>,
        /// Nodes that gave other outputs, and were not known to be wrong.
        outvoted: Vec<String>,
    },
    /// It cannot be done, for this reason.
    Refused(String),
    /// These nodes all gave different results.
    NoAgreement(Vec<String>),
}

#[derive(Debug, Default)]
struct NodeRecord {
    /// Why it gets no more tasks.
    excluded: Option<String>,
    outvoted: bool,
    failures: u32,
    source_failing_since: Option<Instant>,
    paused_until: Option<Instant>,
    /// Segments whose tensors it has probably cached.
    segments: BTreeSet<usize>,
}

/// The results and the nodes of one registration.
#[derive(Debug)]
pub struct Scheduler {
    /// Nodes that must agree on each result.
    replicas: usize,
    needs: Needs,
    results: BTreeMap<TaskId, Vec<TaskResult>>,
    /// Why nodes say that a task cannot be done.
    refusals: BTreeMap<TaskId, BTreeMap<NodeKeyId, String>>,
    nodes: BTreeMap<NodeKeyId, NodeRecord>,
    /// Each node's task, and when it was first seen running.
    running: BTreeMap<NodeKeyId, (TaskId, Instant)>,
    longest: Duration,
}

/// A node for people: its name, and as much of its id as `obelysk node evict` needs.
pub fn describe(name: &str, node: NodeKeyId) -> String {
    format!("{} ({:.12})", name.escape_debug(), node.to_string())
}

impl Scheduler {
    pub fn new(replicas: usize, needs: Needs) -> Self {
        Self {
            replicas,
            needs,
            results: BTreeMap::new(),
            refusals: BTreeMap::new(),
            nodes: BTreeMap::new(),
            running: BTreeMap::new(),
            longest: Duration::ZERO,
        }
    }

    pub const fn replicas(&self) -> usize {
        self.replicas
    }

    /// Replaces all results by those that the coordinator has stored.
    pub fn restore(&mut self, results: Vec<TaskResult>) {
        self.results.clear();
        results.into_iter().for_each(|result| self.insert(result));
    }

    /// A node has one vote on a task, however often it answers.
    fn insert(&mut self, result: TaskResult) {
        let results = self.results.entry(result.task).or_default();
        results.retain(|known| known.node != result.node);
        results.push(result);
    }

    pub fn finished(&mut self, result: TaskResult, now: Instant) {
        if let Some((_, since)) = self.running.remove(&result.node) {
            // A late result that nobody needs any more must not raise the limit, or one node could stretch it without end.
            if self.leader(result.task).1 > 0 {
                self.longest = self.longest.max(now.saturating_duration_since(since));
            }
        }
        let record = self.nodes.entry(result.node).or_default();
        record.failures = 0;
        record.source_failing_since = None;
        self.insert(result);
    }

    pub fn failed(&mut self, task: TaskId, node: NodeKeyId, failure: &TaskFailure, now: Instant) {
        self.running.remove(&node);
        if failure.cause == Cause::Task {
            self.refusals.entry(task).or_default().insert(node, failure.reason.clone());
            return;
        }
        let record = self.nodes.entry(node).or_default();
        record.paused_until = Some(now + FAILURE_PAUSE);
        // An outage of the hub hits all nodes at once, and is no reason to give up on them for the rest of the run.
        if failure.cause == Cause::Source && now < *record.source_failing_since.get_or_insert(now) + MAX_SOURCE_OUTAGE {
            return;
        }
        record.failures += 1;
        if record.failures >= MAX_FAILURES {
            record.excluded = Some(format!("failed {MAX_FAILURES} times in a row: {}", failure.reason));
        }
    }

    fn results_of(&self, task: TaskId) -> &[TaskResult] {
        self.results.get(&task).map_or(&[], Vec::as_slice)
    }

    /// The outputs that most nodes gave, and how many more such results decide the task.
    fn leader(&self, task: TaskId) -> (Option<&Vec<Blob>>, usize) {
        let mut counts: BTreeMap<&Vec<Blob>, usize> = BTreeMap::new();
        self.results_of(task).iter().for_each(|result| *counts.entry(&result.outputs).or_default() += 1);
        let mut counts: Vec<_> = counts.into_iter().collect();
        counts.sort_by_key(|(_, count)| *count);
        let Some((outputs, most)) = counts.pop() else { return (None, self.replicas) };
        // A tie decides nothing, even among trusted nodes.
        let required = self.replicas.max(counts.last().map_or(0, |(_, second)| second + 1));
        (Some(outputs), required.saturating_sub(most))
    }

    /// Judges a task. Nodes that are outvoted get no more tasks.
    pub fn judge(&mut self, task: TaskId) -> Verdict {
        let results = self.results_of(task).to_vec();
        if let (Some(outputs), 0) = self.leader(task) {
            let outputs = outputs.clone();
            let mut outvoted = Vec::new();
            for wrong in results.iter().filter(|result| result.outputs != outputs) {
                let record = self.nodes.entry(wrong.node).or_default();
                record.excluded = Some("gave a wrong result".to_owned());
                if !std::mem::replace(&mut record.outvoted, true) {
                    outvoted.push(describe(&wrong.name, wrong.node));
                }
            }
            return Verdict::Agreed { outputs, outvoted };
        }
        let refusals = self.refusals.get(&task).filter(|refusals| refusals.len() >= self.replicas);
        match refusals.and_then(|refusals| refusals.values().next()) {
            Some(reason) => Verdict::Refused(reason.clone()),
            None if results.len() >= MAX_RESULTS => {
                Verdict::NoAgreement(results.iter().map(|result| describe(&result.name, result.node)).collect())
            }
            None => Verdict::Open,
        }
    }

    /// Why a node gets no task at all.
    pub fn unusable(&self, worker: &Worker) -> Option<String> {
        let Needs { memory_bytes, disk_bytes } = self.needs;
        let has = worker.resources;
        if has.memory_bytes > 0 && has.memory_bytes < memory_bytes {
            return Some(format!("has {} of memory, and needs {}", size(has.memory_bytes), size(memory_bytes)));
        }
        if has.disk_bytes < disk_bytes {
            return Some(format!("has {} of free disk, and needs {}", size(has.disk_bytes), size(disk_bytes)));
        }
        self.nodes.get(&worker.node)?.excluded.clone()
    }

    /// A node's answer to a task, if any.
    pub fn answer_of(&self, node: NodeKeyId, task: TaskId) -> Option<String> {
        let refusal = self.refusals.get(&task).and_then(|refusals| refusals.get(&node));
        let has_result = self.results_of(task).iter().any(|result| result.node == node);
        refusal.map(|reason| format!("refuses it: {reason}")).or_else(|| has_result.then(|| "has given its result".to_owned()))
    }

    fn may_take(&self, worker: &Worker, task: TaskId) -> bool {
        self.answer_of(worker.node, task).is_none() && self.unusable(worker).is_none()
    }

    /// Whether no node is computing a pending task, and none could.
    pub fn is_stuck(&self, pending: &[Pending], workers: &[Worker]) -> bool {
        !pending.iter().any(|task| workers.iter().any(|worker| worker.running == Some(task.id) || self.may_take(worker, task.id)))
    }

    /// Whether the node's task has run for suspiciously long.
    pub fn is_overdue(&self, node: NodeKeyId, now: Instant) -> bool {
        let limit = MIN_OVERDUE.max(self.longest * OVERDUE_FACTOR);
        self.running.get(&node).is_some_and(|(_, since)| now.saturating_duration_since(*since) > limit)
    }

    /// Chooses tasks for idle nodes: indices into `pending`, which is in order of urgency.
    pub fn assign(&mut self, pending: &[Pending], workers: &[Worker], now: Instant) -> Vec<(usize, NodeKeyId)> {
        let before = std::mem::take(&mut self.running);
        for worker in workers {
            let Some(task) = worker.running else { continue };
            let since = before.get(&worker.node).filter(|(known, _)| *known == task).map_or(now, |(_, since)| *since);
            self.running.insert(worker.node, (task, since));
        }
        let under_way = |id| self.running.iter().filter(|(node, (task, _))| *task == id && !self.is_overdue(**node, now)).count();
        let mut wanted: Vec<usize> =
            pending.iter().map(|task| self.leader(task.id).1.saturating_sub(under_way(task.id))).collect();
        let record = |worker: &Worker| self.nodes.get(&worker.node);
        let is_paused = |worker: &Worker| record(worker).and_then(|node| node.paused_until).is_some_and(|until| now < until);
        let mut idle: Vec<&Worker> = workers.iter().filter(|worker| worker.running.is_none() && !is_paused(worker)).collect();
        // Spreads the layers evenly, so that their tensors are still cached when the later steps need them.
        idle.sort_by_key(|worker| record(worker).map_or(0, |node| node.segments.len()));
        let has_begun = |worker: &Worker, task: &Pending| worker.resources.holds == Some(task.id);
        let has_tensors = |worker: &Worker, task: &Pending| {
            record(worker).zip(task.segment).is_some_and(|(node, segment)| node.segments.contains(&segment))
        };
        let mut chosen = Vec::new();
        for prefers in [&has_begun as &dyn Fn(&Worker, &Pending) -> bool, &has_tensors, &|_, _| true] {
            idle.retain(|worker| {
                let fits =
                    |at: &usize| wanted[*at] > 0 && prefers(worker, &pending[*at]) && self.may_take(worker, pending[*at].id);
                let Some(at) = (0..pending.len()).find(fits) else { return true };
                wanted[at] -= 1;
                chosen.push((at, worker.node));
                false
            });
        }
        for &(at, node) in &chosen {
            self.nodes.entry(node).or_default().segments.extend(pending[at].segment);
            self.running.insert(node, (pending[at].id, now));
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_node::identity::Id;
    use obelysk_node::service::tasks::Resources;

    const TASK: TaskId = Id([9; 32]);
    const PENDING: [Pending; 1] = [Pending { id: TASK, segment: Some(1) }];

    fn workers(count: u8) -> Vec<Worker> {
        let resources = Resources { memory_bytes: 1 << 30, disk_bytes: 1 << 30, holds: None };
        (0..count).map(|n| Worker { node: Id([n; 32]), name: format!("n{n}"), resources, running: None }).collect()
    }

    fn outputs(value: u8) -> Vec<Blob> {
        vec![Blob { digest: Id([value; 32]), length: 1 }]
    }

    fn result(node: u8, value: u8) -> TaskResult {
        TaskResult { task: TASK, node: Id([node; 32]), name: format!("n{node}"), outputs: outputs(value) }
    }

    fn assigned(scheduler: &mut Scheduler, workers: &[Worker], now: Instant) -> Vec<u8> {
        scheduler.assign(&PENDING, workers, now).into_iter().map(|(_, node)| node.0[0]).collect()
    }

    #[test]
    fn one_node_never_confirms_itself() {
        let now = Instant::now();
        let mut scheduler = Scheduler::new(2, Needs::default());
        scheduler.finished(result(0, 1), now);
        scheduler.finished(result(0, 1), now);
        assert_eq!(scheduler.judge(TASK), Verdict::Open);
        assert!(scheduler.is_stuck(&PENDING, &workers(1)));
        assert_eq!(assigned(&mut scheduler, &workers(3), now), [1]);
    }

    #[test]
    fn a_third_node_decides_and_the_wrong_one_is_excluded() {
        for replicas in [1, 2] {
            let now = Instant::now();
            let workers = workers(3);
            let mut scheduler = Scheduler::new(replicas, Needs::default());
            scheduler.restore(vec![result(0, 7), result(1, 1)]);
            assert_eq!(scheduler.judge(TASK), Verdict::Open);
            assert_eq!(assigned(&mut scheduler, &workers, now), [2]);
            scheduler.finished(result(2, 1), now);
            assert_eq!(
                scheduler.judge(TASK),
                Verdict::Agreed { outputs: outputs(1), outvoted: vec!["n0 (000000000000)".into()] }
            );
            assert!(scheduler.unusable(&workers[0]).is_some() && scheduler.unusable(&workers[1]).is_none());
        }
    }

    #[test]
    fn results_that_never_agree_end_the_run() {
        let mut scheduler = Scheduler::new(2, Needs::default());
        scheduler.restore((0..5).map(|n| result(n, n)).collect());
        assert!(matches!(scheduler.judge(TASK), Verdict::NoAgreement(nodes) if nodes.len() == 5));
    }

    #[test]
    fn one_node_cannot_refuse_a_model() {
        let now = Instant::now();
        let mut scheduler = Scheduler::new(2, Needs::default());
        let refusal = TaskFailure::new(Cause::Task, "no scale");
        scheduler.failed(TASK, Id([0; 32]), &refusal, now);
        assert_eq!(scheduler.judge(TASK), Verdict::Open);
        assert_eq!(assigned(&mut scheduler, &workers(3), now), [1, 2]);
        scheduler.failed(TASK, Id([1; 32]), &refusal, now);
        assert_eq!(scheduler.judge(TASK), Verdict::Refused("no scale".into()));
    }

    #[test]
    fn a_task_that_hangs_is_given_to_another_node_too() {
        let now = Instant::now();
        let mut workers = workers(2);
        let mut scheduler = Scheduler::new(1, Needs::default());
        assert_eq!(assigned(&mut scheduler, &workers, now), [0]);
        workers[0].running = Some(TASK);
        assert!(assigned(&mut scheduler, &workers, now + MIN_OVERDUE).is_empty());
        assert_eq!(assigned(&mut scheduler, &workers, now + 2 * MIN_OVERDUE), [1]);
    }

    #[test]
    fn a_late_result_for_a_decided_task_does_not_make_the_scheduler_more_patient() {
        let now = Instant::now();
        let mut scheduler = Scheduler::new(1, Needs::default());
        assert_eq!(assigned(&mut scheduler, &workers(1), now), [0]);
        scheduler.finished(result(1, 1), now);
        scheduler.finished(result(0, 1), now + 100 * MIN_OVERDUE);
        assert_eq!(scheduler.longest, Duration::ZERO);
    }

    #[test]
    fn an_outage_of_the_source_excludes_a_node_only_if_it_lasts() {
        let now = Instant::now();
        let worker = &workers(1)[0];
        let mut scheduler = Scheduler::new(1, Needs::default());
        for (at, is_excluded) in [(now, false), (now + MAX_SOURCE_OUTAGE / 2, false), (now + MAX_SOURCE_OUTAGE, true)] {
            (0..MAX_FAILURES).for_each(|_| scheduler.failed(TASK, worker.node, &TaskFailure::new(Cause::Source, "503"), at));
            assert_eq!(scheduler.unusable(worker).is_some(), is_excluded);
        }
    }

    #[test]
    fn a_node_that_has_begun_a_task_gets_it_back() {
        let mut workers = workers(3);
        workers[2].resources.holds = Some(TASK);
        assert_eq!(assigned(&mut Scheduler::new(1, Needs::default()), &workers, Instant::now()), [2]);
    }

    #[test]
    fn small_and_failing_nodes_get_nothing_and_the_reason_is_kept() {
        let now = Instant::now();
        let mut workers = workers(4);
        let mut scheduler = Scheduler::new(2, Needs { memory_bytes: 1 << 29, disk_bytes: 1 << 29 });
        workers[0].resources.memory_bytes = 1 << 20;
        workers[1].resources.disk_bytes = 1 << 20;
        for _ in 0..MAX_FAILURES {
            scheduler.failed(TASK, workers[2].node, &TaskFailure::new(Cause::Node, "it is broken"), now);
        }
        assert_eq!(assigned(&mut scheduler, &workers, now + 2 * FAILURE_PAUSE), [3]);
        for (worker, reason) in workers.iter().zip(["of memory", "of free disk", "it is broken"]) {
            assert!(scheduler.unusable(worker).unwrap().contains(reason));
        }
    }
}
