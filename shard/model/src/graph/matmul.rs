//! Multiplies f32 weights with a `channels x tokens` matrix on all threads, with register and cache
//! blocking.
//!
//! Partial sums over [`BLOCK`] inputs stay in registers. The order of summation depends only on the
//! shapes, never on the thread count or the register width.

use crate::vector::{float_dots, float_lanes};
use obelysk_parallel::prelude::*;

/// Tokens per register tile: the narrow tile is one AVX2 vector, the wide tile two AVX2 vectors or
/// one AVX-512 vector.
const NARROW_TILE: usize = 8;
const WIDE_TILE: usize = 16;
/// Four AVX-512 vectors, which need half as many loads per product as the wide tile.
const QUAD_TILE: usize = 64;
/// Weight rows per register tile. Four independent sums hide the latency of an addition.
const TILE_ROWS: usize = 4;
/// Inputs per pass. A panel stays in the L1 cache, or for the quad tile in the L2 cache.
const BLOCK: usize = 256;
/// Weight rows per parallel task: enough to outweigh the scheduling cost, and few enough that every
/// thread gets work.
const TASK_ROWS: usize = 32;

/// An `inputs x tokens` matrix, rearranged into panels that each hold the tokens of one tile.
pub(super) struct PackedMatrix {
    /// Tokens per panel: [`NARROW_TILE`], [`WIDE_TILE`] or [`QUAD_TILE`].
    lanes: usize,
    inputs: usize,
    tokens: usize,
    panels: Vec<f32>,
}

impl PackedMatrix {
    /// Packs an `inputs x tokens` matrix that is stored token fastest.
    pub(super) fn new(x: &[f32], tokens: usize) -> Self {
        // With few tokens, the padding of the last quad tile would cost more than the tile saves.
        let lanes = if tokens >= 2 * QUAD_TILE && float_lanes() == WIDE_TILE {
            QUAD_TILE
        } else if tokens > NARROW_TILE && cfg!(target_arch = "x86_64") {
            WIDE_TILE
        } else {
            NARROW_TILE
        };
        Self::with_lanes(lanes, x, tokens)
    }

    fn with_lanes(lanes: usize, x: &[f32], tokens: usize) -> Self {
        let inputs = x.len() / tokens;
        let mut panels = vec![0f32; tokens.div_ceil(lanes) * lanes * inputs];
        panels
            .par_chunks_exact_mut(inputs * lanes)
            .enumerate()
            .for_each(|(tile, panel)| {
                let from = tile * lanes;
                let n = lanes.min(tokens - from);
                for (out, row) in panel.chunks_exact_mut(lanes).zip(x.chunks_exact(tokens)) {
                    out[..n].copy_from_slice(&row[from..from + n]);
                }
            });
        Self {
            lanes,
            inputs,
            tokens,
            panels,
        }
    }

    /// Computes `weight x + bias` as `outputs x tokens`. `weight` is `outputs x inputs`.
    pub(super) fn apply_weights(&self, weight: &[f32], bias: Option<&[f32]>) -> Vec<f32> {
        let outputs = weight.len() / self.inputs;
        let mut out = vec![0f32; outputs * self.tokens];
        let tasks = out
            .par_chunks_mut(TASK_ROWS * self.tokens)
            .zip(weight.par_chunks(TASK_ROWS * self.inputs));
        tasks.for_each(|(out, weight)| match self.lanes {
            QUAD_TILE => crate::wide!(self.multiply_rows::<QUAD_TILE>(weight, out)),
            WIDE_TILE => crate::wide!(self.multiply_rows::<WIDE_TILE>(weight, out)),
            _ => crate::wide!(self.multiply_rows::<NARROW_TILE>(weight, out)),
        });
        if let Some(bias) = bias {
            for (row, b) in out.chunks_exact_mut(self.tokens).zip(bias) {
                row.iter_mut().for_each(|v| *v += b);
            }
        }
        out
    }

