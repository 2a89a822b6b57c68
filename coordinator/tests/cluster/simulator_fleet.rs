//! Simulates mixed fleets against the scheduler in virtual time: machines of different speeds,
//! stalls, preemptions, races between first and second leases, and concurrent jobs. A second lease
//! gives a slow item to another node as well.
//!
//! Invariants of every run: all jobs end with the same bytes as a fault-free run; no item has more
//! than two live leases or is accepted twice; no node is quarantined, because no node lies.
//! They also have the invariants of `group_rules`.
//! `OBELYSK_SIM_SEED=n` replays one run.

use std::collections::{BTreeMap, BTreeSet};

use crate::group_rules::{Coverage, GroupRules};
use crate::simulator::is_audited;
use crate::toy::{MODEL, Toy, compute, expected_proof, join_results, spec};
use obelysk_coordinator::core::view::NodeStatus;
use obelysk_coordinator::core::{
    Effect, Input, JobEvent, JobId, Needs, NodeId, Policy, State, Work,
};
use obelysk_net::engine::WorkKind;
use obelysk_test_support::{SplitMix64, quick_or_long};
use obelysk_wire::BlobRef;

const POLICY: Policy = Policy {
    lease_ms: 60_000,
    away_grace_ms: 500,
    wait_deadline_ms: 200_000,
    retry_pause_ms: 100,
};
/// Size of the toy's boundaries, in bytes.
const BOUNDARY_BYTES: usize = 64;
const TOY: Toy = Toy {
    size: BOUNDARY_BYTES,
};
/// Duration of one item on a machine of speed 100, in milliseconds.
const ITEM_MS: u64 = 400;
/// Limit on a run's virtual time.
const MAX_RUN_MS: u64 = 8 * 3_600_000;
/// A run that lasts longer than this waits for timeouts of minutes, so its clock ticks less often.
const FINE_TICKS_UNTIL_MS: u64 = 300_000;

