//! Implements one Raft member without clock, network or disk: (state, event) → (writes, messages,
//! applied entries).
//!
//! It wraps the raft crate's state machine, and calls have a fixed order. [`Core::ready`] returns
//! the data to persist. Only after that data is on disk does [`Core::finish`] return the messages
//! to send and apply the committed entries.
//!
//! Randomness is seeded, so the same events produce the same run. Pre-vote stops a poorly connected
//! member from disrupting the cluster; check-quorum makes a leader step down when it loses its
//! majority.

use std::collections::BTreeMap;

use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Message, MessageType,
    Snapshot,
};
use raft::{Config, NO_LIMIT, RawNode, Ready, SnapshotStatus, StateRole};

use super::log::{Log, Writes, metadata};
use super::logger::tracing_logger;
use super::member::{Change, MAX_MEMBERS, MAX_REMOVED, Member, Members, RemovedIds};
use super::validation::{InvalidMessage, LocalState};
use super::wire::{FormError, decode_change, decode_state, encode_state};
use obelysk_coordinator_consensus::{MAX_ENTRY_BYTES, Machine, ProposeError, Role};

/// Maximum bytes of entries in one message, so that a message fits in one frame and several can be
/// in flight.
const MAX_APPEND_BYTES: u64 = 512 << 10;
/// Maximum number of append messages in flight to one member.
pub(super) const MAX_INFLIGHT: usize = 64;
/// Maximum bytes of entries applied at once, so that a member that is catching up still answers
/// heartbeats.
const MAX_APPLY_BYTES: u64 = 4 << 20;

/// A member's timing and log compaction settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTuning {
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Minimum ticks without a leader before an election. The timeout is randomised up to twice
    /// this value.
    pub election_ticks: usize,
    /// Number of entries that accumulate before the log is compacted into a snapshot.
    pub compact_entries: usize,
    /// Size of the entries, in bytes, above which the log is compacted.
    pub compact_bytes: usize,
    /// Number of entries retained after compaction, because a slightly lagging member catches up
    /// more cheaply from entries than from a snapshot.
    pub keep_entries: u64,
}

impl Default for RaftTuning {
    fn default() -> Self {
        let compact_entries = 4 << 10;
        let compact_bytes = 64 << 20;
        Self {
            heartbeat_ticks: 2,
            election_ticks: 10,
            compact_entries,
            compact_bytes,
            keep_entries: 1 << 10,
        }
    }
}

/// The reason that a member has stopped permanently, for example because its state can no longer
/// follow the log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HaltReason {
    /// The stored log cannot be loaded.
    #[error(
        "the log cannot be loaded: {0}; remove this coordinator's folder, and add it to the \
         cluster again"
    )]
    Log(String),
    /// A snapshot cannot be restored.
    #[error(
        "a snapshot of the cluster's state cannot be read: {0}; install the same release on all \
         coordinators"
    )]
    Snapshot(String),
    /// An entry was written by a newer release.
    #[error("{0}")]
    Newer(String),
    /// The member was removed from the configuration.
    #[error("this coordinator was removed from the cluster; its folder may be deleted")]
    Removed,
}

/// Data that must be on disk before [`Core::finish`] is called. The core must not be used in
/// between.
#[derive(Debug)]
pub struct PendingStep {
    /// Writes to persist atomically; may be empty.
    pub writes: Writes,
    ready: Option<Ready>,
}

/// The output of a step whose writes are on disk.
#[derive(Debug, Default)]
pub struct StepOutput {
    /// Messages to send, each to the member in its `to` field. Delivery may fail.
    pub messages: Vec<Message>,
    /// Whether the membership changed.
    pub reconfigured: bool,
    /// Entries that were applied: index and term.
    pub applied: Vec<(u64, u64)>,
}

