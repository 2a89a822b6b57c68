//! Tracks one job's graph of tasks until each result has enough votes, or has passed its check. This module
//! does no I/O, and is independent of what the tasks compute.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use obelysk_coordinator_core::JobId;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::task_jobs::{Input, Outcome, Progress, Step, TaskNeeds};
use obelysk_net::service::tasks::{Blob, Cause, Task, TaskFailure, TaskId, TaskResult, Worker};

use super::journal::StoredResult;
use super::votes::{PendingTask, Verdict, Votes, describe_node};
use crate::accounts::Owner;

/// Delay before missing nodes are reported to the user. Nodes need a moment to reconnect to a
/// restarted coordinator.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of notes of a job. Its log has the rest.
const MAX_NOTES: usize = 256;
/// Maximum number of nodes that a note lists.
const MAX_LISTED_NODES: usize = 32;
/// A compression fails once this many nodes have failed one of its steps, because its input may be false.
const MAX_FAILING_NODES: usize = 8;
/// The time that a task is expected to take until one of its job has finished.
const DEFAULT_TASK_TIME: Duration = Duration::from_secs(30);
/// The note for the first task that no second machine confirms.
const SINGLE_MACHINE_NOTE: &str = "only one machine can take part, so two of its nodes compute \
    each result. That exposes a faulty GPU, but not a dishonest machine; to check that too, join a \
    second machine";

/// The way in which a job's results are decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Judging {
    /// This many nodes must agree. The tasks read a checkpoint, and so need access data.
    Vote(usize),
    /// One node suffices, because the coordinator verifies its output.
    Check,
}

/// The end of one assignment.
#[derive(Debug)]
pub(super) enum Report {
    /// The result is stored, and took this long.
    Finished(StoredResult, Duration),
    Failed {
        task: TaskId,
        node: NodeKeyId,
        name: String,
        failure: TaskFailure,
    },
}

/// An event for the job's log.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) step: usize,
    pub(super) node: NodeKeyId,
    pub(super) name: String,
    pub(super) text: String,
    pub(super) kind: FindingKind,
}

#[derive(Debug)]
pub(super) enum FindingKind {
    Accepted(Option<Blob>),
    Failed,
    /// `is_certain` says that an honest node cannot have returned it.
    Wrong {
        result: TaskResult,
        is_certain: bool,
    },
}

/// A task whose inputs exist and that is waiting for results.
#[derive(Debug)]
struct ReadyTask {
    task: Task,
    id: TaskId,
    failed_nodes: BTreeSet<NodeKeyId>,
}

/// The state of the current graph.
#[derive(Debug, Default)]
struct Steps {
    all: Vec<Step>,
    outputs: Vec<Option<Vec<Blob>>>,
    /// By the index of their step, which is their priority.
    ready: BTreeMap<usize, ReadyTask>,
    single_machine_steps: usize,
    outcome: Option<Outcome>,
}

/// A job that this leader is running.
#[derive(Debug)]
pub(super) struct Graph {
    pub(super) job: JobId,
    pub(super) owner: Owner,
    pub(super) started_at: Instant,
    judging: Judging,
    /// Maximum time to wait for missing nodes.
    timeout: Duration,
    pub(super) votes: Votes,
    steps: Steps,
    /// The data with which nodes read the checkpoint.
    pub(super) access: Option<Vec<u8>>,
    has_source_failed: bool,
    pub(super) reports: Vec<Report>,
    /// The results that wait for their check.
    unchecked: Vec<StoredResult>,
    /// Whether enough usable nodes have been seen. No task starts until then.
    has_started: bool,
    /// The time since which no node has been able to run any task.
    stuck_since: Option<Instant>,
    /// The number of results that were delivered, and their total time.
    delivered: (u32, Duration),
    notes: Vec<String>,
    outvoted: Vec<String>,
    pub(super) findings: Vec<Finding>,
    /// Whether a later command has taken the job over.
    pub(super) is_displaced: bool,
}

/// The part of a graph's news that one client has seen.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    notes: usize,
    results: u32,
}

