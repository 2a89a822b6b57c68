//! Simulates thousands of cluster runs in which the coordinator crashes at random moments and
//! restarts from the committed log, sometimes while the old process still acts as leader. Nodes
//! die, stall, lie and send duplicates, and blobs get lost.
//!
//! Invariants of every run: no item is accepted twice unless it was retracted in between; nothing
//! is acknowledged before it is committed; no epoch (a lease's unique number) is assigned twice; an
//! admitted job ends, and its client receives the same bytes as in a fault-free run; queues stay
//! short. They also have the invariants of `group_rules`.
//!
//! The scheduler, the outbox and the ledger (the state that the log's entries build) are the
//! server's own. Only the log, disk, network and time are simulated. The scheduler turns inputs
//! into facts, which are written to the log, and effects, which are actions such as messages.

mod audit;
mod checker;
mod machine;
mod stages;
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::group_rules::{Cheater, Coverage, GroupBug, GroupRules};
use crate::simulator::{Chance, is_audited};
use crate::toy::{MODEL, Toy};
use audit::Audit;
use machine::{FromNode, Machine, ToNode};
use obelysk_coordinator::consensus::Machine as _;
use obelysk_coordinator::core::{Effect, Input, JobId, Needs, NodeId, Outbox, Policy, State};
use obelysk_coordinator::ledger::{Entry, Ledger, Roster};
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_test_support::SplitMix64;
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
const MAX_RUN_MS: u64 = 300_000;
/// Upper bound on the length of a leader's outbox, where effects wait for their facts to commit.
const MAX_OUTBOX_LENGTH: usize = 256;

/// A bug injected into the driver, to check that the simulation detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// Proposals from the leader of an earlier term are still committed.
    NoFence,
    /// Effects are released before their facts are committed.
    EarlyOutput,
    /// A restored scheduler has forgotten one accepted item.
    LostAcceptance,
    /// Every leader starts with the same epochs.
    SameEpochs,
    Group(GroupBug),
}

/// A coordinator process that is the leader, or was deposed and has not noticed yet.
struct Leader {
    state: State,
    rules: GroupRules,
    outbox: Outbox,
    /// Maps the nodes' keys to the numbers that the scheduler uses.
    roster: Roster,
    started_at: u64,
    deposed: bool,
    /// Batches of entries that are proposed but not yet committed.
    pending: VecDeque<(u64, Vec<Entry>)>,
    last_commit_at: u64,
    /// Epochs of the leases under which results may be uploaded.
    grants: BTreeSet<u64>,
}

/// A scheduled event. A leading `u64` is a leader's term, and a `u8` is a machine id.
#[derive(Debug, Clone)]
enum Event {
    Tick(u64),
    /// An input from the leader's own checker, referee or client.
    Local(u64, Input),
    /// The leader's proposal with this number is committed to the log.
    Commit(u64, u64),
    FromNode(u64, u8, FromNode),
    ToNode(u64, u8, ToNode),
    Dial(u8),
    /// A machine finishes an item: its id, its incarnation and the lease's epoch.
    ItemFinished(u8, u64, u64),
    Die(u8),
    /// A leader notices that a machine's connection has closed.
    ConnectionClosed(u64, u8),
    /// The current leader crashes, and is restarted after a delay.
    Crash,
    /// A new leader takes over while the current one keeps running.
    Depose,
    /// A deposed leader exits.
    DeposedLeaderExit(u64),
    StartLeader,
}

/// One simulated run: a single job, from submission until the client has its outcome.
struct Simulation {
    random: SplitMix64,
    bug: Bug,
    /// Virtual time, in milliseconds.
    now: u64,
    /// Counter that orders events scheduled for the same time.
    sequence: u64,
    events: BTreeMap<(u64, u64), Event>,
    blobs: BTreeMap<BlobRef, Vec<u8>>,
    ledger: Ledger,
    term: u64,
    leaders: BTreeMap<u64, Leader>,
    machines: BTreeMap<u8, Machine>,
    /// Whether leaders have a referee, their own prover for settling disputes.
    has_referee: bool,
    spec: BlobRef,
    groups: u32,
    /// Whether the machines generated the job's text, and keep its hidden states.
    has_stages: bool,
    coverage: Coverage,
    /// Remaining number of machine deaths or stalls to inject.
    faults_left: u64,
    loses_blobs: bool,
    audit: Audit,
    /// Event trace. It is recorded only when needed, because tracing every run is slow.
    log: Option<Vec<String>>,
    client_outcome: Option<Result<Vec<u8>, String>>,
}

