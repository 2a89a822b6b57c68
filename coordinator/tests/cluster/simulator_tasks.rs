//! Simulates jobs that compress or register against the pure scheduler and its ledger, in virtual time: with
//! nodes that lie, fail, hang, restart or lose their stream, and with leaders that stop between two entries.
//!
//! Invariants of every run: the scheduler passes its audit; a node has one task at a time; a job ends, and with
//! the right outputs unless it fails; no honest node is blamed; and a job succeeds if nothing but one liar is wrong.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_coordinator::core::ledger::{Entry, Ledger, Roster};
use obelysk_coordinator::core::{
    Effect, Input, JobId, NodeId, Policy, RunChange, State, TaskCheck, TaskEffect, TaskInput,
    TaskOffer, TaskRecord, TaskRequest, TaskSettings,
};
use obelysk_coordinator_consensus::Machine as _;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::task_jobs::{self, Outcome, Spent, Step, TaskNeeds};
use obelysk_net::service::tasks::{
    Blob, Cause, Resources, Task, TaskFailure, TaskId, TaskResult, Worker,
};
use obelysk_test_support::{SplitMix64, quick_or_long};
use obelysk_wire::BlobRef;

use crate::simulator::{Chance as _, is_audited};

const POLICY: Policy = Policy {
    lease_ms: 1000,
    away_grace_ms: 500,
    wait_deadline_ms: 20_000,
    retry_pause_ms: 100,
};
/// Limit on a run's virtual time, far beyond what a healthy run needs.
const MAX_RUN_MS: u64 = 600_000;
/// The memory of every machine. Half of it is for tasks.
const MEMORY_BYTES: u64 = 1 << 30;
const JOB: JobId = JobId([1; 32]);

/// Returns the only output of a task.
fn compute(task: TaskId) -> Vec<Blob> {
    vec![BlobRef::of(&task.0).into()]
}

fn step(job: JobId, index: usize, parents: &[usize]) -> Step {
    let output = |step: &usize| task_jobs::Input::Output {
        step: *step,
        index: 0,
    };
    Step {
        label: format!("doing step {index}"),
        spec: format!("{job} {index}"),
        inputs: parents.iter().map(output).collect(),
        output_count: 1,
        max_output_bytes: 32,
        segment: Some(index % 3),
    }
}

fn expected_outputs(steps: &[Step]) -> Vec<Vec<Blob>> {
    let mut outputs: Vec<Vec<Blob>> = Vec::new();
    for step in steps {
        let resolve = |input: &task_jobs::Input| match *input {
            task_jobs::Input::Blob(blob) => blob,
            task_jobs::Input::Output { step, index } => outputs[step][index],
        };
        let task = Task {
            spec: step.spec.clone(),
            inputs: step.inputs.iter().map(resolve).collect(),
            max_output_bytes: 32,
        };
        outputs.push(compute(task.id()));
    }
    outputs
}

const fn settings(check: TaskCheck) -> TaskSettings {
    TaskSettings {
        check,
        needs: TaskNeeds {
            memory_bytes: 1,
            disk_bytes: 1,
        },
        timeout_ms: POLICY.wait_deadline_ms,
        has_several_machines: false,
    }
}

struct Job {
    settings: TaskSettings,
    steps: Vec<Step>,
    /// The owner's id and weight.
    owner: (u8, u32),
    outcome: Option<Outcome>,
}

struct Node {
    worker: Worker,
    lie_percent: u64,
    hangs: bool,
    /// The epoch of its task.
    running: Option<u64>,
}

/// A task that was sent.
struct Start {
    at_ms: u64,
    job: JobId,
    node: NodeKeyId,
    task: TaskId,
}

struct Simulation {
    random: SplitMix64,
    state: State,
    ledger: Ledger,
    roster: Roster,
    term: u64,
    now: u64,
    /// Counter that orders events of the same time, and numbers streams.
    sequence: u64,
    events: BTreeMap<(u64, u64), Input>,
    nodes: BTreeMap<NodeKeyId, Node>,
    jobs: BTreeMap<JobId, Job>,
    faults_left: u64,
    restarts_left: u64,
    starts: Vec<Start>,
    blamed: BTreeSet<NodeKeyId>,
}

