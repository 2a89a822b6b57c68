//! Compares the logits of an int16 decoder and its float model at all positions of a text.
//!
//! Both heads produce `vocab x positions` matrices. They are read in that layout, with one position
//! per SIMD lane. Every sum over the vocabulary is therefore still taken in the order of the token
//! ids, on which the report, and so the model id, depends.

use super::cosine_from_sums;
use super::decoder::PositionComparison;
use crate::vector::exp_in_place;
use crate::wide;
use obelysk_parallel::prelude::*;
use std::ops::Range;

/// Number of positions per task, which is two cache lines of each token's logits.
const LANES: usize = 32;
/// Number of token ids that are converted at a time. Their logits stay in the L1 cache.
const BLOCK_IDS: usize = 16;

/// One number for each position of a task.
type Lanes = [f64; LANES];

/// The outputs of both heads for one text.
pub(super) struct LogitPair<'a> {
    /// The token that follows each position in the text.
    pub next_ids: &'a [u32],
    /// The float logits, `vocab x positions`.
    pub float: &'a [f32],
    /// The integer head's accumulators, with `integer_stride` values for each token id.
    pub integer: &'a [i32],
    pub integer_stride: usize,
    /// The integer head's bias, or empty if it has none.
    pub bias: &'a [i32],
    /// Real value of one unit of an integer logit.
    pub unit: f64,
    /// The soft cap, which the float logits already include.
    pub cap: Option<f64>,
}

/// The result for one position.
#[derive(Debug, PartialEq)]
pub(super) struct LogitComparison {
    pub prediction: PositionComparison,
    /// Cosine similarity of the logits after subtracting their means.
    pub cosine: f64,
}

/// One model's current block of logits, and its statistics so far.
struct ModelLogits {
    block: [Lanes; BLOCK_IDS],
    mean: Lanes,
    max: Lanes,
    /// The first token id with the largest logit.
    argmax: [Option<usize>; LANES],
    /// The sum of `exp(logit - max)`.
    exp_sum: Lanes,
}

impl ModelLogits {
    fn new() -> Self {
        Self {
            block: [[0.0; LANES]; BLOCK_IDS],
            mean: [0.0; LANES],
            max: [f64::NEG_INFINITY; LANES],
            argmax: [None; LANES],
            exp_sum: [0.0; LANES],
        }
    }

    /// Adds the block's first `count` token ids to the maximum, and to the sum from which the mean
    /// is taken.
    #[inline(always)]
    fn add_to_range(&mut self, count: usize) {
        for logits in &self.block[..count] {
            for (lane, &logit) in logits.iter().enumerate() {
                self.mean[lane] += logit;
                self.max[lane] = self.max[lane].max(logit);
            }
        }
    }

    /// Adds the block to the argmax and the sum of exponentials, overwriting it. The maximum must
    /// be final.
    #[inline(always)]
    fn add_to_softmax(&mut self, ids: Range<usize>) {
        let block = &mut self.block[..ids.len()];
        subtract(block, self.max);
        for (distances, id) in block.iter().zip(ids) {
            let mut has_max = false;
            for &distance in distances {
                has_max |= distance == 0.0;
            }
            if has_max {
                for (argmax, &distance) in self.argmax.iter_mut().zip(distances) {
                    *argmax = argmax.or((distance == 0.0).then_some(id));
                }
            }
        }
        exp_in_place(block.as_flattened_mut());
        let mut sums = self.exp_sum;
        for terms in block.iter() {
            for (sum, term) in sums.iter_mut().zip(terms) {
                *sum += term;
            }
        }
        self.exp_sum = sums;
    }

    /// Returns the number that turns a logit into a log-probability when it is subtracted.
    fn log_sum(&self) -> Lanes {
        std::array::from_fn(|lane| libm::log(self.exp_sum[lane]) + self.max[lane])
    }
}

