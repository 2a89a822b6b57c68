//! Defines the admin requests and responses for monitoring a running cluster: totals, active nodes,
//! jobs, work items and events. A job is one proof; a lease assigns one of its work items to a
//! node, and is identified by a unique number, its epoch.
//!
//! All requests are read-only.

use rkyv::{Archive, Deserialize, Serialize};

use super::BlobRef;

/// Admin request: returns the cluster's status.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct StatusGet {
    /// The sender's clock, seconds since 1970.
    pub unix_s: u64,
}

/// Response to [`StatusGet`]. Counters start at zero when this coordinator starts.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Cluster id.
    pub cluster: [u8; 16],
    /// Version of the coordinator's binary.
    pub release: String,
    /// The coordinator's clock, seconds since 1970.
    pub unix_s: u64,
    /// Milliseconds since the coordinator started.
    pub uptime_ms: u64,
    /// Number of nodes in each state, indexed by [`NodeState`](super::NodeState) code.
    pub nodes: [u32; 5],
    /// Total number of cores of the connected nodes.
    pub cores: u32,
    /// Number of jobs in each state, indexed by [`JobState`] code. Ended jobs count only while they
    /// are retained.
    pub jobs: [u32; 5],
    /// Number of work items of active jobs in each phase, indexed by [`ItemPhase`] code.
    pub items: [u32; 5],
    /// Event counters, in this order: results accepted, results invalidated, results rejected,
    /// disputes, failures reported by nodes, nodes lost while working, quarantines.
    pub events: [u64; 7],
    /// Core-microseconds of accepted results, by [`WorkKind`](super::WorkKind) code: forward,
    /// commit, prove and open.
    pub core_us: [u64; 4],
    /// Estimated core-microseconds of the items not yet accepted. Covers only the kinds of work and
    /// models that have been measured.
    pub queued_core_us: u64,
    /// Number of nodes needed to finish the queued work within the coordinator's target time (the
    /// drain target).
    pub desired_nodes: u32,
    /// Bytes received from peers.
    pub received_bytes: u64,
    /// Bytes sent to peers.
    pub sent_bytes: u64,
    /// Bytes used by the blob store, and its capacity.
    pub store_bytes: [u64; 2],
}

/// Admin request: lists the nodes that have connected since this coordinator started and whose
/// number is greater than `node`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct WorkersAfter {
    /// Last node number of the previous page; 0 for the first page.
    pub node: u32,
}

/// One page of nodes, sorted by number. An empty page marks the end.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Workers {
    /// The entries of this page.
    pub workers: Vec<WorkerEntry>,
}

/// The current activity and totals of one node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct WorkerEntry {
    /// Node number, greater than 0.
    pub node: u32,
    /// Node id.
    pub id: [u8; 32],
    /// Human-readable name.
    pub name: String,
    /// A [`NodeState`](super::NodeState) code.
    pub state: u8,
    /// Number of cores offered; 0 if the node has left permanently.
    pub cores: u32,
    /// Number of results accepted from this node.
    pub accepted: u64,
    /// Core-microseconds spent on the accepted results.
    pub core_us: u64,
    /// Whether the node is running a work item. If so, the fields below describe the item.
    pub busy: bool,
    /// Epoch of the lease.
    pub epoch: u64,
    /// Job id.
    pub job: [u8; 32],
    /// A [`WorkKind`](super::WorkKind) code.
    pub kind: u8,
    /// Index of the layer group.
    pub group: u32,
    /// Progress, 0 to 1000.
    pub permille: u32,
}

/// Admin request: lists the active and retained jobs whose id is greater than `job`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobsAfter {
    /// Last id of the previous page; zeros for the first page.
    pub job: [u8; 32],
}

/// One page of jobs, sorted by id. An empty page marks the end.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Jobs {
    /// The entries of this page.
    pub jobs: Vec<JobEntry>,
}

/// The state and progress of one job.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobEntry {
    /// Job id.
    pub job: [u8; 32],
    /// Model id.
    pub model: [u8; 32],
    /// Number of layer groups.
    pub groups: u32,
    /// A [`JobState`] code.
    pub state: u8,
    /// Submission time, seconds since 1970.
    pub submitted_unix_s: u64,
    /// End time, seconds since 1970; 0 while the job is active.
    pub ended_unix_s: u64,
    /// Items accepted, by [`WorkKind`](super::WorkKind); at most `groups` each.
    pub accepted: [u32; 4],
    /// Core-microseconds of accepted results, by kind.
    pub core_us: [u64; 4],
    /// Estimated milliseconds left; `u64::MAX` when nothing was measured yet.
    pub left_ms: u64,
    /// The blob that holds the proof; its length is 0 until a proof exists.
    pub proof: BlobRef,
    /// Reason for the failure; otherwise empty.
    pub reason: String,
}