pub fn job(n: u8) -> JobId {
    JobId([n; 32])
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Machine {
    /// Speed as a percentage of the reference machine's.
    pub speed: u64,
    /// Memory that the machine reports to the scheduler, in bytes.
    pub memory: u64,
    /// Percentage of its items that take thirty times as long.
    pub stall_percent: u64,
    /// Percentage of its items during which it is preempted with notice. It rejoins later.
    pub preemption_percent: u64,
    /// Percentage of its items that fail.
    pub failure_percent: u64,
    /// The machine was never calibrated, so the scheduler assumes the reference speed.
    pub uncalibrated: bool,
    /// If set, the machine never finishes an item. It reports this progress in permille
    /// immediately, and then tiny increments that keep its lease alive.
    pub fake_progress: Option<u32>,
    /// Number of cores that it claims to have, if not one.
    pub claimed_cores: Option<u32>,
    /// Time to fetch the weights of a group that it has not worked on before. 0 means that it
    /// already has all weights.
    pub fetch_ms: u64,
}

pub const fn machine(speed: u64) -> Machine {
    Machine {
        speed,
        memory: 0,
        stall_percent: 0,
        preemption_percent: 0,
        failure_percent: 0,
        uncalibrated: false,
        fake_progress: None,
        claimed_cores: None,
        fetch_ms: 0,
    }
}

pub struct FleetSimulation {
    random: SplitMix64,
    state: State,
    rules: GroupRules,
    now: u64,
    sequence: u64,
    events: BTreeMap<(u64, u64), Input>,
    blobs: BTreeMap<BlobRef, Vec<u8>>,
    pub machines: BTreeMap<NodeId, Machine>,
    specs: BTreeMap<JobId, Vec<u8>>,
    accepted: BTreeSet<(JobId, Work)>,
    /// Live leases by epoch, the unique number of a lease.
    leases: BTreeMap<u64, (JobId, Work, NodeId)>,
    /// Every assignment so far, as (time, job, item, node).
    pub assignments: Vec<(u64, JobId, Work, NodeId)>,
    /// Number of leases granted for items that already had a lease.
    pub second_leases: usize,
    /// Groups that each machine has fetched.
    pub fetched_groups: BTreeSet<(NodeId, u32)>,
    /// The reason for each lease that the scheduler reported as lost.
    pub loss_reasons: Vec<String>,
    /// For each job that has ended, the time and its proof or failure.
    pub outcomes: BTreeMap<JobId, (u64, Result<Vec<u8>, String>)>,
    /// An item that crashes any node that runs it.
    pub lethal_item: Option<(JobId, Work)>,
    /// Current offset of the coordinator's clock.
    pub clock_offset_ms: u64,
    /// Upper bound for the random offsets that the clock jumps to. 0 disables jumps.
    pub max_clock_jump_ms: u64,
}

impl FleetSimulation {
    pub fn new(seed: u64, machines: &[Machine]) -> Self {
        let mut simulation = Self {
            random: SplitMix64::new(seed),
            state: State::new(POLICY),
            rules: GroupRules::default(),
            now: 0,
            sequence: 0,
            events: BTreeMap::new(),
            blobs: BTreeMap::new(),
            machines: BTreeMap::new(),
            specs: BTreeMap::new(),
            accepted: BTreeSet::new(),
            leases: BTreeMap::new(),
            assignments: Vec::new(),
            second_leases: 0,
            fetched_groups: BTreeSet::new(),
            loss_reasons: Vec::new(),
            outcomes: BTreeMap::new(),
            lethal_item: None,
            clock_offset_ms: 0,
            max_clock_jump_ms: 0,
        };
        for (i, machine) in machines.iter().enumerate() {
            let node = NodeId(i as u32 + 1);
            simulation.machines.insert(node, *machine);
            simulation.join(node, 0);
        }
        simulation.schedule_input(1, Input::Tick);
        simulation
    }

    fn schedule_input(&mut self, delay: u64, input: Input) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), input);
    }

    fn join(&mut self, node: NodeId, delay: u64) {
        let Machine {
            speed,
            memory,
            uncalibrated,
            claimed_cores,
            ..
        } = self.machines[&node];
        // The calibration's CPU time for each of the four kinds of work, in microseconds: 50 ms at
        // speed 100.
        let core_us = (!uncalibrated).then_some([5_000_000 / speed; 4]);
        self.schedule_input(
            delay,
            Input::NodeMeasured {
                node,
                core_us,
                memory_bytes: memory,
            },
        );
        let models = BTreeSet::from([MODEL]);
        self.schedule_input(
            delay,
            Input::NodeJoined {
                node,
                models,
                cores: claimed_cores.unwrap_or(1),
                held: BTreeSet::new(),
            },
        );
    }

    /// Submits a toy job. `peak_bytes` holds each group's estimated memory, or is empty.
    pub fn submit(&mut self, job: JobId, groups: u32, priority: u8, peak_bytes: Vec<u64>) {
        let seed = u64::from(job.0[0]);
        let bytes = spec(groups, seed);
        let blob = self.store_blob(bytes.clone());
        self.specs.insert(job, bytes);
        self.schedule_input(
            2,
            Input::JobSized {
                job,
                priority,
                peak_bytes,
            },
        );
        self.schedule_input(
            2,
            Input::JobSubmitted {
                job,
                model: MODEL,
                spec: blob,
                groups,
            },
        );
    }

    fn store_blob(&mut self, bytes: Vec<u8>) -> BlobRef {
        let blob = BlobRef::of(&bytes);
        self.blobs.insert(blob, bytes);
        blob
    }

    fn load_blob(&self, blob: BlobRef) -> Vec<u8> {
        if blob.length == 0 {
            Vec::new()
        } else {
            self.blobs[&blob].clone()
        }
    }

    fn load_all(&self, blobs: &[BlobRef]) -> Vec<Vec<u8>> {
        blobs.iter().map(|blob| self.load_blob(*blob)).collect()
    }

    /// Runs until all jobs have ended.
    pub fn run_to_end(&mut self) {
        while let Some(((now, _), input)) = self.events.pop_first() {
            if self.outcomes.len() == self.specs.len() || now > MAX_RUN_MS {
                break;
            }
            self.now = now;
            let is_tick = input == Input::Tick;
            if is_tick {
                let pause_ms = if now < FINE_TICKS_UNTIL_MS { 50 } else { 2000 };
                self.schedule_input(pause_ms, Input::Tick);
                if self.max_clock_jump_ms > 0 && self.random.below(20) == 0 {
                    self.clock_offset_ms = self.random.below(self.max_clock_jump_ms);
                }
            }
            let clock_ms = now + self.clock_offset_ms;
            let effects = self
                .rules
                .apply(&mut self.state, clock_ms, input, &mut Coverage::default())
                .unwrap_or_else(|error| panic!("at {now}: {error}"));
            if is_audited(is_tick && effects.is_empty(), self.sequence) {
                self.state
                    .audit()
                    .unwrap_or_else(|error| panic!("at {now}: {error}"));
            }
            effects
                .into_iter()
                .for_each(|effect| self.simulate_effect(effect));
        }
    }

    fn simulate_effect(&mut self, effect: Effect) {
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
                let others = self
                    .leases
                    .values()
                    .filter(|(lease_job, lease_work, _)| (*lease_job, *lease_work) == (job, work));
                let live_leases = others
                    .map(|(.., other)| assert_ne!(*other, node, "{work}: two leases on one node"))
                    .count();
                assert!(
                    live_leases < 2,
                    "{work} has {live_leases} leases and gets another"
                );
                self.second_leases += live_leases;
                self.leases.insert(epoch, (job, work, node));
                self.assignments.push((self.now, job, work, node));
                self.simulate_assignment(node, epoch, work, spec, &needs);
            }
            Effect::Ack { epoch, .. } => drop(self.leases.remove(&epoch)),
            Effect::Revoke { node, epoch } => {
                self.leases.remove(&epoch);
                if self.machines[&node].claimed_cores.is_some() {
                    // The node gives up the item, so that it is immediately ready for the next one.
                    self.schedule_input(
                        1,
                        Input::WorkFailed {
                            node,
                            epoch,
                            disagrees: false,
                            reason: "revoked".to_owned(),
                        },
                    );
                }
            }
            Effect::Check {
                job,
                work,
                epoch,
                spec,
                needs,
                output,
                ..
            } => {
                let reads_states = self.rules.reads_states(&self.state, job, work);
                let inputs: Vec<Vec<u8>> = needs
                    .inputs
                    .iter()
                    .chain(&needs.against)
                    .map(|b| {
                        if reads_states {
                            self.load_blob(*b)
                        } else {
                            b.digest.to_vec()
                        }
                    })
                    .collect();
                let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).collect();
                let [spec, extra, output] = [spec, needs.extra, output].map(|b| self.load_blob(b));
                let verdict = TOY.check(&spec, work.kind, work.group, &inputs, &extra, &output);
                self.schedule_input(
                    1,
                    Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict,
                    },
                );
            }
            Effect::DeriveChallenge { job, spec, commits } => {
                let parts = self.load_all(&commits);
                let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
                let challenge = TOY.challenge(&self.load_blob(spec), &parts);
                let challenge_blob = self.store_blob(challenge.expect("accepted commits"));
                self.schedule_input(
                    1,
                    Input::ChallengeDerived {
                        job,
                        commits,
                        result: Ok(challenge_blob),
                    },
                );
            }
            Effect::Finish {
                job,
                spec,
                challenge,
                pieces,
            } => {
                let pieces = self.load_all(&pieces);
                let [spec, challenge] = [spec, challenge].map(|b| self.load_blob(b));
                let input = join_results(job, &spec, &pieces, &challenge, |bytes| {
                    self.store_blob(bytes)
                });
                self.schedule_input(1, input);
            }
            Effect::Quarantine { node, reason } => {
                panic!("{node} was quarantined although no node lies: {reason}")
            }
            Effect::Publish { job, proof, .. } => {
                let end = (self.now, Ok(self.load_blob(proof)));
                assert!(
                    self.outcomes.insert(job, end).is_none(),
                    "the job ended twice"
                );
            }
            Effect::FailJob { job, failure } => {
                assert!(
                    self.outcomes
                        .insert(job, (self.now, Err(failure.to_string())))
                        .is_none(),
                    "the job ended twice"
                );
            }
            Effect::Notify {
                job,
                event: JobEvent::Accepted { work, .. },
            } => {
                assert!(self.accepted.insert((job, work)), "{work} accepted twice");
            }
            Effect::Notify {
                job,
                event: JobEvent::Redo { work, .. },
            } => {
                assert!(
                    self.accepted.remove(&(job, work)),
                    "{work} retracted without being accepted"
                );
            }
            Effect::Notify {
                job,
                event: JobEvent::Lost { work, node, reason },
            } => {
                self.leases.retain(|_, (lease_job, lease_work, n)| {
                    (*lease_job, *lease_work, *n) != (job, work, node)
                });
                self.loss_reasons.push(reason);
            }
            _ => {}
        }
    }

    /// Simulates a machine running an assignment, with the faults that it is configured for.
    fn simulate_assignment(
        &mut self,
        node: NodeId,
        epoch: u64,
        work: Work,
        spec: BlobRef,
        needs: &Needs,
    ) {
        let machine = self.machines[&node];
        if self
            .leases
            .get(&epoch)
            .is_some_and(|(job, ..)| self.lethal_item == Some((*job, work)))
        {
            return self.schedule_input(ITEM_MS / 2, Input::NodeAway { node });
        }
        if let Some(permille) = machine.fake_progress {
            return self.report_fake_progress(node, epoch, permille);
        }
        let start_delay = self.fetch(node, epoch, work.group);
        let mut duration = (ITEM_MS + self.random.below(ITEM_MS / 4)) * 100 / machine.speed;
        if self.random.below(100) < machine.failure_percent {
            let reason = "out of memory".to_owned();
            return self.schedule_input(
                start_delay + duration,
                Input::WorkFailed {
                    node,
                    epoch,
                    disagrees: false,
                    reason,
                },
            );
        }
        if self.random.below(100) < machine.preemption_percent {
            self.schedule_input(start_delay + duration / 2, Input::NodeDraining { node });
            self.schedule_input(
                start_delay + duration / 2,
                Input::WorkReturned { node, epoch },
            );
            self.schedule_input(start_delay + duration / 2 + 1, Input::NodeLeft { node });
            self.join(node, start_delay + duration / 2 + 5000);
            return;
        }
        if self.random.below(100) < machine.stall_percent {
            duration *= 30;
        }
        (1..10).for_each(|i| {
            self.schedule_input(
                start_delay + duration * i / 10,
                Input::Progress {
                    node,
                    epoch,
                    permille: i as u32 * 80,
                },
            )
        });
        let inputs = self.load_all(&needs.inputs);
        let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).collect();
        let spec = self.load_blob(spec);
        let extra = self.load_blob(needs.extra);
        let blob = compute(
            work.kind,
            &spec,
            work.group,
            &inputs,
            &extra,
            BOUNDARY_BYTES,
        )
        .expect("inputs are correct, because no node lies");
        let output = self.store_blob(blob);
        let core_us = duration * 1000;
        self.schedule_input(
            start_delay + duration,
            Input::WorkDone {
                node,
                epoch,
                output,
                core_us,
                peak_bytes: 1,
            },
        );
    }

    /// Fetches a group's weights if the node lacks them, reporting loading progress. Returns the
    /// time this takes.
    fn fetch(&mut self, node: NodeId, epoch: u64, group: u32) -> u64 {
        let duration = self.machines[&node].fetch_ms;
        if duration == 0 || !self.fetched_groups.insert((node, group)) {
            return 0;
        }
        // Report often enough to keep the lease alive.
        let steps = (2 * duration / POLICY.lease_ms).clamp(10, 1000);
        for i in 1..=steps {
            self.schedule_input(
                duration * i / steps,
                Input::Loading {
                    node,
                    epoch,
                    permille: (1000 * i / steps) as u32,
                },
            );
        }
        duration
    }

    /// Reports `permille` progress immediately, and then one permille more shortly before each
    /// lease expiry.
    fn report_fake_progress(&mut self, node: NodeId, epoch: u64, permille: u32) {
        for (i, permille) in (permille..=1000).enumerate() {
            self.schedule_input(
                1 + i as u64 * POLICY.lease_ms * 9 / 10,
                Input::Progress {
                    node,
                    epoch,
                    permille,
                },
            );
        }
    }

    /// Returns the number of nodes that the scheduler considers connected.
    pub fn connected_nodes(&self) -> usize {
        self.state
            .view()
            .nodes
            .iter()
            .filter(|node| node.standing == NodeStatus::Here)
            .count()
    }

    /// Asserts that the job produced the expected proof, and returns its completion time.
    pub fn proved_at(&self, job: JobId) -> u64 {
        let (at, end) = self.outcomes.get(&job).expect("the job ends");
        match end {
            Ok(proof) => assert!(
                *proof == expected_proof(&self.specs[&job], BOUNDARY_BYTES),
                "the proof differs from that of a fault-free run"
            ),
            Err(failure) => panic!("{job}: {failure}"),
        }
        *at
    }
}

