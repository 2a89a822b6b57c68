//! Opens all segments of a proof of format 2 or 3, in the main transcript.

use crate::kernels::CommitKernels;
use crate::prover::aggregate::join::AggregateError;
use crate::prover::aggregate::{Segment, run_until_queries};
use crate::prover::joint_tree::JointTree;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::joint::TreeLayout;
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningParams, TreeOpening};

/// Opens all segments in one process, each on the backend that it is paired with. The first
/// segment's backend also aggregates. `answers` returns the Merkle openings of all segments, in
/// order.
///
/// `transcript` is the main transcript with every segment's closing digest absorbed.
///
/// # Errors
/// [`AggregateError`] converted into `E`, or the error from `answers`.
pub fn open_all<S: HashSuite, B: CommitKernels, E: From<AggregateError>>(
    transcript: Transcript<S>,
    params: &OpeningParams,
    segments: Vec<(&B, Segment<B>)>,
    answers: impl FnOnce(&[usize]) -> Result<Vec<Vec<TreeOpening<M31>>>, E>,
) -> Result<CombinedProof, E> {
    let (mut aggregator, main_backend) = run_until_queries(transcript, params, segments)?;
    for (segment, trees) in answers(aggregator.positions())?.into_iter().enumerate() {
        aggregator.answer::<S>(segment, trees)?;
    }
    Ok(aggregator.finish(main_backend)?)
}

/// Like [`open_all`], for a joint registration. `trees` are its trees of weights and of values.
///
/// # Errors
/// As [`open_all`].
pub(crate) fn open_all_joint<S: HashSuite, B: CommitKernels, E: From<AggregateError>>(
    transcript: Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    segments: Vec<(&B, Segment<B>)>,
    trees: &[&JointTree],
    answers: impl FnOnce(&[usize]) -> Result<Vec<Vec<TreeOpening<M31>>>, E>,
) -> Result<CombinedProof, E> {
    let (mut aggregator, main_backend) = run_until_queries(transcript, params, segments)?;
    let answers = answers(aggregator.positions())?;
    Ok(aggregator.finish_joint::<S>(main_backend, layout, trees, answers)?)
}
