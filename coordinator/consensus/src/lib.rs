//! The interface to the cluster's replicated log. A proposed entry is either committed durably, in
//! the same order for all members, or refused.
//!
//! The cluster's state ([`Machine`]) is a pure function of the log. A [`Consensus`] implementation
//! treats entries as opaque bytes and does not depend on jobs or nodes. This crate contains the
//! traits and the single-coordinator logs; the implementation for several coordinators is in
//! another crate.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]
// A lock taken in the head of a `match` or `for` is held through its body, and could block the log.
#![deny(clippy::significant_drop_in_scrutinee)]

mod memory;
mod solo;
pub mod watchdog;

use std::fmt::Debug;
use std::future::Future;
use std::pin::Pin;

use tokio::sync::watch;

pub use memory::MemoryLog;
pub use solo::{Solo, SoloError};

/// The newest format of the log's entries and snapshots that this release reads. Format 2 adds the
/// ledger's records, and format 3 the results of tasks. A member stops at an entry of a later format, so a
/// new one needs a new wire version.
pub const LOG_FORMAT: u32 = 3;
/// Maximum size of an entry. The cluster authority's largest documents fit; blobs never go through
/// the log.
pub const MAX_ENTRY_BYTES: usize = 16 << 20;
/// The highest possible term. Lease epochs (the unique numbers of work leases) reserve 23 bits for
/// the term.
pub const MAX_TERM: u64 = (1 << 23) - 1;

/// A deterministic state machine. Every member applies the same entries in the same order and so
/// has the same state.
///
/// Applying an entry must not fail, block or read a clock: entries are validated before they are
/// proposed.
pub trait Machine: Send + 'static {
    /// Applies the entry at `index`. The index increases by at least one with each call.
    fn apply(&mut self, index: u64, entry: &[u8]);

    /// Checks that this release can decode an entry. It is called before the entry is applied: a
    /// member that cannot decode it stops, because its state would diverge from that of the others.
    ///
    /// # Errors
    /// A human-readable cause if the entry cannot be decoded.
    fn reads(&self, _entry: &[u8]) -> Result<(), String> {
        Ok(())
    }

    /// Serialises the whole state. Equal states give equal bytes.
    fn snapshot(&self) -> Vec<u8>;

    /// Replaces the whole state.
    ///
    /// # Errors
    /// A human-readable cause if the snapshot cannot be decoded. The previous state is left
    /// unchanged.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String>;
}

/// A member's current role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// The only member allowed to propose. It has applied everything committed before its term.
    /// Terms strictly increase, so they fence anything that an earlier leader granted.
    Leader {
        /// The leader's term.
        term: u64,
    },
    /// Another member leads, or no leader has been elected yet.
    Follower {
        /// The leader's `host:port` for nodes and clients, if known.
        leader: Option<String>,
    },
    /// The member no longer takes part.
    Stopped {
        /// A human-readable reason.
        reason: String,
    },
}

/// The reason that proposed entries are not known to be committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member is not the leader of the given term. Nothing was proposed.
    #[error("this coordinator is not the leader; try {}", leader.as_deref().unwrap_or("the other coordinators"))]
    NotLeader {
        /// The leader's address, if known.
        leader: Option<String>,
    },
    /// Leadership was lost during the proposal. The outcome is unknown: the entries may still be
    /// committed.
    #[error(
        "leadership was lost while waiting for the other coordinators; check with the next leader \
         whether this change was committed"
    )]
    Unknown,
    /// An entry is larger than [`MAX_ENTRY_BYTES`].
    #[error("an entry of {bytes} bytes exceeds the log's limit of {MAX_ENTRY_BYTES} bytes")]
    TooLarge {
        /// The entry's size in bytes.
        bytes: usize,
    },
    /// The disk or the process failed, and this member has stopped.
    #[error("the coordinator's log failed: {0}; free or replace the disk, then start again")]
    Failed(String),
}

/// A future that resolves to the outcome of a proposal.
pub type Proposal = Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send>>;

/// A replicated log.
pub trait Consensus: Debug + Send + Sync {
    /// Proposes entries in this order, all in this term. Completes when they are on the disks of a
    /// majority and applied here. Proposals complete in the order of the calls.
    fn propose(&self, term: u64, entries: Vec<Vec<u8>>) -> Proposal;

    /// Gives up leadership of the given term, if this member has it. Called when the term's
    /// scheduler ends, since a term has only one scheduler. Does nothing if no other member could
    /// lead. May block.
    fn step_down(&self, _term: u64) {}

    /// Returns a channel with this member's current and future role.
    fn role(&self) -> watch::Receiver<Role>;
}
