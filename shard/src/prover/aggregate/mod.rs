//! Proves the joint opening of mode 2: one opening of the oracles (committed weights, tables and
//! witnesses) of all segments. It mirrors the verifier's `combined` module and has the same steps:
//! 2 joint sumcheck, 3 combination, 4 folds, 5 queries. Step 1, which reduces each claim to one
//! folded row, has already run within each segment.
//!
//! Each segment computes its contribution ([`part`]). A single aggregator sums the contributions,
//! checks each against its segment's own claim and runs the transcript ([`join`]). Field sums are
//! exact, so the proof bytes depend neither on the order of the contributions nor on the nodes that
//! computed them.

pub mod checks;
mod factored;
pub mod join;
pub mod part;
pub mod rounds;

use crate::kernels::CommitKernels;
use crate::prover::group_tree::{GroupTree, QueryPositions};
use crate::prover::joint_tree::JointTree;
use join::{AggregateError, JointQueries, JointRounds};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::joint::TreeLayout;
use obelysk_protocol::verifier::opening::{
    CombinedProof, OpeningError, OpeningParams, ReducedOracle, TreeOpening,
};
use part::{FoldedPart, JointPart, PartRounds};

/// One segment, ready for the joint opening.
pub struct Segment<B: CommitKernels> {
    /// The segment's reduced claims, starting with the claim on the model weights.
    pub reduced: Vec<ReducedOracle>,
    /// The segment's folded rows.
    pub part: JointPart<B>,
}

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
    let (mut joint, aggregator) = run_until_queries(transcript, params, segments)?;
    for (segment, trees) in answers(joint.positions())?.into_iter().enumerate() {
        joint.answer::<S>(segment, trees)?;
    }
    Ok(joint.finish(aggregator)?)
}

/// Like [`open_all`], for a joint registration. `trees` are its trees of weights and of values.
///
/// # Errors
/// As [`open_all`].
pub fn open_all_joint<S: HashSuite, B: CommitKernels, E: From<AggregateError>>(
    transcript: Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    segments: Vec<(&B, Segment<B>)>,
    trees: &[&JointTree],
    answers: impl FnOnce(&[usize]) -> Result<Vec<Vec<TreeOpening<M31>>>, E>,
) -> Result<CombinedProof, E> {
    let (mut joint, aggregator) = run_until_queries(transcript, params, segments)?;
    let answers = answers(joint.positions())?;
    Ok(joint.finish_joint::<S>(aggregator, layout, trees, answers)?)
}

/// Like [`open_all_joint`], for the spans of one layer group, in the group's fork. `answers` must
/// open the oracles of `trees` at the [wide positions](QueryPositions::wide).
///
/// # Errors
/// As [`open_all`].
pub fn open_group<S: HashSuite, B: CommitKernels, E: From<AggregateError>>(
    transcript: Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    spans: Vec<(&B, Segment<B>)>,
    trees: &[&GroupTree],
    answers: impl FnOnce(&QueryPositions) -> Result<Vec<Vec<TreeOpening<M31>>>, E>,
) -> Result<CombinedProof, E> {
    let oracles = spans.iter().flat_map(|(_, span)| &span.reduced);
    let roots: Vec<_> = oracles.map(|oracle| oracle.root).collect();
    let (mut joint, aggregator) = run_until_queries(transcript, params, spans)?;
    let positions = QueryPositions::for_group_trees(params.log_n(), joint.positions());
    let mut answers = answers(&positions)?;
    let mut openings: Vec<_> = answers.iter_mut().flatten().collect();
    let trees = trees
        .iter()
        .map(|tree| tree.restore::<S>(params, layout, &roots, &positions, &mut openings));
    let trees: Vec<_> = trees.collect();
    let trees: Vec<_> = trees.iter().collect();
    Ok(joint.finish_joint::<S>(aggregator, layout, &trees, answers)?)
}

/// Runs steps 2 to 4 and draws the queries. Also returns the backend that aggregates.
fn run_until_queries<'a, S: HashSuite, B: CommitKernels>(
    transcript: Transcript<S>,
    params: &OpeningParams,
    segments: Vec<(&'a B, Segment<B>)>,
) -> Result<(JointQueries<B>, &'a B), AggregateError> {
    let _span = tracing::info_span!("open").entered();
    let (backends, segments): (Vec<&B>, Vec<_>) = segments.into_iter().unzip();
    let (reduced, parts): (Vec<_>, Vec<_>) =
        segments.into_iter().map(|s| (s.reduced, s.part)).unzip();
    let aggregator = *backends
        .first()
        .ok_or_else(|| AggregateError::from(OpeningError::Params))?;
    let mut joint = JointRounds::new(transcript, *params, reduced)?;
    let start = |(segment, part): (usize, JointPart<B>)| {
        part.start(backends[segment], joint.delta(segment))
    };
    let mut parts: Vec<PartRounds<B>> = parts.into_iter().enumerate().map(start).collect();

    // Step 2: joint sumcheck of `sum_{l, o} eq(δ, (l, o)) <F_{l,o}, K_{l,o}>`, ending at the point
    // `ζ`. For oracle `o` of segment `l`, `F` is the folded row (a linear combination of its
    // committed rows) and `K` is the public vector of its claim. `δ` is a random batching point,
    // and a row has `2^h` elements.
    let mut challenge = None;
    for _ in 0..params.h {
        let shares: Vec<_> = parts
            .par_iter_mut()
            .zip(&backends)
            .map(|(part, backend)| part.round(*backend, challenge))
            .collect();
        challenge = Some(joint.round(&shares)?);
    }
    let last_challenge = challenge.unwrap_or_default();
    let (values, parts): (Vec<_>, Vec<_>) = parts
        .into_iter()
        .zip(&backends)
        .map(|(part, backend)| part.finish(*backend, last_challenge))
        .unzip();

    // Step 3: the combined row `G = sum_{l, o} eq(θ, (l, o)) F_{l,o}`, for a new random point `θ`.
    let mut joint = joint.values(aggregator, &values)?;
    if aggregator.own_memory().is_none() {
        // In host memory, one pass sums all rows. There is no device to blame for a wrong share,
        // and the queries still check the sum.
        let all_rows = FoldedPart::joined(parts);
        let sum = all_rows.fold(aggregator, joint.thetas());
        joint.summed_shares(sum);
    } else {
        for (segment, (part, backend)) in parts.into_iter().zip(&backends).enumerate() {
            let share = part.fold(*backend, joint.theta(segment));
            joint.share(aggregator, segment, &transfer(*backend, aggregator, share))?;
        }
    }

    // Step 4: folds of G at ζ.
    Ok((joint.fold(aggregator)?, aggregator))
}

/// Moves a vector from backend `from` to backend `to`, unless they are the same backend.
fn transfer<B: CommitKernels>(from: &B, to: &B, v: B::Ext) -> B::Ext {
    if std::ptr::eq(from, to) {
        v
    } else {
        to.fetched(from, &v)
    }
}
