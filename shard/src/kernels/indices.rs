//! Defines the kernels that prove attention weights from their indices, which only the links of
//! continued proofs need (`docs/specification/indexed-scores.md`).
//!
//! All columns of one tree have the same length, which is at least 512.

use super::proof::ProofKernels;
use obelysk_protocol::circuit::int16::Mass;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::QM31;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;

/// The columns of one tree. Laid end to end, their index i has the weight `factor eq(point, i)`.
pub struct WeightedColumns<'a, C> {
    /// The columns of indices.
    pub columns: Vec<&'a C>,
    /// The point of the weights.
    pub point: &'a [QM31],
    /// The weight of the whole tree.
    pub factor: QM31,
}

/// The kernels for indexed scores.
pub trait IndexKernels<K: ProofKernels> {
    /// Returns the largest index in the columns of any trees.
    fn largest_index(&self, columns: &[&K::Base]) -> u32;

    /// Returns the [claim vectors](ProofKernels::claim_vector) of `E(index)` and of `E(index - 1)`
    /// for each column. `point` has coordinates of rho, and then the first ones of kappa.
    ///
    /// # Errors
    /// Fails if `points` lacks one of the fixed coordinates.
    fn entry_vectors(
        &self,
        columns: &[&K::Base],
        mass: Mass,
        point: &[Coord],
        points: &Points,
    ) -> Result<Vec<[K::Ext; 2]>, VerifyError>;

    /// Adds the weight of each index to the row of `histogram` that it names. The number of rows is a
    /// power of two, and an index beyond it wraps around.
    fn add_to_histogram(&self, trees: &[WeightedColumns<'_, K::Base>], histogram: &mut [QM31]);

    /// Returns the layers of a tree from the leaves up, without the root. Its leaves are
    /// `1 / (beta - index)`, followed by 0/1. Before the fractions of layer k are stored or added, each
    /// odd one has its numerator multiplied by `odd_weights[k]`.
    fn weighted_tree(
        &self,
        columns: &[&K::Base],
        beta: QM31,
        odd_weights: &[QM31],
    ) -> Vec<K::Fractions>;

    /// Returns the layer with these fractions. Their number is a power of two, and at least 512.
    fn fractions(&self, numerators: &[QM31], denominators: &[QM31]) -> K::Fractions;
}

/// Returns the number of summed variables in a claim's point.
#[must_use]
pub fn summed_vars(point: &[Coord]) -> usize {
    let is_summed = |coord: &&Coord| matches!(coord, Coord::Kappa(_));
    point.iter().filter(is_summed).count()
}
