//! The interface between the cluster and the proof system: an [`Engine`] runs work items on a node,
//! and a [`GroupChecker`] verifies their results on the coordinator.
//!
//! A job (one proof) has three items for each layer group of its model, see [`GroupWork`]. The
//! coordinator draws the challenge once all groups are committed, and assembles the proof once all
//! are proved. A boundary is the hidden state between two groups. A model without layer groups is
//! one group, whose piece is the whole proof.
//!
//! Engines and checkers are deterministic: equal arguments give equal bytes on every machine. The
//! cluster relies on this to rerun work after a failure, and to decide which of two disagreeing
//! nodes was wrong.

mod checker;
pub mod estimate;
pub mod links;

use crate::service::gpu::GpuReport;

pub use checker::{Checker, Trial};
pub use obelysk_wire::WorkKind;

/// The kinds of item of a layer group, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupWork {
    /// Computes the boundary after the group.
    Forward,
    /// Commits to the group's values. The result has their root and that boundary's digest.
    Commit,
    /// Proves and opens the group under the job's challenge. The result is its piece of the proof.
    Prove,
}

impl GroupWork {
    /// Converts a kind on the wire. Returns `None` for one that is no group's.
    #[must_use]
    pub const fn from_kind(kind: WorkKind) -> Option<Self> {
        match kind {
            WorkKind::Forward => Some(Self::Forward),
            WorkKind::Commit => Some(Self::Commit),
            WorkKind::Prove => Some(Self::Prove),
            WorkKind::Open | WorkKind::Joint | WorkKind::Task => None,
        }
    }
}

/// A self-contained work item: a node can run it without having seen the job before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkRequest {
    /// The job's id.
    pub job: [u8; 32],
    /// The model's id, one of [`Engine::models`].
    pub model: [u8; 32],
    /// The kind of work.
    pub kind: WorkKind,
    /// Index of the layer group.
    pub group: u32,
    /// The job's specification, or this item's [`GroupChecker::share`] of it.
    pub spec: Vec<u8>,
    /// The job's challenge for a prove item, and empty before it.
    pub extra: Vec<u8>,
}

/// The result of a work item and the resources that it used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkOutput {
    /// The result.
    pub blob: Vec<u8>,
    /// CPU time used, in core-microseconds.
    pub core_us: u64,
    /// Peak memory usage of the run.
    pub peak_bytes: u64,
}

/// The reason why an engine could not run a work item.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The model is not on this node.
    #[error("model {0} is not on this node; import it there, or list only the models present")]
    UnknownModel(String),
    /// The model is on this node but cannot be used.
    #[error("this node's copy of the model is not usable: {0}")]
    Model(String),
    /// The machine ran out of main or GPU memory. The text only describes which.
    #[error("this machine ran out of {0}; free some, add more, or prove fewer tokens at once")]
    Resources(String),
    /// The inputs contradict this engine's own computation; for example, a root in the challenge
    /// differs from the recomputed root.
    #[error(
        "inputs disagree with this node's own result: {0}; the cluster will determine which node \
         is wrong"
    )]
    Disagrees(String),
    /// The specification or the inputs are invalid for this kind of work.
    #[error("work item is malformed: {0}; check that all machines run the same release")]
    Malformed(String),
    /// The item was cancelled while it ran, because its result is no longer needed.
    #[error("the work item was cancelled because its result is no longer wanted")]
    Unwanted,
    /// The engine panicked or broke an invariant.
    #[error("engine failed: {0}; report this with the node's log")]
    Internal(String),
}

impl EngineError {
    /// Returns the error for an item that does not fit the node's main memory.
    #[must_use]
    pub fn out_of_memory() -> Self {
        Self::Resources("memory".to_owned())
    }

    /// Returns whether the item did not fit the node's main or GPU memory.
    #[must_use]
    pub const fn is_out_of_memory(&self) -> bool {
        matches!(self, Self::Resources(_))
    }
}

/// Runs work items on a node.
pub trait Engine: Send + Sync + 'static {
    /// Returns the ids of the models that this engine has.
    fn models(&self) -> Vec<[u8; 32]>;

    /// Returns those of [`Self::models`] that only a CPU can prove, if this engine may not use one.
    /// The node does not offer them.
    fn refused_models(&self) -> Vec<[u8; 32]> {
        Vec::new()
    }

    /// Returns the reason why this engine cannot work until its process is restarted, or `None`
    /// while it is healthy.
    fn lost(&self) -> Option<String> {
        None
    }

    /// Describes the GPU on which this engine computes, if it has one.
    fn gpu_report(&self) -> Option<GpuReport> {
        None
    }

    /// Drops all weights and values that the engine holds, and tests its GPU. Blocking; called only
    /// between work items, after the coordinator has rejected a result.
    ///
    /// # Errors
    /// [`EngineError::Resources`] if the test should be repeated later, and any other if it failed.
    fn retest_gpu(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Runs one work item. Blocking; called on a dedicated thread, one call at a time.
    ///
    /// `inputs` holds the boundary before the group, and is empty for the first group.
    ///
    /// `progress` takes a value in thousandths. Only an **increasing** value renews the lease, so
    /// call it at intervals shorter than the lease. If the item has been cancelled, `progress`
    /// unwinds instead of returning, so do not call it while holding a lock on state that other
    /// threads need to be consistent.
    ///
    /// # Errors
    /// [`EngineError`]; a panic is caught and reported as [`EngineError::Internal`].
    fn run(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError>;
}

/// The coordinator's verdict on a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Correct as far as this kind can be checked.
    Accept,
    /// Incorrect, with the reason.
    Reject(String),
    /// Contradicts an earlier accepted result of the same group; one of the two is wrong.
    Dispute(String),
}