/// Admin request: lists a job's work items, starting at a group.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobItemsGet {
    /// Job id.
    pub job: [u8; 32],
    /// Index of the first group to list.
    pub group: u32,
}

/// Response to [`JobItemsGet`]: every work item of a range of groups. Empty if the job is not
/// active or has no more groups.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobItems {
    /// The items, sorted by group and then by kind.
    pub items: Vec<ItemEntry>,
}

/// A work item.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct ItemEntry {
    /// A [`WorkKind`](super::WorkKind) code.
    pub kind: u8,
    /// Index of the layer group.
    pub group: u32,
    /// An [`ItemPhase`] code.
    pub phase: u8,
    /// Number of the node that holds the lease or produced the result; 0 for no node or for the
    /// coordinator itself.
    pub node: u32,
    /// Progress of the current lease, 0 to 1000.
    pub permille: u32,
    /// Whether a node disputes the preceding result, which this item depends on.
    pub disputed: bool,
    /// Number of failed attempts: reported failures plus nodes lost while running this item.
    pub tries: u32,
}

/// Admin request: lists a job's log events after event `number`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobLogAfter {
    /// Job id.
    pub job: [u8; 32],
    /// Number of the last event already received; 0 for none.
    pub number: u64,
}

/// Response to [`JobLogAfter`]: the next events, oldest first. An empty list with `ended` set means
/// that no more will follow.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobLog {
    /// The events, in ascending order of number.
    pub events: Vec<LogEntry>,
    /// Whether the job has ended.
    pub ended: bool,
}

/// One event in a job's log.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// Sequence number, starting at 1. A gap means that events were dropped or rotated out.
    pub number: u64,
    /// Time of the event, milliseconds since 1970.
    pub unix_ms: u64,
    /// Event type, such as `accepted`.
    pub event: String,
    /// The work item as `kind/group`; empty if not applicable.
    pub work: String,
    /// Epoch of the lease; 0 if not applicable.
    pub epoch: u64,
    /// Name and number of the node; empty if not applicable.
    pub node: String,
    /// Node id; zeros if unknown.
    pub id: [u8; 32],
    /// The result blob; its length is 0 if not applicable.
    pub digest: BlobRef,
    /// Further details in human-readable form.
    pub text: String,
}

/// The state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum JobState {
    /// Nodes are working on the job, or are about to.
    Running = 0,
    /// No node can currently work on the job.
    Waiting = 1,
    /// All results have arrived, and the complete proof is being verified.
    Finishing = 2,
    /// Proved.
    Done = 3,
    /// Failed, or cancelled.
    Failed = 4,
}

impl JobState {
    /// All states.
    pub const ALL: [Self; 5] = [
        Self::Running,
        Self::Waiting,
        Self::Finishing,
        Self::Done,
        Self::Failed,
    ];

    /// Returns the state with this code.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|state| *state as u8 == code)
    }

    /// Returns the display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Waiting => "waiting",
            Self::Finishing => "finishing",
            Self::Done => "done",
            Self::Failed => "failed",
        }
    }
}

/// The state of a work item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ItemPhase {
    /// The item's inputs are not available yet.
    Blocked = 0,
    /// The item is waiting for a node.
    Ready = 1,
    /// A node is running the item.
    Leased = 2,
    /// The item's result is being checked.
    Checking = 3,
    /// The item's result was accepted.
    Accepted = 4,
}

impl ItemPhase {
    /// All phases.
    pub const ALL: [Self; 5] = [
        Self::Blocked,
        Self::Ready,
        Self::Leased,
        Self::Checking,
        Self::Accepted,
    ];

    /// Returns the phase with this code.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|phase| *phase as u8 == code)
    }

    /// Returns the display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Blocked => "blocked",
            Self::Ready => "ready",
            Self::Leased => "leased",
            Self::Checking => "checking",
            Self::Accepted => "accepted",
        }
    }
}
