//! Simulates thousands of cluster runs against the pure scheduler in virtual time, with kills,
//! stalls, lies, failures, duplicates and late results. Some runs have a referee (the coordinator's
//! own prover, which settles disputes). All runs have the invariants of `group_rules`.
//!
//! Invariants of every run: the job ends, either with the same bytes as a fault-free run or with a
//! clear error; no item is accepted twice unless it was retracted in between; honest nodes are not
//! quarantined; and the job succeeds whenever there are few enough faults for the scheduler to
//! guarantee success.
//!
//! `OBELYSK_SIM_SEED=n` replays one run, and `OBELYSK_SIM_LIVES=n` sets the number of runs.

use std::collections::{BTreeMap, BTreeSet};

use crate::group_rules::{Cheater, Coverage, GroupRules};
use crate::toy::{MODEL, Toy, expected_proof, join_results, spec};
use obelysk_coordinator::core::{
    Effect, Input, JobEvent, JobId, Needs, NodeId, Policy, State, Work,
};
use obelysk_net::engine::{EngineError, WorkKind};
use obelysk_test_support::{SplitMix64, quick_or_long};
use obelysk_wire::BlobRef;

const POLICY: Policy = Policy {
    lease_ms: 1000,
    away_grace_ms: 500,
    wait_deadline_ms: 20_000,
    retry_pause_ms: 100,
};
/// Size of the toy's boundaries, in bytes.
const BOUNDARY_BYTES: usize = 64;
const TOY: Toy = Toy {
    size: BOUNDARY_BYTES,
};
const JOB: JobId = JobId([1; 32]);
/// Limit on a run's virtual time, far beyond what a healthy run needs.
const MAX_RUN_MS: u64 = 600_000;

/// Adds random events of a given probability to the generator.
pub trait Chance {
    /// Returns `true` with a probability of `p` percent.
    fn percent(&mut self, p: u64) -> bool;
}