/// One Raft member, as a pure state machine.
pub struct Core {
    pub(super) node: RawNode<Log>,
    machine: Box<dyn Machine>,
    pub(super) members: Members,
    /// Ids of members that were removed from the cluster.
    pub(super) removed: RemovedIds,
    pub(super) tuning: RaftTuning,
    rng_state: u64,
    election_timeout: usize,
    last_term_and_role: (u64, StateRole),
    /// Index and term of the last applied entry.
    applied: (u64, u64),
    pub(super) ticks: u64,
    /// Tick at which the latest message from each member arrived.
    pub(super) last_heard: BTreeMap<u64, u64>,
    halted: Option<HaltReason>,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let raft = &self.node.raft;
        let mut out = f.debug_struct("Core");
        out.field("id", &raft.id)
            .field("term", &raft.term)
            .field("state", &raft.state)
            .field("applied", &self.applied);
        out.finish_non_exhaustive()
    }
}

/// Creates the initial log of a cluster, with the given members and the state machine's current
/// state. Its terms continue from `last_used_term`, the last term that was used before this log
/// existed.
///
/// # Errors
/// [`FormError`]: there are no members or too many, or the state is too large for a snapshot.
pub fn genesis(
    members: &[Member],
    last_used_term: u64,
    machine: &dyn Machine,
) -> Result<Log, FormError> {
    let term = last_used_term.max(1);
    let members_by_id: Members = members
        .iter()
        .map(|member| (member.id(), member.clone()))
        .collect();
    if members_by_id.len() != members.len()
        || members_by_id.is_empty()
        || members_by_id.len() > MAX_MEMBERS
    {
        return Err(FormError::Meaning(
            "there are no members, too many members, or a duplicate member",
        ));
    }
    members_by_id
        .values()
        .try_for_each(|member| member.check().map_err(FormError::Meaning))?;
    let conf = ConfState {
        voters: members_by_id.keys().copied().collect(),
        ..ConfState::default()
    };
    // The initial state is a snapshot at index 1, which counts as committed.
    let mut snapshot = Snapshot::default();
    snapshot.set_metadata(metadata(1, term, conf));
    snapshot.data = encode_state(&members_by_id, &RemovedIds::new(), machine.snapshot())?.into();
    let hard_state = HardState {
        term,
        commit: 1,
        ..HardState::default()
    };
    Log::assemble(hard_state, snapshot, (1, term), Vec::new()).map_err(|e| FormError::Meaning(e.0))
}