/// Simulates one random fleet, and returns the number of second leases.
fn simulate(seed: u64) -> usize {
    let mut shape_random = SplitMix64::new(!seed);
    let fetch_ms = [0, 0, 1500, 30_000][SplitMix64::new(seed ^ 0x5e6).below(4) as usize];
    let mut machines: Vec<Machine> = (0..1 + shape_random.below(7))
        .map(|_| Machine {
            speed: [100, 100, 60, 25, 5][shape_random.below(5) as usize],
            stall_percent: shape_random.below(12),
            preemption_percent: shape_random.below(12),
            fetch_ms,
            ..Machine::default()
        })
        .collect();
    machines.push(machine(100));
    let mut simulation = FleetSimulation::new(seed, &machines);
    // After generation, each group's weights are on one node, and its items prefer to stay there.
    if seed.is_multiple_of(3) {
        let holders = (1..=machines.len() as u32).map(NodeId).cycle();
        simulation
            .state
            .place_model(MODEL, holders.take(8).collect());
    }
    let jobs = 1 + shape_random.below(3) as u8;
    for n in 1..=jobs {
        simulation.submit(
            job(n),
            1 + shape_random.below(8) as u32,
            shape_random.below(10) as u8,
            Vec::new(),
        );
    }
    simulation.run_to_end();
    for n in 1..=jobs {
        simulation.proved_at(job(n));
    }
    simulation.second_leases
}

