//! Defines the messages that let a cluster use machines of different sizes: hardware reports,
//! calibration trials, lease release and weight loading progress. A lease assigns one work item to
//! a node for a limited time, and its epoch is its unique number.

use rkyv::{Archive, Deserialize, Serialize};

/// First message of a node: its identity, resources and models, and the leases that it still holds.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct NodeHello {
    /// Human-readable name; need not be unique.
    pub name: String,
    /// Random value chosen by each process at start-up. Distinguishes a reconnect from a second
    /// machine with the same certificate.
    pub identity: [u8; 32],
    /// CPU threads offered.
    pub cores: u32,
    /// Total memory of the machine in bytes; 0 if the operating system does not report it.
    pub memory_bytes: u64,
    /// Memory currently available to this process, in bytes.
    pub free_bytes: u64,
    /// Version of the node's binary.
    pub release: String,
    /// Ids of the models that this node can run, including the calibration model.
    pub models: Vec<[u8; 32]>,
    /// Epochs of the leases that are still running or finished without an acknowledgement.
    pub held: Vec<u64>,
}

/// A calibration work item, sent before `Welcome`. It is small, so its inputs are sent inline
/// instead of as blobs.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    /// Trial number, which the response repeats.
    pub number: u32,
    /// Id of the calibration model.
    pub model: [u8; 32],
    /// A `WorkKind` code.
    pub kind: u8,
    /// Index of the layer group to work on.
    pub group: u32,
    /// The job specification.
    pub spec: Vec<u8>,
    /// Public data for this kind of work, as in `Assign::extra`.
    pub extra: Vec<u8>,
    /// Inputs in the order the engine takes them.
    pub inputs: Vec<Vec<u8>>,
}

/// Response to a [`Trial`] that succeeded.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TrialDone {
    /// Trial number.
    pub number: u32,
    /// The work item's encoded result.
    pub output: Vec<u8>,
    /// Core-microseconds spent.
    pub core_us: u64,
    /// Peak memory of the run in bytes.
    pub peak_bytes: u64,
}

/// Response to a [`Trial`] that failed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TrialFailed {
    /// Trial number.
    pub number: u32,
    /// Error message, with the cause and a remedy.
    pub reason: String,
}

/// Releases a lease because the node is leaving, not because the work failed. The item may be
/// reassigned immediately.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct GiveBack {
    /// Epoch of the lease.
    pub epoch: u64,
    /// Human-readable reason.
    pub reason: String,
}

/// Reports that the node is downloading the group's weights before it starts the work. Renews the
/// lease like `Progress`. Loading time does not count as work time, which starts when `permille`
/// reaches 1000.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loading {
    /// Epoch of the lease.
    pub epoch: u64,
    /// Share of the weights loaded so far, 0 to 1000.
    pub permille: u32,
}