    #[inline(always)]
    fn multiply_rows<const TILE: usize>(&self, weight: &[f32], out: &mut [f32]) {
        for from in (0..self.inputs).step_by(BLOCK) {
            let to = self.inputs.min(from + BLOCK);
            for (tile, panel) in self.panels.chunks_exact(self.inputs * TILE).enumerate() {
                let panel = &panel[from * TILE..to * TILE];
                let groups = weight
                    .chunks(TILE_ROWS * self.inputs)
                    .zip(out.chunks_mut(TILE_ROWS * self.tokens));
                for (weight, out) in groups {
                    let row = |r: usize| &weight[r * self.inputs + from..r * self.inputs + to];
                    if weight.len() == TILE_ROWS * self.inputs {
                        let mut rows = [&[][..]; TILE_ROWS];
                        for (r, slot) in rows.iter_mut().enumerate() {
                            *slot = row(r);
                        }
                        self.add_tile(tile, &float_dots::<TILE_ROWS, TILE>(rows, panel), out);
                        continue;
                    }
                    for (r, out) in out.chunks_mut(self.tokens).enumerate() {
                        self.add_tile(tile, &float_dots::<1, TILE>([row(r)], panel), out);
                    }
                }
            }
        }
    }

    #[inline(always)]
    fn add_tile<const TILE: usize>(&self, tile: usize, sums: &[[f32; TILE]], out: &mut [f32]) {
        let from = tile * TILE;
        for (r, sums) in sums.iter().enumerate() {
            let row = &mut out[r * self.tokens..][from..self.tokens];
            if let Some(row) = row.first_chunk_mut::<TILE>() {
                // Adding to a copy lets the compiler use whole registers.
                let mut totals = *row;
                totals.iter_mut().zip(sums).for_each(|(t, s)| *t += s);
                *row = totals;
            } else {
                row.iter_mut().zip(sums).for_each(|(o, s)| *o += s);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toy::Prng;

    #[test]
    fn products_match_the_definition_when_shapes_do_not_fill_whole_tiles() {
        let mut rng = Prng::new(3);
        let mut random = |n: usize| -> Vec<f32> {
            (0..n)
                .map(|_| rng.range(-1000, 1000) as f32 / 500.0)
                .collect()
        };
        for (outputs, inputs, tokens) in [
            (1, 1, 1),
            (7, 300, 9),
            (33, 257, 8),
            (70, 24, 17),
            (4, 512, 1),
            (5, 260, 131),
        ] {
            let w = random(outputs * inputs);
            let x = random(inputs * tokens);
            let b = random(outputs);
            let fast = PackedMatrix::new(&x, tokens).apply_weights(&w, Some(&b));
            // Calibration, and therefore the model id, depends on these results being
            // bit-identical.
            let packed = |lanes| PackedMatrix::with_lanes(lanes, &x, tokens);
            assert!(
                [NARROW_TILE, WIDE_TILE, QUAD_TILE]
                    .iter()
                    .all(|&lanes| packed(lanes).apply_weights(&w, Some(&b)) == fast)
            );
            // There is no SIMD kernel for 4 lanes, so this runs the portable code.
            let mut portable = vec![0f32; outputs * tokens];
            packed(4).multiply_rows::<4>(&w, &mut portable);
            assert_eq!(packed(NARROW_TILE).apply_weights(&w, None), portable);
            for n in 0..outputs {
                for t in 0..tokens {
                    let exact: f64 = (0..inputs)
                        .map(|k| f64::from(w[n * inputs + k]) * f64::from(x[k * tokens + t]))
                        .sum();
                    let error = f64::from(fast[n * tokens + t]) - exact - f64::from(b[n]);
                    assert!(
                        error.abs() < 1e-3,
                        "{outputs} {inputs} {tokens}: {error} at {n}, {t}"
                    );
                }
            }
        }
    }
}
