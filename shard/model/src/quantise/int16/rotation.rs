//! Implements the fixed orthogonal transform of the rotated basis, which spreads a value in one
//! channel over all channels.
//!
//! A width is an odd number of blocks of `2^k` channels. The transform flips pseudorandom signs,
//! applies a Hadamard transform within each block, and then a Hartley transform across the blocks.
//! Model ids depend on every operation here, and on their order.

use obelysk_parallel::prelude::*;

/// The transform for one width.
#[derive(Clone)]
pub(crate) struct Rotation {
    /// Each channel's sign, times the factor that preserves lengths.
    factors: Vec<f64>,
    /// Entry `i j mod blocks` is the weight of block `j` in block `i`.
    hartley: Vec<f64>,
}

impl Rotation {
    pub(crate) fn new(width: usize) -> Self {
        let mut signs = vec![0u8; width];
        blake3::Hasher::new_derive_key("obelysk rotated basis")
            .finalize_xof()
            .fill(&mut signs);
        let factor = |sign: &u8| (1.0 - 2.0 * f64::from(sign & 1)) / (width as f64).sqrt();
        let blocks = width >> width.trailing_zeros();
        let hartley = |i: usize| {
            let (sin, cos) = libm::sincos(std::f64::consts::TAU * i as f64 / blocks as f64);
            sin + cos
        };
        Self {
            factors: signs.iter().map(factor).collect(),
            hartley: (0..blocks).map(hartley).collect(),
        }
    }

    /// Rotates each row of a `rows x width` matrix.
    pub(crate) fn rotate_rows(&self, matrix: &mut [f32]) {
        matrix
            .par_chunks_exact_mut(self.factors.len())
            .for_each(|row| self.rotate(row));
    }

    /// Rotates each column of a `width x columns` matrix.
    pub(crate) fn rotate_columns(&self, matrix: &mut [f32]) {
        /// Number of columns that are transposed at once: a few cache lines of each row.
        const STRIP: usize = 64;
        let width = self.factors.len();
        let columns = matrix.len() / width;
        let mut strips: Vec<Vec<&mut [f32]>> = Vec::new();
        strips.resize_with(columns.div_ceil(STRIP), Vec::new);
        for row in matrix.chunks_exact_mut(columns.max(1)) {
            for (strip, part) in strips.iter_mut().zip(row.chunks_mut(STRIP)) {
                strip.push(part);
            }
        }
        strips.par_iter_mut().for_each(|rows| {
            let mut transposed = vec![0f32; rows[0].len() * width];
            let mut exchange = |transposed: &mut [f32]| {
                for (channel, row) in rows.iter_mut().enumerate() {
                    for (column, value) in transposed.chunks_exact_mut(width).zip(row.iter_mut()) {
                        std::mem::swap(&mut column[channel], value);
                    }
                }
            };
            exchange(&mut transposed);
            self.rotate_rows(&mut transposed);
            exchange(&mut transposed);
        });
    }

    fn rotate(&self, vector: &mut [f32]) {
        let blocks = self.hartley.len();
        let block_len = vector.len() / blocks;
        let signed = vector.iter().zip(&self.factors);
        let mut values: Vec<f64> = signed.map(|(&v, factor)| f64::from(v) * factor).collect();
        let mut sums = vec![0f64; block_len];
        crate::wide!({
            for level in 0..block_len.trailing_zeros() {
                for pair in values.chunks_exact_mut(2 << level) {
                    let (first, second) = pair.split_at_mut(1 << level);
                    for (a, b) in first.iter_mut().zip(second) {
                        [*a, *b] = [*a + *b, *a - *b];
                    }
                }
            }
            for (i, out) in vector.chunks_exact_mut(block_len).enumerate() {
                for (j, block) in values.chunks_exact(block_len).enumerate() {
                    let weight = self.hartley[i * j % blocks];
                    for (sum, v) in sums.iter_mut().zip(block) {
                        *sum += weight * v;
                    }
                }
                for (out, sum) in out.iter_mut().zip(&mut sums) {
                    *out = std::mem::take(sum) as f32;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_transform_is_orthogonal_and_spreads_every_channel() {
        for width in [1, 7, 64, 72] {
            let identity: Vec<f32> = (0..width * width)
                .map(|i| f32::from(i % (width + 1) == 0))
                .collect();
            let rotation = Rotation::new(width);
            let mut matrix = identity.clone();
            rotation.rotate_rows(&mut matrix);
            assert!(matrix.iter().all(|v| v * v * width as f32 <= 2.001));
            rotation.rotate_columns(&mut matrix);
            assert!(
                matrix
                    .iter()
                    .zip(&identity)
                    .all(|(a, b)| (a - b).abs() < 1e-6)
            );
        }
    }
}
