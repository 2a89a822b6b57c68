//! Validates incoming Raft messages against the member's current state. The raft crate trusts its
//! peers and panics on impossible messages, so they are rejected here first.
//!
//! This is no defence against Byzantine members: Raft assumes that members are either correct or
//! silent. It only prevents a broken, outdated or wrongly restored member from crashing the others.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::log::Log;
use super::wire::MAX_COUNT;

/// Maximum amount by which a message's term may exceed the local term. With pre-vote, an isolated
/// member does not raise the term, so a healthy cluster sees only a few terms a day.
const MAX_TERM_LEAP: u64 = 1 << 32;

/// The reason that a message was rejected. The connection that carried it is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid Raft message: {0}")]
pub struct InvalidMessage(pub &'static str);

/// The local Raft state that messages are validated against.
#[derive(Debug)]
pub(super) struct LocalState<'a> {
    pub id: u64,
    pub term: u64,
    pub role: StateRole,
    /// The leader's id, or 0 if none is known.
    pub leader: u64,
    /// Index of the last log entry, including entries that are not on disk yet.
    pub last_index: u64,
    pub commit: u64,
    pub log: &'a Log,
}

impl LocalState<'_> {
    /// Validates a message from member `from`, whose identity the transport has authenticated.
    pub(super) fn validate(&self, from: u64, message: &Message) -> Result<(), InvalidMessage> {
        let require = |condition: bool, reason| {
            if condition {
                Ok(())
            } else {
                Err(InvalidMessage(reason))
            }
        };
        require(
            message.from == from,
            "its sender is not the authenticated peer",
        )?;
        require(message.to == self.id, "it is addressed to another member")?;
        require(
            message.term > 0
                && message.term <= MAX_COUNT
                && message.term <= self.term + MAX_TERM_LEAP,
            "its term is out of range",
        )?;
        require(
            message.request_snapshot == 0,
            "it contains an unexpected snapshot request",
        )?;
        // The raft crate answers or ignores a message from an earlier term without reading its
        // content.
        if message.term < self.term {
            return Ok(());
        }
        let same_term = message.term == self.term;
        match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                require(
                    !same_term || self.role != StateRole::Leader,
                    "two leaders in the same term",
                )?;
                require(
                    !same_term || self.leader == 0 || self.leader == from,
                    "two leaders in the same term",
                )?;
                self.validate_leader_message(message)
            }
            MessageType::MsgTimeoutNow => require(
                !same_term || self.leader == from,
                "a leadership transfer from a member that is not the leader",
            ),
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                let is_leader = same_term && self.role == StateRole::Leader;
                require(
                    !is_leader
                        || (message.index <= self.last_index && message.commit <= self.last_index),
                    "it acknowledges entries that were never sent",
                )
            }
            MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse => Ok(()),
            _ => Err(InvalidMessage("its type is for local use only")),
        }
    }

    fn validate_leader_message(&self, message: &Message) -> Result<(), InvalidMessage> {
        match message.get_msg_type() {
            MessageType::MsgHeartbeat if message.commit > self.last_index => Err(InvalidMessage(
                "its commit index is beyond this member's log",
            )),
            MessageType::MsgSnapshot => {
                let meta = message.get_snapshot().get_metadata();
                let local_term = self.log.entry(meta.index).map(|e| e.term);
                let committed = meta.index <= self.commit;
                match local_term {
                    Some(term) if committed && term != meta.term => Err(InvalidMessage(
                        "its snapshot conflicts with committed entries",
                    )),
                    _ => Ok(()),
                }
            }
            _ => self.validate_entries(message),
        }
    }

    /// Checks that the message does not replace a committed entry.
    fn validate_entries(&self, message: &Message) -> Result<(), InvalidMessage> {
        let replaces_committed = |(index, term): (u64, u64)| {
            let local_term = self.log.entry(index).map(|e| e.term);
            index <= self.commit && local_term.is_some_and(|local_term| local_term != term)
        };
        let conflict = message
            .entries
            .iter()
            .map(|e| (e.index, e.term))
            .any(replaces_committed);
        if conflict {
            Err(InvalidMessage(
                "its entries conflict with committed entries",
            ))
        } else {
            Ok(())
        }
    }
}