/// The work that a graph has left, for the autoscaler.
pub(super) struct Demand {
    pub(super) time: Duration,
    /// The number of nodes that could work on it now, and the number without which it cannot end.
    pub(super) useful_nodes: usize,
    pub(super) min_nodes: usize,
}

impl Graph {
    pub(super) fn new(
        job: JobId,
        owner: Owner,
        judging: Judging,
        needs: TaskNeeds,
        timeout: Duration,
        stored: Vec<StoredResult>,
    ) -> Self {
        let (replicas, voted, unchecked) = match judging {
            Judging::Vote(replicas) => (replicas, stored, Vec::new()),
            Judging::Check => (1, Vec::new(), stored),
        };
        let mut votes = Votes::new(replicas, needs);
        votes.restore(voted.into_iter().map(|it| it.result).collect());
        Self {
            job,
            owner,
            started_at: Instant::now(),
            judging,
            timeout,
            votes,
            steps: Steps::default(),
            access: (judging == Judging::Check).then(Vec::new),
            has_source_failed: false,
            reports: Vec::new(),
            unchecked,
            has_started: false,
            stuck_since: None,
            delivered: (0, Duration::ZERO),
            notes: Vec::new(),
            outvoted: Vec::new(),
            findings: Vec::new(),
            is_displaced: false,
        }
    }

    /// Replaces the steps. Returns `false` if one reads an output that no earlier step has.
    pub(super) fn set_steps(&mut self, steps: Vec<Step>) -> bool {
        let is_valid = steps.iter().enumerate().all(|(own, it)| {
            it.inputs.iter().all(|input| match *input {
                Input::Blob(_) => true,
                Input::Output { step, index } => step < own && index < steps[step].output_count,
            })
        });
        if is_valid {
            self.steps = Steps {
                outputs: vec![None; steps.len()],
                outcome: steps.is_empty().then(|| Outcome::Done {
                    outputs: Vec::new(),
                    single_machine_steps: 0,
                }),
                all: steps,
                ..Steps::default()
            };
        }
        is_valid
    }

    /// Returns the number of steps, and of those that are decided.
    pub(super) fn counts(&self) -> (usize, usize) {
        (
            self.steps.all.len(),
            self.steps.outputs.iter().flatten().count(),
        )
    }

    pub(super) const fn outcome(&self) -> Option<&Outcome> {
        self.steps.outcome.as_ref()
    }

    pub(super) const fn is_stuck(&self) -> bool {
        self.stuck_since.is_some()
    }

    /// Returns the stored blobs that the steps read.
    pub(super) fn inputs(&self) -> BTreeSet<Blob> {
        blob_inputs(&self.steps.all)
    }

    /// Returns the news since a client's last call.
    pub(super) fn progress(&mut self, cursor: &mut Cursor) -> Progress {
        let (steps, decided) = self.counts();
        let seen_notes = std::mem::replace(&mut cursor.notes, self.notes.len());
        let seen_results = std::mem::replace(&mut cursor.results, self.delivered.0);
        Progress {
            steps,
            decided,
            results: (self.delivered.0 - seen_results) as usize,
            notes: self.notes[seen_notes..].to_vec(),
            outvoted: self.outvoted.clone(),
            has_several_machines: self.votes.has_several_machines(),
            has_source_failed: std::mem::take(&mut self.has_source_failed),
            outcome: self.steps.outcome.clone(),
        }
    }

    pub(super) fn demand(&self) -> Option<Demand> {
        let (steps, decided) = self.counts();
        let (results, time) = self.delivered;
        let task_time = time.checked_div(results).unwrap_or(DEFAULT_TASK_TIME);
        let replicas = self.votes.replicas();
        // Between two graphs of a registration its nodes are about to be needed again.
        (self.judging != Judging::Check || self.steps.outcome.is_none()).then(|| Demand {
            time: task_time.saturating_mul(((steps - decided) * replicas) as u32),
            useful_nodes: self.steps.ready.len() * replicas,
            min_nodes: replicas,
        })
    }