impl Simulation {
    /// Creates a cluster of honest nodes. `machines` has the first node of each one's machine.
    fn new(seed: u64, machines: &[u8]) -> Self {
        let node = |(number, first): (u8, &u8)| {
            let resources = Resources {
                memory_bytes: MEMORY_BYTES,
                disk_bytes: MEMORY_BYTES,
                holds: None,
                first_node: (*first != number).then_some(Id([*first; 32])),
            };
            let worker = Worker {
                node: Id([number; 32]),
                name: format!("n{number}"),
                resources,
            };
            (
                worker.node,
                Node {
                    worker,
                    lie_percent: 0,
                    hangs: false,
                    running: None,
                },
            )
        };
        Self {
            random: SplitMix64::new(seed),
            state: State::new(POLICY),
            ledger: Ledger::default(),
            roster: Roster::from_ledger(&Ledger::default()),
            term: 0,
            now: 0,
            sequence: 0,
            events: BTreeMap::new(),
            nodes: (1..).zip(machines).map(node).collect(),
            jobs: BTreeMap::new(),
            faults_left: 0,
            restarts_left: 0,
            starts: Vec::new(),
            blamed: BTreeSet::new(),
        }
    }

    fn node(&mut self, number: u8) -> &mut Node {
        self.nodes.get_mut(&Id([number; 32])).unwrap()
    }

    fn submit(&mut self, job: JobId, settings: TaskSettings, steps: Vec<Step>, owner: (u8, u32)) {
        let change = RunChange::Opened {
            name: job.to_string(),
            source: String::new(),
            files: Vec::new(),
        };
        self.ledger.apply(
            0,
            &Entry::Run {
                job,
                change,
                unix_s: 0,
            }
            .encode(),
        );
        self.jobs.insert(
            job,
            Job {
                settings,
                steps,
                owner,
                outcome: None,
            },
        );
    }

    /// Submits a job whose steps are independent.
    fn submit_flat(&mut self, job: JobId, settings: TaskSettings, steps: usize, owner: (u8, u32)) {
        let steps = (0..steps).map(|index| step(job, index, &[])).collect();
        self.submit(job, settings, steps, owner);
    }