#[test]
fn fleets_of_mixed_speeds_produce_the_same_proof() {
    let replay = std::env::var("OBELYSK_SIM_SEED")
        .ok()
        .and_then(|text| text.parse::<u64>().ok());
    let seeds = replay.map_or(0..quick_or_long(15, 400), |seed| seed..seed + 1);
    let mut second_leases = 0;
    for seed in seeds.clone() {
        let outcome = std::panic::catch_unwind(|| simulate(seed));
        second_leases +=
            outcome.unwrap_or_else(|_| panic!("run {seed} (replay with OBELYSK_SIM_SEED={seed})"));
    }
    println!("{second_leases} second leases");
    assert!(
        seeds.end - seeds.start < 100 || second_leases > 20,
        "only {second_leases} second leases: the race between leases is not exercised"
    );
}

#[test]
fn a_machine_twenty_times_as_slow_does_not_hold_a_job_up() {
    let run_fleet = |machines: &[Machine]| {
        let mut simulation = FleetSimulation::new(3, machines);
        simulation.submit(job(1), 12, 5, Vec::new());
        simulation.run_to_end();
        (simulation.proved_at(job(1)), simulation)
    };
    let (fast_ms, _) = run_fleet(&[machine(100); 3]);
    let (mixed_ms, simulation) = run_fleet(&[machine(5), machine(100), machine(100), machine(100)]);
    println!(
        "{fast_ms} ms with three machines, {mixed_ms} ms with one more that is twenty times as \
         slow"
    );
    assert!(
        mixed_ms * 10 <= fast_ms * 16,
        "{mixed_ms} ms against {fast_ms} ms"
    );
    assert!(
        simulation.loss_reasons.is_empty(),
        "{:?}",
        simulation.loss_reasons
    );
}