impl Simulation {
    fn new(seed: u64, spec: &[u8], groups: u32, bug: Bug, traced: bool) -> Self {
        let mut random = SplitMix64::new(seed);
        // Every fourth cluster is large and its machines stall often, so that stragglers get second
        // leases.
        let is_large = is_large_cluster(seed);
        let honest_count = if is_large {
            3 + random.below(3)
        } else {
            1 + random.below(3)
        };
        let liar_count = u64::from(honest_count > 1 && random.percent(50));
        let machines = (1..=honest_count + liar_count).map(|n| {
            let is_liar = n > honest_count;
            let cheater = is_liar.then(|| Cheater::choose(&mut random)).flatten();
            let lie_percent = match cheater {
                _ if !is_liar => 0,
                // A cheat shows only in the assembled proof, so its node must rarely be caught before.
                Some(_) => random.below(10),
                None => 30 + random.below(71),
            };
            (n as u8, Machine::new(lie_percent, cheater))
        });
        let machines = machines.collect();
        let blob = BlobRef::of(spec);
        Self {
            bug,
            now: 0,
            sequence: 0,
            events: BTreeMap::new(),
            blobs: BTreeMap::from([(blob, spec.to_vec())]),
            ledger: Ledger::default(),
            term: 0,
            leaders: BTreeMap::new(),
            machines,
            has_referee: random.percent(30),
            spec: blob,
            groups,
            has_stages: random.percent(50),
            coverage: Coverage::default(),
            faults_left: if is_large {
                2 + random.below(6)
            } else {
                random.below(3)
            },
            loses_blobs: random.percent(15),
            audit: Audit::default(),
            log: traced.then(Vec::new),
            client_outcome: None,
            random,
        }
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    fn trace(&mut self, text: impl FnOnce() -> String) {
        if let Some(log) = self.log.as_mut().filter(|log| log.len() < 4000) {
            log.push(format!("{} {}", self.now, text()));
        }
    }

    /// Runs until the client has the job's outcome.
    fn run_to_end(&mut self) -> Result<(), String> {
        self.schedule(0, Event::StartLeader);
        for machine_id in self.machines.keys().copied().collect::<Vec<_>>() {
            self.schedule(5, Event::Dial(machine_id));
        }
        let mut fault_time = 0;
        for _ in 0..self.random.below(5) {
            fault_time += 20 + self.random.below(1200);
            let event = if self.random.percent(60) {
                Event::Crash
            } else {
                Event::Depose
            };
            self.schedule(fault_time, event);
        }
        if self.has_stages && self.random.percent(50) {
            let stage = 1 + self.random.below(self.machines.len() as u64) as u8;
            let delay = 10 + self.random.below(600);
            self.schedule(delay, Event::Die(stage));
        }
        while let (None, Some(((now, _), event))) = (&self.client_outcome, self.events.pop_first())
        {
            if now > MAX_RUN_MS {
                return Err("the job never ended".to_owned());
            }
            self.now = now;
            if !matches!(event, Event::Tick(_)) {
                self.trace(|| format!("{event:?}"));
            }
            self.handle_event(event)?;
        }
        self.client_outcome
            .is_some()
            .then_some(())
            .ok_or_else(|| "the event queue ran empty before the job ended".to_owned())
    }

    fn handle_event(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Tick(term) => {
                if self.leaders.contains_key(&term) {
                    self.schedule(50, Event::Tick(term));
                }
                self.apply_input(term, Input::Tick)
            }
            Event::Local(term, input) => {
                if matches!(input, Input::JobSubmitted { .. })
                    && self.has_stages
                    && self.ledger.open_jobs().next().is_none()
                {
                    self.offer_states(term);
                }
                self.apply_input(term, input)
            }
            Event::Commit(term, number) => self.commit_proposal(term, number),
            Event::FromNode(term, machine_id, message) => {
                self.leader_receives(term, machine_id, message)
            }
            Event::ToNode(term, machine_id, message) => {
                self.node_receives(term, machine_id, message);
                Ok(())
            }
            Event::Dial(machine_id) => {
                self.dial(machine_id);
                Ok(())
            }
            Event::ItemFinished(machine_id, incarnation, epoch) => {
                self.finish_item(machine_id, incarnation, epoch);
                Ok(())
            }
            Event::Die(machine_id) => {
                self.die(machine_id);
                Ok(())
            }
            Event::ConnectionClosed(term, machine_id) => {
                self.on_connection_closed(term, machine_id)
            }
            Event::Crash => {
                if let Some(term) = self.leader_term() {
                    self.commit_random_prefix(term)?;
                    self.stop_leader(term);
                    let downtime = self.random.below(600);
                    self.schedule(downtime, Event::StartLeader);
                }
                Ok(())
            }
            Event::Depose => {
                if let Some(term) = self.leader_term() {
                    self.commit_random_prefix(term)?;
                    self.leaders.get_mut(&term).expect("leads").deposed = true;
                    let overlap = self.random.below(1500);
                    self.schedule(overlap, Event::DeposedLeaderExit(term));
                    self.start_leader()?;
                }
                Ok(())
            }
            Event::DeposedLeaderExit(term) => {
                self.stop_leader(term);
                Ok(())
            }
            Event::StartLeader => {
                if self.leader_term().is_none() {
                    self.start_leader()
                } else {
                    Ok(())
                }
            }
        }
    }

