//! Simulates jobs for a text that a stage with wrong weights generated, with random placements and
//! timings. The text cannot be proved, so each job must fail, and soon.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::{Verdict, WorkKind};
use obelysk_test_support::SplitMix64;
use obelysk_wire::BlobRef;

use crate::messages::{Effect, Input};
use crate::state::State;
use crate::types::{JobId, Needs, NodeId, Policy, Work};

const MODEL: [u8; 32] = [7; 32];
const GROUPS: u32 = 6;
const HEAD: u32 = GROUPS - 1;
const LIAR: NodeId = NodeId(1);
const NODES: [NodeId; 3] = [LIAR, NodeId(2), NodeId(3)];
const TICK_MS: u64 = 100;
/// Shorter than the wait of a dispute for a suspended node.
const JOB_LIMIT_MS: u64 = 120_000;

fn group_output(input: Option<&BlobRef>, is_false: bool) -> BlobRef {
    let digest = input.map_or([0; 32], |input| input.digest);
    BlobRef::of(&[&digest[..], &[u8::from(is_false)]].concat())
}

struct Simulation {
    state: State,
    random: SplitMix64,
    now_ms: u64,
    /// Inputs by the time at which they arrive.
    pending: BTreeMap<u64, Vec<Input>>,
    /// The stage of each group, and the output that it uploads.
    stages: Vec<(NodeId, BlobRef)>,
    /// Longest duration of an item that succeeds. Failures are quick.
    max_item_ms: u64,
    quarantined: Vec<NodeId>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut random = SplitMix64::new(seed);
        let mut order = NODES;
        order.rotate_left(random.below(3) as usize);
        let first_cut = 1 + random.below(4);
        let second_cut = first_cut + 1 + random.below(u64::from(HEAD) - first_cut);
        let mut stages: Vec<(NodeId, BlobRef)> = Vec::new();
        for group in 0..u64::from(GROUPS) {
            let node = order[usize::from(group >= first_cut) + usize::from(group >= second_cut)];
            let input = stages.last().map(|(_, output)| output);
            stages.push((node, group_output(input, node == LIAR)));
        }
        let mut state = State::new(Policy {
            lease_ms: 60_000,
            away_grace_ms: 14_000,
            wait_deadline_ms: 600_000,
            retry_pause_ms: 10,
        });
        for node in NODES {
            let joined = Input::NodeJoined {
                node,
                models: BTreeSet::from([MODEL]),
                cores: 1,
                held: BTreeSet::new(),
            };
            state.apply(0, joined);
        }
        state.place_model(MODEL, stages.iter().map(|(node, _)| *node).collect());
        Self {
            state,
            max_item_ms: 200 << random.below(6),
            random,
            now_ms: 0,
            pending: BTreeMap::new(),
            stages,
            quarantined: Vec::new(),
        }
    }

    fn send(&mut self, input: Input, max_delay_ms: u64) {
        let at = self.now_ms + 1 + self.random.below(max_delay_ms);
        self.pending.entry(at).or_default().push(input);
    }

    /// The liar fails every item. The others accept the text only where the head that generated it
    /// was honest and gets the same input again.
    fn run_item(&mut self, node: NodeId, epoch: u64, work: Work, needs: &Needs) {
        let input = needs.inputs.first();
        let is_text_right = self.stages[HEAD as usize].0 != LIAR
            && input == Some(&self.stages[HEAD as usize - 1].1);
        if node == LIAR || (work.group == HEAD && !is_text_right) {
            let failed = Input::WorkFailed {
                node,
                epoch,
                disagrees: false,
                reason: "it failed".to_owned(),
            };
            self.send(failed, 100);
        } else {
            let done = Input::WorkDone {
                node,
                epoch,
                output: group_output(input, false),
                core_us: 1000,
                peak_bytes: 1,
            };
            self.send(done, self.max_item_ms);
        }
    }

    /// Applies an input, and returns whether a job failed.
    fn apply(&mut self, input: Input) -> bool {
        let mut has_failed = false;
        for effect in self.state.apply(self.now_ms, input) {
            match effect {
                Effect::Assign {
                    node,
                    epoch,
                    work,
                    needs,
                    ..
                } => self.run_item(node, epoch, work, &needs),
                Effect::Check {
                    job,
                    work,
                    epoch,
                    needs,
                    output,
                    ..
                } => {
                    let verdict = if work.kind == WorkKind::Commit && needs.against != Some(output)
                    {
                        Verdict::Dispute("it differs".to_owned())
                    } else {
                        Verdict::Accept
                    };
                    let checked = Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict,
                    };
                    self.send(checked, 50);
                }
                Effect::Quarantine { node, .. } => self.quarantined.push(node),
                Effect::FailJob { .. } => has_failed = true,
                _ => {}
            }
        }
        has_failed
    }

    /// Keeps the honest nodes busy for `busy_ms` with items whose leases were revoked, as happens
    /// to the loser of a hedge or after a job has ended.
    fn occupy_honest_nodes(&mut self, busy_ms: u64) {
        let jobs = [101, 102, 103].map(|n| JobId([n; 32]));
        for (job, node) in jobs
            .into_iter()
            .zip(NODES)
            .filter(|(_, node)| *node != LIAR)
        {
            self.state.place_model(MODEL, vec![node; GROUPS as usize]);
            let submitted = Input::JobSubmitted {
                job,
                model: MODEL,
                spec: BlobRef::of(&job.0),
                groups: GROUPS,
            };
            for effect in self.state.apply(self.now_ms, submitted) {
                if let Effect::Assign { node, epoch, .. } = effect {
                    assert_ne!(node, LIAR);
                    let stopped = Input::WorkFailed {
                        node,
                        epoch,
                        disagrees: false,
                        reason: "cancelled".to_owned(),
                    };
                    self.pending.entry(busy_ms).or_default().push(stopped);
                }
            }
            self.apply(Input::Cancel { job });
        }
        assert_eq!(self.pending[&busy_ms].len(), 2);
        let holders = self.stages.iter().map(|(node, _)| *node).collect();
        self.state.place_model(MODEL, holders);
    }

    /// Proves the stages' text. Returns whether the job failed soon, and the liar alone was
    /// quarantined if it could be.
    fn exposes_the_liar(&mut self) -> bool {
        let job = JobId([0; 32]);
        self.state.offer_forward_results(job, self.stages.clone());
        // A wrong choice of token leaves no false activations to find.
        let layers = &self.stages[..HEAD as usize];
        let has_false_rows = layers.iter().any(|(node, _)| *node == LIAR);
        self.job_fails_soon(job) && self.quarantined == has_false_rows.then_some(LIAR).as_slice()
    }

    /// Submits a job, and returns whether it failed within the limit.
    fn job_fails_soon(&mut self, job: JobId) -> bool {
        self.apply(Input::JobSubmitted {
            job,
            model: MODEL,
            spec: BlobRef::of(&job.0),
            groups: GROUPS,
        });
        let deadline_ms = self.now_ms + JOB_LIMIT_MS;
        while self.now_ms < deadline_ms {
            let tick_at = self.now_ms + TICK_MS;
            let next = self.pending.first_entry();
            let (at, inputs) = next
                .filter(|entry| *entry.key() <= tick_at)
                .map_or((tick_at, vec![Input::Tick]), |entry| entry.remove_entry());
            self.now_ms = at;
            let failures = inputs.into_iter().filter(|input| self.apply(input.clone()));
            if failures.count() > 0 {
                return true;
            }
        }
        false
    }
}

