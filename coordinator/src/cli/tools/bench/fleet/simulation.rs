//! Runs the real scheduler against simulated nodes and a simulated coordinator, in virtual time.
//!
//! Nodes start with the weights of their units. Blobs have their true lengths but no content, and a
//! node downloads those that the scheduler names as an item's inputs. An epoch is the unique number
//! of a lease.

use super::coordinator::{Coordinator, Flow, Task};
use super::costs::Costs;
use super::node::Node;
use super::plan::Plan;
use super::workload::Workload;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::tools::bench::coordinator_cost::CoordinatorCost;
use obelysk_coordinator::core::{
    Effect, Input, JobFailure, JobId, Needs, NodeId, Policy, State, Work,
};
use obelysk_net::engine::{Verdict, WorkKind};
use obelysk_wire::{BlobRef, PERMILLE};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

const MODEL_ID: [u8; 32] = [1; 32];
const POLICY: Policy = Policy {
    lease_ms: 60_000,
    away_grace_ms: 20_000,
    wait_deadline_ms: 600_000,
    retry_pause_ms: 1000,
};
/// The most jobs that `serve` has in flight by default. Further answers wait with it.
pub(crate) const MAX_JOBS_IN_FLIGHT: u32 = 64;
const TICK_MS: u64 = 1000;
const HEARTBEAT_MS: u64 = 10_000;
/// The messages of one lease, as `obelysk-bench cluster` measures them.
const LEASE_BYTES: u64 = 700;
/// A month of virtual time, after which a run counts as stuck.
const MAX_TIME_MS: u64 = 30 * 86_400_000;

/// The parameters of a simulation.
#[derive(Clone, Copy)]
pub(crate) struct Scenario<'a> {
    pub plan: &'a Plan<'a>,
    pub costs: Costs<'a>,
    /// Whether jobs begin with the activations that generation saved, instead of forward work
    /// items.
    pub saved_rows: bool,
    pub jobs: u32,
}

/// The measurements of a run.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct Outcome {
    /// Time from the first submission until the last verified proof reaches its client.
    pub seconds: f64,
    /// Fraction of total node time spent computing items for the first time (repeated work does not
    /// count).
    pub busy: f64,
    /// Like `busy`, without the time in which a GPU waits for its host.
    pub kernels_busy: f64,
    pub proof_bytes: u64,
    /// The mean cost of a job.
    pub coordinator: CoordinatorCost,
}

/// The reason why a run did not complete.
#[derive(Debug, thiserror::Error)]
enum SimulationError {
    #[error("the simulated jobs did not finish")]
    Stuck,
    #[error("a simulated job failed: {0}")]
    JobFailed(JobFailure),
}

enum Event {
    Input(Input),
    /// A job is admitted.
    Admitted(JobId),
    /// A node has computed a result of this size, which it now uploads.
    Computed {
        bytes: u64,
        done: Input,
    },
    /// A client has received its proof.
    Delivered,
}

struct Simulation<'a> {
    scenario: Scenario<'a>,
    workload: &'a Workload,
    /// The assigned node of each unit.
    placement: &'a [NodeId],
    state: State,
    /// The factor for all timers. An item takes as many times as long as its layers have passes, and
    /// would otherwise run out of progress reports.
    time_scale: u64,
    now_ms: u64,
    /// Number of events scheduled so far, which orders events that have the same time.
    event_count: u64,
    events: BTreeMap<(u64, u64), Event>,
    coordinator: Coordinator,
    nodes: BTreeMap<NodeId, Node>,
    /// The digests of the states that generation left on the nodes, and that the coordinator lacks.
    withheld_states: BTreeSet<[u8; 32]>,
    /// Work items that some node has started.
    started_items: BTreeSet<(JobId, Work)>,
    /// Core-seconds of work items, counting each item only once.
    useful_core_s: f64,
    submitted_jobs: u32,
    delivered_jobs: u32,
}

