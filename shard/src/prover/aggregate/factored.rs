//! Runs one segment's share of the joint sumcheck without expanding its kernels.
//!
//! A kernel is the product of a factor on the low variables and a factor on the high ones. While
//! the low variables are bound, the high ones can therefore be summed out in advance. Each stage is
//! an ordinary sumcheck on short vectors, and reads the folded rows once. The round polynomials are
//! those of the sumcheck on whole rows. The CPU runs the stages, so a GPU is awaited only twice.

use super::part::{RoundPart, RoundState};
use crate::kernels::CommitKernels;
use crate::kernels::simd::Simd;
use obelysk_protocol::field::{ONE, QM31, eq_eval, eq_vector};
use obelysk_protocol::verifier::opening::Residual;

/// The most variables that the first stage binds. Its vectors then fit in the L1 cache.
const MAX_LOW_VARS: usize = 10;

/// The state of a segment during the joint sumcheck. It takes far less memory than a
/// [`RoundState`], but reads the folded rows a second time, in the middle of the sumcheck.
pub(super) struct FactoredRounds {
    residuals: Vec<Residual>,
    delta: Vec<QM31>,
    /// The number of variables of the first stage.
    low_vars: usize,
    challenges: Vec<QM31>,
    /// The short vectors of the current stage, and their sumcheck.
    stage_rows: Vec<<Simd as CommitKernels>::Ext>,
    stage: RoundState<Simd>,
    cpu: Simd,
}

impl FactoredRounds {
    /// Creates the state before the first of `rounds` rounds. Returns `None` if a kernel has no low
    /// factor, or if the rounds end before the first stage does.
    pub(crate) fn new<B: CommitKernels>(
        backend: &B,
        residuals: &[Residual],
        folded_rows: &[B::Ext],
        delta: &[QM31],
        rounds: u32,
    ) -> Option<Self> {
        // The second stage needs a variable too.
        let max_low_vars = |residual: &Residual| {
            let has_one_slot = residual.slots.len() == 1;
            residual.point.len().saturating_sub(has_one_slot.into())
        };
        let low_vars = residuals.iter().map(max_low_vars).min()?.min(MAX_LOW_VARS);
        if !(1..=rounds as usize).contains(&low_vars) {
            return None;
        }
        let high_factor = |residual: &Residual| {
            let high = eq_vector(&residual.point[low_vars..]);
            let slots = residual.slots.iter();
            let weights = slots.flat_map(|&slot| high.iter().map(move |&eq| slot * eq));
            weights.collect::<Vec<_>>()
        };
        let low_factor = |residual: &Residual| Residual {
            slots: vec![ONE],
            point: residual.point[..low_vars].to_vec(),
            ..residual.clone()
        };
        let low_factors: Vec<Residual> = residuals.iter().map(low_factor).collect();
        let high_factors = residuals.iter().map(high_factor);
        let terms: Vec<_> = folded_rows.iter().zip(high_factors).collect();
        let sums = backend.sum_slots(&terms);
        let cpu = Simd::default();
        Some(Self {
            residuals: residuals.to_vec(),
            delta: delta.to_vec(),
            low_vars,
            challenges: Vec::new(),
            stage_rows: sums.into_iter().map(|row| cpu.ext(row)).collect(),
            stage: RoundState::new(&cpu, &low_factors, delta),
            cpu,
        })
    }

    /// Binds the next variable.
    pub(crate) fn bind<B: CommitKernels>(&mut self, backend: &B, folded_rows: &[B::Ext], z: QM31) {
        self.challenges.push(z);
        if self.challenges.len() != self.low_vars {
            return self.stage.bind(&self.cpu, &self.stage_rows, z);
        }
        let mut high_factors = self.residuals.clone();
        let mut weights = self.delta.clone();
        for (residual, weight) in high_factors.iter_mut().zip(&mut weights) {
            let high = residual.point.split_off(self.low_vars);
            *weight *= eq_eval(&residual.point, &self.challenges);
            residual.point = high;
        }
        let bound = backend.evaluate_slots(folded_rows, &self.challenges);
        self.stage_rows = bound.into_iter().map(|row| self.cpu.ext(row)).collect();
        self.stage = RoundState::new(&self.cpu, &high_factors, &weights);
    }

    /// Computes the segment's share of the current round polynomial.
    pub(crate) fn share(&self) -> RoundPart {
        self.stage.share(&self.cpu, &self.stage_rows)
    }

    /// Returns the folded rows with all challenges bound. The first stage must have ended.
    pub(crate) fn bound_rows(&self) -> Vec<Vec<QM31>> {
        self.stage.bound_rows(&self.cpu, &self.stage_rows)
    }
}
