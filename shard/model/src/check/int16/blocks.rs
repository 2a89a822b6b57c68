//! Bounds a gated block's down projection several times more tightly than channel by channel. One
//! input cannot drive all rows of the up projection to their maximum at once: the largest singular
//! value of a block of rows bounds the L2 norm of their outputs y. With weights w and activations
//! f, Cauchy-Schwarz then gives `|sum w f y| <= |w f|_2 |y|_2` for each block.

use super::{int16_row, singular_value_bound};
use crate::tables::NORM_L2;
use crate::weights::Matrix;
use obelysk_parallel::prelude::*;

/// Number of inner channels in a block. The bound improves with its square root, and the work per
/// weight grows in proportion to it.
const BLOCK_CHANNELS: usize = 64;

/// Returns, for each output of `up`, a bound on the L2 norm of its block's rounded outputs.
pub(crate) fn block_lengths(up: &Matrix) -> Vec<i64> {
    let length = |block: usize| {
        let rows: Vec<Vec<f64>> = (block * BLOCK_CHANNELS..up.outputs)
            .take(BLOCK_CHANNELS)
            .map(|n| int16_row(up, n).into_iter().map(f64::from).collect())
            .collect();
        let rounding = (rows.len() as f64).sqrt() / 2.0;
        let length = singular_value_bound(&rows) * NORM_L2 as f64 / 32_768.0 + rounding;
        vec![length.ceil() as i64; rows.len()]
    };
    let blocks = 0..up.outputs.div_ceil(BLOCK_CHANNELS);
    blocks
        .into_par_iter()
        .map(length)
        .collect::<Vec<_>>()
        .concat()
}

/// Bounds a row's product with the unrounded inputs. `reach` holds each channel's largest
/// activation times its [block's length](block_lengths).
pub(crate) fn product_bound<W: Copy + Into<f64>>(row: &[W], reach: &[f64]) -> f64 {
    let block = |(row, reach): (&[W], &[f64])| {
        let terms = row.iter().zip(reach).map(|(&w, reach)| w.into() * reach);
        terms.map(|term| term * term).sum::<f64>().sqrt()
    };
    row.chunks(BLOCK_CHANNELS)
        .zip(reach.chunks(BLOCK_CHANNELS))
        .map(block)
        .sum()
}

/// Bounds a row's product with the inputs' high limbs. A limb is within 65/64 of the unrounded
/// input over `2^low`. Allowing 3/2 also covers the error of floating point.
pub(super) fn high_sum_bound(row: &[i16], low: u8, reach: &[f64]) -> i64 {
    limb_bound(row, low, product_bound(row, reach))
}

/// Like [`high_sum_bound`], for any bound on the product with the unrounded inputs.
pub(super) fn limb_bound(row: &[i16], low: u8, product: f64) -> i64 {
    let l1_norm: i64 = row.iter().map(|&w| i64::from(w).abs()).sum();
    (product / f64::from(1 << low) + 1.5 * l1_norm as f64).ceil() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With equal weights, the worst input points along the sum of the rows of `up`.
    #[test]
    fn the_bound_is_just_above_the_worst_case_of_parallel_and_of_orthogonal_rows() {
        for directions in [1usize, 64] {
            let weights: Vec<i16> = (0..128 * 64)
                .map(|i| 30_000 * i16::from(i % 64 == i / 64 % directions))
                .collect();
            let lengths = block_lengths(&Matrix::from_int16("up", 64, 128, &weights));
            let reach: Vec<f64> = lengths.iter().map(|&length| length as f64).collect();
            let y = (-30_000 * NORM_L2 / directions.isqrt() as i64 + (1 << 14)) >> 15;
            let worst = -128 * 100 * (y >> 5);
            let bound = high_sum_bound(&[100; 128], 5, &reach);
            assert!((worst..worst * 11 / 10).contains(&bound), "{worst} {bound}");
        }
    }
}
