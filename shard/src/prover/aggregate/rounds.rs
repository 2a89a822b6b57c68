//! Runs one segment's share of the joint sumcheck in the way that suits the backend. The caller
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
    Factored(FactoredRounds<B>),
}

impl<B: CommitKernels> SegmentRounds<B> {
    /// Creates the state before the first round, given the batching coefficient of each of the
    /// segment's oracles.
    pub(crate) fn new(
        backend: &B,
        residuals: &[Residual],
        folded_rows: &[B::Ext],
        delta: &[QM31],
    ) -> Self {
        // A GPU is fast on whole rows, and has no kernels that shorten them.
        let factored = (backend.own_memory().is_none())
            .then(|| FactoredRounds::new(backend, residuals, folded_rows, delta));
        let on_whole_rows = || Method::WholeRows(RoundState::new(backend, residuals, delta));
        Self(
            factored
                .flatten()
                .map_or_else(on_whole_rows, Method::Factored),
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
            Method::Factored(state) => state.share(backend),
        }
    }

    /// Returns the values of the folded rows at the joint point. All variables must be bound.
    pub(crate) fn values(&self, backend: &B) -> Vec<QM31> {
        match &self.0 {
            Method::WholeRows(state) => state.values(backend),
            Method::Factored(state) => state.values(backend),
        }
    }
}
