//! Simulates a thousand runs of three- and five-member clusters in virtual time, with lost,
//! duplicated, delayed and reordered messages, one-way and two-way partitions, crashes that lose
//! unsynced writes, slow members, snapshots and concurrent membership changes.
//!
//! Every run checks these invariants:
//! - All members apply the same entries in the same order.
//! - An entry reported as committed is applied exactly once.
//! - A term has one leader, which does not lead that term again after a crash.
//! - The cluster makes progress while a majority is connected.
//!
//! `OBELYSK_SIM_SEED=n` replays one run, and `OBELYSK_SIM_LIVES=n` sets the number of runs. Two
//! deliberately injected bugs show that the simulator detects violations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use crate::machine::{Chance, RecordingMachine, SharedHistory, member};
use obelysk_coordinator_consensus::Role;
use obelysk_coordinator_raft::core::{Core, HaltReason, RaftTuning, genesis};
use obelysk_coordinator_raft::log::{Log, Writes};
use obelysk_coordinator_raft::member::Change;
use obelysk_coordinator_raft::wire::{decode_message, encode_message};
use obelysk_test_support::SplitMix64;
use obelysk_test_support::quick_or_long;
use raft::eraftpb::{Message, MessageType};

const TUNING: RaftTuning = RaftTuning {
    heartbeat_ticks: 2,
    election_ticks: 10,
    compact_entries: 12,
    compact_bytes: 64 << 20,
    keep_entries: 4,
};
/// Number of ticks with faults at the start of each run.
const FAULT_TICKS: u64 = 400;
/// Within this many fault-free ticks, a majority must have a leader that commits a proposal. This
/// allows for a dozen elections.
const RECOVERY_TICKS: u64 = 400;
/// Number of hosts: the initial members and those that can be added.
const HOSTS: u64 = 9;

/// A deliberately injected disk bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// The disk acknowledges a write before performing it.
    RepliesEarly,
    /// The disk loses the member's term and vote.
    SkipsHardState,
}

#[derive(Debug)]
struct Host {
    /// The running member, or `None` while the host is down.
    core: Option<Core>,
    disk: Log,
    /// Writes that were acknowledged but are not on disk yet.
    unsynced: VecDeque<Writes>,
    /// Number of times that the host has started.
    incarnation: u32,
    /// Whether the host ticks at a third of the normal rate and receives most messages late.
    slow: bool,
    /// Pending proposals, as (index, term, number). The number is the entry's unique content.
    pending: VecDeque<(u64, u64, u64)>,
}

struct Simulation {
    random: SplitMix64,
    bug: Bug,
    use_wire_format: bool,
    now: u64,
    /// Counter that orders messages with the same delivery time.
    sequence: u64,
    hosts: BTreeMap<u64, Host>,
    history: Arc<Mutex<SharedHistory>>,
    /// Messages in flight, by delivery time and sequence number.
    network: BTreeMap<(u64, u64), Message>,
    cut_links: BTreeSet<(u64, u64)>,
    /// Message loss, in percent.
    loss_percent: u64,
    /// Maximum message delay, in ticks.
    max_delay_ticks: u64,
    /// The leader of each term, as (id, incarnation).
    leaders: BTreeMap<u64, (u64, u32)>,
    proposed: u64,
    /// Numbers whose proposals were reported as committed.
    completed: BTreeSet<u64>,
    /// Removed members. Removal is permanent, because a machine that rejoins has a new key.
    removed: BTreeSet<u64>,
    changes: u64,
    snapshots: u64,
}

type CheckResult = Result<(), String>;

