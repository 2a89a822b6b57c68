//! Simulates chains of links on nodes that retain states, lose them, or lie about the parent's rows.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::links::{LinkStates, is_state_missing, state_missing};
use obelysk_net::engine::{Verdict, WorkKind};
use obelysk_test_support::SplitMix64;
use obelysk_wire::BlobRef;

use super::MAX_JOBS_AT_HOLDER;
use crate::messages::{Effect, Input};
use crate::state::State;
use crate::state_holders::MAX_IDLE_MS;
use crate::types::{JobId, Needs, NodeId, Policy, Work};

const MODEL: [u8; 32] = [7; 32];
const GROUPS: u32 = 4;
const TICK_MS: u64 = 500;
const JOB_LIMIT_MS: u64 = 3_000_000;

/// Returns the link that continues one text to another.
fn link(parent: Option<u8>, own: u8, restores: bool) -> LinkStates {
    LinkStates {
        parent: parent.map(|text| [text; 32]),
        own: [own; 32],
        restores,
    }
}

/// Returns the hidden state after a group, which is false if its input was.
fn hidden_state(group: u32, is_false: bool) -> BlobRef {
    BlobRef::of(&[group as u8, u8::from(is_false)])
}

struct Cluster {
    state: State,
    random: SplitMix64,
    now_ms: u64,
    /// Inputs by the time at which they arrive.
    pending: BTreeMap<u64, Vec<Input>>,
    links: BTreeMap<JobId, LinkStates>,
    /// The states that the nodes really have, by node, text and group.
    retained: BTreeSet<(NodeId, [u8; 32], u32)>,
    /// The node that changes the hidden states of the parent's rows, and confirms that in its commits.
    liar: Option<NodeId>,
    has_lied: bool,
    /// The number of commits of the first group that fail for no reason.
    early_failures: u32,
    is_checkpoint_false: bool,
    /// The longest time that an item takes. Its node reports progress meanwhile.
    max_item_ms: u64,
    quarantined: Vec<NodeId>,
    outcomes: BTreeMap<JobId, Result<(), String>>,
}

impl Cluster {
    fn new(nodes: u32, seed: u64) -> Self {
        let mut cluster = Self {
            state: State::new(Policy {
                lease_ms: 60_000,
                away_grace_ms: 14_000,
                wait_deadline_ms: 600_000,
                retry_pause_ms: 10,
            }),
            random: SplitMix64::new(seed),
            now_ms: 0,
            pending: BTreeMap::new(),
            links: BTreeMap::new(),
            retained: BTreeSet::new(),
            liar: None,
            has_lied: false,
            early_failures: 0,
            is_checkpoint_false: false,
            max_item_ms: 5000,
            quarantined: Vec::new(),
            outcomes: BTreeMap::new(),
        };
        (1..=nodes).for_each(|node| cluster.join(NodeId(node), 0));
        cluster
    }

    fn join(&mut self, node: NodeId, memory_bytes: u64) {
        let cores = 1 + self.random.below(8) as u32;
        self.join_with_cores(node, memory_bytes, cores);
    }

    fn join_with_cores(&mut self, node: NodeId, memory_bytes: u64, cores: u32) {
        self.apply(Input::NodeMeasured {
            node,
            core_us: None,
            memory_bytes,
        });
        self.apply(Input::NodeJoined {
            node,
            models: BTreeSet::from([MODEL]),
            cores,
            held: BTreeSet::new(),
        });
    }

    fn send(&mut self, input: Input, max_delay_ms: u64) {
        let at = self.now_ms + 1 + self.random.below(max_delay_ms);
        self.pending.entry(at).or_default().push(input);
    }

    /// Returns what a node computes for an item, or why it fails.
    fn compute(
        &mut self,
        node: NodeId,
        link: LinkStates,
        work: Work,
        needs: &Needs,
    ) -> Result<BlobRef, String> {
        let group = work.group;
        let has_state = |text| self.retained.contains(&(node, text, group));
        if !link.required().is_none_or(has_state) {
            return Err(state_missing().to_string());
        }
        let is_input_false = group > 0 && needs.inputs[0] == hidden_state(group - 1, true);
        let lies = self.liar == Some(node) && link.restores && group + 1 < GROUPS;
        if work.kind == WorkKind::Commit {
            if group == 0 && self.early_failures > 0 {
                self.early_failures -= 1;
                return Err("it failed".to_owned());
            }
            if is_input_false || (self.is_checkpoint_false && group == 1) {
                return Err("the parent has another state".to_owned());
            }
            let texts = link.parent.into_iter().chain([link.own]);
            self.retained.extend(texts.map(|text| (node, text, group)));
        }
        self.has_lied |= lies;
        Ok(hidden_state(group, is_input_false || lies))
    }

