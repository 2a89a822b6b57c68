//! Computes one segment's contribution to the aggregated opening, the single opening of all
//! commitments of a group. It is a state machine with one type per state. Any node that has the
//! segment's data can run it. It receives challenges and never sees the transcript.
//!
//! An oracle's *folded row* is a linear combination of its committed rows. Its *residual claim* is
//! the inner product of that row with a public vector, the *kernel*.
//!
//! A segment sends little data: three field elements per round, one value per oracle, one row of
//! `2^h` elements, and the opened leaves. It sends the row instead of the codeword, because
//! encoding is linear and the sum can be encoded once.

use super::rounds::SegmentRounds;
use crate::kernels::CommitKernels;
use crate::prover::commitment::Oracle;
use crate::prover::opening::{OpeningInput, kernel, open_oracle};
use obelysk_protocol::field::{M31, QM31, ZERO};
use obelysk_protocol::verifier::opening::{OpeningParams, Residual, TreeOpening};

/// A segment's share of a round polynomial: the weighted values at 0, 1 and 2. The first two sum to
/// the segment's claim.
pub type RoundPart = [QM31; 3];

/// A segment before the joint sumcheck: the folded rows of its oracles, starting with the model
/// weights.
pub struct SegmentPart<B: CommitKernels> {
    residuals: Vec<Residual>,
    folded_rows: Vec<B::Ext>,
}

impl<B: CommitKernels> SegmentPart<B> {
    /// Combines the rows of every oracle with the coefficients of its residual claim. This is the
    /// only pass over the data before the queries.
    pub fn new(backend: &B, inputs: &[OpeningInput<'_, B>], residuals: Vec<Residual>) -> Self {
        let folded_rows = inputs
            .iter()
            .zip(&residuals)
            .map(|(input, residual)| input.oracle.combine(backend, &residual.coefficients))
            .collect();
        Self {
            residuals,
            folded_rows,
        }
    }

    /// Estimates the memory needed throughout the opening, in bytes: the row and kernel of every
    /// oracle, and their partially bound copies.
    #[must_use]
    pub fn bytes(&self, backend: &B) -> usize {
        self.folded_rows
            .iter()
            .map(|row| 4 * size_of::<QM31>() * backend.ext_len(row))
            .sum()
    }

    /// Starts the joint sumcheck, given the batching coefficient of each of the segment's oracles.
    pub fn start(self, backend: &B, delta: &[QM31]) -> PartRounds<B> {
        let rows = &self.folded_rows;
        let rounds = rows.first().map_or(0, |row| backend.ext_len(row).ilog2());
        PartRounds {
            state: SegmentRounds::new(backend, &self.residuals, rows, delta, rounds),
            folded_rows: self.folded_rows,
        }
    }

    /// Returns the residual claims and the folded rows, for a caller that stores the rows itself
    /// and drives a `SegmentRounds`.
    #[must_use]
    pub fn into_parts(self) -> (Vec<Residual>, Vec<B::Ext>) {
        (self.residuals, self.folded_rows)
    }
}

/// The mutable state of a segment during the joint sumcheck. Its size halves with every challenge.
/// The folded rows are read only until the first challenge is bound.
pub(crate) struct RoundState<B: CommitKernels> {
    /// The folded rows with the challenges so far bound. Empty before the first challenge.
    bound_rows: Vec<B::Ext>,
    kernels: Vec<B::Ext>,
    challenge_count: usize,
}

impl<B: CommitKernels> RoundState<B> {
    /// Creates the state before the first round, given the batching coefficient of each of the
    /// segment's oracles.
    pub(crate) fn new(backend: &B, residuals: &[Residual], delta: &[QM31]) -> Self {
        let kernels = residuals
            .iter()
            .zip(delta)
            .map(|(residual, &coefficient)| kernel(backend, residual, coefficient))
            .collect();
        Self {
            bound_rows: Vec::new(),
            kernels,
            challenge_count: 0,
        }
    }

