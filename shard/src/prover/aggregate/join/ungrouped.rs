//! The aggregator's steps for proofs with separate trees, whose segments are opened one by one.

use super::{AggregateError, AggregatorQueries};
use crate::kernels::CommitKernels;
use crate::prover::aggregate::checks::verify_weighted_symbols;
use obelysk_protocol::field::M31;
#[cfg(test)]
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::HashSuite;
#[cfg(test)]
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::opening::TreeOpening;

impl<B: CommitKernels> AggregatorQueries<B> {
    /// Checks and records a segment's Merkle openings.
    ///
    /// # Errors
    /// [`AggregateError::Answer`] for an invalid Merkle opening, or [`AggregateError::Lengths`].
    pub(crate) fn answer<S: HashSuite>(
        &mut self,
        segment: usize,
        trees: Vec<TreeOpening<M31>>,
    ) -> Result<(), AggregateError> {
        let reduced = self
            .oracles
            .segments
            .get(segment)
            .filter(|reduced| reduced.len() == trees.len());
        let reduced = reduced.ok_or(AggregateError::Lengths {
            segment,
            step: "opened trees",
        })?;
        let theta = self.oracles.segment_slice(&self.theta, segment);
        let symbols =
            verify_weighted_symbols::<S>(&self.params, reduced, theta, &self.positions, &trees)
                .map_err(|(oracle, source)| AggregateError::Answer {
                    segment,
                    oracle,
                    source,
                })?;
        self.deliveries[segment] += 1;
        self.trees[segment] = trees;
        self.symbols[segment] = symbols;
        Ok(())
    }

    /// Finds the segments at fault after an [`AggregateError::Word`]: returns, in order, those
    /// whose share of the combined row does not match the data in their trees. `shares` must return
    /// the share that a segment sent.
    #[cfg(test)]
    pub(crate) fn faulty_segments(
        &self,
        position: usize,
        mut shares: impl FnMut(usize) -> Vec<QM31>,
    ) -> Vec<usize> {
        let Ok(index) = self.positions.binary_search(&position) else {
            return Vec::new();
        };
        let domain = CodeDomain::new(self.params.log_n());
        let is_consistent = |segment: usize, share: &[QM31]| {
            self.symbols[segment].get(index) == Some(&domain.encode_at(0, position, share))
        };
        (0..self.segments())
            .filter(|&segment| !is_consistent(segment, &shares(segment)))
            .collect()
    }
}