#[inline(always)]
fn subtract(block: &mut [Lanes], offsets: Lanes) {
    for values in block {
        for (value, offset) in values.iter_mut().zip(&offsets) {
            *value -= offset;
        }
    }
}

/// Returns the first [`LANES`] values, padded with zeros.
#[inline(always)]
fn load<T: Copy + Default>(values: &[T]) -> [T; LANES] {
    if let Some(lanes) = values.first_chunk() {
        return *lanes;
    }
    let mut lanes = [T::default(); LANES];
    lanes[..values.len()].copy_from_slice(values);
    lanes
}

impl LogitPair<'_> {
    /// Compares the logits at every position.
    pub(crate) fn compare(&self) -> Vec<LogitComparison> {
        let count = self.next_ids.len();
        (0..count.div_ceil(LANES))
            .into_par_iter()
            .concat_map(|task| {
                wide!(self.compare_positions(task * LANES..count.min((task + 1) * LANES)))
            })
    }

    #[inline(always)]
    fn vocab(&self) -> usize {
        self.float.len() / self.next_ids.len()
    }

    /// Writes the real logits of both models for one token id. Lanes beyond `positions` get other
    /// logits, and their results are not used.
    #[inline(always)]
    fn read(&self, id: usize, positions: &Range<usize>, [float, integer]: [&mut Lanes; 2]) {
        let logits = load(&self.float[id * self.next_ids.len() + positions.start..]);
        let sums = load(&self.integer[id * self.integer_stride + positions.start..]);
        let bias = f64::from(self.bias.get(id).copied().unwrap_or(0));
        let unit = self.unit;
        for (out, &logit) in float.iter_mut().zip(&logits) {
            *out = logit.into();
        }
        for (out, &sum) in integer.iter_mut().zip(&sums) {
            *out = (f64::from(sum) + bias) * unit;
        }
        if let Some(cap) = self.cap {
            for logit in integer.iter_mut() {
                *logit = cap * libm::tanh(*logit / cap);
            }
        }
    }

    /// Reads the block that starts at token id `first`, and returns its ids.
    #[inline(always)]
    fn read_block(
        &self,
        first: usize,
        positions: &Range<usize>,
        [float, integer]: [&mut ModelLogits; 2],
    ) -> Range<usize> {
        let vocab = self.vocab();
        let ids = first..vocab.min(first + BLOCK_IDS);
        for (row, id) in ids.clone().enumerate() {
            // The stride between token ids is too long for the CPU's own prefetching.
            let later = (vocab - 1).min(id + BLOCK_IDS);
            crate::vector::prefetch(&self.float[later * self.next_ids.len()..][positions.clone()]);
            crate::vector::prefetch(
                &self.integer[later * self.integer_stride..][positions.clone()],
            );
            self.read(
                id,
                positions,
                [&mut float.block[row], &mut integer.block[row]],
            );
        }
        ids
    }

    /// Compares at most [`LANES`] positions, in three passes over the vocabulary.
    #[inline(always)]
    fn compare_positions(&self, positions: Range<usize>) -> Vec<LogitComparison> {
        let vocab = self.vocab();
        let mut float = ModelLogits::new();
        let mut integer = ModelLogits::new();
        for first in (0..vocab).step_by(BLOCK_IDS) {
            let ids = self.read_block(first, &positions, [&mut float, &mut integer]);
            float.add_to_range(ids.len());
            integer.add_to_range(ids.len());
        }
        for mean in float.mean.iter_mut().chain(&mut integer.mean) {
            *mean /= vocab as f64;
        }

        // The dot products of the centred logits `a` of the float and `b` of the integer model.
        let [mut ab, mut aa, mut bb] = [[0f64; LANES]; 3];
        for first in (0..vocab).step_by(BLOCK_IDS) {
            let ids = self.read_block(first, &positions, [&mut float, &mut integer]);
            for row in 0..ids.len() {
                for lane in 0..LANES {
                    let a = f64::from((float.block[row][lane] - float.mean[lane]) as f32);
                    let b = f64::from((integer.block[row][lane] - integer.mean[lane]) as f32);
                    ab[lane] += a * b;
                    aa[lane] += a * a;
                    bb[lane] += b * b;
                }
            }
            float.add_to_softmax(ids.clone());
            integer.add_to_softmax(ids);
        }

        let float_log_sum = float.log_sum();
        let integer_log_sum = integer.log_sum();
        let mut divergence = [0f64; LANES];
        for first in (0..vocab).step_by(BLOCK_IDS) {
            let ids = self.read_block(first, &positions, [&mut float, &mut integer]);
            subtract(&mut float.block, float_log_sum);
            subtract(&mut integer.block, integer_log_sum);
            let mut probabilities = float.block;
            exp_in_place(probabilities[..ids.len()].as_flattened_mut());
            for (row, probabilities) in probabilities[..ids.len()].iter().enumerate() {
                for lane in 0..LANES {
                    divergence[lane] +=
                        probabilities[lane] * (float.block[row][lane] - integer.block[row][lane]);
                }
            }
        }

        let result = |(lane, &next_id): (usize, &u32)| {
            let mut next = [[0f64; LANES]; 2];
            self.read(next_id as usize, &positions, next.each_mut());
            LogitComparison {
                prediction: PositionComparison {
                    agrees: float.argmax[lane] == integer.argmax[lane],
                    float_loss: -(next[0][lane] - float_log_sum[lane]),
                    integer_loss: -(next[1][lane] - integer_log_sum[lane]),
                    divergence: divergence[lane],
                },
                cosine: cosine_from_sums(ab[lane], aa[lane], bb[lane]),
            }
        };
        let next_ids = &self.next_ids[positions.clone()];
        next_ids.iter().enumerate().map(result).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::cosine;
    use super::*;
    use crate::toy::Prng;

    #[test]
    fn comparing_all_positions_equals_comparing_each_alone() {
        let mut rng = Prng::new(11);
        for (vocab, positions, cap) in [(5, 1, None), (101, 45, None), (48, 32, Some(4.0))] {
            let stride = positions + 3;
            // Coarse logits have ties, which the first token id must win.
            let sums: Vec<i32> = (0..vocab * stride).map(|_| rng.range(-30, 30)).collect();
            let bias: Vec<i32> = (0..vocab).map(|_| rng.range(-2, 2)).collect();
            let logits: Vec<f32> = (0..vocab * positions)
                .map(|i| (sums[i / positions * stride + i % positions] + rng.range(-2, 2)) as f32)
                .map(|logit| logit * 0.26)
                .collect();
            let next_ids: Vec<u32> = (0..positions).map(|t| (7 * t % vocab) as u32).collect();
            let alone = |t: usize| {
                let float: Vec<f32> = (0..vocab).map(|id| logits[id * positions + t]).collect();
                let integer: Vec<f64> = (0..vocab)
                    .map(|id| f64::from(sums[id * stride + t] + bias[id]) * 0.25)
                    .map(|y| cap.map_or(y, |c| c * libm::tanh(y / c)))
                    .collect();
                let float_mean = float.iter().map(|&a| f64::from(a)).sum::<f64>() / vocab as f64;
                let integer_mean = integer.iter().sum::<f64>() / vocab as f64;
                let centred = float.iter().zip(&integer).map(|(&a, b)| {
                    (
                        (f64::from(a) - float_mean) as f32,
                        (b - integer_mean) as f32,
                    )
                });
                LogitComparison {
                    prediction: PositionComparison::new(&float, &integer, next_ids[t]),
                    cosine: cosine(centred),
                }
            };
            let pair = LogitPair {
                next_ids: &next_ids,
                float: &logits,
                integer: &sums,
                integer_stride: stride,
                bias: &bias,
                unit: 0.25,
                cap,
            };
            assert_eq!(
                pair.compare(),
                (0..positions).map(alone).collect::<Vec<_>>()
            );
        }
    }
}
