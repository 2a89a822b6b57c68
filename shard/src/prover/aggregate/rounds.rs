//! Runs one segment's share of the joint sumcheck in the way that suits the backend. The caller
//! holds the folded rows, and may move them out of memory while they are not read.

use super::factored::FactoredRounds;
use super::part::{RoundPart, RoundState};
use crate::kernels::CommitKernels;
use obelysk_protocol::field::QM31;
use obelysk_protocol::verifier::opening::Residual;

/// The state of a segment during the joint sumcheck.
pub struct SegmentRounds<B: CommitKernels>(Method<B>);

/// The two ways to compute the same round polynomials.
enum Method<B: CommitKernels> {
    WholeRows(RoundState<B>),
    Factored(FactoredRounds<B>),
}

impl<B: CommitKernels> SegmentRounds<B> {
    /// Creates the state before the first round, given the batching coefficient of each of the
    /// segment's oracles.
    pub fn new(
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

    /// Returns the number of challenges bound so far.
    #[must_use]
    pub const fn challenges(&self) -> usize {
        match &self.0 {
            Method::WholeRows(state) => state.challenges(),
            Method::Factored(state) => state.challenges(),
        }
    }

    /// Returns whether the folded rows are read on the way to the round that follows this many
    /// challenges.
    #[must_use]
    pub const fn reads_rows_until(&self, challenges: usize) -> bool {
        match &self.0 {
            Method::WholeRows(state) => state.challenges() == 0,
            Method::Factored(state) => state.reads_rows_until(challenges),
        }
    }

    /// Returns the memory in use, in bytes, without the folded rows.
    pub fn bytes(&self, backend: &B) -> usize {
        match &self.0 {
            Method::WholeRows(state) => state.bytes(backend),
            Method::Factored(state) => state.bytes(backend),
        }
    }

    /// Binds the next variable.
    pub fn bind(&mut self, backend: &B, folded_rows: &[B::Ext], z: QM31) {
        match &mut self.0 {
            Method::WholeRows(state) => state.bind(backend, folded_rows, z),
            Method::Factored(state) => state.bind(backend, folded_rows, z),
        }
    }

    /// Computes the segment's share of the current round polynomial.
    pub fn share(&self, backend: &B, folded_rows: &[B::Ext]) -> RoundPart {
        match &self.0 {
            Method::WholeRows(state) => state.share(backend, folded_rows),
            Method::Factored(state) => state.share(backend),
        }
    }

    /// Returns the values of the folded rows at the joint point. All variables must be bound.
    pub fn values(&self, backend: &B) -> Vec<QM31> {
        match &self.0 {
            Method::WholeRows(state) => state.values(backend),
            Method::Factored(state) => state.values(backend),
        }
    }
}