    fn note(&mut self, text: String) {
        if self.notes.len() < MAX_NOTES && !self.notes.contains(&text) {
            self.notes.push(text);
        }
    }

    fn step_of(&self, task: TaskId) -> Option<usize> {
        let mut ready = self.steps.ready.iter();
        ready.find(|(_, it)| it.id == task).map(|(step, _)| *step)
    }

    fn find(&mut self, step: usize, result: &TaskResult, text: String, kind: FindingKind) {
        self.findings.push(Finding {
            step,
            node: result.node,
            name: result.name.clone(),
            text,
            kind,
        });
    }

    /// Takes in the reports, decides what it can, and ends the graph if no node can go on. `connected`
    /// counts all nodes, also those that take no tasks.
    pub(super) fn advance(&mut self, workers: &[Worker], connected: usize, now: Instant) {
        // Whether a stored result counts depends on the machines that can confirm it.
        self.votes.observe(workers);
        for report in std::mem::take(&mut self.reports) {
            match report {
                Report::Finished(stored, time) => {
                    self.delivered = (self.delivered.0 + 1, self.delivered.1 + time);
                    match self.judging {
                        Judging::Check => self.unchecked.push(stored),
                        Judging::Vote(_) => self.votes.record_result(stored.result, now),
                    }
                }
                Report::Failed {
                    task,
                    node,
                    name,
                    failure,
                } => self.record_failure(task, node, name, failure, now),
            }
        }
        if self.steps.outcome.is_none() && !self.steps.all.is_empty() {
            self.steps.outcome = self.decide().err();
        }
        let pending = self.pending();
        let is_usable = |worker: &&Worker| self.votes.exclusion_reason(worker).is_none();
        self.has_started |= workers.iter().filter(is_usable).count() >= self.votes.replicas();
        let tasks: Vec<PendingTask> = pending.iter().map(|(_, task)| *task).collect();
        match pending.first() {
            Some(&(step, _)) if !self.has_started || self.votes.is_stuck(&tasks, workers) => {
                self.wait_for_nodes(step, workers, connected, now);
            }
            _ => self.stuck_since = None,
        }
    }

    fn record_failure(
        &mut self,
        task: TaskId,
        node: NodeKeyId,
        name: String,
        mut failure: TaskFailure,
        now: Instant,
    ) {
        let Some(step) = self.step_of(task) else {
            return;
        };
        let mut sequel = "";
        if self.judging == Judging::Check {
            // One node's word must not end a job that another can finish.
            failure.cause = Cause::Node;
        } else if failure.cause != Cause::Node {
            self.access = None;
            self.has_source_failed = true;
        }
        if failure.cause == Cause::Source {
            sequel = "\nits link may have expired, so the task is repeated with a new one";
        }
        self.votes.record_failure(task, node, &failure, now);
        let text = format!(
            "failed when {}: {}",
            self.steps.all[step].label, failure.reason
        );
        self.note(format!(
            "node {} {text}{sequel}",
            describe_node(&name, node)
        ));
        if let Some(ready) = self.steps.ready.get_mut(&step) {
            ready.failed_nodes.insert(node);
            if self.judging == Judging::Check && ready.failed_nodes.len() >= MAX_FAILING_NODES {
                let reason = format!("{MAX_FAILING_NODES} nodes {text}");
                self.steps.outcome = Some(Outcome::Failed(reason));
            }
        }
        self.findings.push(Finding {
            step,
            node,
            name,
            text,
            kind: FindingKind::Failed,
        });
    }

    /// Returns a step's task, if all its inputs exist.
    fn task_of(&self, step: &Step) -> Option<ReadyTask> {
        let resolve = |input: &Input| match *input {
            Input::Blob(blob) => Some(blob),
            Input::Output { step, index } => Some(self.steps.outputs[step].as_ref()?[index]),
        };
        let task = Task {
            inputs: step.inputs.iter().map(resolve).collect::<Option<_>>()?,
            spec: step.spec.clone(),
            max_output_bytes: step.max_output_bytes,
        };
        Some(ReadyTask {
            id: task.id(),
            task,
            failed_nodes: BTreeSet::new(),
        })
    }

