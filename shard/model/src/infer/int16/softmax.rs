//! Computes the integer softmax of the fast executors.
//!
//! A logit z has the weight `E(Lambda - z)`, where `E(i) = round(M e^(-i / 1024))`. The mass M is 2^15,
//! or 2^20 in fine attention. The *normaliser* Lambda is the least integer for which the weights sum
//! to at most M. That sum falls as Lambda grows, but rounding makes it irregular, so Lambda must be
//! searched for.
//!
//! The weights of one logit for consecutive values of Lambda are consecutive entries of the table.
//! One vector load and one addition for each logit therefore try several values at once.

use crate::wide;
use obelysk_protocol::circuit::int16::{EXP_LOG, Mass};
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::LazyLock;

/// The last row of the exponential table. Its entry is zero.
const LAST_ROW: usize = (1 << EXP_LOG) - 1;
/// The most normalisers that one pass over the logits tries.
const MAX_CANDIDATES: usize = 16;
/// Number of passes after which the search bisects. Equal logits make the sum a staircase, on which
/// Newton's method is slow.
const NEWTON_PASSES: usize = 3;
/// Number of fine weights whose sum, added to twice the mass, still fits 32 bits.
const FINE_RUN: usize = 2048;

/// An exponential table, followed by enough zeros that the sum of two rows is a valid index.
type Table<W> = [W; 2 * LAST_ROW + MAX_CANDIDATES];

/// The type of a softmax's weights: `u16` for the standard mass, and `u32` for the fine one.
pub(super) trait Weight: Copy + Default + Into<u32> + 'static {
    const MASS: Mass;
    /// The sums of the normalisers that one pass tries. They fill an AVX2 register.
    type Sums: AsRef<[Self]>;

    fn table() -> &'static Table<Self>;

    /// Returns the sums of the weights for each excess from `start` on. They saturate above the mass,
    /// which keeps their comparison with it exact.
    fn candidate_sums(distances: &[u16], start: usize) -> Self::Sums;
}

fn padded_table<W: Weight>(narrow: fn(i32) -> W) -> Box<Table<W>> {
    let [at, _] = W::MASS.exponentials();
    let entry = |row: usize| at.get(row).copied().map_or_else(W::default, narrow);
    Box::new(std::array::from_fn(entry))
}

impl Weight for u16 {
    const MASS: Mass = Mass::Standard;
    type Sums = [Self; MAX_CANDIDATES];

    #[inline(always)]
    fn table() -> &'static Table<Self> {
        static TABLE: LazyLock<Box<Table<u16>>> = LazyLock::new(|| padded_table(|it| it as u16));
        &TABLE
    }

    #[inline(never)]
    fn candidate_sums(distances: &[u16], start: usize) -> Self::Sums {
        let exp = &Self::table()[start..];
        wide!({
            let exp = &exp[..LAST_ROW + MAX_CANDIDATES];
            let mut sums = Self::Sums::default();
            for &distance in distances {
                let weights = &exp[usize::from(distance) & LAST_ROW..][..MAX_CANDIDATES];
                for (sum, &weight) in sums.iter_mut().zip(weights) {
                    *sum = sum.saturating_add(weight);
                }
            }
            sums
        })
    }
}

impl Weight for u32 {
    const MASS: Mass = Mass::Fine;
    type Sums = [Self; MAX_CANDIDATES / 2];

    #[inline(always)]
    fn table() -> &'static Table<Self> {
        static TABLE: LazyLock<Box<Table<u32>>> =
            LazyLock::new(|| padded_table(i32::cast_unsigned));
        &TABLE
    }

    #[inline(never)]
    fn candidate_sums(distances: &[u16], start: usize) -> Self::Sums {
        let exp = &Self::table()[start..];
        wide!({
            let exp = &exp[..LAST_ROW + MAX_CANDIDATES];
            let mut sums = Self::Sums::default();
            // There is no saturating addition of 32-bit lanes, so the sums are capped between runs.
            for run in distances.chunks(FINE_RUN) {
                for &distance in run {
                    let weights = &exp[usize::from(distance) & LAST_ROW..][..MAX_CANDIDATES / 2];
                    for (sum, &weight) in sums.iter_mut().zip(weights) {
                        *sum += weight;
                    }
                }
                sums = sums.map(|sum| sum.min(2 << Self::MASS.log()));
            }
            sums
        })
    }
}