/// When an item takes thirty times as long as the others, an idle node runs it too, long before the
/// first lease would expire.
#[test]
fn a_straggler_gets_a_second_lease_and_the_loser_is_not_blamed() {
    let mut second_leases = 0;
    for seed in 0..20 {
        let stalling = Machine {
            stall_percent: 10,
            ..machine(100)
        };
        let mut simulation = FleetSimulation::new(seed, &[machine(100), machine(100), stalling]);
        simulation.submit(job(1), 10, 5, Vec::new());
        simulation.submit(job(2), 10, 5, Vec::new());
        simulation.run_to_end();
        simulation.proved_at(job(1));
        simulation.proved_at(job(2));
        assert!(
            simulation.loss_reasons.is_empty(),
            "run {seed}: {:?}",
            simulation.loss_reasons
        );
        second_leases += simulation.second_leases;
    }
    assert!(second_leases > 0);
}

/// The node that committed to a group still has its values. Any other would have to commit again.
#[test]
fn pieces_stay_on_the_node_that_committed_to_the_group() {
    for seed in 0..quick_or_long(20, 50) {
        let mut simulation = FleetSimulation::new(seed, &[machine(100); 3]);
        simulation.submit(job(1), 6, 5, Vec::new());
        simulation.run_to_end();
        simulation.proved_at(job(1));
        let nodes_for = |kind: WorkKind| -> BTreeSet<(u32, NodeId)> {
            let of_kind = simulation
                .assignments
                .iter()
                .filter(|(.., work, _)| work.kind == kind);
            of_kind
                .map(|(.., work, node)| (work.group, *node))
                .collect()
        };
        assert_eq!(
            nodes_for(WorkKind::Prove),
            nodes_for(WorkKind::Commit),
            "run {seed}"
        );
    }
}

