//! Runs one segment's share of the joint sumcheck without expanding its kernels.
//!
//! A kernel is the product of a factor on the low variables and a factor on the high ones. While
//! the low variables are bound, the high ones can therefore be summed out in advance. Each stage is
//! an ordinary sumcheck on short vectors, and reads the folded rows once. The round polynomials are
//! those of the sumcheck on whole rows.

use super::part::{RoundPart, RoundState};
use crate::kernels::CommitKernels;
use obelysk_protocol::field::{ONE, QM31, eq_eval, eq_vector};
use obelysk_protocol::verifier::opening::Residual;

/// The most variables that the first stage binds. Its vectors then fit in the L1 cache.
const MAX_LOW_VARS: usize = 10;

/// The state of a segment during the joint sumcheck. It takes far less memory than a
/// [`RoundState`], but reads the folded rows a second time, in the middle of the sumcheck.
pub(super) struct FactoredRounds<B: CommitKernels> {
    residuals: Vec<Residual>,
    delta: Vec<QM31>,
    /// The number of variables of the first stage.
    low_vars: usize,
    challenges: Vec<QM31>,
    /// The short vectors of the current stage, and their sumcheck.
    stage_rows: Vec<B::Ext>,
    stage: RoundState<B>,
}

impl<B: CommitKernels> FactoredRounds<B> {
    /// Creates the state before the first round, or returns `None` if a kernel has no low factor.
    pub(crate) fn new(
        backend: &B,
        residuals: &[Residual],
        folded_rows: &[B::Ext],
        delta: &[QM31],
    ) -> Option<Self> {
        // The second stage needs a variable too.
        let max_low_vars = |residual: &Residual| {
            let has_one_slot = residual.slots.len() == 1;
            residual.point.len().saturating_sub(has_one_slot.into())
        };
        let low_vars = residuals.iter().map(max_low_vars).min()?.min(MAX_LOW_VARS);
        if low_vars == 0 {
            return None;
        }
        let sum_out_high_variables = |(residual, row): (&Residual, &B::Ext)| {
            let high = eq_vector(&residual.point[low_vars..]);
            let slots = residual.slots.iter();
            let weights = slots.flat_map(|&slot| high.iter().map(move |&eq| slot * eq));
            backend.sum_slots(row, &weights.collect::<Vec<_>>())
        };
        let low_factor = |residual: &Residual| Residual {
            slots: vec![ONE],
            point: residual.point[..low_vars].to_vec(),
            ..residual.clone()
        };
        let low_factors: Vec<Residual> = residuals.iter().map(low_factor).collect();
        let rows = residuals.iter().zip(folded_rows);
        Some(Self {
            residuals: residuals.to_vec(),
            delta: delta.to_vec(),
            low_vars,
            challenges: Vec::new(),
            stage_rows: rows.map(sum_out_high_variables).collect(),
            stage: RoundState::new(backend, &low_factors, delta),
        })
    }

    /// Binds the next variable.
    pub(crate) fn bind(&mut self, backend: &B, folded_rows: &[B::Ext], z: QM31) {
        self.challenges.push(z);
        if self.challenges.len() != self.low_vars {
            return self.stage.bind(backend, &self.stage_rows, z);
        }
        let mut high_factors = self.residuals.clone();
        let mut weights = self.delta.clone();
        for (residual, weight) in high_factors.iter_mut().zip(&mut weights) {
            let high = residual.point.split_off(self.low_vars);
            *weight *= eq_eval(&residual.point, &self.challenges);
            residual.point = high;
        }
        let bind_low_variables = |row| backend.evaluate_slots(row, &self.challenges);
        self.stage_rows = folded_rows.iter().map(bind_low_variables).collect();
        self.stage = RoundState::new(backend, &high_factors, &weights);
    }

    /// Computes the segment's share of the current round polynomial.
    pub(crate) fn share(&self, backend: &B) -> RoundPart {
        self.stage.share(backend, &self.stage_rows)
    }

    /// Returns the values of the folded rows at the joint point. All variables must be bound.
    pub(crate) fn values(&self, backend: &B) -> Vec<QM31> {
        self.stage.values(backend)
    }
}