#[test]
fn unprovable_jobs_fail_soon_and_count_against_no_honest_node() {
    for seed in 0..300 {
        let mut simulation = Simulation::new(seed);
        assert!(simulation.exposes_the_liar(), "seed {seed}");

        // `serve` tries five times.
        for attempt in 1..5 {
            let job = JobId([attempt; 32]);
            assert!(simulation.job_fails_soon(job), "seed {seed}");
        }
        assert_eq!(simulation.state.audit(), Ok(()), "seed {seed}");
        for node in NODES.into_iter().filter(|node| *node != LIAR) {
            let is_suspended = simulation.state.fleet.is_suspended(node, simulation.now_ms);
            assert!(!is_suspended, "seed {seed}: {node}");
        }
    }
}

#[test]
fn a_liar_cannot_use_up_an_items_attempts_while_the_other_nodes_are_occupied() {
    for seed in 0..100 {
        let mut simulation = Simulation::new(seed);
        simulation.occupy_honest_nodes(5000);
        assert!(simulation.exposes_the_liar(), "seed {seed}");
    }
}

#[test]
fn a_job_does_not_wait_for_ever_for_occupied_nodes() {
    let mut simulation = Simulation::new(0);
    simulation.occupy_honest_nodes(u64::MAX);
    let job = JobId([0; 32]);
    let stages = simulation.stages.clone();
    simulation.state.offer_forward_results(job, stages);
    assert!(simulation.job_fails_soon(job));
}