impl Chance for SplitMix64 {
    fn percent(&mut self, p: u64) -> bool {
        self.below(100) < p
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Machine {
    is_up: bool,
    /// Percentage of its results that it corrupts.
    lie_percent: u64,
    cheater: Option<Cheater>,
    /// Whether the machine is exempt from random faults.
    immortal: bool,
}

impl Machine {
    const fn is_honest(self) -> bool {
        self.lie_percent == 0 && self.cheater.is_none()
    }
}

/// One simulated run of a single job.
struct Simulation {
    random: SplitMix64,
    state: State,
    rules: GroupRules,
    coverage: Coverage,
    now: u64,
    /// Counter that orders events scheduled for the same time.
    sequence: u64,
    events: BTreeMap<(u64, u64), Input>,
    blobs: BTreeMap<BlobRef, Vec<u8>>,
    machines: BTreeMap<NodeId, Machine>,
    accepted: BTreeSet<Work>,
    quarantined: BTreeSet<NodeId>,
    faults_left: u64,
    /// Event trace. It is recorded only when needed, because tracing every run is slow.
    log: Option<Vec<String>>,
    /// The job's proof or failure, once it has ended.
    outcome: Option<Result<Vec<u8>, String>>,
    /// The broken invariant, or the inconsistency that the scheduler's self-audit found.
    audit_error: Option<String>,
}

impl Simulation {
    fn new(seed: u64, traced: bool) -> Self {
        let mut random = SplitMix64::new(seed);
        let mut machines = BTreeMap::new();
        let nodes = 1 + random.below(5);
        let liars = random.below(nodes);
        for n in 0..nodes {
            let is_liar = n != 0 && n <= liars;
            let cheater = is_liar.then(|| Cheater::choose(&mut random)).flatten();
            let lie_percent = match cheater {
                _ if !is_liar => 0,
                // A cheat shows only in the assembled proof, so its node must rarely be caught before.
                Some(_) => random.below(10),
                None => 10 + random.below(91),
            };
            machines.insert(
                NodeId(n as u32 + 1),
                Machine {
                    is_up: true,
                    lie_percent,
                    cheater,
                    immortal: n == 0,
                },
            );
        }
        if random.percent(50) {
            machines.insert(
                NodeId::REFEREE,
                Machine {
                    is_up: true,
                    lie_percent: 0,
                    cheater: None,
                    immortal: true,
                },
            );
        }
        let faults_left = if random.percent(30) {
            0
        } else {
            random.below(10)
        };
        Self {
            random,
            state: State::new(POLICY),
            rules: GroupRules::default(),
            coverage: Coverage::default(),
            now: 0,
            sequence: 0,
            events: BTreeMap::new(),
            blobs: BTreeMap::new(),
            machines,
            accepted: BTreeSet::new(),
            quarantined: BTreeSet::new(),
            faults_left,
            log: traced.then(Vec::new),
            outcome: None,
            audit_error: None,
        }
    }

    fn record_trace(&mut self, text: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            log.push(text());
        }
    }

    /// Returns the last lines of the trace.
    fn trace_tail(&self) -> String {
        let log = self.log.as_deref().unwrap_or_default();
        log[log.len().saturating_sub(400)..].join("\n")
    }

    fn schedule_input(&mut self, delay: u64, input: Input) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), input);
    }

    fn put_blob(&mut self, bytes: Vec<u8>) -> BlobRef {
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

    fn join(&mut self, node: NodeId) {
        let models = BTreeSet::from([MODEL]);
        self.schedule_input(
            1,
            Input::NodeJoined {
                node,
                models,
                cores: 1 + node.0 % 3,
                held: BTreeSet::new(),
            },
        );
    }

    /// Runs until the job ends.
    fn run_job(&mut self, spec: &[u8], groups: u32) {
        for node in self.machines.keys().copied().collect::<Vec<_>>() {
            self.join(node);
        }
        let spec = self.put_blob(spec.to_vec());
        self.schedule_input(
            2,
            Input::JobSubmitted {
                job: JOB,
                model: MODEL,
                spec,
                groups,
            },
        );
        self.schedule_input(0, Input::Tick);
        while let (None, Some(((now, _), input))) = (&self.outcome, self.events.pop_first()) {
            self.now = now;
            let is_tick = input == Input::Tick;
            if !is_tick {
                self.record_trace(|| format!("{now} > {input:?}"));
            } else if now < MAX_RUN_MS {
                self.schedule_input(50, Input::Tick);
            }
            // Messages that a machine sent before dying still arrive. It sends nothing afterwards.
            let effects = match self
                .rules
                .apply(&mut self.state, now, input, &mut self.coverage)
            {
                Ok(effects) => effects,
                Err(error) => return self.audit_error = Some(error),
            };
            if is_audited(is_tick && effects.is_empty(), self.sequence)
                && let Err(error) = self.state.audit()
            {
                return self.audit_error = Some(error);
            }
            for effect in effects {
                self.record_trace(|| format!("{now}   < {effect:?}"));
                self.simulate_effect(effect);
            }
        }
    }

    fn simulate_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Assign {
                node,
                epoch,
                work,
                spec,
                needs,
                ..
            } => self.simulate_assignment(node, epoch, work, spec, needs),
            Effect::Check {
                job,
                work,
                epoch,
                spec,
                needs,
                output,
                ..
            } => {
                // `needs.against` is the blob that the result is compared with, such as the
                // group's output hidden state.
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
                let delay = self.random.below(20);
                self.schedule_input(
                    delay,
                    Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict,
                    },
                );
            }
            Effect::DeriveChallenge { job, spec, commits } => {
                let parts: Vec<Vec<u8>> = commits.iter().map(|b| self.load_blob(*b)).collect();
                let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
                let challenge = TOY.challenge(&self.load_blob(spec), &parts);
                let challenge_blob = self.put_blob(challenge.expect("accepted commits"));
                self.schedule_input(
                    5,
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
                let pieces: Vec<_> = pieces.iter().map(|b| self.load_blob(*b)).collect();
                let challenge = self.load_blob(challenge);
                let spec = self.load_blob(spec);
                let input = join_results(job, &spec, &pieces, &challenge, |bytes| {
                    self.put_blob(bytes)
                });
                self.schedule_input(5, input);
            }
            Effect::Quarantine { node, .. } => {
                self.quarantined.insert(node);
            }
            Effect::Publish { proof, .. } => {
                assert!(self.outcome.is_none(), "the job ended twice");
                self.outcome = Some(Ok(self.load_blob(proof)));
            }
            Effect::FailJob { failure, .. } => {
                assert!(self.outcome.is_none(), "the job ended twice");
                self.outcome = Some(Err(failure.to_string()));
            }
            Effect::Notify {
                event: JobEvent::Accepted { work, .. },
                ..
            } => {
                assert!(self.accepted.insert(work), "{work} accepted twice");
            }
            Effect::Notify {
                event: JobEvent::Redo { work, .. },
                ..
            } => {
                assert!(
                    self.accepted.remove(&work),
                    "{work} retracted without being accepted"
                );
            }
            Effect::Record(_)
            | Effect::Opened { .. }
            | Effect::Task { .. }
            | Effect::Resume { .. }
            | Effect::Forgotten { .. } => {}
            Effect::Notify { .. } | Effect::Ack { .. } | Effect::Revoke { .. } => {}
        }
    }

    /// Simulates a machine running an assignment. The result is usually correct, but may be a lie
    /// or be hit by a fault.
    fn simulate_assignment(
        &mut self,
        node: NodeId,
        epoch: u64,
        work: Work,
        spec: BlobRef,
        needs: Needs,
    ) {
        let machine = self.machines[&node];
        if !machine.is_up {
            return;
        }
        let duration = 10 + self.random.below(200);
        if !machine.immortal && self.faults_left > 0 && self.random.percent(15) {
            self.faults_left -= 1;
            match self.random.below(5) {
                0 => return self.die(node, duration),
                1 => {
                    // The machine stalls and delivers its result late.
                    let late_delay = POLICY.lease_ms + self.random.below(5000);
                    return self.send_result(node, epoch, work, spec, &needs, late_delay);
                }
                2 => {
                    let reason = "out of memory".to_owned();
                    return self.schedule_input(
                        duration,
                        Input::WorkFailed {
                            node,
                            epoch,
                            disagrees: false,
                            reason,
                        },
                    );
                }
                // The result is sent twice: here, and again below.
                3 => self.send_result(node, epoch, work, spec, &needs, duration + 30),
                _ => {
                    // The machine loses its connection and reconnects, still holding its lease.
                    self.schedule_input(duration / 2, Input::NodeAway { node });
                    let models = BTreeSet::from([MODEL]);
                    let held = BTreeSet::from([epoch]);
                    self.schedule_input(
                        duration,
                        Input::NodeJoined {
                            node,
                            models,
                            cores: 1,
                            held,
                        },
                    );
                }
            }
        }
        self.schedule_input(
            duration / 2,
            Input::Progress {
                node,
                epoch,
                permille: 500,
            },
        );
        self.send_result(node, epoch, work, spec, &needs, duration);
    }

    fn die(&mut self, node: NodeId, delay: u64) {
        self.schedule_input(delay, Input::NodeAway { node });
        if self.random.percent(50) {
            self.schedule_input(
                delay + 2000,
                Input::NodeJoined {
                    node,
                    models: BTreeSet::from([MODEL]),
                    cores: 1,
                    held: BTreeSet::new(),
                },
            );
        } else if let Some(machine) = self.machines.get_mut(&node) {
            machine.is_up = false;
        }
    }

    fn send_result(
        &mut self,
        node: NodeId,
        epoch: u64,
        work: Work,
        spec: BlobRef,
        needs: &Needs,
        delay: u64,
    ) {
        let inputs: Vec<Vec<u8>> = needs.inputs.iter().map(|b| self.load_blob(*b)).collect();
        let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).collect();
        let spec = self.load_blob(spec);
        let extra = self.load_blob(needs.extra);
        let machine = self.machines.get_mut(&node).expect("a known machine");
        let cheat = machine
            .cheater
            .as_mut()
            .and_then(|cheater| cheater.cheat_in(work));
        let honest_result = TOY
            .group_job(&spec)
            .compute(work.kind, work.group, &inputs, &extra, cheat);
        let is_lying = self.random.percent(self.machines[&node].lie_percent);
        let result = if is_lying {
            self.forge_result(work, honest_result, &inputs)
        } else {
            honest_result
        };
        let input = match result {
            Ok(blob) => Input::WorkDone {
                node,
                epoch,
                output: self.put_blob(blob),
                core_us: 1,
                peak_bytes: 1,
            },
            Err(e) => {
                let disagrees = matches!(e, EngineError::Disagrees(_));
                Input::WorkFailed {
                    node,
                    epoch,
                    disagrees,
                    reason: e.to_string(),
                }
            }
        };
        self.schedule_input(delay, input);
    }

    /// Returns a false result: a corrupted blob or an unfounded complaint.
    fn forge_result(
        &mut self,
        work: Work,
        honest_result: Result<Vec<u8>, EngineError>,
        inputs: &[&[u8]],
    ) -> Result<Vec<u8>, EngineError> {
        let mut blob = honest_result.unwrap_or_else(|_| vec![0; 64]);
        match (work.kind, self.random.below(4)) {
            // A wrong root with a correct boundary digest. Only the proof step exposes it.
            (WorkKind::Commit, 0) => blob[0] ^= 1,
            (WorkKind::Commit, 1) => {
                let after = inputs.last().map_or(&[][..], |b| b);
                blob.truncate(32);
                blob.extend_from_slice(&BlobRef::of(after).digest);
            }
            (_, 2) => return Err(EngineError::Disagrees("because".to_owned())),
            (_, 3) => {
                blob.pop();
            }
            _ => {
                let index = self.random.below(blob.len() as u64) as usize;
                blob[index] ^= 1 << self.random.below(8);
            }
        }
        Ok(blob)
    }
}