impl Simulation {
    fn new(seed: u64, bug: Bug) -> Self {
        let mut random = SplitMix64::new(seed);
        let count = if random.percent(50) { 3 } else { 5 };
        let history = Arc::new(Mutex::new(SharedHistory::default()));
        let members: Vec<_> = (1..=count).map(member).collect();
        let log =
            genesis(&members, 0, &RecordingMachine::new(&history)).expect("the members are valid");
        let use_wire_format = random.percent(25);
        let mut sim = Self {
            random,
            bug,
            use_wire_format,
            now: 0,
            sequence: 0,
            hosts: BTreeMap::new(),
            history,
            network: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            loss_percent: 0,
            max_delay_ticks: 2,
            leaders: BTreeMap::new(),
            proposed: 0,
            completed: BTreeSet::new(),
            removed: BTreeSet::new(),
            changes: 0,
            snapshots: 0,
        };
        for id in 1..=HOSTS {
            let disk = if id <= count {
                log.clone()
            } else {
                Log::default()
            };
            let unsynced = VecDeque::new();
            let pending = VecDeque::new();
            sim.hosts.insert(
                id,
                Host {
                    core: None,
                    disk,
                    unsynced,
                    incarnation: 0,
                    slow: false,
                    pending,
                },
            );
            sim.start(id);
        }
        sim
    }

    fn start(&mut self, id: u64) {
        let host = self.hosts.get_mut(&id).expect("the host exists");
        if host.core.is_some() {
            return;
        }
        host.incarnation += 1;
        let parts = host.disk.to_writes();
        let log = Log::assemble(
            parts.hard.expect("the log has a hard state"),
            parts.snapshot.unwrap_or_default(),
            parts.compacted.expect("the log has a compaction point"),
            parts.entries,
        );
        let seed = self.random.next_u64();
        match log.map_err(|e| e.to_string()).and_then(|log| {
            Core::new(
                id,
                seed,
                TUNING,
                log,
                Box::new(RecordingMachine::new(&self.history)),
            )
            .map_err(|e| e.to_string())
        }) {
            Ok(core) => host.core = Some(core),
            Err(error) => {
                self.history.lock().expect("no panic").violation =
                    Some(format!("{id} does not start: {error}"))
            }
        }
    }

    /// Crashes a host, losing everything that is not on its disk.
    fn crash(&mut self, id: u64) {
        let host = self.hosts.get_mut(&id).expect("the host exists");
        host.core = None;
        host.slow = false;
        host.unsynced.clear();
        host.pending.clear();
    }

    /// Persists, sends and applies everything that is ready at a member. With `may_crash`, the
    /// member may crash at any point.
    fn drive(&mut self, id: u64, may_crash: bool) -> CheckResult {
        loop {
            let host = self.hosts.get_mut(&id).expect("the host exists");
            let Some(core) = &mut host.core else {
                return Ok(());
            };
            let pending = match core.ready() {
                Ok(Some(pending)) => pending,
                Ok(None) => break,
                Err(halt) => return self.handle_halt(id, &halt),
            };
            if may_crash && self.random.below(2000) == 0 {
                self.crash(id);
                return Ok(());
            }
            let mut writes = pending.writes.clone();
            if let (Bug::SkipsHardState, Some(hard)) = (self.bug, &mut writes.hard) {
                // Keep only as much of the term as a consistent log requires.
                let last_entry_term = writes.entries.last().map_or(0, |e| e.term);
                let snapshot = writes
                    .snapshot
                    .as_ref()
                    .map_or(0, |s| s.get_metadata().term);
                hard.term = last_entry_term.max(snapshot).max(host.disk.last_term());
                hard.vote = 0;
            }
            self.snapshots += u64::from(writes.replaced);
            host.unsynced.push_back(writes);
            let replies_early = self.bug == Bug::RepliesEarly && self.random.percent(70);
            while !replies_early && let Some(writes) = host.unsynced.pop_front() {
                host.disk.apply(&writes);
            }
            if may_crash && self.random.below(2000) == 0 {
                self.crash(id);
                return Ok(());
            }
            let output = match core.finish(pending) {
                Ok(output) => output,
                Err(halt) => return self.handle_halt(id, &halt),
            };
            for message in output.messages {
                self.send(message);
            }
            self.check_invariants(id)?;
        }
        Ok(())
    }

    /// Handles a halted member. Removal is the only valid reason to halt.
    fn handle_halt(&mut self, id: u64, halt: &HaltReason) -> CheckResult {
        if *halt != HaltReason::Removed || !self.removed.contains(&id) {
            return Err(format!("{id} halted: {halt}"));
        }
        self.crash(id);
        Ok(())
    }