#[test]
fn priorities_are_weighted_shares_and_no_job_starves() {
    let run_with_priorities = |priorities: [u8; 2]| {
        let mut simulation = FleetSimulation::new(6, &[machine(100); 4]);
        simulation.submit(job(1), 12, priorities[0], Vec::new());
        simulation.submit(job(2), 12, priorities[1], Vec::new());
        simulation.run_to_end();
        (
            simulation.proved_at(job(1)),
            simulation.proved_at(job(2)),
            simulation,
        )
    };
    let (first, second, _) = run_with_priorities([5, 5]);
    assert!(
        first.abs_diff(second) * 4 <= first.max(second),
        "jobs of equal priority should end together: {first} ms, {second} ms"
    );
    let (low_priority_ms, high_priority_ms, simulation) = run_with_priorities([0, 9]);
    assert!(
        high_priority_ms < low_priority_ms,
        "{high_priority_ms} ms with priority 9, {low_priority_ms} ms with 0"
    );
    let early_assignments = simulation
        .assignments
        .iter()
        .filter(|(at, id, ..)| *id == job(1) && *at < high_priority_ms)
        .count();
    assert!(
        early_assignments > 0,
        "the lower priority got nothing until the higher was done"
    );
}

#[test]
fn a_group_is_never_given_to_a_machine_without_the_memory() {
    let small = Machine {
        memory: 50,
        ..machine(100)
    };
    let mut simulation = FleetSimulation::new(
        7,
        &[
            small,
            small,
            Machine {
                memory: 500,
                ..machine(25)
            },
        ],
    );
    simulation.submit(job(1), 4, 5, vec![10, 10, 200, 10]);
    simulation.run_to_end();
    simulation.proved_at(job(1));
    let mut large_group_assignments = simulation
        .assignments
        .iter()
        .filter(|(.., work, _)| work.group == 2)
        .peekable();
    // The estimate applies even though the memory use observed so far is small.
    assert!(
        large_group_assignments.peek().is_some()
            && large_group_assignments.all(|(.., node)| *node == NodeId(3))
    );
    let mut too_small = FleetSimulation::new(
        7,
        &[Machine {
            memory: 50 << 20,
            ..small
        }],
    );
    too_small.submit(job(1), 2, 5, vec![10 << 20, 200 << 20]);
    too_small.run_to_end();
    let (_, end) = &too_small.outcomes[&job(1)];
    assert!(
        end.as_ref().is_err_and(|failure| failure
            .contains("forward/1 needs 200 MiB of memory, and the largest node has 50")),
        "{end:?}"
    );
    assert!(
        too_small
            .assignments
            .iter()
            .all(|(.., work, _)| work.group == 0)
    );
}