    /// Records the outputs on which enough nodes agree. The error is the graph's end.
    fn decide(&mut self) -> Result<(), Outcome> {
        for step in 0..self.steps.all.len() {
            if self.steps.outputs[step].is_some() {
                continue;
            }
            let ready = self.steps.ready.remove(&step);
            let Some(ready) = ready.or_else(|| self.task_of(&self.steps.all[step])) else {
                continue;
            };
            let label = self.steps.all[step].label.clone();
            match self.votes.judge(ready.id) {
                Verdict::Undecided => drop(self.steps.ready.insert(step, ready)),
                Verdict::Agreed {
                    outputs,
                    outvoted,
                    is_from_one_machine,
                } if outputs.len() == self.steps.all[step].output_count => {
                    if is_from_one_machine {
                        self.steps.single_machine_steps += 1;
                        self.note(SINGLE_MACHINE_NOTE.to_owned());
                    }
                    for result in outvoted {
                        self.outvoted.push(describe_node(&result.name, result.node));
                        // One machine may be the dishonest one.
                        let is_certain = self.votes.has_several_machines() && !is_from_one_machine;
                        self.blame(step, result, "other nodes outvoted it", is_certain);
                    }
                    let results = self.votes.results_of(ready.id).to_vec();
                    for result in results.iter().filter(|it| it.outputs == outputs) {
                        let kind = FindingKind::Accepted(outputs.first().copied());
                        self.find(step, result, label.clone(), kind);
                    }
                    self.steps.outputs[step] = Some(outputs);
                }
                Verdict::Agreed { .. } => {
                    return Err(Outcome::Failed(format!(
                        "{label} gave the wrong number of outputs; install this release on all nodes"
                    )));
                }
                Verdict::Refused(reason) => {
                    return Err(Outcome::Refused(format!("{label}: {reason}")));
                }
                Verdict::NoAgreement(nodes) => {
                    return Err(Outcome::Failed(format!(
                        "{label} gives different results on {}; check that all read the same \
                         checkpoint and run the same release, and register again under another name",
                        nodes.join(", ")
                    )));
                }
            }
        }
        if !self.steps.ready.is_empty() {
            return Ok(());
        }
        Err(Outcome::Done {
            outputs: self.steps.outputs.iter().flatten().cloned().collect(),
            single_machine_steps: self.steps.single_machine_steps,
        })
    }

    fn blame(&mut self, step: usize, result: TaskResult, evidence: &str, is_certain: bool) {
        let label = &self.steps.all[step].label;
        let text = format!("gave a wrong result when {label}: {evidence}");
        let consequence = match is_certain {
            true => "it is quarantined",
            false => "it gets no more tasks of this job",
        };
        self.note(format!(
            "node {} {text}, and {consequence}; check the machine, or remove it with `obelysk node evict`",
            describe_node(&result.name, result.node)
        ));
        self.find(
            step,
            &result.clone(),
            text,
            FindingKind::Wrong { result, is_certain },
        );
    }

    /// Returns a result that must be verified, with its step.
    pub(super) fn next_check(&self) -> Option<(usize, StoredResult)> {
        let with_step = |it: &StoredResult| Some((self.step_of(it.result.task)?, it.clone()));
        self.unchecked.iter().find_map(with_step)
    }

    /// Takes the verdict on that result, or `None` if its output is lost.
    pub(super) fn finish_check(
        &mut self,
        step: usize,
        stored: StoredResult,
        is_valid: Option<bool>,
        now: Instant,
    ) {
        self.unchecked.retain(|it| *it != stored);
        let task = stored.result.task;
        match is_valid {
            Some(true) => {
                self.votes.record_result(stored.result, now);
                self.votes.keep_one(task);
            }
            Some(false) => {
                self.votes.reject(&stored.result);
                // A node that does not check its own proof returns a false one if a team's key is false.
                let is_certain = stored.is_self_checked || self.owner == Owner::Administrator;
                self.blame(step, stored.result, "its proof does not verify", is_certain);
            }
            None => {}
        }
    }

