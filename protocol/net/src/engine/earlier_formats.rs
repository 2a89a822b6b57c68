//! The arguments and results with which a [`Checker`](super::Checker) finishes a job without layer
//! groups.

use obelysk_protocol::wire::BlobRef;

use super::CheckError;

/// All accepted results of a job, each list in segment order.
#[derive(Debug, Clone, Copy)]
pub struct Pieces<'a> {
    /// Results of commit.
    pub commits: &'a [&'a [u8]],
    /// Result of [`Checker::challenge`](super::Checker::challenge).
    pub challenge: &'a [u8],
    /// Results of the prove items.
    pub proves: &'a [&'a [u8]],
    /// Results of the open items.
    pub opens: &'a [&'a [u8]],
}

/// Loads one segment's commit, or its contribution to a joint step, given the segment's index.
pub type LoadPart<'a> = dyn Fn(usize) -> Result<std::sync::Arc<Vec<u8>>, CheckError> + 'a;

/// The outcome of [`Checker::join`](super::Checker::join).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinOutcome {
    /// The proof, verified as a whole.
    Proof(Vec<u8>),
    /// All segments must run another joint step. Holds the public bytes of their joint work items.
    Step(Vec<u8>),
}

/// A finished joint step, whose large blobs are loaded on demand.
#[non_exhaustive]
pub struct JointStep<'a> {
    /// The step's public bytes. They are empty before the first step.
    pub record: &'a [u8],
    /// Each segment's accepted part. A checker that has seen exactly these need not load them.
    pub parts: &'a [BlobRef],
    /// Loads a segment's part.
    pub load_part: &'a LoadPart<'a>,
    /// Loads a segment's commit.
    pub load_commit: &'a LoadPart<'a>,
}

impl<'a> JointStep<'a> {
    /// Creates a step from its fields, in their order.
    #[must_use]
    pub const fn new(
        record: &'a [u8],
        parts: &'a [BlobRef],
        load_part: &'a LoadPart<'a>,
        load_commit: &'a LoadPart<'a>,
    ) -> Self {
        Self {
            record,
            parts,
            load_part,
            load_commit,
        }
    }
}
