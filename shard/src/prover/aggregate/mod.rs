//! Proves the aggregated opening: one opening of the oracles (committed weights, tables and
//! witnesses) of a layer group. It mirrors the verifier's `combined` module and has the same steps:
//! 2 joint sumcheck, 3 combination, 4 folds, 5 queries. Step 1, which reduces each claim to one
//! folded row, has already run within each segment.
//!
//! Each segment computes its contribution ([`part`]). A single aggregator sums the contributions,
//! checks each against its segment's own claim and runs the transcript ([`join`]). Field sums are
//! exact, so the proof bytes depend neither on the order of the contributions nor on the devices
//! that computed them.

pub mod checks;
mod factored;
pub mod join;
pub mod part;
pub mod rounds;

pub use crate::ungrouped::aggregate::open_all;

use crate::kernels::CommitKernels;
use crate::prover::group_tree::{GroupTree, QueryPositions};
use join::{AggregateError, AggregatorQueries, AggregatorRounds};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::joint::TreeLayout;
use obelysk_protocol::verifier::opening::{
    CombinedProof, OpeningError, OpeningParams, ReducedOracle, TreeOpening,
};
use part::{FoldedPart, PartRounds, SegmentPart};

/// One segment, ready for the aggregated opening.
pub struct Segment<B: CommitKernels> {
    /// The segment's reduced claims, starting with the claim on the model weights.
    pub reduced: Vec<ReducedOracle>,
    /// The segment's folded rows.
    pub part: SegmentPart<B>,
}

/// Opens the spans of one layer group, each on the backend that it is paired with. The first span's
/// backend also aggregates. `transcript` is the group's fork, with every closing digest absorbed.
/// `answers` must open the oracles of `trees` at the [wide positions](QueryPositions::wide). Those
/// are the trees of weights and of values, and in a link of a continued proof then those of its state,
/// of its parent's, and of its spans' histograms.
///
/// # Errors
/// [`AggregateError`] converted into `E`, or the error from `answers`.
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
    let (mut aggregator, main_backend) = run_until_queries(transcript, params, spans)?;
    let positions = QueryPositions::for_group_trees(params.log_n(), aggregator.positions());
    let mut answers = answers(&positions)?;
    let mut openings: Vec<_> = answers.iter_mut().flatten().collect();
    // The further trees of a link are in the order of their first oracles.
    let mut kinds = vec![None, None];
    for kind in (0..roots.len()).map(|oracle| layout.link_tree(oracle)) {
        kinds.extend((!kinds.contains(&kind)).then_some(kind));
    }
    let trees = trees.iter().zip(kinds).map(|(tree, kind)| {
        tree.restore_as::<S>(kind, params, layout, &roots, &positions, &mut openings)
    });
    let trees: Vec<_> = trees.collect();
    let trees: Vec<_> = trees.iter().collect();
    Ok(aggregator.finish_joint::<S>(main_backend, layout, &trees, answers)?)
}

/// Runs steps 2 to 4 and draws the queries. Also returns the backend that aggregates.
pub(crate) fn run_until_queries<'a, S: HashSuite, B: CommitKernels>(
    transcript: Transcript<S>,
    params: &OpeningParams,
    segments: Vec<(&'a B, Segment<B>)>,
) -> Result<(AggregatorQueries<B>, &'a B), AggregateError> {
    let _span = tracing::info_span!("open").entered();
    let (backends, segments): (Vec<&B>, Vec<_>) = segments.into_iter().unzip();
    let (reduced, parts): (Vec<_>, Vec<_>) =
        segments.into_iter().map(|s| (s.reduced, s.part)).unzip();
    let main_backend = *backends
        .first()
        .ok_or_else(|| AggregateError::from(OpeningError::Params))?;
    let mut aggregator = AggregatorRounds::new(transcript, *params, reduced)?;
    let start = |(segment, part): (usize, SegmentPart<B>)| {
        part.start(backends[segment], aggregator.delta(segment))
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
        challenge = Some(aggregator.round(&shares)?);
    }
    let last_challenge = challenge.unwrap_or_default();
    let (values, parts): (Vec<_>, Vec<_>) = parts
        .into_iter()
        .zip(&backends)
        .map(|(part, backend)| part.finish(*backend, last_challenge))
        .unzip();

    // Step 3: the combined row `G = sum_{l, o} eq(θ, (l, o)) F_{l,o}`, for a new random point `θ`.
    let mut aggregator = aggregator.values(main_backend, &values)?;
    let is_one_device = backends.iter().all(|&it| std::ptr::eq(it, main_backend));
    if is_one_device || main_backend.own_memory().is_none() {
        // One pass sums all rows. There is no other device to blame for a wrong share, and the
        // queries still check the sum.
        let all_rows = FoldedPart::joined(parts);
        let sum = all_rows.fold(main_backend, aggregator.thetas());
        aggregator.summed_shares(sum);
    } else {
        for (segment, (part, backend)) in parts.into_iter().zip(&backends).enumerate() {
            let share = part.fold(*backend, aggregator.theta(segment));
            aggregator.share(
                main_backend,
                segment,
                &transfer(*backend, main_backend, share),
            )?;
        }
    }

    // Step 4: folds of G at ζ.
    Ok((aggregator.fold(main_backend)?, main_backend))
}

/// Moves a vector from backend `from` to backend `to`, unless they are the same backend.
fn transfer<B: CommitKernels>(from: &B, to: &B, v: B::Ext) -> B::Ext {
    if std::ptr::eq(from, to) {
        v
    } else {
        to.fetched(from, &v)
    }
}