    fn leader_term(&self) -> Option<u64> {
        self.leaders
            .iter()
            .find(|(_, leader)| !leader.deposed)
            .map(|(term, _)| *term)
    }

    /// Commits a random prefix of a departing leader's pending entries, which may have reached the
    /// log without that leader's knowledge.
    fn commit_random_prefix(&mut self, term: u64) -> Result<(), String> {
        let pending = std::mem::take(&mut self.leaders.get_mut(&term).expect("leads").pending);
        let entries: Vec<Entry> = pending
            .iter()
            .flat_map(|(_, entries)| entries.clone())
            .collect();
        let committed_count = self.random.below(entries.len() as u64 + 1) as usize;
        if self.bug == Bug::NoFence {
            self.leaders.get_mut(&term).expect("leads").pending = pending;
        }
        entries
            .into_iter()
            .take(committed_count)
            .try_for_each(|entry| self.commit(entry))
    }

    /// Ends a leader's process. Its connections break, and its messages in flight are lost.
    fn stop_leader(&mut self, term: u64) {
        self.leaders.remove(&term);
        for machine_id in self.machines.keys().copied().collect::<Vec<_>>() {
            self.disconnect(machine_id, term);
        }
    }

    fn start_leader(&mut self) -> Result<(), String> {
        self.term += 1;
        let term = self.term;
        if self.loses_blobs && self.random.percent(50) {
            self.lose_a_blob();
        }
        let mut restored_ledger = self.ledger.clone();
        if self.bug == Bug::LostAcceptance
            && let Some((job, open)) = self.ledger.open_jobs().next()
            && let Some(work) = open.accepted.keys().next_back()
        {
            restored_ledger.apply(0, &Entry::Retracted { job, work: *work }.encode());
        }
        let roster = Roster::from_ledger(&restored_ledger);
        let state = State::restore(
            POLICY,
            &restored_ledger,
            &roster,
            if self.bug == Bug::SameEpochs { 1 } else { term },
        );
        let started_at = self.now;
        let outbox = Outbox::default();
        let pending = VecDeque::new();
        let grants = BTreeSet::new();
        let rules = GroupRules::new(match self.bug {
            Bug::Group(bug) => Some(bug),
            _ => None,
        });
        let leader = Leader {
            state,
            rules,
            outbox,
            roster,
            started_at,
            deposed: false,
            pending,
            last_commit_at: self.now,
            grants,
        };
        self.leaders.insert(term, leader);
        if self.has_referee {
            let models = BTreeSet::from([MODEL]);
            let held = BTreeSet::new();
            self.apply_input(
                term,
                Input::NodeJoined {
                    node: NodeId::REFEREE,
                    models,
                    cores: 1,
                    held,
                },
            )?;
        }
        let needed_blobs: Vec<BlobRef> = self
            .ledger
            .open_jobs()
            .flat_map(|(id, _)| self.ledger.blobs_of(id))
            .collect();
        for blob in needed_blobs
            .into_iter()
            .filter(|blob| !self.blobs.contains_key(blob))
            .collect::<Vec<_>>()
        {
            self.apply_input(term, Input::BlobLost { blob })?;
        }
        self.schedule(0, Event::Tick(term));
        // The client resubmits to the new leader.
        let mut delay = 2 + self.random.below(300);
        if self.ledger.open_jobs().next().is_some() {
            // A restored job goes on while its client looks for the leader.
            delay += self.random.below(1000);
        }
        let job = JOB;
        let model = MODEL;
        let spec = self.spec;
        let groups = self.groups;
        self.schedule(
            delay,
            Event::Local(
                term,
                Input::JobSubmitted {
                    job,
                    model,
                    spec,
                    groups,
                },
            ),
        );
        Ok(())
    }

    fn lose_a_blob(&mut self) {
        let needed_blobs: Vec<BlobRef> = self
            .ledger
            .open_jobs()
            .flat_map(|(id, _)| self.ledger.blobs_of(id))
            .filter(|blob| *blob != self.spec)
            .collect();
        if !needed_blobs.is_empty() {
            let blob = needed_blobs[self.random.below(needed_blobs.len() as u64) as usize];
            self.blobs.remove(&blob);
            self.trace(|| format!("lost {blob:?}"));
        }
    }