    /// Records the leader and the committed proposals, and checks the invariants.
    fn check_invariants(&mut self, id: u64) -> CheckResult {
        let host = self.hosts.get_mut(&id).expect("the host exists");
        let Some(core) = &host.core else {
            return Ok(());
        };
        let role = core.role();
        if let Role::Leader { term } = role {
            let first = *self.leaders.entry(term).or_insert((id, host.incarnation));
            if first != (id, host.incarnation) {
                return Err(format!(
                    "term {term} had leader {first:?} and has {:?}",
                    (id, host.incarnation)
                ));
            }
        }
        while let Some((index, term, number)) = host.pending.front().copied() {
            if role != (Role::Leader { term }) {
                host.pending.clear();
                break;
            }
            if core.applied().0 < index {
                break;
            }
            host.pending.pop_front();
            let history = self.history.lock().expect("no panic");
            if history.applied.get(&index) != Some(&number) {
                return Err(format!(
                    "{number} was reported as committed at index {index}, which holds {:?}",
                    history.applied.get(&index)
                ));
            }
            self.completed.insert(number);
        }
        match &self.history.lock().expect("no panic").violation {
            Some(violation) => Err(violation.clone()),
            None => Ok(()),
        }
    }

    fn send(&mut self, message: Message) {
        if self.random.percent(self.loss_percent)
            || self.cut_links.contains(&(message.from, message.to))
        {
            // A real transport notices a loss sometimes, and always for a snapshot.
            let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
            let noticed = self.random.percent(30);
            if let Some(core) = self
                .hosts
                .get_mut(&message.from)
                .and_then(|host| host.core.as_mut())
            {
                if noticed {
                    core.report_unreachable(message.to);
                }
                if snapshot {
                    core.snapshot_sent(message.to, false);
                }
            }
            return;
        }
        let copies = 1 + u64::from(self.random.percent(self.loss_percent / 2));
        for _ in 0..copies {
            self.sequence += 1;
            let delivery_time = self.now + 1 + self.random.below(self.max_delay_ticks);
            self.network
                .insert((delivery_time, self.sequence), message.clone());
        }
    }

    fn deliver(&mut self, may_crash: bool) -> CheckResult {
        while let Some(entry) = self.network.first_entry().filter(|e| e.key().0 <= self.now) {
            let mut message = entry.remove();
            let from = message.from;
            let to = message.to;
            let arrives = !self.cut_links.contains(&(from, to));
            // The sender of a snapshot learns whether it arrived.
            if message.get_msg_type() == MessageType::MsgSnapshot
                && let Some(core) = self
                    .hosts
                    .get_mut(&from)
                    .and_then(|host| host.core.as_mut())
            {
                core.snapshot_sent(to, arrives);
            }
            if !arrives {
                continue;
            }
            if self.use_wire_format {
                let bytes = encode_message(&message).expect("encodes");
                message = decode_message(&bytes).map_err(|e| format!("{e}: {message:?}"))?;
            }
            let host = self.hosts.get_mut(&to).expect("the host exists");
            if host.slow && !self.random.percent(20) {
                self.sequence += 1;
                self.network.insert((self.now + 5, self.sequence), message);
                continue;
            }
            let Some(core) = &mut host.core else { continue };
            if let Err(error) = core.receive(from, message.clone()) {
                return Err(format!(
                    "an honest message was rejected: {error}: {message:?}"
                ));
            }
            self.drive(to, may_crash)?;
        }
        Ok(())
    }

    fn propose(&mut self, may_crash: bool) -> CheckResult {
        for id in 1..=HOSTS {
            let host = self.hosts.get_mut(&id).expect("the host exists");
            let Some(core) = &mut host.core else { continue };
            let Role::Leader { term } = core.role() else {
                continue;
            };
            let count = 1 + self.random.below(3);
            let numbers: Vec<u64> = (0..count).map(|n| self.proposed + n + 1).collect();
            let entries = numbers.iter().map(|n| n.to_le_bytes().to_vec()).collect();
            if let Ok(last) = core.propose(term, entries) {
                self.proposed += count;
                let indexed = numbers.iter().zip(last + 1 - count..);
                host.pending
                    .extend(indexed.map(|(number, index)| (index, term, *number)));
            }
            self.drive(id, may_crash)?;
        }
        Ok(())
    }