impl Scenario<'_> {
    /// Runs the scenario to completion, and fails if a job does or does not finish.
    pub(crate) fn run(self) -> Result<Outcome, Failure> {
        simulate(self).code(Code::Internal)
    }
}

fn simulate(scenario: Scenario<'_>) -> Result<Outcome, SimulationError> {
    let Scenario { plan, costs, .. } = scenario;
    let workload = costs.workload;
    let placement = plan.unit_nodes();
    let time_scale = workload.passes as u64;
    let policy = Policy {
        lease_ms: time_scale * POLICY.lease_ms,
        wait_deadline_ms: time_scale * POLICY.wait_deadline_ms,
        ..POLICY
    };
    let mut simulation = Simulation {
        scenario,
        workload,
        placement: &placement,
        state: State::new(policy),
        time_scale,
        now_ms: 0,
        event_count: 0,
        events: BTreeMap::new(),
        coordinator: Coordinator::new(plan.fleet.coordinator),
        nodes: BTreeMap::new(),
        withheld_states: BTreeSet::new(),
        started_items: BTreeSet::new(),
        useful_core_s: 0.0,
        submitted_jobs: 0,
        delivered_jobs: 0,
    };
    let mut gpus = plan.gpus();
    for node in (1..=plan.fleet.nodes()).map(NodeId) {
        *simulation.node(node) = Node::new(plan, &costs, gpus.next());
        simulation.apply(Input::NodeMeasured {
            node,
            // Every node reports the same calibration time, in core-microseconds, for each of the
            // four kinds of work. A memory size of 0 means unknown.
            core_us: Some([50_000; 4]),
            memory_bytes: 0,
        })?;
        simulation.apply(Input::NodeJoined {
            node,
            models: BTreeSet::from([MODEL_ID]),
            cores: costs.cores,
            held: BTreeSet::new(),
        })?;
    }
    for (&node, unit) in placement.iter().zip(0..) {
        simulation.node(node).weights.insert(unit);
    }
    simulation.state.place_model(MODEL_ID, placement.clone());
    (0..plan.job.args.in_flight.min(MAX_JOBS_IN_FLIGHT)).for_each(|_| simulation.submit());
    simulation.schedule_input(TICK_MS, Input::Tick);
    while simulation.delivered_jobs < scenario.jobs {
        simulation.advance()?;
    }
    let seconds = simulation.now_ms as f64 / 1e3;
    let busy = simulation.useful_core_s / (seconds * f64::from(plan.fleet.nodes() * costs.cores));
    Ok(Outcome {
        seconds,
        busy,
        kernels_busy: busy * costs.gpu.map_or(1.0, |gpu| gpu.kernel_share),
        proof_bytes: workload.proof_bytes,
        coordinator: simulation.coordinator.cost_per_job(scenario.jobs),
    })
}

/// Returns a stand-in for the blob of a job that has this name and length.
fn blob(job: JobId, name: &str, length: u64) -> BlobRef {
    match length {
        0 => BlobRef::of(&[]),
        _ => BlobRef {
            digest: blake3::keyed_hash(&job.0, name.as_bytes()).into(),
            length,
        },
    }
}

