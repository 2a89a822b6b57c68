//! Handles Raft membership changes and leadership transfers. Changes run one at a time, and a
//! change is refused if the live voters would not form a majority afterwards.

use raft::eraftpb::{Entry, EntryType};

use super::core::{Core, MAX_INFLIGHT};
use super::member::{Change, ChangeError, MAX_MEMBERS};
use super::wire::encode_change;
use obelysk_coordinator_consensus::Role;

/// A member counts as live if it was heard from within this many heartbeat intervals.
const LIVE_HEARTBEATS: u64 = 10;

impl Core {
    /// Proposes a membership change. It takes effect when the entry at the returned index is
    /// applied.
    ///
    /// # Errors
    /// [`ChangeError`]: the change was not started.
    pub fn change(&mut self, change: &Change) -> Result<u64, ChangeError> {
        if !matches!(self.role(), Role::Leader { .. }) {
            return Err(ChangeError::NotLeader {
                leader: self.leader(),
            });
        }
        if self.node.raft.has_pending_conf() {
            return Err(ChangeError::Busy);
        }
        self.validate_change(change)?;
        let mut entry = Entry::default();
        entry.set_entry_type(EntryType::EntryConfChange);
        entry.context = encode_change(change)
            .map_err(|_| ChangeError::Unfit("it cannot be encoded"))?
            .into();
        self.append(vec![entry]).map_err(|()| ChangeError::Busy)
    }

    fn validate_change(&self, change: &Change) -> Result<(), ChangeError> {
        let (voters, learners) = self.configuration();
        match change {
            Change::Learn(member) => {
                member.check().map_err(ChangeError::Unfit)?;
                match self.members.get(&member.id()) {
                    Some(_) => Err(ChangeError::Known(member.id())),
                    None if self.removed.contains(&member.id()) => {
                        Err(ChangeError::Gone(member.id()))
                    }
                    None if self.members.len() >= MAX_MEMBERS => Err(ChangeError::Full),
                    None => Ok(()),
                }
            }
            Change::Promote(id) => {
                if !learners.contains(id) {
                    return Err(if voters.contains(id) {
                        ChangeError::Known(*id)
                    } else {
                        ChangeError::Unknown(*id)
                    });
                }
                // `matched` is the last index that the learner is known to have. To count as caught
                // up, it may lag by no more than compaction keeps and no more than `MAX_INFLIGHT`.
                let matched = self
                    .node
                    .raft
                    .prs()
                    .get(*id)
                    .map_or(0, |progress| progress.matched);
                let missing_entries = self.node.raft.raft_log.last_index().saturating_sub(matched);
                if missing_entries > self.tuning.keep_entries.min(MAX_INFLIGHT as u64)
                    || !self.is_live(*id)
                {
                    return Err(ChangeError::Behind {
                        id: *id,
                        behind: missing_entries,
                    });
                }
                self.require_live_majority(voters.iter().copied().chain([*id]).collect())
            }
            Change::Remove(id) if *id == self.node.raft.id => Err(ChangeError::Itself),
            Change::Remove(id) if !self.members.contains_key(id) => Err(ChangeError::Unknown(*id)),
            Change::Remove(id) => {
                self.require_live_majority(voters.into_iter().filter(|voter| voter != id).collect())
            }
        }
    }

    fn require_live_majority(&self, voters: Vec<u64>) -> Result<(), ChangeError> {
        let live = voters.iter().filter(|voter| self.is_live(**voter)).count();
        let needed = voters.len() / 2 + 1;
        if live >= needed {
            Ok(())
        } else {
            Err(ChangeError::NoMajority {
                voters: voters.len(),
                live,
                needed,
            })
        }
    }

    /// Returns whether this member has heard from member `id` recently.
    #[must_use]
    pub(crate) fn is_live(&self, id: u64) -> bool {
        let timeout_ticks = LIVE_HEARTBEATS * self.tuning.heartbeat_ticks as u64;
        id == self.node.raft.id
            || self
                .last_heard
                .get(&id)
                .is_some_and(|last_heard_tick| self.ticks - last_heard_tick <= timeout_ticks)
    }

    /// Becomes a follower if this member is the leader in `term`.
    pub fn step_down(&mut self, term: u64) {
        if self.leads_in(term) {
            // The leader id 0 means that no leader is known.
            self.node.raft.become_follower(term, 0);
        }
    }

    /// Returns whether a member was removed. A removed member cannot rejoin.
    #[must_use]
    pub(crate) fn was_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Starts transferring leadership to another voter. The transfer either shows in [`Core::role`]
    /// or is abandoned after one election timeout.
    ///
    /// # Errors
    /// [`ChangeError`]: the transfer was not started.
    pub fn transfer(&mut self, to: u64) -> Result<(), ChangeError> {
        if !matches!(self.role(), Role::Leader { .. }) {
            return Err(ChangeError::NotLeader {
                leader: self.leader(),
            });
        }
        // `configuration()` returns the ids of the voters and of the learners.
        if !self.configuration().0.contains(&to) {
            return Err(ChangeError::Unknown(to));
        }
        if !self.is_live(to) {
            return Err(ChangeError::Behind { id: to, behind: 0 });
        }
        self.node.transfer_leader(to);
        Ok(())
    }
}