    /// Binds the next variable.
    pub(crate) fn bind(&mut self, backend: &B, folded_rows: &[B::Ext], z: QM31) {
        let vectors = self.current_rows(folded_rows).iter().chain(&self.kernels);
        self.bound_rows = backend.bind_all(&vectors.collect::<Vec<_>>(), z);
        self.kernels = self.bound_rows.split_off(folded_rows.len());
        self.challenge_count += 1;
    }

    /// Computes the segment's share of the current round polynomial.
    pub(crate) fn share(&self, backend: &B, folded_rows: &[B::Ext]) -> RoundPart {
        let mut sum = [ZERO; 3];
        for oracle_evals in
            backend.product_rounds_full(self.current_rows(folded_rows), &self.kernels)
        {
            for (sum, s) in sum.iter_mut().zip(oracle_evals) {
                *sum += s;
            }
        }
        sum
    }

    /// Returns the folded rows with the challenges so far bound.
    pub(crate) fn bound_rows(&self, backend: &B, folded_rows: &[B::Ext]) -> Vec<Vec<QM31>> {
        let rows = self.current_rows(folded_rows).iter();
        rows.map(|row| backend.to_host(row)).collect()
    }

    fn current_rows<'a>(&'a self, folded_rows: &'a [B::Ext]) -> &'a [B::Ext] {
        if self.challenge_count == 0 {
            folded_rows
        } else {
            &self.bound_rows
        }
    }
}

/// A segment during the joint sumcheck.
pub struct PartRounds<B: CommitKernels> {
    folded_rows: Vec<B::Ext>,
    state: SegmentRounds<B>,
}

impl<B: CommitKernels> PartRounds<B> {
    /// Binds the previous round's challenge, if any, and returns this round's share.
    pub fn round(&mut self, backend: &B, challenge: Option<QM31>) -> RoundPart {
        if let Some(z) = challenge {
            self.state.bind(backend, &self.folded_rows, z);
        }
        self.state.share(backend, &self.folded_rows)
    }

    /// Binds the last challenge and returns the values of the folded rows at the joint point.
    pub fn finish(mut self, backend: &B, challenge: QM31) -> (Vec<QM31>, FoldedPart<B>) {
        self.state.bind(backend, &self.folded_rows, challenge);
        let values = self.state.bound_rows(backend, &self.folded_rows).concat();
        (values, FoldedPart::new(self.folded_rows))
    }
}

/// A segment after the joint sumcheck.
pub struct FoldedPart<B: CommitKernels> {
    folded_rows: Vec<B::Ext>,
}

impl<B: CommitKernels> FoldedPart<B> {
    /// Wraps the folded rows returned by [`SegmentPart::into_parts`].
    #[must_use]
    pub const fn new(folded_rows: Vec<B::Ext>) -> Self {
        Self { folded_rows }
    }

    /// Joins the rows of segments that are on one backend.
    pub(super) fn joined(parts: Vec<Self>) -> Self {
        Self::new(
            parts
                .into_iter()
                .flat_map(|part| part.folded_rows)
                .collect(),
        )
    }

    /// Computes the segment's share of the combined row (`2^h` elements), given the coefficient of
    /// each of its oracles.
    pub fn fold(self, backend: &B, theta: &[QM31]) -> B::Ext {
        let terms: Vec<(&B::Ext, QM31)> =
            self.folded_rows.iter().zip(theta.iter().copied()).collect();
        backend.weighted_sum(&terms)
    }
}

/// Opens the Merkle trees of a segment's oracles at sorted, distinct positions.
pub fn answer<B: CommitKernels>(
    backend: &B,
    params: &OpeningParams,
    oracles: &[&dyn Oracle<B>],
    positions: &[usize],
) -> Vec<TreeOpening<M31>> {
    oracles
        .iter()
        .map(|oracle| open_oracle(backend, params, *oracle, positions))
        .collect()
}