/// The softmax of one row of logits at a time.
#[derive(Default)]
pub(super) struct Softmax<W> {
    /// Each logit's distance below the largest, up to [`LAST_ROW`].
    distances: Vec<u16>,
    /// The normaliser's distance above the largest logit.
    excess: usize,
    weight: PhantomData<W>,
}

impl<W: Weight> Softmax<W> {
    /// Starts a new row, and returns its normaliser.
    pub(crate) fn normalise(&mut self, logits: &[i32]) -> i32 {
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
    pub(crate) fn weights(&self, logits: Range<usize>) -> impl Iterator<Item = W> {
        self.weights_at(self.excess, logits)
    }

    #[inline(always)]
    fn weights_at(&self, excess: usize, logits: Range<usize>) -> impl Iterator<Item = W> {
        let exp = &W::table()[excess..][..=LAST_ROW];
        let distances = self.distances[logits].iter();
        distances.map(move |&distance| exp[usize::from(distance) & LAST_ROW])
    }

    /// Finds the least excess whose weights sum to at most the mass. Floating-point guesses choose
    /// where to look, so they affect only the running time.
    fn least_excess(&self) -> usize {
        let mass = 1u32 << W::MASS.log();
        let candidates = size_of::<W::Sums>() / size_of::<W>();
        let weights = self.weights_at(0, 0..self.distances.len());
        let sum: u64 = weights.map(|weight| u64::from(weight.into())).sum();
        if sum <= u64::from(mass) {
            return 0;
        }
        // Without rounding, the sum would fall by the factor e in 1024 steps.
        let newton =
            |excess: usize, sum: f32| (excess as f32 + 1024.0 * (sum / mass as f32).ln()) as usize;
        let mut guess = newton(0, sum as f32);
        // The result is in `low..=high`.
        let mut low = 1;
        let mut high = LAST_ROW;
        let mut passes = 0;
        while low < high {
            let last_start = high.saturating_sub(candidates);
            let start = guess
                .saturating_sub(candidates / 2)
                .min(last_start)
                .max(low);
            let sums = W::candidate_sums(&self.distances, start);
            let sums = sums.as_ref();
            let too_small = sums.iter().filter(|&&sum| sum.into() > mass).count();
            if too_small > 0 {
                low = start + too_small;
            }
            if too_small < candidates {
                high = start + too_small;
            }
            passes += 1;
            guess = if passes < NEWTON_PASSES {
                newton(start + candidates / 2, sums[candidates / 2].into() as f32)
            } else {
                low.midpoint(high)
            };
        }
        high
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_normaliser_is_the_least_whose_weights_fit() {
        check_normalisers::<u16>(1 << 15);
        check_normalisers::<u32>(1 << 20);
    }

    fn check_normalisers<W: Weight>(mass: i64) {
        let [exp, _] = W::MASS.exponentials();
        for count in [1, 2, 3, 100, 5000, 16_385, 70_000] {
            for spread in [1, 2, 300, 5000, 40_000, u32::MAX] {
                let logit = |i: u32| (i.wrapping_mul(2_654_435_761) % spread).cast_signed() >> 1;
                let logits: Vec<i32> = (0..count).map(logit).collect();
                let sum = |lambda: i64| -> i64 {
                    let weight = |&z: &i32| exp.get((lambda - i64::from(z)) as usize).copied();
                    logits.iter().filter_map(weight).map(i64::from).sum()
                };
                let lambda = i64::from(Softmax::<W>::default().normalise(&logits));
                let max = i64::from(*logits.iter().max().unwrap());
                assert!(lambda >= max && sum(lambda) <= mass, "{count} {spread}");
                assert!(lambda == max || sum(lambda - 1) > mass, "{count} {spread}");
            }
        }
    }
}