    fn later(&mut self, delay: u64, input: Input) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), input);
    }

    fn request(&mut self, delay: u64, job: JobId, request: TaskRequest) {
        let opening = self.term;
        self.later(
            delay,
            Input::Task(TaskInput::Request {
                job,
                opening,
                request,
            }),
        );
    }

    fn open_stream(&mut self, delay: u64, key: NodeKeyId) {
        let node = self.roster.get_or_insert(key).unwrap();
        let worker = self.nodes[&key].worker.clone();
        let offer = Some(TaskOffer {
            worker,
            stream: self.sequence,
        });
        self.later(delay, Input::Task(TaskInput::Offer { node, offer }));
    }

    fn join(&mut self, delay: u64, key: NodeKeyId) {
        let node = self.roster.get_or_insert(key).unwrap();
        self.later(
            delay,
            Input::NodeJoined {
                node,
                models: BTreeSet::new(),
                cores: 1,
                held: BTreeSet::new(),
            },
        );
        self.open_stream(delay, key);
    }

    /// Starts a leader from a snapshot of the ledger. The nodes reconnect, and each job is opened again.
    fn start_leader(&mut self) {
        let snapshot = self.ledger.snapshot();
        self.ledger.restore(&snapshot).unwrap();
        self.term += 1;
        self.roster = Roster::from_ledger(&self.ledger);
        self.state = State::restore(POLICY, &self.ledger, &self.roster, self.term);
        self.events.clear();
        self.later(0, Input::Tick);
        for key in Vec::from_iter(self.nodes.keys().copied()) {
            self.node(key.0[0]).running = None;
            self.join(1, key);
        }
        let open = self.jobs.iter().filter(|(_, job)| job.outcome.is_none());
        for id in Vec::from_iter(open.map(|(id, _)| *id)) {
            let results = (self.ledger.runs()[&id].results.values())
                .map(|it| {
                    (
                        self.roster.get_or_insert(it.result.node).unwrap(),
                        it.result.clone(),
                    )
                })
                .collect();
            let settings = self.jobs[&id].settings;
            self.request(2, id, TaskRequest::Open { settings, results });
            self.request(2, id, TaskRequest::SetSteps(self.jobs[&id].steps.clone()));
            self.request(2, id, TaskRequest::AccessRenewed);
        }
    }

    fn run_to_end(&mut self) {
        self.start_leader();
        while self.jobs.values().any(|job| job.outcome.is_none()) {
            let ((now, _), input) = self.events.pop_first().unwrap();
            self.now = now;
            assert!(now < MAX_RUN_MS, "a job never ended");
            match &input {
                Input::Tick => self.later(50, Input::Tick),
                Input::Task(TaskInput::Done { node, .. } | TaskInput::Failed { node, .. }) => {
                    self.node(self.roster.key(*node).unwrap().0[0]).running = None;
                }
                Input::Task(TaskInput::Request { job, .. }) => {
                    let (owner, weight) = self.jobs[job].owner;
                    self.state.set_job_owner(*job, [owner; 32], weight);
                }
                _ => {}
            }
            let is_tick = input == Input::Tick;
            let effects = self.state.apply(now, input);
            if is_audited(is_tick && effects.is_empty(), self.sequence) {
                self.state.audit().unwrap();
            }
            for effect in effects {
                if matches!(effect, Effect::Record(_))
                    && self.restarts_left > 0
                    && self.random.percent(10)
                {
                    self.restarts_left -= 1;
                    self.start_leader();
                    break;
                }
                self.execute(effect);
            }
        }
    }

    fn execute(&mut self, effect: Effect) {
        let (job, effect) = match effect {
            Effect::Record(fact) => {
                let entry = Entry::from_fact(&fact, &self.roster, 0).unwrap();
                return self.ledger.apply(0, &entry.encode());
            }
            Effect::Task { job, effect, .. } => (job, effect),
            _ => return,
        };
        match effect {
            TaskEffect::Run {
                node, epoch, task, ..
            } => self.run_task(job, node, epoch, task.id()),
            TaskEffect::Verify { step, result } => {
                let is_valid = Some(result.outputs == compute(result.task));
                self.request(
                    5,
                    job,
                    TaskRequest::Verified {
                        step,
                        result,
                        is_valid,
                    },
                );
            }
            TaskEffect::AccessLost => self.request(100, job, TaskRequest::AccessRenewed),
            TaskEffect::Rejected { result, .. } => {
                assert_ne!(
                    result.outputs,
                    compute(result.task),
                    "a right result is blamed"
                );
                self.blamed.insert(result.node);
            }
            TaskEffect::Ended(outcome) => {
                let earlier = self.jobs.get_mut(&job).unwrap().outcome.replace(outcome);
                assert_eq!(earlier, None, "the job ended twice");
                self.request(10, job, TaskRequest::Close);
            }
            _ => {}
        }
    }

    /// Simulates a node that runs a task. The result is usually right, but may be a lie or be hit by a fault.
    fn run_task(&mut self, job: JobId, node: NodeId, epoch: u64, task: TaskId) {
        let key = self.roster.key(node).unwrap();
        assert_eq!(
            self.node(key.0[0]).running.replace(epoch),
            None,
            "{node} is busy"
        );
        assert!(self.ledger.quarantined().all(|(other, _)| other != key));
        self.starts.push(Start {
            at_ms: self.now,
            job,
            node: key,
            task,
        });
        let mut duration = 100 + self.random.below(20);
        if self.nodes[&key].hangs {
            // It also tries to end the lease with a message that is meant for proofs.
            return self.later(duration, Input::WorkReturned { node, epoch });
        }
        if self.faults_left > 0 && self.random.percent(15) {
            self.faults_left -= 1;
            let fail = |cause| {
                let failure = TaskFailure::new(cause, "it is broken");
                Input::Task(TaskInput::Failed {
                    node,
                    epoch,
                    failure,
                })
            };
            match self.random.below(6) {
                0 => return self.later(duration, fail(Cause::Node)),
                1 => return self.later(duration, fail(Cause::Source)),
                2 => duration += self.random.below(20 * POLICY.lease_ms),
                fault => return self.lose_task(node, key, duration, fault),
            }
        }
        let is_lie = self.random.percent(self.nodes[&key].lie_percent);
        let worker = &self.nodes[&key].worker;
        let result = TaskResult {
            task,
            node: key,
            name: worker.name.clone(),
            outputs: compute(if is_lie { key } else { task }),
            first_node: worker.resources.first_node,
        };
        let spent = Spent {
            cpu_us: duration * 1000,
            gpu_us: 0,
        };
        let record = TaskRecord { result, spent };
        self.later(
            duration,
            Input::Task(TaskInput::Done {
                node,
                epoch,
                job,
                record,
            }),
        );
    }

    /// Ends a node's stream (3), its connection (4) or its process (5). It returns, early or late.
    fn lose_task(&mut self, node: NodeId, key: NodeKeyId, delay: u64, fault: u64) {
        self.node(key.0[0]).running = None;
        self.later(delay, Input::Task(TaskInput::Offer { node, offer: None }));
        let return_delay = delay + self.random.below(2 * POLICY.lease_ms);
        if fault == 3 {
            return self.open_stream(return_delay, key);
        }
        self.later(delay, Input::NodeAway { node });
        if fault == 5 {
            self.later(return_delay, Input::NodeRestarted { node });
        }
        self.join(return_delay, key);
    }

    /// Returns whether a job has succeeded, and checks its outputs if so.
    fn has_succeeded(&self, job: JobId) -> bool {
        let job = &self.jobs[&job];
        let Some(Outcome::Done { outputs, .. }) = &job.outcome else {
            return false;
        };
        assert_eq!(*outputs, expected_outputs(&job.steps));
        true
    }

    fn failure(&self) -> &str {
        match &self.jobs[&JOB].outcome {
            Some(Outcome::Failed(reason)) => reason,
            outcome => panic!("{outcome:?}"),
        }
    }
}