    fn reconfigure(&mut self) -> CheckResult {
        let target = 1 + self.random.below(HOSTS);
        for id in 1..=HOSTS {
            let host = self.hosts.get_mut(&id).expect("the host exists");
            let Some(core) = &mut host.core else { continue };
            let (voters, learners) = core.configuration();
            let change = if learners.contains(&target) {
                Change::Promote(target)
            } else if !voters.contains(&target) {
                if self.removed.contains(&target) {
                    continue;
                }
                Change::Learn(member(target))
            } else if self.random.percent(30) {
                let _ = core.transfer(target);
                continue;
            } else {
                Change::Remove(target)
            };
            if core.change(&change).is_ok() {
                self.changes += 1;
                self.removed
                    .extend(matches!(change, Change::Remove(_)).then_some(target));
            }
            self.drive(id, true)?;
        }
        Ok(())
    }

    /// Injects or heals a random fault.
    fn inject_fault(&mut self) {
        let a = 1 + self.random.below(HOSTS);
        let b = 1 + self.random.below(HOSTS);
        match self.random.below(12) {
            0 | 1 => self.crash(a),
            2..=4 => self.start(a),
            5 => drop(self.cut_links.insert((a, b))),
            6 => {
                // Split the hosts into two partitions.
                let side: BTreeSet<u64> = (1..=HOSTS).filter(|_| self.random.percent(50)).collect();
                let across = |(x, y): &(u64, u64)| side.contains(x) != side.contains(y);
                self.cut_links = (1..=HOSTS)
                    .flat_map(|x| (1..=HOSTS).map(move |y| (x, y)))
                    .filter(across)
                    .collect();
            }
            7 => self.cut_links = (1..=HOSTS).flat_map(|x| [(x, a), (a, x)]).collect(),
            8 => self.cut_links.clear(),
            9 => self.loss_percent = self.random.below(30),
            10 => self.max_delay_ticks = 1 + self.random.below(12),
            _ => self.hosts.get_mut(&a).expect("the host exists").slow ^= true,
        }
    }

    fn tick(&mut self, may_crash: bool) -> CheckResult {
        self.now += 1;
        for id in 1..=HOSTS {
            let host = self.hosts.get_mut(&id).expect("known");
            if let Some(core) = host
                .core
                .as_mut()
                .filter(|_| !host.slow || self.now.is_multiple_of(3))
            {
                core.tick();
            }
            self.drive(id, may_crash)?;
        }
        self.deliver(may_crash)
    }

    /// Returns the voters according to the running member that has applied the most entries.
    fn configuration(&self) -> Vec<u64> {
        let newest = self
            .hosts
            .values()
            .filter_map(|host| host.core.as_ref())
            .max_by_key(|raft_core| raft_core.applied());
        newest
            .map(|raft_core| raft_core.configuration().0)
            .unwrap_or_default()
    }

    /// Ends the faults for at least a majority, and checks that proposals then commit.
    fn recover(&mut self) -> CheckResult {
        // A simultaneous power loss on all hosts must not lose committed entries.
        if self.random.percent(50) {
            (1..=HOSTS).for_each(|id| self.crash(id));
            self.network.clear();
        }
        self.loss_percent = 0;
        self.max_delay_ticks = 2;
        self.cut_links.clear();
        for id in 1..=HOSTS {
            self.start(id);
            self.hosts.get_mut(&id).expect("the host exists").slow = false;
        }
        self.expect_progress("all members are running")?;
        // Let the last membership change finish, then crash a minority of the resulting voters.
        for _ in 0..2 * TUNING.election_ticks {
            self.tick(false)?;
        }
        let voters = self.configuration();
        for _ in 0..(voters.len() - 1) / 2 {
            let victim = voters[self.random.below(voters.len() as u64) as usize];
            self.crash(victim);
        }
        self.expect_progress("a majority is running")?;
        (1..=HOSTS).for_each(|id| self.start(id));
        self.expect_progress("all members have restarted")?;
        let applied: Vec<u64> = self
            .history
            .lock()
            .expect("no panic")
            .applied
            .values()
            .copied()
            .collect();
        let distinct: BTreeSet<u64> = applied.iter().copied().collect();
        if distinct.len() != applied.len() {
            return Err("an entry was applied twice".to_owned());
        }
        match self
            .completed
            .iter()
            .find(|number| !distinct.contains(number))
        {
            Some(lost) => Err(format!("{lost} was reported as committed, but is lost")),
            None => Ok(()),
        }
    }

