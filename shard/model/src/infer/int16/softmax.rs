//! Computes the integer softmax of the fast executors.
//!
//! A logit z has the weight `E(Lambda - z)`, where `E(i) = round(2^15 e^(-i / 1024))`. The
//! *normaliser* Lambda is the least integer for which the weights sum to at most 2^15. That sum
//! falls as Lambda grows, but rounding makes it irregular, so Lambda must be searched for.
//!
//! The weights of one logit for consecutive values of Lambda are consecutive entries of the table.
//! One vector load and one addition for each logit therefore try [`CANDIDATES`] values at once.

use crate::wide;
use obelysk_protocol::circuit::exp_tables;
use obelysk_protocol::circuit::int16::{EXP_LOG, MASS_LOG};
use std::ops::Range;
use std::sync::LazyLock;

/// The last row of the exponential table. Its entry is zero.
const LAST_ROW: usize = (1 << EXP_LOG) - 1;
/// The most that the weights may sum to.
const MASS: u16 = 1 << MASS_LOG;
/// Number of normalisers that one pass over the logits tries. Their sums fill an AVX2 register.
const CANDIDATES: usize = 16;
/// Number of passes after which the search bisects. Equal logits make the sum a staircase, on which
/// Newton's method is slow.
const NEWTON_PASSES: usize = 3;

/// The exponential table, followed by enough zeros that the sum of two rows is a valid index.
static TABLE: LazyLock<[u16; 2 * LAST_ROW + CANDIDATES]> = LazyLock::new(|| {
    let [at, _] = exp_tables().language;
    std::array::from_fn(|row| at.get(row).map_or(0, |&weight| weight as u16))
});

/// The softmax of one row of logits at a time.
#[derive(Default)]
pub(super) struct Softmax {
    /// Each logit's distance below the largest, up to [`LAST_ROW`].
    distances: Vec<u16>,
    /// The normaliser's distance above the largest logit.
    excess: usize,
}

impl Softmax {
    /// Starts a new row, and returns its normaliser.
    pub fn normalise(&mut self, logits: &[i32]) -> i32 {
        self.distances.resize(logits.len(), 0);
        let distances = &mut self.distances[..];
        let max = wide!({
            let max = logits.iter().fold(i32::MIN, |max, &logit| max.max(logit));
            for (distance, logit) in distances.iter_mut().zip(logits) {
                *distance = max
                    .wrapping_sub(*logit)
                    .cast_unsigned()
                    .min(LAST_ROW as u32) as u16;
            }
            max
        });
        self.excess = self.least_excess();
        max.wrapping_add(self.excess as i32)
    }

    /// Returns the weights of some of the row's logits.
    #[inline(always)]
    pub fn weights(&self, logits: Range<usize>) -> impl Iterator<Item = u16> {
        self.weights_at(self.excess, logits)
    }

    #[inline(always)]
    fn weights_at(&self, excess: usize, logits: Range<usize>) -> impl Iterator<Item = u16> {
        let exp = &TABLE[excess..][..=LAST_ROW];
        let distances = self.distances[logits].iter();
        distances.map(move |&distance| exp[usize::from(distance) & LAST_ROW])
    }

    /// Finds the least excess whose weights sum to at most [`MASS`]. Floating-point guesses choose
    /// where to look, so they affect only the running time.
    fn least_excess(&self) -> usize {
        let weights = self.weights_at(0, 0..self.distances.len());
        let sum: u64 = weights.map(u64::from).sum();
        if sum <= u64::from(MASS) {
            return 0;
        }
        // Without rounding, the sum would fall by the factor e in 1024 steps.
        let newton = |excess: usize, sum: f32| {
            (excess as f32 + 1024.0 * (sum / f32::from(MASS)).ln()) as usize
        };
        let mut guess = newton(0, sum as f32);
        // The result is in `low..=high`.
        let mut low = 1;
        let mut high = LAST_ROW;
        let mut passes = 0;
        while low < high {
            let last_start = high.saturating_sub(CANDIDATES);
            let start = guess
                .saturating_sub(CANDIDATES / 2)
                .min(last_start)
                .max(low);
            let sums = self.candidate_sums(start);
            let too_small = sums.iter().filter(|&&sum| sum > MASS).count();
            if too_small > 0 {
                low = start + too_small;
            }
            if too_small < CANDIDATES {
                high = start + too_small;
            }
            passes += 1;
            guess = if passes < NEWTON_PASSES {
                newton(start + CANDIDATES / 2, sums[CANDIDATES / 2].into())
            } else {
                low.midpoint(high)
            };
        }
        high
    }

    /// Returns the sums of the weights for each excess from `start` on. They saturate, which keeps
    /// their comparison with [`MASS`] exact.
    #[inline(never)]
    fn candidate_sums(&self, start: usize) -> [u16; CANDIDATES] {
        let exp = &TABLE[start..];
        let distances = &self.distances[..];
        wide!({
            let exp = &exp[..LAST_ROW + CANDIDATES];
            let mut sums = [0u16; CANDIDATES];
            for &distance in distances {
                let weights = &exp[usize::from(distance) & LAST_ROW..][..CANDIDATES];
                for (sum, &weight) in sums.iter_mut().zip(weights) {
                    *sum = sum.saturating_add(weight);
                }
            }
            sums
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_normaliser_is_the_least_whose_weights_fit() {
        let [exp, _] = exp_tables().language;
        for count in [1, 2, 3, 100, 5000, 16_385, 70_000] {
            for spread in [1, 2, 300, 5000, 40_000, u32::MAX] {
                let logit = |i: u32| (i.wrapping_mul(2_654_435_761) % spread).cast_signed() >> 1;
                let logits: Vec<i32> = (0..count).map(logit).collect();
                let sum = |lambda: i64| -> i64 {
                    let weight = |&z: &i32| exp.get((lambda - i64::from(z)) as usize).copied();
                    logits.iter().filter_map(weight).map(i64::from).sum()
                };
                let lambda = i64::from(Softmax::default().normalise(&logits));
                let max = i64::from(*logits.iter().max().unwrap());
                assert!(lambda >= max && sum(lambda) <= 1 << 15, "{count} {spread}");
                assert!(
                    lambda == max || sum(lambda - 1) > 1 << 15,
                    "{count} {spread}"
                );
            }
        }
    }
}
