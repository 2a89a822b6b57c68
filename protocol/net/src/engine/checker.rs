//! The trait that a coordinator is started with. It holds the models' registrations, hands out a
//! [`GroupChecker`] for each job with layer groups, and checks the jobs of earlier formats itself.

use std::sync::Arc;

use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::wire::BlobRef;

use super::earlier_formats::{JoinOutcome, LoadPart, Pieces};
use super::{CheckError, GroupChecker, GroupWork, Verdict, WorkKind};
use crate::service::task_jobs::CompressionPlan;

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

/// Knows the models whose jobs a coordinator can verify. Its methods are synchronous and pure, and
/// are called on blocking threads.
///
/// # Earlier formats
/// The methods from [`Checker::segments`] on serve the jobs that have no [`GroupChecker`]. There
/// each segment has a forward, a commit, a prove and an open item. In mode 2, joint items follow,
/// in which all segments compute one opening together. An engine receives these arguments:
///
/// | Item | `inputs`, after the boundary before the segment | `extra` |
/// |---|---|---|
/// | forward, commit | | |
/// | prove | | the challenge |
/// | open | the result of prove | the challenge |
/// | joint | the results of prove and open, and the challenge | the result of [`Checker::join`] |
pub trait Checker: Send + Sync + 'static {
    /// Returns the checker of a job whose model is known and has layer groups.
    fn groups(&self, spec: &[u8]) -> Option<Box<dyn GroupChecker + '_>> {
        let _ = spec;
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

    /// Returns a job for calibrating new nodes, a different one for each `number`, or `None` if
    /// nodes are not calibrated. [`Checker::check`] and [`Checker::challenge`] accept its
    /// specification, but [`Checker::segments`] rejects it, so that clients cannot submit it.
    fn trial(&self, number: u64) -> Option<Trial> {
        let _ = number;
        None
    }

    /// Returns the number of segments of a job.
    ///
    /// # Errors
    /// [`CheckError::Spec`] when the specification is invalid.
    fn segments(&self, spec: &[u8]) -> Result<u32, CheckError>;

    /// Estimates each segment's peak memory in bytes, in segment order; empty if unknown. A segment
    /// is not assigned to a node with less memory.
    fn peak_bytes(&self, spec: &[u8]) -> Vec<u64> {
        let _ = spec;
        Vec::new()
    }

    /// Returns the part of the specification that is sent to the node working on `segment`.
    /// `None` means the whole specification.
    fn share(&self, spec: &[u8], segment: u32) -> Option<Vec<u8>> {
        let _ = (spec, segment);
        None
    }

    /// Verifies one result. `output` comes from an untrusted peer and may be any bytes. `inputs`
    /// and `extra` are the arguments that the engine received, with one more input appended for
    /// some kinds:
    /// - Commit and prove: the accepted boundary *after* the segment. A commit that differs from it
    ///   is a [`Verdict::Dispute`].
    /// - Joint: the segment's part in the previous step, or in the first step the result of open. A
    ///   part that is inconsistent with this history is a [`Verdict::Dispute`]; any other fault is
    ///   blamed on the node that delivered the part.
    fn check(
        &self,
        spec: &[u8],
        kind: WorkKind,
        segment: u32,
        inputs: &[&[u8]],
        extra: &[u8],
        output: &[u8],
    ) -> Verdict;

    /// Returns whether [`Checker::check`] ignores the hidden state before the segment for this kind
    /// of work. The coordinator may then pass an empty slice instead of loading it.
    fn ignores_state_before(&self, kind: WorkKind) -> bool {
        let _ = kind;
        false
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
        self.challenge(spec, &slices(&load_all(count, load)?))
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

    /// Like [`Checker::join`], but loads the `count` parts on demand.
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
        self.join(spec, pieces, step, &slices(&load_all(count, load)?))
    }

    /// Like [`Checker::join_streamed`], but with the blob reference of each part.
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

    /// Like [`Checker::join_named`], but also loads the commits on demand, which `pieces` lacks. The
    /// coordinator calls this one, so that a checker needs only one large blob in memory at a time.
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
        let commits = load_all(pieces.proves.len(), load_commit)?;
        let pieces = Pieces {
            commits: &slices(&commits),
            ..pieces
        };
        self.join_named(spec, pieces, step, parts, load)
    }

    /// Adapts [`GroupChecker::is_oversized`] to any kind of item.
    fn is_oversized(&self, spec: &[u8], kind: WorkKind, segment: u32, bytes: u64) -> bool {
        // A group's empty open result is no larger than its commit.
        let work = GroupWork::from_kind(kind).unwrap_or(GroupWork::Commit);
        self.groups(spec)
            .is_some_and(|groups| groups.is_oversized(work, segment, bytes))
    }

    /// Plans the steps that compress a proof, or wrap a compressed one. This blocks.
    ///
    /// # Errors
    /// The reason why the specification cannot be planned.
    #[doc(hidden)]
    fn plan_compression(&self, _spec: &[u8]) -> Result<CompressionPlan, String> {
        Err("this coordinator's checker cannot compress proofs".to_owned())
    }

    /// Adapts [`GroupChecker::contested_boundary`], for a checker that wraps another one.
    fn contested_boundary(&self, spec: &[u8], pieces: Pieces<'_>) -> Option<u32> {
        self.groups(spec)?
            .contested_boundary(pieces.challenge, pieces.proves)
    }
}

fn load_all(count: usize, load: &LoadPart<'_>) -> Result<Vec<Arc<Vec<u8>>>, CheckError> {
    (0..count).map(load).collect()
}

fn slices(blobs: &[Arc<Vec<u8>>]) -> Vec<&[u8]> {
    blobs.iter().map(|blob| blob.as_slice()).collect()
}
