//! Rounds the projections into the residual stream with error feedback, because their weights have
//! the fewest bits. Later weights in a row compensate for the rounding errors of earlier weights,
//! to the extent that their inputs are correlated in the calibration text. Inputs are processed in
//! blocks, so time and memory grow only linearly with their number.

use super::super::feedback::{Feedback, LANES};
use crate::vector::row_dots;
use obelysk_parallel::prelude::*;

/// Maximum number of inputs in a block. Errors are compensated only within a block.
const BLOCK_INPUTS: usize = 512;

/// Error feedback coefficients of one matrix, by block of inputs.
#[derive(Default)]
pub(super) struct BlockFeedback {
    blocks: Vec<Block>,
    /// Mean square of the part of the inputs that feedback cannot compensate for. It determines how
    /// much the weights' rounding errors affect an output.
    pub residual_energy: f64,
}

struct Block {
    /// Checkpoint indices of the block's inputs, in order of decreasing energy, because errors on
    /// the last inputs are not compensated.
    inputs: Vec<usize>,
    feedback: Feedback,
}

impl BlockFeedback {
    /// Disables feedback, for inputs without calibration data. Each weight is rounded
    /// independently.
    pub(crate) const fn none() -> Self {
        Self {
            blocks: Vec::new(),
            residual_energy: 0.0,
        }
    }

    /// Computes the feedback from the matrix's inputs on the calibration sequences
    /// (`inputs x tokens` each) and a weight for every token. The token weights sum to one.
    pub(crate) fn new(sequences: &[Vec<f32>], token_weights: &[Vec<f64>], damping: f64) -> Self {
        let tokens: Vec<usize> = token_weights.iter().map(Vec::len).collect();
        let input_count = sequences
            .iter()
            .zip(&tokens)
            .map(|(x, tokens)| x.len() / tokens.max(&1))
            .max()
            .unwrap_or(0);
        let rows: Vec<Vec<Vec<f32>>> = (0..input_count)
            .into_par_iter()
            .map(|k| weighted_input(sequences, token_weights, k))
            .collect();
        let energy: Vec<f64> = rows
            .par_iter()
            .map(|row| dot_over_sequences(row, row))
            .collect();
        let block_count = input_count.div_ceil(BLOCK_INPUTS).max(1);
        // Distribute the sorted inputs round-robin, so that blocks have equal sizes and each gets
        // some of the strongest inputs.
        let mut order: Vec<usize> = (0..input_count).collect();
        order.sort_by(|&a, &b| energy[b].total_cmp(&energy[a]).then(a.cmp(&b)));
        let build_block = |block_index: usize| {
            let inputs: Vec<usize> = order
                .iter()
                .copied()
                .skip(block_index)
                .step_by(block_count)
                .collect();
            let products = lower_products(&rows, &inputs);
            let feedback = Feedback::with_damping(&products, inputs.len(), damping);
            Block { inputs, feedback }
        };
        let blocks: Vec<Block> = (0..block_count).into_par_iter().map(build_block).collect();
        let residual_energy = blocks
            .iter()
            .map(|block| block.feedback.residual_variance())
            .sum();
        Self {
            blocks,
            residual_energy,
        }
    }

    /// Rounds a `rows x inputs` matrix to integers of magnitude at most `max_weight`. `weight`
    /// returns the real weight for a row and a checkpoint input index.
    pub(crate) fn round(
        &self,
        rows: usize,
        inputs: usize,
        max_weight: f64,
        weight: impl Fn(usize, usize) -> f64,
    ) -> Vec<i16> {
        if self.blocks.is_empty() {
            return (0..rows * inputs)
                .map(|i| {
                    weight(i / inputs, i % inputs)
                        .round_ties_even()
                        .clamp(-max_weight, max_weight) as i16
                })
                .collect();
        }
        let mut out = vec![0i16; rows * inputs];
        let mut group: Vec<[f64; LANES]> = Vec::with_capacity(BLOCK_INPUTS);
        // Blocks are the outer loop, so that a block's coefficients stay in the cache for all rows.
        for block in &self.blocks {
            for (index, out) in out.chunks_mut(LANES * inputs).enumerate() {
                // Lanes beyond the last row repeat it.
                let row = |lane: usize| (index * LANES + lane).min(rows - 1);
                group.clear();
                group.extend(
                    block
                        .inputs
                        .iter()
                        .map(|&k| std::array::from_fn(|lane| weight(row(lane), k))),
                );
                block.feedback.round_rows(&mut group, max_weight);
                for (lane, out) in out.chunks_exact_mut(inputs).enumerate() {
                    block
                        .inputs
                        .iter()
                        .zip(&group)
                        .for_each(|(&k, rounded)| out[k] = rounded[lane] as i16);
                }
            }
        }
        out
    }
}