    fn apply(&mut self, input: Input) {
        for effect in self.state.apply(self.now_ms, input) {
            match effect {
                Effect::Assign {
                    node,
                    epoch,
                    job,
                    work,
                    needs,
                    ..
                } => {
                    let report = match self.compute(node, self.links[&job], work, &needs) {
                        Ok(output) => Input::WorkDone {
                            node,
                            epoch,
                            output,
                            core_us: 1000,
                            peak_bytes: 1,
                        },
                        Err(reason) => Input::WorkFailed {
                            node,
                            epoch,
                            disagrees: false,
                            reason,
                        },
                    };
                    for permille in 1..=self.max_item_ms / 10_000 {
                        let progress = Input::Progress {
                            node,
                            epoch,
                            permille: permille as u32,
                        };
                        let at = self.now_ms + 10_000 * permille;
                        self.pending.entry(at).or_default().push(progress);
                    }
                    self.send(report, self.max_item_ms);
                }
                Effect::Check {
                    job,
                    work,
                    epoch,
                    needs,
                    output,
                    ..
                } => {
                    let verdict = match work.kind {
                        WorkKind::Commit if needs.against != Some(output) => {
                            Verdict::Dispute("it differs".to_owned())
                        }
                        _ => Verdict::Accept,
                    };
                    let checked = Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict,
                    };
                    self.send(checked, 50);
                }
                Effect::DeriveChallenge { job, commits, .. } => {
                    let derived = Input::ChallengeDerived {
                        job,
                        commits,
                        result: Ok(BlobRef::of(b"challenge")),
                    };
                    self.send(derived, 50);
                }
                Effect::Finish { job, .. } => {
                    let result = Ok(BlobRef::of(b"proof"));
                    self.send(Input::Finished { job, result }, 50);
                }
                Effect::Quarantine { node, .. } => self.quarantined.push(node),
                Effect::Publish { job, .. } => {
                    self.outcomes.insert(job, Ok(()));
                }
                Effect::FailJob { job, failure } => {
                    self.outcomes.insert(job, Err(failure.to_string()));
                }
                _ => {}
            }
        }
    }

    fn submit(&mut self, link: LinkStates) -> JobId {
        let job = JobId([self.links.len() as u8; 32]);
        self.links.insert(job, link);
        self.state.mark_link(job, link);
        self.apply(Input::JobSubmitted {
            job,
            model: MODEL,
            spec: BlobRef::of(&job.0),
            groups: GROUPS,
        });
        job
    }

    fn wait(&mut self, job: JobId) -> Result<(), String> {
        let deadline_ms = self.now_ms + JOB_LIMIT_MS;
        while !self.outcomes.contains_key(&job) {
            assert!(self.now_ms < deadline_ms, "the job did not end");
            let tick_at = self.now_ms + TICK_MS;
            let next = self.pending.first_entry();
            let (at, inputs) = next
                .filter(|entry| *entry.key() <= tick_at)
                .map_or((tick_at, vec![Input::Tick]), |entry| entry.remove_entry());
            self.now_ms = at;
            inputs.into_iter().for_each(|input| self.apply(input));
        }
        assert_eq!(self.state.audit(), Ok(()));
        self.outcomes[&job].clone()
    }

    fn prove(&mut self, link: LinkStates) -> Result<(), String> {
        let job = self.submit(link);
        self.wait(job)
    }

    fn can_continue(&self, text: u8) -> bool {
        self.state.can_continue(&MODEL, &[text; 32])
    }

    fn holder(&self, text: u8, group: usize) -> NodeId {
        let holders = self.state.state_holders.get(&[text; 32], self.state.now_ms);
        holders.unwrap()[group]
    }
}

#[test]
fn two_chains_stay_with_their_states_although_faster_nodes_are_idle() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(2, seed);
        for text in [10, 20] {
            assert!(!cluster.can_continue(text));
            cluster.prove(link(None, text, false)).unwrap();
        }
        (3..6).for_each(|node| cluster.join(NodeId(node), 0));
        for step in 0..3 {
            let jobs = [10 + step, 20 + step].map(|text| {
                assert!(cluster.can_continue(text), "seed {seed}");
                cluster.submit(link(Some(text), text + 1, false))
            });
            assert_eq!(jobs.map(|job| cluster.wait(job)), [Ok(()), Ok(())]);
        }
    }
}

#[test]
fn a_lost_state_ends_one_job_at_no_nodes_expense_and_is_restored() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(3, seed);
        cluster.prove(link(None, 0, false)).unwrap();
        // That is more failures than suspend a node.
        for text in 0..25 {
            let group = cluster.random.below(GROUPS.into()) as u32;
            cluster.retained.retain(|state| state.2 != group);
            let reason = cluster
                .prove(link(Some(text), text + 1, false))
                .unwrap_err();
            assert!(is_state_missing(&reason), "{reason}");
            assert!(!cluster.can_continue(text));
            cluster.prove(link(Some(text), text + 1, true)).unwrap();
            assert!(cluster.can_continue(text) && cluster.can_continue(text + 1));
        }
    }
}

