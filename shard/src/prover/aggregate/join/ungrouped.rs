//! The aggregator's steps for proofs without layer groups, whose segments are opened on several machines.

use super::{AggregateError, AggregatorQueries, AggregatorRounds, check_count};
use crate::kernels::CommitKernels;
use crate::prover::aggregate::checks::verify_weighted_symbols;
use crate::prover::opening::open_layers;
use obelysk_protocol::field::{M31, QM31, RoundPoly};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::opening::{
    CombinedProof, OpeningParams, ReducedOracle, TreeOpening,
};

impl<S: HashSuite> AggregatorRounds<S> {
    /// Like [`Self::new`], but resumes after the rounds in `polys`, with each segment's running
    /// claim in `claims`. Pass the values that [`Self::polys`] and [`Self::claims`] returned.
    ///
    /// # Errors
    /// As [`Self::new`], or [`AggregateError::Lengths`] unless there is one claim per segment.
    pub fn from_rounds(
        transcript: Transcript<S>,
        params: OpeningParams,
        segments: Vec<Vec<ReducedOracle>>,
        polys: &[RoundPoly<2>],
        claims: Vec<QM31>,
    ) -> Result<Self, AggregateError> {
        let mut joint = Self::new(transcript, params, segments)?;
        check_count(claims.len(), joint.claims.len(), "claims")?;
        for poly in polys {
            joint.absorb_round(*poly);
        }
        joint.claims = claims;
        Ok(joint)
    }
}

impl<B: CommitKernels> AggregatorQueries<B> {
    /// Checks and records a segment's Merkle openings.
    ///
    /// # Errors
    /// [`AggregateError::Answer`] for an invalid Merkle opening, or [`AggregateError::Lengths`].
    pub fn answer<S: HashSuite>(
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
    pub fn faulty_segments(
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

    /// Returns the proof without the segments' Merkle openings, for callers that collect and check
    /// those separately.
    pub fn without_trees(&self, backend: &B) -> CombinedProof {
        CombinedProof {
            layers: open_layers(backend, &self.params, &self.folds.words, &self.positions),
            ..self.proof_without_openings()
        }
    }
}
