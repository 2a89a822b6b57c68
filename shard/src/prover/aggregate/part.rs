//! What one segment does in an opening of all segments, as a machine whose states are types: whoever holds the segment's data
//! can be it. It sees challenges and never a transcript.
//!
//! A part moves little: three elements per round, one value per oracle, one row of `2^h` elements (the row, not its word:
//! encoding is linear, so the sum is encoded once), and the opened leaves.

use crate::kernels::CommitKernels;
use crate::prover::commitment::Oracle;
use crate::prover::opening::{OpeningInput, kernel, open_oracle};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO};
use obelysk_protocol::verifier::opening::{OpeningParams, Residual, TreeOpening};

/// A segment's share of a round polynomial: its values at 0, 1 and 2, weighted. The first two sum to the segment's claim.
pub type RoundPart = [QM31; 3];

/// A segment before the joint sumcheck: the folded rows of its oracles, weights first.
pub struct JointPart<B: CommitKernels> {
    residuals: Vec<Residual>,
    folded: Vec<B::Ext>,
}

impl<B: CommitKernels> JointPart<B> {
    /// Combines the rows of every oracle as its residual says: the one pass over the data before the queries.
    pub fn new(backend: &B, inputs: &[OpeningInput<'_, B>], residuals: Vec<Residual>) -> Self {
        let folded = inputs.iter().zip(&residuals).map(|(i, r)| i.oracle.combine(backend, &r.coefficients)).collect();
        Self { residuals, folded }
    }

    /// Whether every residual claim is true of these rows. Where another party made the claims this is not given: what they rest on
    /// is first opened after the joint sumcheck.
    pub fn holds(&self, backend: &B) -> bool {
        self.residuals.iter().zip(&self.folded).all(|(r, f)| {
            let [at_0, at_1, _] = backend.product_round_full(f, &kernel(backend, r, ONE));
            at_0 + at_1 == r.value
        })
    }

    /// Memory it takes through the whole opening, about: rows and kernels of every oracle, and what is bound of them.
    #[must_use]
    pub fn bytes(&self, backend: &B) -> usize {
        self.folded.iter().map(|f| 4 * size_of::<QM31>() * backend.ext_len(f)).sum()
    }

    /// Starts the joint sumcheck, given the weight of each of the segment's oracles.
    pub fn start(self, backend: &B, delta: &[QM31]) -> PartRounds<B> {
        PartRounds { state: RoundState::new(backend, &self.residuals, delta), folded: self.folded }
    }

    /// The residual claims and the folded rows, for a caller that stores the rows itself and drives a [`RoundState`].
    #[must_use]
    pub fn into_parts(self) -> (Vec<Residual>, Vec<B::Ext>) {
        (self.residuals, self.folded)
    }
}

/// What the joint sumcheck changes of a segment. It halves with every challenge, and the folded rows are read only until the first.
pub struct RoundState<B: CommitKernels> {
    /// The folded rows with the variables so far bound; empty while there are none.
    bound: Vec<B::Ext>,
    kernels: Vec<B::Ext>,
    challenges: usize,
}

impl<B: CommitKernels> RoundState<B> {
    /// The state before the first round, given the weight of each of the segment's oracles.
    pub fn new(backend: &B, residuals: &[Residual], delta: &[QM31]) -> Self {
        let kernels = residuals.iter().zip(delta).map(|(r, &d)| kernel(backend, r, d)).collect();
        Self { bound: Vec::new(), kernels, challenges: 0 }
    }

    /// How many challenges are bound.
    #[must_use]
    pub const fn challenges(&self) -> usize {
        self.challenges
    }

    /// Memory it holds.
    pub fn bytes(&self, backend: &B) -> usize {
        self.bound.iter().chain(&self.kernels).map(|v| size_of::<QM31>() * backend.ext_len(v)).sum()
    }

    /// Binds the next variable.
    pub fn bind(&mut self, backend: &B, folded: &[B::Ext], z: QM31) {
        self.bound = self.current(folded).iter().map(|f| backend.bind(f, z)).collect();
        self.kernels = self.kernels.iter().map(|k| backend.bind(k, z)).collect();
        self.challenges += 1;
    }

    /// The segment's share of the current round.
    pub fn share(&self, backend: &B, folded: &[B::Ext]) -> RoundPart {
        let mut sum = [ZERO; 3];
        for of_oracle in backend.product_rounds_full(self.current(folded), &self.kernels) {
            for (sum, s) in sum.iter_mut().zip(of_oracle) {
                *sum += s;
            }
        }
        sum
    }

    /// The values of the folded rows at the joint point, once all variables are bound.
    pub fn values(&self, backend: &B) -> Vec<QM31> {
        self.bound.iter().map(|f| backend.to_host(f)[0]).collect()
    }

    fn current<'a>(&'a self, folded: &'a [B::Ext]) -> &'a [B::Ext] {
        if self.challenges == 0 { folded } else { &self.bound }
    }
}

/// A segment during the joint sumcheck.
pub struct PartRounds<B: CommitKernels> {
    folded: Vec<B::Ext>,
    state: RoundState<B>,
}

impl<B: CommitKernels> PartRounds<B> {
    /// Binds the challenge of the round before, if there was one, and gives this round's share.
    pub fn round(&mut self, backend: &B, challenge: Option<QM31>) -> RoundPart {
        if let Some(z) = challenge {
            self.state.bind(backend, &self.folded, z);
        }
        self.state.share(backend, &self.folded)
    }

    /// Binds the last challenge; gives the values of the folded rows at the joint point.
    pub fn finish(mut self, backend: &B, challenge: QM31) -> (Vec<QM31>, FoldedPart<B>) {
        self.state.bind(backend, &self.folded, challenge);
        (self.state.values(backend), FoldedPart::new(self.folded))
    }
}

/// A segment after the joint sumcheck.
pub struct FoldedPart<B: CommitKernels> {
    folded: Vec<B::Ext>,
}

impl<B: CommitKernels> FoldedPart<B> {
    /// From the folded rows of [`JointPart::into_parts`].
    #[must_use]
    pub const fn new(folded: Vec<B::Ext>) -> Self {
        Self { folded }
    }

    /// The segment's share of the combined row, `2^h` elements, given the weight of each of its oracles.
    pub fn fold(self, backend: &B, theta: &[QM31]) -> B::Ext {
        let terms: Vec<(&B::Ext, QM31)> = self.folded.iter().zip(theta.iter().copied()).collect();
        backend.weighted_sum(&terms)
    }
}

/// Opens the trees of a segment's oracles at sorted, distinct positions.
pub fn answer<B: CommitKernels>(
    backend: &B,
    params: &OpeningParams,
    oracles: &[&dyn Oracle<B>],
    positions: &[usize],
) -> Vec<TreeOpening<M31>> {
    oracles.iter().map(|o| open_oracle(backend, params, *o, positions)).collect()
}
