//! The interface between the cluster and the proof system: an [`Engine`] runs work items on a node,
//! and a [`Checker`] verifies their results on the coordinator.
//!
//! A job (one proof) splits the model into segments, and each segment goes through work items of
//! the kinds forward (compute the next boundary), commit (commit to the activations), prove (run
//! the sumchecks) and open (open the commitments). In mode 2, joint items follow, in which all
//! segments compute one opening together. A boundary is the hidden state between two segments.
//!
//! With layer groups, a group takes the place of a segment throughout. Its prove item returns its
//! whole piece of the proof, and the result of its open item is empty.
//!
//! Both traits are deterministic: equal arguments give equal bytes on every machine. The cluster
//! relies on this to rerun work after a failure, and to decide which of two disagreeing nodes was
//! wrong.

use std::sync::Arc;

use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::wire::BlobRef;
pub use obelysk_protocol::wire::WorkKind;

#[doc(hidden)]
pub use crate::compat::engine::*;

/// A self-contained work item: a node can run it without having seen the job before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkRequest {
    /// The job's id.
    pub job: [u8; 32],
    /// The model's id, one of [`Engine::models`].
    pub model: [u8; 32],
    /// The kind of work.
    pub kind: WorkKind,
    /// Index of the segment.
    pub segment: u32,
    /// The job's specification, or this segment's [`Checker::share`] of it; opaque to the cluster.
    pub spec: Vec<u8>,
    /// Public bytes that depend on the kind: empty for forward and commit, the result of
    /// [`Checker::challenge`] for prove and open, and the result of [`Checker::join`] for joint.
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
    /// The machine ran out of a resource.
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
}

/// Runs work items on a node.
pub trait Engine: Send + Sync + 'static {
    /// Returns the ids of the models that this engine can run.
    fn models(&self) -> Vec<[u8; 32]>;

    /// Returns the reason why this engine cannot work until its process is restarted, or `None`
    /// while it is healthy.
    fn lost(&self) -> Option<String> {
        None
    }

    /// Runs one work item. Blocking; called on a dedicated thread, one call at a time.
    ///
    /// `inputs` depends on the kind of work:
    /// - Forward, commit and prove: the boundary before the segment (none for segment 0).
    /// - Open: the same boundary, then the result of prove.
    /// - Joint: the inputs of open, then the result of open and the challenge.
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
    /// Contradicts an earlier accepted result of the same segment; one of the two is wrong.
    Dispute(String),
}

/// The reason why a job cannot be planned, challenged or finished.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The specification is invalid.
    #[error("job specification refused: {0}; correct it and submit again")]
    Spec(String),
    /// The segments' accepted results do not fit together.
    #[error(
        "the segments' results do not form a valid proof: {0}; submit again, and report the \
         evidence if it repeats"
    )]
    Pieces(String),
}

/// All accepted results of a job, each list in segment order.
#[derive(Debug, Clone, Copy)]
pub struct Pieces<'a> {
    /// Results of commit.
    pub commits: &'a [&'a [u8]],
    /// Result of [`Checker::challenge`].
    pub challenge: &'a [u8],
    /// Results of the prove items.
    pub proves: &'a [&'a [u8]],
    /// Results of the open items.
    pub opens: &'a [&'a [u8]],
}

/// Loads one segment's commit, or its contribution to a joint step, given the segment's index.
pub type LoadPart<'a> = dyn Fn(usize) -> Result<std::sync::Arc<Vec<u8>>, CheckError> + 'a;

/// The outcome of [`Checker::join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinOutcome {
    /// The proof, verified as a whole.
    Proof(Vec<u8>),
    /// All segments must run another joint step. Holds the public bytes of their joint work items.
    Step(Vec<u8>),
}

/// A small calibration job that tests whether a machine computes correctly, and how fast. See
/// [`Checker::trial`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    /// The id of the calibration model.
    pub model: [u8; 32],
    /// The job's specification.
    pub spec: Vec<u8>,
    /// Number of segments, at least 1.
    pub segments: u32,
}