    /// Applies an input to the scheduler of `term`, proposes the resulting facts to the log, and
    /// releases the effects that are ready.
    fn apply_input(&mut self, term: u64, input: Input) -> Result<(), String> {
        let Some(leader) = self.leaders.get_mut(&term) else {
            return Ok(());
        };
        let is_tick = input == Input::Tick;
        let clock_ms = self.now - leader.started_at;
        let effects = leader
            .rules
            .apply(&mut leader.state, clock_ms, input, &mut self.coverage)?;
        if is_audited(is_tick && effects.is_empty(), self.sequence) {
            leader.state.audit()?;
        }
        self.audit.on_decided(term, &effects);
        let mut proposed = Vec::new();
        for (number, facts) in leader.outbox.enqueue(effects) {
            let entries: Option<Vec<Entry>> = facts
                .iter()
                .map(|fact| Entry::from_fact(fact, &leader.roster, self.now))
                .collect();
            let entries = entries.ok_or("a fact refers to an unknown node")?;
            let commit_time = leader.last_commit_at.max(self.now + self.random.below(40));
            leader.last_commit_at = commit_time;
            leader.pending.push_back((number, entries));
            proposed.push((commit_time - self.now, number));
            if self.bug == Bug::EarlyOutput {
                leader.outbox.mark_committed(number);
            }
        }
        if leader.outbox.len() > MAX_OUTBOX_LENGTH {
            return Err("the outbox exceeds its bound".to_owned());
        }
        for (delay, number) in proposed {
            self.schedule(delay, Event::Commit(term, number));
        }
        self.release_effects(term)
    }

    fn commit_proposal(&mut self, term: u64, number: u64) -> Result<(), String> {
        let is_fenced = self.leaders.get(&term).is_none_or(|leader| leader.deposed);
        if is_fenced && self.bug != Bug::NoFence {
            return Ok(());
        }
        let Some(leader) = self.leaders.get_mut(&term) else {
            return Ok(());
        };
        let Some((_, entries)) = leader.pending.pop_front() else {
            return Ok(());
        };
        leader.outbox.mark_committed(number);
        entries
            .into_iter()
            .try_for_each(|entry| self.commit(entry))?;
        self.release_effects(term)
    }

    /// Commits an entry to the log.
    fn commit(&mut self, entry: Entry) -> Result<(), String> {
        self.trace(|| format!("  = {entry:?}"));
        self.audit.on_committed(&entry)?;
        self.ledger.apply(0, &entry.encode());
        Ok(())
    }

    /// Carries out the effects whose facts have been committed.
    fn release_effects(&mut self, term: u64) -> Result<(), String> {
        while let Some(effect) = self
            .leaders
            .get_mut(&term)
            .and_then(|leader| leader.outbox.next_effect())
        {
            self.trace(|| format!("  {term}< {effect:?}"));
            self.audit.on_released(term, &effect, &self.ledger)?;
            self.execute_effect(term, effect);
        }
        Ok(())
    }

    fn execute_effect(&mut self, term: u64, effect: Effect) {
        let leader = self
            .leaders
            .get_mut(&term)
            .expect("the leader that released the effect exists");
        // A node's key repeats its machine id in every byte. Id 0 stands for the referee.
        let key = |node: NodeId| leader.roster.key(node).map_or(0, |key| key.0[0]);
        let recipient = match &effect {
            Effect::Assign { node, .. }
            | Effect::Resume { node, .. }
            | Effect::Ack { node, .. }
            | Effect::Revoke { node, .. } => key(*node),
            _ => 0,
        };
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
                leader.grants.insert(epoch);
                if node == NodeId::REFEREE {
                    return self.run_on_referee(term, epoch, work, &needs);
                }
                let Needs { inputs, extra, .. } = needs;
                self.send_to_node(
                    term,
                    recipient,
                    ToNode::Assign(machine::Assignment {
                        epoch,
                        job,
                        work,
                        spec,
                        inputs,
                        extra,
                    }),
                );
            }
            Effect::Resume { epoch, .. } => {
                leader.grants.insert(epoch);
                self.send_to_node(term, recipient, ToNode::Resume(epoch));
            }
            Effect::Ack { epoch, .. } => {
                leader.grants.remove(&epoch);
                self.send_to_node(term, recipient, ToNode::Ack(epoch));
            }
            Effect::Revoke { epoch, .. } => {
                leader.grants.remove(&epoch);
                self.send_to_node(term, recipient, ToNode::Cancel(epoch));
            }
            Effect::Opened { .. } | Effect::Publish { .. } | Effect::FailJob { .. } => {
                self.notify_client()
            }
            checker_effect => self.run_checker(term, checker_effect),
        }
    }
}

const fn is_large_cluster(seed: u64) -> bool {
    seed % 4 == 3
}

fn key_of(machine: u8) -> NodeKeyId {
    Id([machine; 32])
}
