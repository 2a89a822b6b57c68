//! Checks one segment's contribution to the aggregated opening, the single opening of all
//! commitments of a group. Each step is checked against that segment's own claim, values and Merkle
//! trees, so the checks need neither the transcript nor any other segment.
//!
//! An oracle's folded row is a linear combination of its committed rows of `2^h` elements. Its
//! residual claim is the inner product of that row with a public vector, the kernel. The joint
//! sumcheck of these claims ends at the joint point ζ (`zeta`). The combined row is a weighted sum
//! of all folded rows, and a share is one segment's term of a sum.

use super::part::RoundPart;
use crate::kernels::CommitKernels;
use obelysk_protocol::field::{M31, QM31, ZERO};
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::merkle::{self, MerkleError};
use obelysk_protocol::verifier::opening::{OpeningParams, ReducedOracle, TreeOpening};

/// Checks that a segment's share of a round polynomial sums to its claim before the round.
#[must_use]
pub(crate) fn matches_claim(share: &RoundPart, claim: QM31) -> bool {
    share[0] + share[1] == claim
}

/// Returns the value that a segment's claim must have at the joint point `zeta`, given the `values`
/// of its folded rows there. `delta` holds the batching coefficient of each oracle.
#[must_use]
pub(crate) fn weighted_values(
    reduced: &[ReducedOracle],
    delta: &[QM31],
    zeta: &[QM31],
    values: &[QM31],
) -> QM31 {
    let weighted = reduced.iter().zip(delta).zip(values);
    weighted.fold(ZERO, |acc, ((oracle, &coefficient), &value)| {
        acc + coefficient * oracle.residual.kernel_at(zeta) * value
    })
}

/// Evaluates a share of the combined row at the joint point ζ; `eq` is the vector `eq(ζ, ·)`.
pub(super) fn value_at<B: CommitKernels>(backend: &B, share: &B::Ext, eq: &B::Ext) -> QM31 {
    let [at_0, at_1, _] = backend.product_round_full(share, eq);
    at_0 + at_1
}

/// Returns, for every position, a segment's symbols combined with the coefficients `theta`, or
/// `None` if the openings do not have the shape of its oracles. No Merkle path is checked.
#[must_use]
pub(crate) fn combine_opened_symbols(
    reduced: &[ReducedOracle],
    theta: &[QM31],
    positions: &[usize],
    openings: &[TreeOpening<M31>],
) -> Option<Vec<QM31>> {
    if reduced.len() != openings.len() {
        return None;
    }
    let mut sums = vec![ZERO; positions.len()];
    for ((oracle, &weight), opening) in reduced.iter().zip(theta).zip(openings) {
        let coefficients = &oracle.residual.coefficients;
        if opening.symbols.len() != positions.len() * coefficients.len() {
            return None;
        }
        add_weighted_leaves(&mut sums, weight, coefficients, &opening.symbols);
    }
    Some(sums)
}

/// Adds `weight` times the combination of each leaf's symbols to that leaf's sum.
fn add_weighted_leaves(sums: &mut [QM31], weight: QM31, coefficients: &[QM31], symbols: &[M31]) {
    for (leaf, sum) in symbols.chunks(coefficients.len().max(1)).zip(sums) {
        let terms = leaf.iter().zip(coefficients);
        *sum += weight * terms.fold(ZERO, |acc, (&x, &c)| acc + c * x);
    }
}

/// Checks the Merkle openings of a segment's oracles against their roots, and returns, for every
/// position, the segment's symbols combined with the coefficients `theta`.
///
/// # Errors
/// The index of the first oracle with an invalid Merkle opening, and the reason.
pub(crate) fn verify_weighted_symbols<S: HashSuite>(
    params: &OpeningParams,
    reduced: &[ReducedOracle],
    theta: &[QM31],
    positions: &[usize],
    trees: &[TreeOpening<M31>],
) -> Result<Vec<QM31>, (usize, MerkleError)> {
    let mut sums = vec![ZERO; positions.len()];
    for (oracle_index, ((oracle, &weight), tree)) in
        reduced.iter().zip(theta).zip(trees).enumerate()
    {
        let coefficients = &oracle.residual.coefficients;
        if tree.symbols.len() != positions.len() * coefficients.len() {
            return Err((oracle_index, MerkleError::Indices));
        }
        let leaves: Vec<&[M31]> = tree.symbols.chunks(coefficients.len().max(1)).collect();
        let digests: Vec<_> = positions.iter().copied().zip(S::leaves(&leaves)).collect();
        add_weighted_leaves(&mut sums, weight, coefficients, &tree.symbols);
        merkle::verify::<S>(&oracle.root, params.log_n(), &digests, &tree.nodes)
            .map_err(|e| (oracle_index, e))?;
    }
    Ok(sums)
}
