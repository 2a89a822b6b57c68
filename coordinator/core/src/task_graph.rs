//! The part of a job that only compressing and registering have: its graph of steps, and their checks.
//!
//! A step has one item for each node that must agree on it. An item is *wanted* while its step lacks that
//! vote. Its result goes to the [`Votes`], so the same item is leased again if the nodes disagree.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::WorkKind;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::task_jobs::{Input, Outcome, Step};
use obelysk_net::service::tasks::{Blob, Task, TaskId, TaskResult};

use crate::limits::{MAX_REPLICAS, MAX_STEPS};
use crate::task_messages::{TaskCheck, TaskEffect, TaskProgress, TaskSettings};
use crate::types::{NodeId, Work};
use crate::votes::{Tally, Votes};

/// The note for the first task that no second machine confirms.
const SINGLE_MACHINE_NOTE: &str = "only one machine can take part, so two of its nodes compute \
                                   each result. That exposes a faulty GPU, but not a dishonest \
                                   machine; to check that too, join a second machine";
/// The time that a task is expected to take, on one core, until one of its job has finished.
const DEFAULT_TASK_MS: u64 = 30_000;

/// Returns the index of an item's step.
pub(super) const fn step_of(work: Work) -> usize {
    work.group as usize / MAX_REPLICAS
}

/// Returns the items of a step, on which `replicas` nodes must agree.
pub(super) fn items_of(step: usize, replicas: usize) -> impl Iterator<Item = Work> {
    (0..replicas).map(move |vote| Work::new(WorkKind::Task, (step * MAX_REPLICAS + vote) as u32))
}

/// A step whose inputs exist, and whose outputs are not decided.
#[derive(Debug, Clone)]
pub(super) struct OpenStep {
    pub(super) task: Task,
    pub(super) id: TaskId,
    pub(super) is_being_verified: bool,
}

/// The current steps of a job. A registration has several such graphs in turn.
#[derive(Debug, Clone, Default)]
pub(super) struct Steps {
    pub(super) all: Vec<Step>,
    /// The outputs of the decided steps, by index.
    pub(super) outputs: BTreeMap<usize, Vec<Blob>>,
    pub(super) open: BTreeMap<usize, OpenStep>,
    pub(super) wanted: BTreeSet<Work>,
    single_machine_steps: usize,
    /// Set until the graph's end is reported.
    pub(super) is_running: bool,
}

/// The times of a job's finished tasks. They are too unlike those of any other job to be shared.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TaskTimes {
    count: u64,
    total_ms: u64,
    total_cost_us: u64,
    pub(super) longest_ms: u64,
}

impl TaskTimes {
    pub(super) fn add(&mut self, wall_ms: u64, cost_us: u64) {
        self.count += 1;
        self.total_ms = self.total_ms.saturating_add(wall_ms);
        self.total_cost_us = self.total_cost_us.saturating_add(cost_us);
        self.longest_ms = self.longest_ms.max(wall_ms);
    }

    pub(super) fn mean_ms(self) -> u64 {
        self.total_ms
            .checked_div(self.count)
            .unwrap_or(DEFAULT_TASK_MS)
    }