/// The reason why a job cannot be planned, challenged or finished.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The specification is invalid.
    #[error("job specification refused: {0}; correct it and submit again")]
    Spec(String),
    /// The groups' accepted results do not fit together.
    #[error(
        "the groups' results do not form a valid proof: {0}; submit again, and report the \
         evidence if it repeats"
    )]
    Pieces(String),
}

/// The result of a prove item, with what [`GroupChecker::check`] compares it with.
#[derive(Debug, Clone, Copy)]
pub struct Piece<'a> {
    /// The group's index.
    pub group: u32,
    /// The boundaries around the group, or their digests.
    pub boundaries: &'a [&'a [u8]],
    /// The job's challenge.
    pub challenge: &'a [u8],
    /// The result.
    pub bytes: &'a [u8],
}

/// Verifies the results of one job. [`Checker::job`] creates it. Its methods are synchronous and
/// pure, and are called on blocking threads.
pub trait GroupChecker {
    /// Admits the job, and returns its number of groups.
    ///
    /// # Errors
    /// [`CheckError::Spec`] when the specification is invalid.
    fn plan(&self) -> Result<u32, CheckError>;

    /// Estimates each group's peak memory in bytes. A group is not assigned to a node with less.
    fn peak_bytes(&self) -> Vec<u64>;

    /// Estimates the cost of each group's items from its circuits. It is empty if there is no estimate.
    fn estimate(&self) -> Vec<estimate::ItemEstimates> {
        Vec::new()
    }

    /// Returns whether [`Self::check`] accepts a piece, and [`Self::assemble`] would find it secure.
    fn confirms(&self, _piece: &Piece<'_>) -> bool {
        false
    }

    /// Notes that another coordinator [confirms](Self::confirms) a piece, so that [`Self::assemble`]
    /// need not verify it.
    ///
    /// # Soundness
    /// Only a member of the same cluster may be believed. Each has the authority's key, and may lead.
    fn trust(&self, _piece: &Piece<'_>) {}

    /// Returns the states that the job reads and leaves, if it is a link of a continued proof.
    fn link(&self) -> Option<links::LinkStates> {
        None
    }

    /// Returns the size of the largest hidden state of a link of a continued proof, and otherwise 0.
    fn link_state_bytes(&self) -> u64 {
        0
    }

    /// Returns the part of the specification that a group's node may see. `None` means all of it.
    fn share(&self, group: u32) -> Option<Vec<u8>>;

    /// Returns whether no valid result of an item has as many as `bytes` bytes, so that it can be
    /// rejected unread.
    fn is_oversized(&self, work: GroupWork, group: u32, bytes: u64) -> bool;

    /// Verifies one result. `output` comes from an untrusted peer and may be any bytes.
    ///
    /// `boundaries` are the accepted one before the group, if there is one, and for commit and
    /// prove the one after it. A result that differs from them is a [`Verdict::Dispute`]. Each may
    /// be replaced by its BLAKE3 digest; a piece is then verified without comparing its boundary
    /// values with the hidden states.
    fn check(
        &self,
        work: GroupWork,
        group: u32,
        boundaries: &[&[u8]],
        challenge: &[u8],
        output: &[u8],
    ) -> Verdict;

    /// Derives the challenge from all groups' commits.
    ///
    /// # Errors
    /// [`CheckError::Pieces`] when the commits do not fit the specification.
    fn challenge(&self, commits: &[&[u8]]) -> Result<Vec<u8>, CheckError>;

    /// Assembles the proof from all groups' pieces.
    ///
    /// # Errors
    /// [`CheckError::Pieces`] when a verifier would reject it; such a proof is never published.
    fn assemble(&self, challenge: &[u8], pieces: &[&[u8]]) -> Result<Vec<u8>, CheckError>;

    /// Returns the first group whose piece does not continue from the one before it.
    fn contested_boundary(&self, challenge: &[u8], pieces: &[&[u8]]) -> Option<u32>;
}