    fn expect_progress(&mut self, situation: &str) -> CheckResult {
        let before = self.completed.len();
        for _ in 0..RECOVERY_TICKS {
            self.tick(false)?;
            if self.now.is_multiple_of(5) {
                self.propose(false)?;
            }
            if self.completed.len() > before {
                return Ok(());
            }
        }
        let describe = |host: &Host| {
            host.core.as_ref().map(|raft_core| {
                (
                    raft_core.role(),
                    raft_core.term(),
                    raft_core.applied(),
                    raft_core.log().last(),
                    raft_core.configuration(),
                )
            })
        };
        let cores: Vec<_> = self.hosts.values().map(describe).collect();
        Err(format!(
            "nothing was committed in {RECOVERY_TICKS} ticks although {situation}: {cores:?}"
        ))
    }
}

#[derive(Debug, Default)]
struct Tally {
    completed: usize,
    changes: u64,
    snapshots: u64,
    terms: usize,
}

fn simulate(seed: u64, bug: Bug) -> Result<Tally, String> {
    let mut sim = Simulation::new(seed, bug);
    for _ in 0..FAULT_TICKS {
        sim.tick(true)?;
        if sim.random.percent(30) {
            sim.propose(true)?;
        }
        if sim.random.percent(6) {
            sim.inject_fault();
        }
        if sim.random.percent(4) {
            sim.reconfigure()?;
        }
    }
    sim.recover()?;
    let changes = sim.changes;
    let snapshots = sim.snapshots;
    Ok(Tally {
        completed: sim.completed.len(),
        changes,
        snapshots,
        terms: sim.leaders.len(),
    })
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn a_thousand_simulated_runs_preserve_the_invariants() {
    let started = std::time::Instant::now();
    let seeds = match env_number("OBELYSK_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("OBELYSK_SIM_LIVES").unwrap_or(quick_or_long(40, 1000)),
    };
    let mut sum = Tally::default();
    for seed in seeds.clone() {
        let tally = simulate(seed, Bug::None)
            .unwrap_or_else(|violation| panic!("OBELYSK_SIM_SEED={seed}: {violation}"));
        sum.completed += tally.completed;
        sum.changes += tally.changes;
        sum.snapshots += tally.snapshots;
        sum.terms += tally.terms;
    }
    println!(
        "{} runs in {:.1} s: {sum:?}",
        seeds.clone().count(),
        started.elapsed().as_secs_f64()
    );
    if seeds.clone().count() >= 1000 {
        // Check that the runs exercised every kind of event often enough.
        let enough = sum.completed > 50_000
            && sum.changes > 1000
            && sum.snapshots > 1000
            && sum.terms > 3000;
        assert!(enough, "{sum:?}");
    }
}

/// Simulates runs until one violates an invariant, and returns its seed and the violation.
fn find_violation(bug: Bug) -> Option<(u64, String)> {
    (0..500).find_map(
        |seed| match std::panic::catch_unwind(|| simulate(seed, bug)) {
            Ok(Ok(_)) => None,
            Ok(Err(violation)) => Some((seed, violation)),
            Err(_) => Some((seed, "the raft crate detected it and panicked".to_owned())),
        },
    )
}

#[test]
fn a_disk_that_replies_before_it_has_written_is_caught() {
    let violation = find_violation(Bug::RepliesEarly);
    println!("{violation:?}");
    assert!(violation.is_some());
}

#[test]
fn a_disk_that_forgets_votes_is_caught() {
    let violation = find_violation(Bug::SkipsHardState);
    println!("{violation:?}");
    assert!(violation.is_some());
}