/// Advances a SplitMix64 generator and returns its next value.
const fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl Core {
    /// Creates a member from its stored log. A member with an empty log waits to be added to a
    /// cluster.
    ///
    /// # Errors
    /// [`HaltReason`]: the log cannot be loaded.
    pub fn new(
        id: u64,
        seed: u64,
        tuning: RaftTuning,
        log: Log,
        mut machine: Box<dyn Machine>,
    ) -> Result<Self, HaltReason> {
        let meta = log.snapshot().get_metadata().clone();
        let (members, removed) = if meta.index > 0 {
            restore(machine.as_mut(), log.snapshot())?
        } else {
            Default::default()
        };
        let config = Config {
            election_tick: tuning.election_ticks,
            heartbeat_tick: tuning.heartbeat_ticks,
            applied: meta.index,
            max_size_per_msg: MAX_APPEND_BYTES,
            max_inflight_msgs: MAX_INFLIGHT,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: NO_LIMIT,
            max_committed_size_per_ready: MAX_APPLY_BYTES,
            ..Config::new(id)
        };
        config
            .validate()
            .map_err(|e| HaltReason::Log(e.to_string()))?;
        let node = RawNode::new(&config, log, &tracing_logger())
            .map_err(|e| HaltReason::Log(e.to_string()))?;
        let term_and_role = (node.raft.term, node.raft.state);
        let applied = (meta.index, meta.term);
        let rng_state = seed;
        let last_heard = BTreeMap::new();
        let mut core = Self {
            node,
            machine,
            members,
            removed,
            tuning,
            rng_state,
            election_timeout: 0,
            last_term_and_role: term_and_role,
            applied,
            ticks: 0,
            last_heard,
            halted: None,
        };
        core.randomise_election_timeout();
        Ok(core)
    }

    fn randomise_election_timeout(&mut self) {
        let span = self.tuning.election_ticks as u64;
        self.election_timeout =
            self.tuning.election_ticks + (next_random(&mut self.rng_state) % span) as usize;
    }

    /// Overrides the election timeout that the raft crate takes from the thread's generator with
    /// one from the seeded generator.
    fn apply_election_timeout(&mut self) {
        let current = (self.node.raft.term, self.node.raft.state);
        if current != self.last_term_and_role {
            self.last_term_and_role = current;
            self.randomise_election_timeout();
        }
        let timeout = self.election_timeout;
        self.node.raft.set_randomized_election_timeout(timeout);
    }

    /// Advances the clock by one tick.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.apply_election_timeout();
        self.node.tick();
    }

    /// Handles a message from member `from`, whose identity the transport has authenticated.
    ///
    /// # Errors
    /// [`InvalidMessage`]: the message is impossible in the current state, which stays unchanged.
    pub fn receive(&mut self, from: u64, message: Message) -> Result<(), InvalidMessage> {
        let raft = &self.node.raft;
        let log = &raft.raft_log;
        let local_state = LocalState {
            id: raft.id,
            term: raft.term,
            role: raft.state,
            leader: raft.leader_id,
            last_index: log.last_index(),
            commit: log.committed,
            log: log.store(),
        };
        local_state.validate(from, &message)?;
        self.last_heard.insert(from, self.ticks);
        // An error here means a response from a member that has been removed, which is safe to
        // ignore.
        let _ = self.node.step(message);
        Ok(())
    }

    /// Reports that a message to member `to` could not be sent.
    pub fn report_unreachable(&mut self, to: u64) {
        self.node.report_unreachable(to);
    }

    /// Reports whether a snapshot reached member `to`.
    pub fn snapshot_sent(&mut self, to: u64, arrived: bool) {
        self.node.report_snapshot(
            to,
            if arrived {
                SnapshotStatus::Finish
            } else {
                SnapshotStatus::Failure
            },
        );
    }

    /// Appends entries to the log, in order, and returns the index of the last. All of them are
    /// committed once that index is applied, provided this member stayed the leader in `term`
    /// throughout.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`], [`ProposeError::TooLarge`]: nothing was appended.
    pub fn propose(&mut self, term: u64, entries: Vec<Vec<u8>>) -> Result<u64, ProposeError> {
        if let Some(entry) = entries.iter().find(|e| e.len() > MAX_ENTRY_BYTES) {
            return Err(ProposeError::TooLarge { bytes: entry.len() });
        }
        if self.role() != (Role::Leader { term }) {
            return Err(ProposeError::NotLeader {
                leader: self.leader(),
            });
        }
        if entries.is_empty() {
            return Ok(self.applied.0);
        }
        let entries = entries.into_iter().map(|data| Entry {
            data: data.into(),
            ..Entry::default()
        });
        self.append(entries.collect())
            .map_err(|()| ProposeError::NotLeader { leader: None })
    }

    /// Appends entries to the log. Fails during a leadership transfer.
    pub(super) fn append(&mut self, entries: Vec<Entry>) -> Result<u64, ()> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.node.raft.id;
        message.set_entries(entries.into());
        self.node.raft.step(message).map_err(|_| ())?;
        Ok(self.node.raft.raft_log.last_index())
    }

    /// Returns the sorted ids of the voters and of the learners.
    #[must_use]
    pub fn configuration(&self) -> (Vec<u64>, Vec<u64>) {
        let conf = self.node.raft.prs().conf();
        let mut voters: Vec<u64> = conf.voters().ids().iter().collect();
        let mut learners: Vec<u64> = conf.learners().iter().copied().collect();
        voters.sort_unstable();
        learners.sort_unstable();
        (voters, learners)
    }

    /// Returns the members in the current configuration.
    #[must_use]
    pub const fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the index and term of the last applied entry.
    #[must_use]
    pub const fn applied(&self) -> (u64, u64) {
        self.applied
    }

    /// Returns this member's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.node.raft.id
    }

    /// Returns the id of the leader known to this member, or 0 if there is none.
    #[must_use]
    pub fn leader_id(&self) -> u64 {
        self.node.raft.leader_id
    }

    /// Returns whether this member is the leader in `term`, even if it has not applied an entry of
    /// that term yet.
    #[must_use]
    pub(crate) fn leads_in(&self, term: u64) -> bool {
        self.node.raft.state == StateRole::Leader && self.node.raft.term == term
    }

    /// Returns this member's current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the log as it is stored on disk.
    #[must_use]
    pub fn log(&self) -> &Log {
        self.node.raft.store()
    }

    /// Returns the leader's address for nodes and clients, if a leader is known.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        self.members
            .get(&self.node.raft.leader_id)
            .map(|member| member.service.clone())
    }

    /// Returns this member's role.
    #[must_use]
    pub fn role(&self) -> Role {
        if let Some(halt) = &self.halted {
            return Role::Stopped {
                reason: halt.to_string(),
            };
        }
        let raft = &self.node.raft;
        match raft.state {
            // Until a leader has applied an entry of its own term, committed entries of earlier
            // terms may still be unapplied.
            StateRole::Leader if self.applied.1 == raft.term => Role::Leader { term: raft.term },
            StateRole::Leader => Role::Follower { leader: None },
            _ => Role::Follower {
                leader: self.leader(),
            },
        }
    }

    /// Returns the next data to persist, if any. After every event, call this until it returns
    /// `None`.
    ///
    /// # Errors
    /// [`HaltReason`]: this member has stopped permanently.
    pub fn ready(&mut self) -> Result<Option<PendingStep>, HaltReason> {
        if let Some(halt) = &self.halted {
            return Err(halt.clone());
        }
        self.apply_election_timeout();
        if !self.node.has_ready() {
            return Ok(self.plan_compaction().map(|writes| PendingStep {
                writes,
                ready: None,
            }));
        }
        let mut ready = self.node.ready();
        let mut writes = Writes {
            hard: ready.hs().cloned(),
            entries: ready.take_entries(),
            ..Writes::default()
        };
        if ready.snapshot().get_metadata().index > 0 {
            let snapshot = ready.snapshot().clone();
            (self.members, self.removed) = restore(self.machine.as_mut(), &snapshot)
                .inspect_err(|halt| self.halted = Some(halt.clone()))?;
            let position = (snapshot.get_metadata().index, snapshot.get_metadata().term);
            self.applied = position;
            // In the raft crate's order of updates, the hard state's commit index may still be
            // behind the snapshot.
            let hard_state = writes
                .hard
                .get_or_insert_with(|| self.node.raft.hard_state());
            hard_state.commit = hard_state.commit.max(position.0);
            writes.replaced = true;
            writes.compacted = Some(position);
            writes.snapshot = Some(snapshot);
        }
        Ok(Some(PendingStep {
            writes,
            ready: Some(ready),
        }))
    }

    /// Completes a step whose writes are on disk: applies the committed entries and returns the
    /// messages to send.
    ///
    /// # Errors
    /// [`HaltReason`]: this member has stopped permanently.
    pub fn finish(&mut self, pending: PendingStep) -> Result<StepOutput, HaltReason> {
        // `replaced` means that a snapshot from the leader replaced the whole log.
        let mut output = StepOutput {
            reconfigured: pending.writes.replaced,
            ..StepOutput::default()
        };
        self.node.mut_store().apply(&pending.writes);
        let Some(mut ready) = pending.ready else {
            return Ok(output);
        };
        output.messages = ready.take_messages();
        output.messages.append(&mut ready.take_persisted_messages());
        let mut committed = ready.take_committed_entries();
        let mut light_ready = self.node.advance_append(ready);
        output.messages.append(&mut light_ready.take_messages());
        committed.append(&mut light_ready.take_committed_entries());
        for entry in committed {
            self.apply(&entry, &mut output);
        }
        self.node.advance_apply_to(self.applied.0);
        match &self.halted {
            Some(halt) if output.messages.is_empty() => Err(halt.clone()),
            _ => Ok(output),
        }
    }

    fn apply(&mut self, entry: &Entry, output: &mut StepOutput) {
        if matches!(self.halted, Some(HaltReason::Newer(_))) {
            return;
        }
        if entry.get_entry_type() == EntryType::EntryNormal
            && !entry.data.is_empty()
            && let Err(cause) = self.machine.reads(&entry.data)
        {
            self.halted = Some(HaltReason::Newer(cause));
            return;
        }
        self.applied = (entry.index, entry.term);
        output.applied.push(self.applied);
        if entry.get_entry_type() == EntryType::EntryNormal {
            // A new leader's first entry is empty and is not a proposal.
            if !entry.data.is_empty() {
                self.machine.apply(entry.index, &entry.data);
            }
            return;
        }
        // Every member ignores an undecodable change in the same way.
        let Ok(change) = decode_change(&entry.context) else {
            return;
        };
        let (kind, id) = match &change {
            Change::Learn(member) => (ConfChangeType::AddLearnerNode, member.id()),
            Change::Promote(id) => (ConfChangeType::AddNode, *id),
            Change::Remove(id) => (ConfChangeType::RemoveNode, *id),
        };
        let mut conf_change = ConfChange::default();
        conf_change.set_change_type(kind);
        conf_change.node_id = id;
        // All members have the same configuration, so they all reject the same changes.
        if self.node.apply_conf_change(&conf_change).is_err() {
            return;
        }
        output.reconfigured = true;
        match change {
            Change::Learn(member) => drop(self.members.insert(id, member)),
            Change::Promote(_) => {}
            Change::Remove(_) => {
                self.members.remove(&id);
                if self.removed.len() >= MAX_REMOVED {
                    self.removed.pop_first();
                }
                self.removed.insert(id);
                self.last_heard.remove(&id);
                if id == self.node.raft.id {
                    self.halted = Some(HaltReason::Removed);
                }
            }
        }
    }

    /// Replaces entries with a snapshot when the log is long, or when a member needs a snapshot
    /// whose configuration includes it.
    fn plan_compaction(&mut self) -> Option<Writes> {
        let (entries, bytes) = self.log().size();
        let since_snapshot = self.applied.0 - self.log().snapshot().get_metadata().index;
        let too_long = entries as u64
            > self.tuning.keep_entries + self.tuning.compact_entries as u64
            || bytes > self.tuning.compact_bytes;
        if !(self.log().take_snapshot_request() || too_long) || since_snapshot == 0 {
            return None;
        }
        let data = match encode_state(&self.members, &self.removed, self.machine.snapshot()) {
            Ok(data) => data,
            Err(error) => {
                tracing::error!(%error, "the log was not compacted");
                return None;
            }
        };
        let mut snapshot = Snapshot::default();
        let conf = self.node.raft.prs().conf().to_conf_state();
        snapshot.set_metadata(metadata(self.applied.0, self.applied.1, conf));
        snapshot.data = data.into();
        // Large entries are not retained for lagging members, because a snapshot serves them
        // equally well.
        let entries_to_keep = if bytes > self.tuning.compact_bytes {
            0
        } else {
            self.tuning.keep_entries
        };
        let compact_index = self
            .applied
            .0
            .saturating_sub(entries_to_keep)
            .max(self.log().compacted().0);
        // `compacted()` is the index and term of the last entry that was discarded.
        let term = self
            .log()
            .entry(compact_index)
            .map_or(self.log().compacted().1, |e| e.term);
        let hard_state = Some(self.node.raft.hard_state());
        Some(Writes {
            hard: hard_state,
            snapshot: Some(snapshot),
            compacted: Some((compact_index, term)),
            ..Writes::default()
        })
    }
}

/// Restores the state machine from a snapshot, and returns the snapshot's current and removed
/// members.
fn restore(
    machine: &mut dyn Machine,
    snapshot: &Snapshot,
) -> Result<(Members, RemovedIds), HaltReason> {
    let (members, removed, state) =
        decode_state(&snapshot.data).map_err(|e| HaltReason::Snapshot(e.to_string()))?;
    machine.restore(&state).map_err(HaltReason::Snapshot)?;
    Ok((members, removed))
}