#[test]
fn a_machine_that_keeps_failing_is_suspended() {
    let failing_machine = Machine {
        failure_percent: 100,
        ..machine(100)
    };
    let mut simulation = FleetSimulation::new(9, &[failing_machine, machine(100)]);
    for n in 1..=4 {
        simulation.submit(job(n), 8, 5, Vec::new());
    }
    simulation.run_to_end();
    for n in 1..=4 {
        simulation.proved_at(job(n));
    }
    let tries = simulation
        .assignments
        .iter()
        .filter(|(.., node)| *node == NodeId(1))
        .count();
    let min_tries = obelysk_coordinator::core::MAX_FAULTS + 1;
    // The machine is suspended for 30 s, and then for twice as long each time.
    assert!(
        (min_tries..=3 * min_tries).contains(&tries),
        "{tries} attempts on a machine that always fails"
    );
}

#[test]
fn a_job_that_would_wait_a_day_is_refused_with_a_retry_time() {
    let mut simulation = FleetSimulation::new(11, &[machine(100)]);
    simulation.submit(job(1), 2, 5, Vec::new());
    simulation.run_to_end();
    simulation.proved_at(job(1));
    // At the measured 400 ms per item, a day is about 216,000 items.
    simulation.submit(job(2), 50_000, 5, Vec::new());
    let events: Vec<Input> = std::mem::take(&mut simulation.events)
        .into_values()
        .filter(|i| *i != Input::Tick)
        .collect();
    let now = simulation.now + 10;
    let effects: Vec<Effect> = events
        .into_iter()
        .flat_map(|input| simulation.state.apply(now, input))
        .collect();
    assert!(
        !effects.iter().any(|e| matches!(e, Effect::FailJob { .. })),
        "the first large job must be admitted"
    );
    let large_submission = Input::JobSubmitted {
        job: job(3),
        model: MODEL,
        spec: BlobRef::of(b"x"),
        groups: 60_000,
    };
    let refused = simulation.state.apply(now, large_submission);
    let [Effect::FailJob { failure, .. }] = refused.as_slice() else {
        panic!("{refused:?}")
    };
    assert!(failure.to_string().contains("submit again in"), "{failure}");
}