    /// Returns the mean cost in reference core-microseconds.
    pub(super) fn mean_cost_us(self) -> u64 {
        self.total_cost_us
            .checked_div(self.count)
            .unwrap_or(DEFAULT_TASK_MS * 1000)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Graph {
    /// The number under which the job was last opened.
    pub(super) opening: u64,
    pub(super) settings: TaskSettings,
    pub(super) steps: Steps,
    pub(super) votes: Votes,
    /// The number of each node that has given a result.
    pub(super) authors: BTreeMap<NodeKeyId, NodeId>,
    /// Whether the nodes can be given the data with which they read the checkpoint.
    pub(super) has_access: bool,
    /// Whether enough usable nodes have been seen. No task starts until then.
    pub(super) has_started: bool,
    /// The segments whose tensors each machine has probably cached.
    pub(super) cached_segments: BTreeMap<NodeKeyId, BTreeSet<usize>>,
    /// The time since which each node has been unable to read the checkpoint.
    pub(super) source_failing_since_ms: BTreeMap<NodeId, u64>,
    pub(super) times: TaskTimes,
    /// The last reports of the progress, and of the nodes that are missing.
    pub(super) reported_progress: Option<TaskProgress>,
    pub(super) reported_wait: String,
}

impl Graph {
    pub(super) fn new(opening: u64, settings: TaskSettings) -> Self {
        let replicas = match settings.check {
            TaskCheck::Vote(replicas) => replicas.clamp(1, MAX_REPLICAS),
            TaskCheck::Verify => 1,
        };
        let mut votes = Votes::new(replicas, settings.needs);
        votes.has_several_machines = settings.has_several_machines;
        Self {
            opening,
            settings,
            steps: Steps::default(),
            votes,
            authors: BTreeMap::new(),
            has_access: settings.check == TaskCheck::Verify,
            has_started: replicas == 1,
            cached_segments: BTreeMap::new(),
            source_failing_since_ms: BTreeMap::new(),
            times: TaskTimes::default(),
            reported_progress: None,
            reported_wait: String::new(),
        }
    }

    pub(super) fn is_verified(&self) -> bool {
        self.settings.check == TaskCheck::Verify
    }

    /// Replaces the steps. Returns `false` if there are too many, or one reads an output that no earlier step has.
    pub(super) fn set_steps(&mut self, steps: Vec<Step>) -> bool {
        let has_inputs = |(own, it): (usize, &Step)| {
            it.inputs.iter().all(|input| match *input {
                Input::Blob(_) => true,
                Input::Output { step, index } => step < own && index < steps[step].output_count,
            })
        };
        let is_valid = steps.len() <= MAX_STEPS && steps.iter().enumerate().all(has_inputs);
        self.steps = Steps {
            all: if is_valid { steps } else { Vec::new() },
            is_running: true,
            ..Steps::default()
        };
        is_valid
    }

    pub(super) fn items(&self) -> impl Iterator<Item = Work> {
        (0..self.steps.all.len()).flat_map(|step| items_of(step, self.votes.replicas))
    }

    pub(super) fn open_step(&self, work: Work) -> Option<&OpenStep> {
        self.steps.open.get(&step_of(work))
    }

    /// Describes an item's step: "quantising layer 3".
    pub(super) fn label(&self, work: Work) -> &str {
        self.steps
            .all
            .get(step_of(work))
            .map_or("", |step| &step.label)
    }

    pub(super) fn add_result(&mut self, author: NodeId, result: TaskResult) {
        self.authors.insert(result.node, author);
        self.votes.insert(result);
    }

    /// Returns a step's task, if all its inputs exist.
    fn open(&self, step: usize) -> Option<OpenStep> {
        let resolve = |input: &Input| match *input {
            Input::Blob(blob) => Some(blob),
            Input::Output { step, index } => self.steps.outputs.get(&step)?.get(index).copied(),
        };
        let step = &self.steps.all[step];
        let task = Task {
            inputs: step.inputs.iter().map(resolve).collect::<Option<_>>()?,
            spec: step.spec.clone(),
            max_output_bytes: step.max_output_bytes,
        };
        Some(OpenStep {
            id: task.id(),
            task,
            is_being_verified: false,
        })
    }

    /// Checks the results of every step whose inputs exist, and ends the graph if that decides it.
    pub(super) fn decide(&mut self, effects: &mut Vec<TaskEffect>) {
        if !self.steps.is_running {
            return;
        }
        // A step reads only earlier ones, so one pass is enough.
        for step in 0..self.steps.all.len() {
            if self.steps.outputs.contains_key(&step) {
                continue;
            }
            let Some(mut open) = self.steps.open.remove(&step).or_else(|| self.open(step)) else {
                continue;
            };
            if !self.is_verified() {
                if let Err(outcome) = self.count_votes(step, open.id, effects) {
                    return self.end(outcome, effects);
                }
            } else if !open.is_being_verified
                && let Some(result) = self.votes.results_of(open.id).first().cloned()
            {
                open.is_being_verified = true;
                effects.push(TaskEffect::Verify { step, result });
            }
            if !self.steps.outputs.contains_key(&step) {
                self.steps.open.insert(step, open);
            }
        }
        if self.steps.open.is_empty() {
            let outcome = Outcome::Done {
                outputs: self.steps.outputs.values().cloned().collect(),
                single_machine_steps: self.steps.single_machine_steps,
            };
            self.end(outcome, effects);
        }
    }

    /// Decides a step if enough nodes agree on its task. The error is the graph's end.
    fn count_votes(
        &mut self,
        step: usize,
        task: TaskId,
        effects: &mut Vec<TaskEffect>,
    ) -> Result<(), Outcome> {
        let label = &self.steps.all[step].label;
        match self.votes.tally(task) {
            Tally::Undecided => Ok(()),
            Tally::Agreed {
                outputs,
                is_from_one_machine,
            } if outputs.len() == self.steps.all[step].output_count => {
                if is_from_one_machine {
                    if self.steps.single_machine_steps == 0 {
                        effects.push(TaskEffect::Note(SINGLE_MACHINE_NOTE.to_owned()));
                    }
                    self.steps.single_machine_steps += 1;
                }
                // A single machine may be the dishonest one.
                let is_certain = self.votes.has_several_machines && !is_from_one_machine;
                for result in self.votes.results_of(task).to_vec() {
                    effects.push(match result.outputs == outputs {
                        true => self.accept(step, result),
                        false => self.reject(step, result, "other nodes outvoted it", is_certain),
                    });
                }
                Ok(())
            }
            Tally::Agreed { .. } => Err(Outcome::Failed(format!(
                "{label} gave the wrong number of outputs; install this release on all nodes"
            ))),
            Tally::Refused(reason) => Err(Outcome::Refused(format!("{label}: {reason}"))),
            Tally::NoAgreement(nodes) => Err(Outcome::Failed(format!(
                "{label} gives different results on {}; check that all read the same \
                 checkpoint and run the same release, and register again under another name",
                nodes.join(", ")
            ))),
        }
    }

    /// Takes the verdict on a result that was being verified, or `None` if its output is lost.
    pub(super) fn take_verdict(
        &mut self,
        step: usize,
        result: TaskResult,
        is_valid: Option<bool>,
    ) -> Option<TaskEffect> {
        let open = self
            .steps
            .open
            .get_mut(&step)
            .filter(|open| open.id == result.task)?;
        open.is_being_verified = false;
        match is_valid {
            Some(true) if result.outputs.len() == self.steps.all[step].output_count => {
                Some(self.accept(step, result))
            }
            // A node verifies its own proof, so not even a client's false key makes it return a false one.
            Some(_) => Some(self.reject(step, result, "its proof does not verify", true)),
            None => {
                self.votes.remove(&result);
                None
            }
        }
    }

    fn accept(&mut self, step: usize, result: TaskResult) -> TaskEffect {
        self.steps.open.remove(&step);
        self.steps.outputs.insert(step, result.outputs.clone());
        let text = self.steps.all[step].label.clone();
        TaskEffect::Accepted { step, result, text }
    }

    fn reject(
        &mut self,
        step: usize,
        result: TaskResult,
        evidence: &str,
        is_certain: bool,
    ) -> TaskEffect {
        self.votes.remove(&result);
        self.votes.wrong_nodes.insert(result.node);
        let label = &self.steps.all[step].label;
        let text = format!("gave a wrong result when {label}: {evidence}");
        TaskEffect::Rejected {
            step,
            result,
            text,
            is_certain,
        }
    }

    pub(super) fn end(&mut self, outcome: Outcome, effects: &mut Vec<TaskEffect>) {
        self.steps.open.clear();
        if std::mem::take(&mut self.steps.is_running) {
            effects.push(TaskEffect::Ended(outcome));
        }
    }

    /// Chooses an item for each missing vote, and returns the items whose state has changed.
    pub(super) fn choose_wanted(&mut self, is_leased: impl Fn(Work) -> bool) -> Vec<Work> {
        let mut wanted = BTreeSet::new();
        for (step, open) in &self.steps.open {
            let mut items: Vec<Work> = items_of(*step, self.votes.replicas).collect();
            // An item that is running stays, and so does one that is waiting for its next attempt.
            items.sort_by_key(|work| (!is_leased(*work), !self.steps.wanted.contains(work)));
            let missing = match open.is_being_verified {
                true => 0,
                false => self.votes.missing_votes(open.id),
            };
            wanted.extend(items.into_iter().take(missing));
        }
        let previous = std::mem::replace(&mut self.steps.wanted, wanted);
        previous
            .symmetric_difference(&self.steps.wanted)
            .copied()
            .collect()
    }
}