/// Simulates a registration beside a compression, with at most one liar.
fn simulate(seed: u64) -> Simulation {
    let mut random = SplitMix64::new(!seed);
    let machines = [&[1, 2, 3][..], &[1, 1, 1], &[1, 1, 3, 4], &[1, 2, 2, 4, 4]][seed as usize % 4];
    let mut simulation = Simulation::new(seed, machines);
    let liar = 1 + random.below(machines.len() as u64) as u8;
    simulation.node(liar).lie_percent = random.below(3) * 40;
    simulation.faults_left = random.below(2) * random.below(10);
    simulation.restarts_left = random.below(4);
    let is_guaranteed = simulation.faults_left == 0;
    for (owner, check) in [(1, TaskCheck::Vote(2)), (2, TaskCheck::Verify)] {
        let job = JobId([owner; 32]);
        let count = 1 + random.below(8) as usize;
        let steps = (0..count).map(|index| {
            let parents: Vec<usize> = (0..index).filter(|_| random.percent(30)).collect();
            step(job, index, &parents)
        });
        simulation.submit(job, settings(check), steps.collect(), (owner, 1));
    }
    simulation.run_to_end();
    for (id, job) in &simulation.jobs {
        assert!(
            simulation.has_succeeded(*id) || !is_guaranteed,
            "{:?}",
            job.outcome
        );
    }
    assert!(
        simulation
            .ledger
            .quarantined()
            .all(|(node, _)| node.0[0] == liar)
    );
    simulation
}

#[test]
fn every_graph_ends_with_the_right_outputs_or_a_clear_error() {
    let total = quick_or_long(200, 6000);
    let [mut succeeded, mut blamed, mut restarted] = [0; 3];
    for seed in 0..total {
        let run = std::panic::catch_unwind(|| simulate(seed))
            .unwrap_or_else(|_| panic!("run {seed} failed"));
        succeeded += u64::from(run.jobs.keys().all(|job| run.has_succeeded(*job)));
        blamed += u64::from(!run.blamed.is_empty());
        restarted += u64::from(run.term > 1);
    }
    assert!(succeeded * 10 >= total * 9, "{succeeded} of {total}");
    assert!(blamed.min(restarted) * 4 >= total, "{blamed}, {restarted}");
}

