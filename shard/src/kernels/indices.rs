//! Defines the kernels that prove attention weights from their indices, which only the links of
//! continued proofs need (`docs/specification/indexed-scores.md`).
//!
//! All columns of one call have the same length, which is at least 512.

use super::proof::ProofKernels;
use obelysk_protocol::circuit::int16::Mass;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::QM31;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;

/// The kernels for indexed scores.
pub trait IndexKernels<K: ProofKernels> {
    /// Returns the largest index.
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

    /// Lays the columns end to end, and adds `factor eq(point, i)` to the row of `histogram` that
    /// index i names. The number of rows is a power of two, and an index beyond it wraps around.
    fn add_to_histogram(
        &self,
        columns: &[&K::Base],
        point: &[QM31],
        factor: QM31,
        histogram: &mut [QM31],
    );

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