/// Returns input `k` of every sequence, with each token's value multiplied by the square root of
/// its weight.
fn weighted_input(sequences: &[Vec<f32>], weights: &[Vec<f64>], k: usize) -> Vec<Vec<f32>> {
    let weigh_sequence = |(x, weights): (&Vec<f32>, &Vec<f64>)| {
        let row = &x[k * weights.len()..][..weights.len()];
        row.iter()
            .zip(weights)
            .map(|(&v, weight)| (f64::from(v) * weight.sqrt()) as f32)
            .collect()
    };
    sequences.iter().zip(weights).map(weigh_sequence).collect()
}

/// Returns a square matrix whose lower triangle holds [`dot_over_sequences`] for each pair of
/// `inputs`. The other entries are unspecified.
fn lower_products(rows: &[Vec<Vec<f32>>], inputs: &[usize]) -> Vec<f64> {
    let count = inputs.len();
    let mut products = vec![0f64; count * count];
    products
        .par_chunks_mut(4 * count.max(1))
        .enumerate()
        .for_each(|(task, out)| {
            // Rows beyond the last input repeat it.
            let tile = [0, 1, 2, 3].map(|r| &rows[inputs[(4 * task + r).min(count - 1)]]);
            for sequence in 0..tile[0].len() {
                let tile = tile.map(|input| &input[sequence][..]);
                crate::wide!(
                    for (j, &other) in inputs.iter().enumerate().take(4 * task + 4) {
                        let dots = row_dots(tile, &rows[other][sequence]);
                        for (r, dot) in dots.into_iter().enumerate() {
                            if let Some(product) = out.get_mut(r * count + j) {
                                *product += f64::from(dot);
                            }
                        }
                    }
                );
            }
        });
    products
}

/// Returns the dot product of two inputs over all sequences. The summation order depends only on
/// their lengths.
#[inline(always)]
fn dot_over_sequences(a: &[Vec<f32>], b: &[Vec<f32>]) -> f64 {
    a.iter()
        .zip(b)
        .map(|(a, b)| f64::from(crate::calibrate::dot(a, b)))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::super::folded::FoldedMatrix;
    use super::*;
    use crate::quantise::feedback::DAMPING;
    use crate::toy::Prng;

    const TOKENS: usize = 96;

    /// Returns two sequences of correlated inputs, which are mixtures of eight common factors.
    fn correlated_inputs(rng: &mut Prng, inputs: usize) -> Vec<Vec<f32>> {
        let mut random_real = || rng.range(-1000, 1000) as f32 / 1000.0;
        let mixture: Vec<f32> = (0..inputs * 8).map(|_| random_real()).collect();
        let mut sequence = || {
            let factors: Vec<f32> = (0..8 * TOKENS).map(|_| random_real()).collect();
            let value = |k: usize, t: usize| {
                (0..8)
                    .map(|c| mixture[k * 8 + c] * factors[c * TOKENS + t])
                    .sum::<f32>()
            };
            (0..inputs * TOKENS)
                .map(|i| value(i / TOKENS, i % TOKENS))
                .collect()
        };
        vec![sequence(), sequence()]
    }

    #[test]
    fn feedback_lowers_the_error_for_correlated_inputs() {
        let inputs = BLOCK_INPUTS + 100;
        let mut rng = Prng::new(5);
        let sequences = correlated_inputs(&mut rng, inputs);
        let weights = vec![vec![0.5 / TOKENS as f64; TOKENS]; 2];
        let feedback = BlockFeedback::new(&sequences, &weights, DAMPING);
        let matrix: Vec<f32> = (0..8 * inputs)
            .map(|_| rng.range(-30_000, 30_000) as f32 / 1000.0)
            .collect();
        let folded = FoldedMatrix::new(&matrix, vec![1.0; inputs]);
        let error = |rounded: &crate::weights::Matrix| {
            let mut out = 0f64;
            for (n, row) in matrix.chunks_exact(inputs).enumerate() {
                let mut integers = Vec::new();
                rounded.widen(n..n + 1, &mut integers);
                for (x, t) in sequences
                    .iter()
                    .flat_map(|x| (0..TOKENS).map(move |t| (x, t)))
                {
                    let error_term = |k: usize| {
                        f64::from(row[k] - f32::from(integers[k])) * f64::from(x[k * TOKENS + t])
                    };
                    out += (0..inputs).map(error_term).sum::<f64>().powi(2);
                }
            }
            out
        };
        let nearest = folded.round("m", 1.0, 8);
        let with_feedback =
            folded.round_with_feedback("m", 1.0, folded.outputs(), &feedback, |_, _| true);
        assert!(
            error(&with_feedback) < 0.2 * error(&nearest),
            "{} against {}",
            error(&with_feedback),
            error(&nearest)
        );
        assert!(
            folded.round_with_feedback(
                "m",
                1.0,
                folded.outputs(),
                &BlockFeedback::none(),
                |_, _| true
            ) == nearest
        );
        // Rows that would fail the registration check are rounded without feedback.
        assert!(
            folded.round_with_feedback("m", 1.0, folded.outputs(), &feedback, |_, _| false)
                == nearest
        );
    }
}