impl Simulation<'_> {
    fn schedule_event(&mut self, time_ms: u64, event: Event) {
        self.event_count += 1;
        self.events.insert((time_ms, self.event_count), event);
    }

    fn schedule_input(&mut self, time_ms: u64, input: Input) {
        self.schedule_event(time_ms, Event::Input(input));
    }

    /// Runs a task on the coordinator, and then gives its result to the scheduler.
    fn schedule_task(&mut self, task: Task, result: Input) {
        let end_ms = self.coordinator.run(self.now_ms, task);
        self.schedule_input(end_ms, result);
    }

    fn node(&mut self, node: NodeId) -> &mut Node {
        self.nodes.entry(node).or_default()
    }

    fn compute_ms(&self, core_s: f64) -> u64 {
        (core_s * 1e3 / f64::from(self.scenario.costs.cores)).ceil() as u64
    }

    /// Returns a work item's result, which is the same on every node.
    fn result(&self, job: JobId, work: Work) -> BlobRef {
        blob(job, &work.to_string(), self.workload.result_bytes(work))
    }

    /// Returns the state after each unit that generation has saved, with the node that has it.
    fn saved_states(&self, job: JobId) -> Vec<(NodeId, BlobRef)> {
        let placed = self.placement.iter().zip(0..);
        placed
            .filter(|_| self.scenario.saved_rows)
            .map(|(&node, unit)| (node, self.result(job, Work::new(WorkKind::Forward, unit))))
            .collect()
    }

    /// Uploads a saved state to the coordinator's store, and returns when it has arrived.
    fn upload_state(&mut self, state: BlobRef) -> u64 {
        self.coordinator.store(state.length);
        self.coordinator
            .transfer(self.now_ms, Flow::Receive, state.length)
    }

    /// Submits the next job, if one is left.
    fn submit(&mut self) {
        if self.submitted_jobs == self.scenario.jobs {
            return;
        }
        self.submitted_jobs += 1;
        let job = JobId(blake3::hash(&self.submitted_jobs.to_le_bytes()).into());
        let tasks = Task::admit(self.workload).into_iter();
        let admitted_ms = tasks
            .map(|task| self.coordinator.run(self.now_ms, task))
            .fold(0, u64::max);
        let consumers = &self.placement[1..];
        for ((producer, state), &consumer) in self.saved_states(job).into_iter().zip(consumers) {
            self.node(producer).receive(state);
            self.node(consumer).receive(state);
            self.withheld_states.insert(state.digest);
        }
        // The job's message, the request for the states and its answer follow each other.
        let messages_ms = 3 * self.scenario.plan.fleet.coordinator.latency_ms;
        self.schedule_event(admitted_ms + messages_ms, Event::Admitted(job));
    }

    /// Handles the next event.
    fn advance(&mut self) -> Result<(), SimulationError> {
        let next = self
            .events
            .pop_first()
            .filter(|((time_ms, _), _)| *time_ms < self.time_scale * MAX_TIME_MS);
        let ((time_ms, _), event) = next.ok_or(SimulationError::Stuck)?;
        self.now_ms = time_ms;
        match event {
            Event::Input(input) => {
                if input == Input::Tick {
                    self.schedule_input(time_ms + self.time_scale * TICK_MS, Input::Tick);
                }
                self.apply(input)?;
            }
            Event::Admitted(job) => {
                self.state
                    .offer_forward_results(job, self.saved_states(job));
                self.apply(Input::JobSubmitted {
                    job,
                    model: MODEL_ID,
                    spec: blob(job, "spec", self.workload.spec_bytes),
                    groups: self.workload.units.len() as u32,
                })?;
            }
            Event::Computed { bytes, done } => {
                let arrived_ms = self.coordinator.transfer(time_ms, Flow::Receive, bytes);
                if let Input::WorkDone { node, epoch, .. } = done {
                    self.schedule_heartbeats(time_ms + HEARTBEAT_MS..arrived_ms, |_| {
                        Input::Delivering { node, epoch }
                    });
                }
                self.schedule_input(arrived_ms, done);
            }
            Event::Delivered => {
                self.delivered_jobs += 1;
                self.submit();
            }
        }
        Ok(())
    }

    fn apply(&mut self, input: Input) -> Result<(), SimulationError> {
        for effect in self.state.apply(self.now_ms, input) {
            match effect {
                Effect::Assign {
                    node,
                    epoch,
                    job,
                    work,
                    spec,
                    needs,
                    ..
                } => {
                    let ready_ms = self.send_inputs(node, spec, &needs);
                    self.compute(node, epoch, job, work, ready_ms);
                }
                Effect::Check {
                    job,
                    work,
                    epoch,
                    output,
                    ..
                } => {
                    self.coordinator.store(output.length);
                    self.schedule_task(
                        Task::check(self.workload, work, output.length),
                        Input::CheckResult {
                            job,
                            work,
                            epoch,
                            verdict: Verdict::Accept,
                        },
                    );
                }
                Effect::DeriveChallenge { job, commits, .. } => {
                    let commit_bytes = commits.iter().map(|commit| commit.length).sum();
                    let result = Ok(blob(job, "challenge", self.workload.challenge_bytes));
                    self.schedule_task(
                        Task::challenge(commit_bytes),
                        Input::ChallengeDerived {
                            job,
                            commits,
                            result,
                        },
                    );
                }
                Effect::Finish { job, .. } => {
                    let result = Ok(blob(job, "proof", self.workload.proof_bytes));
                    self.schedule_task(
                        Task::assemble(self.workload),
                        Input::Finished { job, result },
                    );
                }
                Effect::Publish { job, proof, .. } => {
                    self.nodes.values_mut().for_each(|node| node.forget(job));
                    self.coordinator.store(proof.length);
                    let arrived_ms =
                        self.coordinator
                            .transfer(self.now_ms, Flow::Send, proof.length);
                    self.schedule_event(arrived_ms, Event::Delivered);
                }
                Effect::FailJob { failure, .. } => return Err(SimulationError::JobFailed(failure)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends a node a lease and the inputs that it lacks, and returns when they have arrived.
    fn send_inputs(&mut self, node: NodeId, spec: BlobRef, needs: &Needs) -> u64 {
        let mut bytes = LEASE_BYTES;
        let mut delay_ms = 0;
        for &input in needs.inputs.iter().chain([&spec, &needs.extra]) {
            if input.length > 0 && self.node(node).receive(input) {
                bytes += input.length;
                // The node requests one blob after the other.
                delay_ms += 2 * self.scenario.plan.fleet.coordinator.latency_ms;
                if self.withheld_states.remove(&input.digest) {
                    delay_ms += self.upload_state(input) - self.now_ms;
                }
            }
        }
        self.coordinator.transfer(self.now_ms, Flow::Send, bytes) + delay_ms
    }

    /// Simulates a node that loads any missing weights and computes an item, whose inputs it has at
    /// `ready_ms`. The node finishes the item even if it is revoked in the meantime.
    fn compute(&mut self, node: NodeId, epoch: u64, job: JobId, work: Work, ready_ms: u64) {
        let costs = self.scenario.costs;
        let mut core_s = costs.item(work);
        if self.started_items.insert((job, work)) {
            self.useful_core_s += core_s;
        }
        let mut begin_ms = ready_ms;
        if self.node(node).weights.insert(work.group) {
            let unit = self.workload.unit(work);
            let downloaded_ms =
                self.coordinator
                    .transfer(self.now_ms, Flow::SendWeights, unit.weight_bytes);
            begin_ms = ready_ms.max(downloaded_ms) + self.compute_ms(costs.load(unit));
            let loading = |permille| Input::Loading {
                node,
                epoch,
                permille,
            };
            self.schedule_heartbeats(ready_ms..begin_ms, loading);
            self.schedule_input(begin_ms, loading(PERMILLE));
        }
        core_s += self.node(node).start(&costs, job, work);
        let end_ms = begin_ms + self.compute_ms(core_s);
        self.schedule_heartbeats(begin_ms..end_ms, |permille| Input::Progress {
            node,
            epoch,
            permille,
        });
        let output = self.result(job, work);
        let done = Input::WorkDone {
            node,
            epoch,
            output,
            core_us: (core_s * 1e6) as u64,
            peak_bytes: 1,
        };
        self.schedule_event(
            end_ms,
            Event::Computed {
                bytes: output.length,
                done,
            },
        );
    }

    fn schedule_heartbeats(&mut self, span_ms: std::ops::Range<u64>, input: impl Fn(u32) -> Input) {
        let interval_ms = self.time_scale * HEARTBEAT_MS;
        for (time_ms, permille) in span_ms.step_by(interval_ms as usize).zip(1..PERMILLE) {
            self.schedule_input(time_ms, input(permille));
        }
    }
}