#[test]
fn a_new_leader_repeats_only_the_tasks_that_were_running() {
    for seed in 0..20 {
        let mut simulation = Simulation::new(seed, &[1, 2]);
        simulation.restarts_left = 3;
        simulation.submit_flat(JOB, settings(TaskCheck::Vote(2)), 20, (1, 1));
        simulation.run_to_end();
        assert!(simulation.has_succeeded(JOB));
        assert!(simulation.starts.len() as u64 <= 2 * 20 + 2 * (simulation.term - 1));
        assert_eq!(simulation.ledger.runs()[&JOB].results.len(), 2 * 20);
    }
}

#[test]
fn owners_share_the_nodes_by_their_weights() {
    let mut simulation = Simulation::new(0, &[1, 2, 3]);
    simulation.submit_flat(JOB, settings(TaskCheck::Verify), 90, (1, 3));
    simulation.submit_flat(JobId([2; 32]), settings(TaskCheck::Verify), 90, (2, 1));
    simulation.run_to_end();
    let heavier = simulation.starts[..100]
        .iter()
        .filter(|it| it.job == JOB)
        .count();
    assert!((68..=82).contains(&heavier), "{heavier} of 100");
}

#[test]
fn a_task_that_hangs_is_given_to_another_node_too() {
    let mut simulation = Simulation::new(0, &[1, 2]);
    simulation.node(1).hangs = true;
    simulation.submit_flat(JOB, settings(TaskCheck::Vote(1)), 2, (1, 1));
    simulation.run_to_end();
    assert!(simulation.has_succeeded(JOB));
    assert_eq!(simulation.starts.len(), 3);
    assert!(simulation.starts[2].at_ms > 10 * POLICY.lease_ms);
}

#[test]
fn a_task_that_hangs_does_not_fill_its_machine_for_ever() {
    let mut simulation = Simulation::new(0, &[1, 1, 3]);
    simulation.node(1).hangs = true;
    let mut settings = settings(TaskCheck::Vote(2));
    settings.needs.memory_bytes = MEMORY_BYTES / 2;
    simulation.submit_flat(JOB, settings, 4, (1, 1));
    simulation.run_to_end();
    assert!(simulation.has_succeeded(JOB));
    assert!(simulation.starts.iter().any(|it| it.node == Id([1; 32])));
}

#[test]
fn a_machine_runs_only_the_tasks_that_fit_it_together() {
    let mut simulation = Simulation::new(0, &[1; 8]);
    let mut settings = settings(TaskCheck::Vote(2));
    settings.needs.memory_bytes = MEMORY_BYTES / 2 / 3;
    simulation.submit_flat(JOB, settings, 8, (1, 1));
    simulation.run_to_end();
    assert!(simulation.has_succeeded(JOB));
    assert_eq!(
        simulation.starts.iter().filter(|it| it.at_ms < 100).count(),
        3
    );
}

#[test]
fn a_node_that_has_begun_a_task_gets_it_back() {
    let mut simulation = Simulation::new(0, &[1, 2, 3]);
    let spec = step(JOB, 0, &[]).spec;
    let task = Task {
        spec,
        inputs: Vec::new(),
        max_output_bytes: 32,
    }
    .id();
    simulation.node(3).worker.resources.holds = Some(task);
    simulation.submit_flat(JOB, settings(TaskCheck::Verify), 3, (1, 1));
    simulation.run_to_end();
    let start = simulation.starts.iter().find(|it| it.task == task);
    assert_eq!(start.unwrap().node, Id([3; 32]));
}

#[test]
fn no_task_starts_without_enough_nodes_and_the_failure_says_what_each_lacks() {
    let mut simulation = Simulation::new(0, &[1, 2, 3]);
    simulation.node(1).worker.resources.memory_bytes = 1 << 20;
    simulation.node(2).worker.resources.disk_bytes = 1 << 20;
    let mut settings = settings(TaskCheck::Vote(2));
    settings.needs = TaskNeeds {
        memory_bytes: 1 << 28,
        disk_bytes: 1 << 28,
    };
    simulation.submit_flat(JOB, settings, 1, (1, 1));
    simulation.run_to_end();
    assert!(simulation.starts.is_empty());
    for phrase in [
        "of memory",
        "of free disk",
        "can take part",
        "--trust-nodes",
    ] {
        assert!(
            simulation.failure().contains(phrase),
            "{}",
            simulation.failure()
        );
    }
}
