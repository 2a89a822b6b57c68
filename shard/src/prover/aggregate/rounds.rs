//! Runs one segment's share of the joint sumcheck, or the sumcheck of the folds. The caller
//! holds the folded rows, and may move them out of memory while they are not read.

use super::factored::FactoredRounds;
use super::part::{RoundPart, RoundState};
use crate::kernels::CommitKernels;
use obelysk_protocol::field::QM31;
use obelysk_protocol::verifier::opening::Residual;

/// The state of a segment during the joint sumcheck.
pub(crate) struct SegmentRounds<B: CommitKernels>(Method<B>);

/// The two ways to compute the same round polynomials.
enum Method<B: CommitKernels> {
    WholeRows(RoundState<B>),
    Factored(Box<FactoredRounds>),
}

impl<B: CommitKernels> SegmentRounds<B> {
    /// Creates the state before the first of `rounds` rounds, given the batching coefficient of each
    /// of the segment's oracles.
    pub(crate) fn new(
        backend: &B,
        residuals: &[Residual],
        folded_rows: &[B::Ext],
        delta: &[QM31],
        rounds: u32,
    ) -> Self {
        Self(
            match FactoredRounds::new(backend, residuals, folded_rows, delta, rounds) {
                Some(state) => Method::Factored(Box::new(state)),
                None => Method::WholeRows(RoundState::new(backend, residuals, delta)),
            },
        )
    }

    /// Binds the next variable.
    pub(crate) fn bind(&mut self, backend: &B, folded_rows: &[B::Ext], z: QM31) {
        match &mut self.0 {
            Method::WholeRows(state) => state.bind(backend, folded_rows, z),
            Method::Factored(state) => state.bind(backend, folded_rows, z),
        }
    }

    /// Computes the segment's share of the current round polynomial.
    pub(crate) fn share(&self, backend: &B, folded_rows: &[B::Ext]) -> RoundPart {
        match &self.0 {
            Method::WholeRows(state) => state.share(backend, folded_rows),
            Method::Factored(state) => state.share(),
        }
    }

    /// Returns the folded rows with all challenges bound, after the last round.
    pub(crate) fn bound_rows(&self, backend: &B, folded_rows: &[B::Ext]) -> Vec<Vec<QM31>> {
        match &self.0 {
            Method::WholeRows(state) => state.bound_rows(backend, folded_rows),
            Method::Factored(state) => state.bound_rows(),
        }
    }
}
