//! Provides the inner loops of the fast forward passes. They use i32 along the contiguous token
//! axis, of length `t_pad`, so that they vectorise, and spread matrix rows over threads.
//!
//! In a model that passed the registration check, every value fits in i32. Additions wrap on
//! overflow, so an unchecked model gives wrong numbers but never panics.

use crate::vector::dot_products;
use crate::vector::panels::{Panels, Products};
use crate::weights::Matrix;
use crate::wide;
use obelysk_parallel::prelude::*;
use std::ops::Range;

/// Matrix rows (outputs) per task. Their weights are widened to 16 bits once and stay in the L2
/// cache.
const ROWS_PER_TASK: usize = 32;
/// Columns transposed per task, which is half a cache line of each input's values.
const COLUMNS_PER_TASK: usize = 16;
/// Inputs transposed at a time, which fill a cache line of each column.
const INPUTS_PER_BLOCK: usize = 32;

/// Computes the matrix product `out[n][t] = sum_k matrix[n][k] x[k][t]`, for output `n`, input `k`
/// and token `t`.
pub fn accumulate(matrix: &Matrix, x: &[i16], t_pad: usize) -> Vec<i32> {
    accumulate_inputs(matrix, 0..matrix.inputs, x, t_pad)
}

/// Like [`accumulate`], on the CPU and for the part of the matrix that has the inputs `range`.
pub(super) fn accumulate_inputs(
    matrix: &Matrix,
    range: Range<usize>,
    x: &[i16],
    t_pad: usize,
) -> Vec<i32> {
    let inputs = range.len().max(1);
    if !Panels::suit(t_pad, inputs) {
        let columns = transpose(x, t_pad, inputs);
        return map_rows(matrix, range, t_pad, &|weights, out| {
            dot_products(weights, &columns, inputs, out, t_pad);
        });
    }
    let panels = Panels::from_columns(x, t_pad);
    map_rows(matrix, range, t_pad, &|weights, values| {
        let mut out = Products {
            values,
            row_stride: t_pad,
            vector_stride: 1,
        };
        panels.add_products(weights, &mut out);
    })
}

/// Calls `multiply` in parallel with the 16-bit weights of some rows and their zeroed outputs, and
/// returns all outputs.
fn map_rows(
    matrix: &Matrix,
    inputs: Range<usize>,
    t_pad: usize,
    multiply: &(impl Fn(&[i16], &mut [i32]) + Sync),
) -> Vec<i32> {
    let mut out = vec![0i32; matrix.outputs * t_pad];
    out.par_chunks_mut(ROWS_PER_TASK * t_pad)
        .enumerate()
        .for_each_init(Vec::new, |widened_weights, (task, rows)| {
            widened_weights.clear();
            for n in task * ROWS_PER_TASK..matrix.outputs.min((task + 1) * ROWS_PER_TASK) {
                let row = n * matrix.inputs;
                matrix.widen_cells(row + inputs.start..row + inputs.end, widened_weights);
            }
            multiply(widened_weights, rows);
        });
    out
}

/// Transposes `x[k][t]`, so that each column is contiguous.
pub(super) fn transpose(x: &[i16], t_pad: usize, inputs: usize) -> Vec<i16> {
    let mut out = vec![0i16; x.len()];
    out.par_chunks_mut(COLUMNS_PER_TASK * inputs)
        .enumerate()
        .for_each(|(task, columns)| {
            // Lines and columns are often a power of two apart, and would evict each other from the
            // cache. Through a block, each is touched once.
            let mut block = [[0; INPUTS_PER_BLOCK]; COLUMNS_PER_TASK];
            for (index, lines) in x.chunks(INPUTS_PER_BLOCK * t_pad).enumerate() {
                for (k, line) in (0..INPUTS_PER_BLOCK).zip(lines.chunks_exact(t_pad)) {
                    for (column, &v) in block.iter_mut().zip(&line[task * COLUMNS_PER_TASK..]) {
                        column[k] = v;
                    }
                }
                let len = lines.len() / t_pad;
                for (column, values) in columns.chunks_exact_mut(inputs).zip(&block) {
                    column[index * INPUTS_PER_BLOCK..][..len].copy_from_slice(&values[..len]);
                }
            }
        });
    out
}

/// Computes `out[t] += w * x[t]`.
pub fn add_scaled(out: &mut [i32], w: i32, x: &[i32]) {
    wide!(for (o, &x) in out.iter_mut().zip(x) {
        *o = o.wrapping_add(w.wrapping_mul(x));
    });
}

/// Drops `e` bits from each accumulator of a row, with rounding, and clamps the result to 16 bits:
/// `clip16(floor((acc + 2^(e-1)) / 2^e))`.
pub(crate) fn clip(acc: &[i32], e: u8) -> impl Iterator<Item = i32> {
    let half = 1i32 << (e - 1);
    acc.iter()
        .map(move |&a| (a.wrapping_add(half) >> e).clamp(-32_768, 32_767))
}
