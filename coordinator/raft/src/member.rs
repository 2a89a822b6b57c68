//! Defines Raft members (coordinators) and changes to the membership. Each member has two
//! addresses, and an id that is derived from its key.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of coordinators in a cluster. More than seven make consensus slower, not safer.
pub const MAX_MEMBERS: usize = 7;
/// Maximum number of removed members that a cluster remembers: one a week for twenty years.
pub(crate) const MAX_REMOVED: usize = 1024;
/// Maximum length of a member's `host:port`. A DNS name has up to 253 bytes.
pub(crate) const MAX_MEMBER_ADDRESS_BYTES: usize = obelysk_wire::MAX_ADDRESS_BYTES;

/// All members in the configuration by id, including learners.
pub type Members = BTreeMap<u64, Member>;

/// Ids of removed members. A removed member never rejoins: it may have been removed because it
/// forgot votes, and it would read its own removal in the log.
pub type RemovedIds = BTreeSet<u64>;

/// One coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// BLAKE3 of the public key in its certificate.
    pub key: [u8; 32],
    /// Address at which other coordinators reach it, as `host:port`.
    pub peer: String,
    /// Address at which nodes and clients reach it, as `host:port`.
    pub service: String,
}

impl Member {
    /// Returns the member's id: the first eight bytes of its key's digest. A wiped disk leads to a
    /// new key and so to a new member, so an id never returns with a log that has forgotten its
    /// votes.
    #[must_use]
    pub const fn id(&self) -> u64 {
        id_of(&self.key)
    }

    /// Returns whether this is a different member with one of `other`'s addresses. At most one of
    /// the two can be reachable there: the other is usually the same machine before it lost its
    /// disk.
    #[must_use]
    pub fn shares_address_with(&self, other: &Self) -> bool {
        let same = |ours: &str, theirs: &str| ours.eq_ignore_ascii_case(theirs);
        self.key != other.key
            && (same(&self.peer, &other.peer) || same(&self.service, &other.service))
    }

    /// Checks that the addresses and the id are valid.
    ///
    /// # Errors
    /// A description of the violated rule.
    pub fn check(&self) -> Result<(), &'static str> {
        let is_address = |text: &str| {
            !text.is_empty()
                && text.len() <= MAX_MEMBER_ADDRESS_BYTES
                && text.bytes().all(|b| b.is_ascii_graphic())
        };
        if !is_address(&self.peer) || !is_address(&self.service) {
            return Err("a member's address is invalid");
        }
        if self.id() == 0 {
            Err("a member's id is 0")
        } else {
            Ok(())
        }
    }
}

/// Returns the id of the member with this key.
#[must_use]
pub const fn id_of(key: &[u8; 32]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *key;
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// A membership change. It affects one member at a time, which guarantees that any majority before
/// it overlaps any majority after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner, which receives the log but does not vote.
    Learn(Member),
    /// Promotes a learner that has caught up to voter.
    Promote(u64),
    /// Removes a member.
    Remove(u64),
}

/// The reason that a membership change was not started. The membership is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader changes the configuration.
    #[error("this coordinator is not the leader; ask {}", leader.as_deref().unwrap_or("the others"))]
    NotLeader {
        /// The leader's address, if known.
        leader: Option<String>,
    },
    /// The previous change has not finished.
    #[error("another change of the coordinators' membership is under way; try again in a moment")]
    Busy,
    /// The cluster has the maximum number of members.
    #[error("the cluster has {MAX_MEMBERS} coordinators, which is the limit; remove one first")]
    Full,
    /// The id is not in the configuration.
    #[error("no coordinator has the id {0:016x}; `obelysk coordinator members` lists the ids")]
    Unknown(u64),
    /// The member is already in the configuration, possibly with other addresses or another key.
    #[error("coordinator {0:016x} is a member already; remove it first")]
    Known(u64),
    /// The member was removed earlier.
    #[error(
        "coordinator {0:016x} was removed, and its key cannot be used again; delete its folder, \
         and join again"
    )]
    Gone(u64),
    /// The new member's details are invalid.
    #[error("the new coordinator is not acceptable: {0}; correct its settings")]
    Unfit(&'static str),
    /// The learner lacks entries, and would stall the cluster as a voter.
    #[error(
        "coordinator {id:016x} has not caught up ({behind} entries behind, or not heard from \
         recently); wait, and try again"
    )]
    Behind {
        /// The learner.
        id: u64,
        /// Number of entries that it is known to lack.
        behind: u64,
    },
    /// The live voters would not form a majority after the change.
    #[error(
        "after this change there would be {voters} coordinators, of which {live} are alive, and \
         {needed} are needed for a majority; bring the others back, or add new ones first"
    )]
    NoMajority {
        /// Number of voters after the change.
        voters: usize,
        /// Number of those voters that were heard from recently.
        live: usize,
        /// Number of voters in a majority.
        needed: usize,
    },
    /// The leader cannot remove itself, because it would leave while its last entries are still
    /// being replicated.
    #[error(
        "the leader cannot remove itself; move leadership to another coordinator, then send the \
         request there"
    )]
    Itself,
}