/// Verifies results on the coordinator. Its methods are synchronous and pure, and are called on
/// blocking threads.
pub trait Checker: Send + Sync + 'static {
    /// Returns the number of segments of a job.
    ///
    /// # Errors
    /// [`CheckError::Spec`] when the specification is invalid.
    fn segments(&self, spec: &[u8]) -> Result<u32, CheckError>;

    /// Verifies one result. `output` comes from an untrusted peer and may be any bytes. `inputs`
    /// and `extra` are the arguments that the engine received, with one more input appended for
    /// some kinds:
    /// - Commit and prove: the accepted boundary *after* the segment. A commit that differs from it
    ///   is a [`Verdict::Dispute`].
    /// - Joint: the segment's part in the previous step, or in the first step the result of open. A
    ///   part that is inconsistent with this history is a [`Verdict::Dispute`]; any other fault is
    ///   blamed on the node that delivered the part.
    ///
    /// With layer groups, each input may be replaced by its BLAKE3 digest. A piece is then verified
    /// without comparing its boundary values with the hidden states.
    fn check(
        &self,
        spec: &[u8],
        kind: WorkKind,
        segment: u32,
        inputs: &[&[u8]],
        extra: &[u8],
        output: &[u8],
    ) -> Verdict;

    /// Returns whether no valid result of an item has as many as `bytes` bytes, so that it can be
    /// rejected unread.
    fn is_oversized(&self, spec: &[u8], kind: WorkKind, segment: u32, bytes: u64) -> bool {
        let _ = (spec, kind, segment, bytes);
        false
    }

    /// Returns the first layer group whose accepted piece does not continue from the one before it.
    fn contested_boundary(&self, spec: &[u8], pieces: Pieces<'_>) -> Option<u32> {
        let _ = (spec, pieces);
        None
    }

    /// Checks that this coordinator is able to verify results of this job. A failure here is not
    /// the fault of any node.
    ///
    /// # Errors
    /// [`CheckError::Spec`] if it is not, for example because it lacks the job's model.
    fn knows(&self, spec: &[u8]) -> Result<(), CheckError> {
        let _ = spec;
        Ok(())
    }

    /// Returns whether this model is unknown, so that [`Checker::learn`] would allow more jobs to
    /// be verified.
    fn lacks(&self, model: &[u8; 32]) -> bool {
        let _ = model;
        false
    }

    /// Adds a published model, given the canonical bytes of its registration, so that its jobs can
    /// be verified. Returns `false` if the bytes are not this model's registration, or if this
    /// checker does not accept new models.
    fn learn(&self, model: &[u8; 32], registration: &[u8]) -> bool {
        let _ = (model, registration);
        false
    }

    /// Returns the registration of a model that accepts jobs. Without it, the model is not placed
    /// on nodes and cannot generate tokens there.
    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        let _ = model;
        None
    }

    /// Returns the token sequences that a job proves, so that the hidden states saved during their
    /// generation can serve as its forward results. Returns `None` if the job does not belong to
    /// this model.
    fn public_input(&self, model: &[u8; 32], spec: &[u8]) -> Option<PublicInput> {
        let _ = (model, spec);
        None
    }

    /// Returns the job's ticket, if it has one: the id of the secret masks of a zero-knowledge
    /// proof. All jobs with the same ticket share one challenge, and none of their data is stored
    /// as evidence.
    fn ticket(&self, spec: &[u8]) -> Option<[u8; 32]> {
        let _ = spec;
        None
    }

    /// Returns whether the specification of this model's jobs may contain more than a single node
    /// is allowed to see.
    fn divides(&self, model: &[u8; 32]) -> bool {
        let _ = model;
        false
    }

    /// Returns the part of such a specification that is sent to the node working on `segment`.
    /// `None` means the whole specification.
    fn share(&self, spec: &[u8], segment: u32) -> Option<Vec<u8>> {
        let _ = (spec, segment);
        None
    }

    /// Derives the public bytes for prove and open from all commits, given in segment order.
    ///
    /// # Errors
    /// [`CheckError`] when the accepted commits do not fit the specification.
    fn challenge(&self, spec: &[u8], commits: &[&[u8]]) -> Result<Vec<u8>, CheckError>;

    /// Like [`Checker::challenge`], but loads the `count` commits on demand, so that a checker
    /// needs only one in memory at a time. The default implementation loads all of them.
    ///
    /// # Errors
    /// As [`Checker::challenge`], and those of `load`.
    fn challenge_streamed(
        &self,
        spec: &[u8],
        count: usize,
        load: &LoadPart<'_>,
    ) -> Result<Vec<u8>, CheckError> {
        let commits = (0..count).map(load).collect::<Result<Vec<_>, _>>()?;
        let commits: Vec<&[u8]> = commits.iter().map(|commit| commit.as_slice()).collect();
        self.challenge(spec, &commits)
    }

    /// Stitches the final proof and verifies it as a whole.
    ///
    /// # Errors
    /// [`CheckError::Pieces`] when the whole does not verify; such a proof is never published.
    fn finish(&self, spec: &[u8], pieces: Pieces<'_>) -> Result<Vec<u8>, CheckError>;

    /// Combines the segments' results, either directly into the proof, like [`Checker::finish`], or
    /// through joint steps that all segments run together. `step` is the output of the previous
    /// call (empty at first), and `parts` are the segments' accepted results for it, in order.
    ///
    /// # Errors
    /// As [`Checker::finish`].
    fn join(
        &self,
        spec: &[u8],
        pieces: Pieces<'_>,
        step: &[u8],
        parts: &[&[u8]],
    ) -> Result<JoinOutcome, CheckError> {
        let _ = (step, parts);
        self.finish(spec, pieces).map(JoinOutcome::Proof)
    }

    /// Like [`Checker::join`], but loads the `count` parts on demand, so that a checker needs only
    /// one in memory at a time. The default implementation loads all of them.
    ///
    /// # Errors
    /// As [`Checker::join`], and those of `load`.
    fn join_streamed(
        &self,
        spec: &[u8],
        pieces: Pieces<'_>,
        step: &[u8],
        count: usize,
        load: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        let parts = (0..count).map(load).collect::<Result<Vec<_>, _>>()?;
        self.join(
            spec,
            pieces,
            step,
            &parts.iter().map(|part| part.as_slice()).collect::<Vec<_>>(),
        )
    }

    /// Like [`Checker::join_streamed`], but with the blob reference of each part. A checker that
    /// has already seen exactly these parts need not load them again.
    ///
    /// # Errors
    /// As [`Checker::join_streamed`].
    fn join_named(
        &self,
        spec: &[u8],
        pieces: Pieces<'_>,
        step: &[u8],
        parts: &[BlobRef],
        load: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        self.join_streamed(spec, pieces, step, parts.len(), load)
    }

    /// Like [`Checker::join_named`], but `pieces` has no commits: `load_commit` loads those that
    /// the checker needs. The default implementation loads all of them.
    ///
    /// # Errors
    /// As [`Checker::join_named`], and those of `load_commit`.
    fn join_loading_commits(
        &self,
        spec: &[u8],
        pieces: Pieces<'_>,
        step: &[u8],
        parts: &[BlobRef],
        load: &LoadPart<'_>,
        load_commit: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        let commits = (0..pieces.proves.len())
            .map(load_commit)
            .collect::<Result<Vec<_>, _>>()?;
        let commits: Vec<&[u8]> = commits.iter().map(|commit| commit.as_slice()).collect();
        let pieces = Pieces {
            commits: &commits,
            ..pieces
        };
        self.join_named(spec, pieces, step, parts, load)
    }

    /// Returns whether [`Checker::check`] ignores the hidden state before the segment for this kind
    /// of work. The coordinator may then pass an empty slice instead of loading it.
    fn ignores_state_before(&self, kind: WorkKind) -> bool {
        let _ = kind;
        false
    }

    /// Estimates each segment's peak memory in bytes, in segment order; empty if unknown. A segment
    /// is not assigned to a node with less memory.
    fn peak_bytes(&self, spec: &[u8]) -> Vec<u64> {
        let _ = spec;
        Vec::new()
    }

    /// Returns a job for calibrating new nodes, a different one for each `number`, or `None` if
    /// nodes are not calibrated. [`Checker::check`] and [`Checker::challenge`] accept its
    /// specification, but [`Checker::segments`] rejects it, so that clients cannot submit it.
    fn trial(&self, number: u64) -> Option<Trial> {
        let _ = number;
        None
    }
}