/// Returns whether to audit the scheduler after this input. An audit inspects the whole state, so
/// only one in 16 idle ticks is audited. An inconsistency that appears at an idle tick and
/// disappears before the next audit is missed.
pub const fn is_audited(idle: bool, sequence: u64) -> bool {
    !idle || sequence.is_multiple_of(16)
}

/// What a run that kept all invariants achieved.
struct Run {
    is_proved: bool,
    was_guaranteed: bool,
    coverage: Coverage,
}

/// Simulates a job. A failed run is repeated with tracing.
fn simulate_with_diagnostics(seed: u64) -> Result<Run, String> {
    let attempt = |traced| {
        std::panic::catch_unwind(|| simulate(seed, traced))
            .unwrap_or_else(|_| Err("panicked".to_owned()))
    };
    attempt(false).or_else(|untraced_error| {
        attempt(true).and(Err(format!(
            "{untraced_error}, but the run passed when repeated with tracing"
        )))
    })
}

fn simulate(seed: u64, traced: bool) -> Result<Run, String> {
    let mut shape_random = SplitMix64::new(!seed);
    let groups = 1 + shape_random.below(6) as u32;
    let spec = spec(groups, seed);
    let mut simulation = Simulation::new(seed, traced);
    let fault_free = simulation.faults_left == 0;
    let initial_machines = simulation.machines.clone();
    simulation.run_job(&spec, groups);
    let has_referee = initial_machines.contains_key(&NodeId::REFEREE);
    let liar_count = initial_machines
        .values()
        .filter(|machine| !machine.is_honest())
        .count();
    let honest_count = initial_machines
        .iter()
        .filter(|(node, machine)| **node != NodeId::REFEREE && machine.is_honest())
        .count();
    let with_context =
        |error: String| format!("{error}\n{initial_machines:?}\n{}", simulation.trace_tail());
    if let Some(audit_error) = &simulation.audit_error {
        return Err(with_context(audit_error.clone()));
    }
    // Without a referee, two liars can outvote one honest node. The proof is still safe, but the
    // honest node may be quarantined.
    if has_referee || liar_count <= 1 {
        let falsely_accused: Vec<_> = simulation
            .quarantined
            .iter()
            .filter(|node| initial_machines[node].is_honest())
            .collect();
        if !falsely_accused.is_empty() {
            return Err(with_context(format!(
                "honest {falsely_accused:?} quarantined"
            )));
        }
    }
    // With one honest node that never dies, and no faults other than lies, success is guaranteed if
    // there is a referee or at most one liar.
    let guaranteed =
        fault_free && (has_referee || liar_count == 0 || (liar_count == 1 && honest_count >= 1));
    let run = |is_proved| Run {
        is_proved,
        was_guaranteed: guaranteed,
        coverage: simulation.coverage,
    };
    match &simulation.outcome {
        None => Err(with_context("the job never ended".to_owned())),
        Some(Ok(proof)) if *proof == expected_proof(&spec, BOUNDARY_BYTES) => Ok(run(true)),
        Some(Ok(_)) => Err(with_context(
            "the proof differs from that of a fault-free run".to_owned(),
        )),
        Some(Err(failure)) if guaranteed => Err(with_context(format!(
            "the job failed although success was guaranteed: {failure}"
        ))),
        Some(Err(_)) => Ok(run(false)),
    }
}

#[test]
fn every_run_ends_with_the_same_proof_or_a_clear_error() {
    let env_number = |name: &str| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse::<u64>().ok())
    };
    let seeds = match env_number("OBELYSK_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("OBELYSK_SIM_LIVES").unwrap_or(quick_or_long(400, 12_000)),
    };
    let total = seeds.end - seeds.start;
    let mut proved = 0;
    let mut guaranteed = 0;
    let mut coverage = Coverage::default();
    for seed in seeds {
        let run = simulate_with_diagnostics(seed).unwrap_or_else(|error| {
            panic!("{error}\nrun {seed} failed; OBELYSK_SIM_SEED={seed} replays it")
        });
        proved += u64::from(run.is_proved);
        guaranteed += u64::from(run.was_guaranteed);
        coverage += run.coverage;
    }
    println!("{coverage:?}");
    assert!(
        total < 100 || coverage.contested_boundaries.min(coverage.rejected_pieces) * 50 > total,
        "too few runs need the rules of layer groups: {coverage:?}"
    );
    println!("{proved} of {total} runs were proved; success was guaranteed in {guaranteed}");
    assert!(
        total < 100 || proved * 10 >= total * 8,
        "only {proved} of {total} runs ended with a proof"
    );
}
