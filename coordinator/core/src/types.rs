//! Defines the identifiers of nodes, jobs and work items, an item's inputs, and the scheduler's
//! timeouts.

use std::fmt;

use obelysk_net::engine::WorkKind;
use obelysk_wire::BlobRef;

/// A node's number, assigned by the server; 0 is the referee, the coordinator's own prover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u32);

impl NodeId {
    /// The coordinator's own engine, which settles disputes and does nothing else.
    pub const REFEREE: Self = Self(0);
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::REFEREE {
            f.write_str("the referee")
        } else {
            write!(f, "node {}", self.0)
        }
    }
}

/// A job's identifier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub [u8; 32]);

impl fmt::Display for JobId {
    /// Prints the first eight hexadecimal digits, which are enough for display.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .take(4)
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JobId({self})")
    }
}

/// A work item of a job. Ordered by kind, then group: the order in which ready items are handed
/// out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Work {
    /// The kind of work.
    pub kind: WorkKind,
    /// Index of the layer group, or of the vote in a job of tasks.
    pub group: u32,
}

impl Work {
    /// The smallest item in sort order.
    pub(super) const FIRST: Self = Self {
        kind: WorkKind::Forward,
        group: 0,
    };
    /// The largest item in sort order.
    pub(super) const LAST: Self = Self {
        kind: WorkKind::Task,
        group: u32::MAX,
    };

    /// Creates the item of the given kind and group.
    #[must_use]
    pub const fn new(kind: WorkKind, group: u32) -> Self {
        Self { kind, group }
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.name(), self.group)
    }
}

/// The blobs that a work item is computed from and checked against. Equal dependencies give equal
/// results.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Needs {
    /// The engine's inputs.
    pub inputs: Vec<BlobRef>,
    /// The blob that the checker compares a commit or a piece with: the hidden state after the group.
    pub against: Option<BlobRef>,
    /// Public input, such as the challenge.
    pub extra: BlobRef,
}

/// The scheduler's timeouts, all in milliseconds of the caller's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// Time after which a lease without progress expires.
    pub lease_ms: u64,
    /// Time within which a disconnected node may reconnect.
    pub away_grace_ms: u64,
    /// Time after which a job fails if no node can work on it.
    pub wait_deadline_ms: u64,
    /// Delay before a failed item is retried, multiplied by the number of failures.
    pub retry_pause_ms: u64,
}

/// A job's claim on the node that has just delivered one of its results.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reservation {
    pub(super) job: JobId,
    pub(super) until_ms: u64,
}