#[test]
fn a_holder_that_leaves_or_restarts_is_not_relied_on() {
    let departures: [fn(NodeId) -> Input; 4] = [
        |node| Input::NodeLeft { node },
        |node| Input::NodeAway { node },
        |node| Input::NodeDraining { node },
        |node| Input::NodeRestarted { node },
    ];
    for departure in departures {
        let mut cluster = Cluster::new(3, 1);
        cluster.prove(link(None, 0, false)).unwrap();
        cluster.apply(departure(cluster.holder(0, 2)));
        assert!(!cluster.can_continue(0));
    }
    // The departure may also come while the link runs.
    let mut cluster = Cluster::new(3, 1);
    cluster.prove(link(None, 0, false)).unwrap();
    let job = cluster.submit(link(Some(0), 1, false));
    let node = cluster.holder(0, 2);
    cluster.retained.retain(|state| state.2 != 2);
    cluster.apply(Input::NodeLeft { node });
    assert!(is_state_missing(&cluster.wait(job).unwrap_err()));
}

#[test]
fn a_backlog_at_a_holder_moves_a_chain_to_a_comparable_idle_node() {
    let mut cluster = Cluster::new(0, 1);
    cluster.join_with_cores(NodeId(1), 16 << 30, 8);
    cluster.prove(link(None, 0, false)).unwrap();
    for text in 1..=MAX_JOBS_AT_HOLDER as u8 {
        cluster.submit(link(Some(0), text, false));
    }
    cluster.join_with_cores(NodeId(2), 16 << 30, 1);
    cluster.join_with_cores(NodeId(3), 2 << 30, 8);
    assert!(cluster.can_continue(0), "no other node could do better");
    cluster.join_with_cores(NodeId(4), 16 << 30, 8);
    assert!(!cluster.can_continue(0));
    let job = cluster.submit(link(Some(0), 9, true));
    assert_eq!(cluster.state.jobs[&job].assigned_node(0), Some(NodeId(4)));
    assert!(
        cluster.can_continue(0),
        "no comparable node is idle any more"
    );
}

#[test]
fn a_long_link_after_short_ones_stays_with_its_holders() {
    let mut cluster = Cluster::new(6, 1);
    cluster.prove(link(None, 0, false)).unwrap();
    cluster.prove(link(Some(0), 1, false)).unwrap();
    cluster.max_item_ms = 200_000;
    assert_eq!(cluster.prove(link(Some(1), 2, false)), Ok(()));
    assert!(cluster.can_continue(2));
    cluster.state.now_ms += MAX_IDLE_MS;
    assert!(!cluster.can_continue(2));
}

#[test]
fn false_checkpoints_suspend_no_node() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::new(nodes, 1);
        cluster.is_checkpoint_false = true;
        for _ in 0..25 {
            let reason = cluster.prove(link(Some(0), 1, true)).unwrap_err();
            assert!(reason.contains("another state"), "{reason}");
            let state = &cluster.state;
            assert!((1..=nodes).all(|node| !state.fleet.is_suspended(NodeId(node), state.now_ms)));
        }
    }
}

#[test]
fn a_node_that_lies_about_the_parents_rows_is_found_and_the_link_is_proved() {
    let mut found = 0;
    for seed in 0..100 {
        let mut cluster = Cluster::new(4, seed);
        let liar = NodeId(1 + seed as u32 % 4);
        cluster.liar = Some(liar);
        cluster.early_failures = seed as u32 / 50;
        assert_eq!(cluster.prove(link(Some(0), 1, true)), Ok(()), "seed {seed}");
        assert!(cluster.quarantined.iter().all(|node| *node == liar));
        assert!(cluster.has_lied || cluster.quarantined.is_empty());
        found += usize::from(!cluster.quarantined.is_empty());
    }
    assert!(found > 40, "{found}");
}

#[test]
fn links_are_cut_for_the_median_node() {
    let mut cluster = Cluster::new(1, 1);
    assert_eq!(cluster.state.link_memory(&MODEL), 0);
    for (node, memory_bytes) in [(2, 1 << 30), (3, 64 << 30), (4, 16 << 30)] {
        cluster.join(NodeId(node), memory_bytes);
    }
    assert_eq!(cluster.state.link_memory(&MODEL), 16 << 30);
    cluster.state.set_gpu_memory(NodeId(4), 8 << 30);
    assert_eq!(cluster.state.link_memory(&MODEL), 8 << 30);
}
