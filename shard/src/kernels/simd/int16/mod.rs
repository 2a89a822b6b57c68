//! Folds and opens int16 weights straight from their matrices, with both digits in one pass.

mod combine;

use super::combine::add_scaled;
use super::commit::from_small_int;
use super::sparse_encode::prefetched_piece;
use super::{Simd, SimdExt, int8};
use crate::kernels::CodeShape;
use crate::kernels::proof::FoldedWeights;
use crate::kernels::tiles::{Runs, TileKernels, TileRows};
use crate::packed::{N_LANES, Registers};
use combine::Combination;
use obelysk_model::vector::prefetch;
use obelysk_model::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::field::{M31, QM31, signed};

/// Number of results of a task, unless one run has more. They stay in the L2 cache.
const COLUMNS_PER_TASK: usize = 1 << 12;

/// Implements [`fold_all_int16`](crate::kernels::proof::ProofKernels::fold_all_int16).
pub(super) fn fold_all(
    registers: Registers,
    shapes: &[MatrixShape],
    planes: &[[&[i8]; 2]],
    low: &[QM31],
    high: &[Vec<QM31>],
) -> FoldedWeights<SimdExt> {
    let combination = Combination::new(low);
    let fold = |matrix: usize| {
        let MatrixShape { inputs, outputs } = shapes[matrix];
        // Row `n` consists of output `n` of every tile along the outputs.
        let row = |n: usize| Runs {
            planes: planes[matrix].map(|plane| &plane[n * inputs..]),
            stride: low.len() * inputs,
        };
        let rows: Vec<Runs<'_>> = (0..low.len()).map(row).collect();
        let mut tiles = SimdExt::unfilled(outputs / low.len() * inputs);
        let runs_per_task = COLUMNS_PER_TASK.div_ceil(inputs);
        let tasks = tiles
            .packs
            .par_chunks_mut(runs_per_task * inputs / N_LANES)
            .enumerate();
        tasks.for_each_init(Combination::scratch, |scratch, (task, out)| {
            combination.apply(scratch, &rows, task * runs_per_task, inputs, out);
        });
        let mut vector = SimdExt::zeros(inputs.next_power_of_two());
        for (run, &weight) in tiles
            .packs
            .chunks_exact(inputs / N_LANES)
            .zip(&high[matrix])
        {
            add_scaled(registers, &mut vector.packs, run, weight);
        }
        (vector, tiles)
    };
    let (vectors, tiles) = (0..shapes.len()).into_par_iter().map(fold).collect();
    FoldedWeights::new(vectors, tiles)
}

impl TileKernels<SimdExt> for Simd {
    fn combine(&self, rows: &TileRows<'_>, coefficients: &[QM31]) -> SimdExt {
        let combination = Combination::new(coefficients);
        let run_len = 1 << rows.tile_k_log;
        // A task takes whole runs of one tile of each row.
        let columns = COLUMNS_PER_TASK.clamp(run_len, 1 << rows.tile_log);
        let mut out = SimdExt::unfilled(1 << rows.row_log);
        let tasks = out.packs.par_chunks_mut(columns / N_LANES).enumerate();
        tasks.for_each_init(Combination::scratch, |scratch, (task, out)| {
            let first = task * columns;
            let tile = |row: usize| rows.tile_at((row << rows.row_log) + first);
            let tiles: Vec<Runs<'_>> = (0..coefficients.len()).map(tile).collect();
            combination.apply(scratch, &tiles, rows.run_at(first), run_len, out);
        });
        out
    }

    fn partials(&self, rows: &TileRows<'_>, point: &[QM31]) -> Vec<QM31> {
        // Only small tiles get here, because the product sumcheck evaluates the others.
        let run_len = 1 << rows.tile_k_log;
        (0..rows.count()).into_par_iter().concat_map(|row| {
            let mut planes = Vec::with_capacity(2 << rows.row_log);
            for digit in 0..2 {
                for first in (row << rows.row_log..(row + 1) << rows.row_log).step_by(run_len) {
                    planes.extend_from_slice(rows.digits(first, run_len)[digit]);
                }
            }
            let mut low = int8::partials(int8::Path::best(), &planes, point);
            let high = low.split_off(low.len() / 2);
            low.into_iter()
                .zip(high)
                .map(|(low, high)| low + high * signed(256))
        })
    }

    fn symbols(&self, rows: &TileRows<'_>, code: CodeShape, positions: &[usize]) -> Vec<M31> {
        self.encode_at_positions(rows.count(), code, positions, None, |first, out| {
            // `out` is an aligned power of two, so it has whole runs or lies within one.
            wide!(
                for (run, out) in out.chunks_mut(1 << rows.tile_k_log).enumerate() {
                    let first = first + (run << rows.tile_k_log);
                    let ahead = prefetched_piece(first, code.h) & !(out.len() - 1);
                    let [low, high] = rows.digits(ahead, out.len());
                    prefetch(low);
                    prefetch(high);
                    let [low, high] = rows.digits(first, out.len());
                    for ((out, &low), &high) in out.iter_mut().zip(low).zip(high) {
                        *out = from_small_int(i32::from(low) + 256 * i32::from(high));
                    }
                }
            );
        })
    }
}