    /// Returns the tasks that need a node, with their steps.
    fn pending(&self) -> Vec<(usize, PendingTask)> {
        let is_delivered = |id| self.unchecked.iter().any(|it| it.result.task == id);
        let ready = (self.steps.ready.iter()).filter(|_| self.steps.outcome.is_none());
        let describe = |(&step, ready): (&usize, &ReadyTask)| {
            let (id, segment) = (ready.id, self.steps.all[step].segment);
            (!is_delivered(id)).then_some((step, PendingTask { id, segment }))
        };
        ready.filter_map(describe).collect()
    }

    /// Chooses tasks for up to `max_count` idle nodes, and reports slow ones.
    pub(super) fn assign(
        &mut self,
        workers: &[Worker],
        max_count: usize,
        now: Instant,
    ) -> Vec<(NodeKeyId, Task)> {
        let (steps, pending): (Vec<_>, Vec<_>) = self.pending().into_iter().unzip();
        if pending.is_empty() || !self.has_started || self.access.is_none() {
            return Vec::new();
        }
        let assigned = self.votes.assign(&pending, workers, max_count, now);
        for worker in workers {
            if self.votes.is_overdue(worker.node, now)
                && let Some(step) = worker.running.and_then(|task| self.step_of(task))
            {
                let node = describe_node(&worker.name, worker.node);
                let label = &self.steps.all[step].label;
                self.note(format!(
                    "node {node} is slow {label}; the next free node will also run the task"
                ));
            }
        }
        let with_task =
            |(index, node): (usize, _)| (node, self.steps.ready[&steps[index]].task.clone());
        assigned.into_iter().map(with_task).collect()
    }

    /// Handles the case in which no node can run the next task: reports why, and fails after the timeout.
    fn wait_for_nodes(&mut self, step: usize, workers: &[Worker], connected: usize, now: Instant) {
        let waited = now.saturating_duration_since(*self.stuck_since.get_or_insert(now));
        if waited < REPORT_DELAY.min(self.timeout) {
            return;
        }
        let needed = if self.votes.replicas() == 1 {
            "one node"
        } else if self.votes.has_several_machines() {
            "two different nodes that agree, on different machines"
        } else {
            "two different nodes that agree"
        };
        let mut lines = vec![format!(
            "too few nodes for {}: each result needs {needed}; connected: {connected}",
            self.steps.all[step].label
        )];
        for worker in workers.iter().take(MAX_LISTED_NODES) {
            let task = self.steps.ready[&step].id;
            let reason = self.votes.exclusion_reason(worker);
            let reason = reason.or_else(|| self.votes.describe_response(worker, task));
            lines.push(format!(
                "  {} {}",
                describe_node(&worker.name, worker.node),
                reason.as_deref().unwrap_or("can take part")
            ));
        }
        if connected > workers.len() {
            lines.push(format!(
                "  {} without registration tasks: they were \
                 started with --model or --fetch-models 0",
                connected - workers.len()
            ));
        }
        let report = lines.join("\n");
        if waited < self.timeout {
            let seconds = self.timeout.as_secs();
            return self.note(format!("{report}\nwaiting up to {seconds} s for more"));
        }
        let trust_hint = match self.votes.replicas() {
            1 => "",
            _ => ", or pass --trust-nodes to accept each result from a single node",
        };
        self.steps.outcome = Some(Outcome::Failed(format!(
            "{report}\nadd nodes{trust_hint}; running this command again keeps the finished work"
        )));
    }
}

/// Returns the stored blobs that steps read.
pub(super) fn blob_inputs(steps: &[Step]) -> BTreeSet<Blob> {
    let blob = |input: &Input| match input {
        Input::Blob(blob) => Some(*blob),
        Input::Output { .. } => None,
    };
    steps
        .iter()
        .flat_map(|it| &it.inputs)
        .filter_map(blob)
        .collect()
}
