//! Inner loops of the fast executor: i32 along the contiguous token axis, so that they vectorise, rows over threads.
//!
//! A checked model keeps every value within i32. Additions wrap instead of trapping, so that an unchecked model gives
//! wrong numbers and never a panic.

use super::multiplier;
use crate::vector::products;
use crate::weights::Matrix;
use crate::wide;
use obelysk_parallel::prelude::*;

/// Outputs per task: their weights are widened once and stay in the second-level cache.
const ROWS: usize = 16;
/// Columns transposed per task: half a cache line of each input's values.
const TRANSPOSED: usize = 16;

/// `out[n][t] = sum_k q[n][k] x[k][t]`.
///
/// Dot products of contiguous 16-bit values: the processor multiplies two pairs of them and adds in one instruction.
pub fn accumulate(m: &Matrix, x: &[i16], t_pad: usize) -> Vec<i32> {
    multiplier::product(m, x, t_pad).unwrap_or_else(|| here(m, x, t_pad))
}

fn here(m: &Matrix, x: &[i16], t_pad: usize) -> Vec<i32> {
    let inputs = m.inputs.max(1);
    let columns = transposed(x, t_pad, inputs);
    let mut out = vec![0i32; m.outputs * t_pad];
    out.par_chunks_mut(ROWS * t_pad).enumerate().for_each_init(Vec::new, |wide, (task, rows)| {
        wide.clear();
        m.widen(task * ROWS..m.outputs.min((task + 1) * ROWS), wide);
        products(wide, &columns, inputs, (rows, t_pad));
    });
    out
}

/// Columns of `x[k][t]`, one after the other.
fn transposed(x: &[i16], t_pad: usize, inputs: usize) -> Vec<i16> {
    let mut out = vec![0i16; x.len()];
    out.par_chunks_mut(TRANSPOSED * inputs).enumerate().for_each(|(task, columns)| {
        for (k, line) in x.chunks_exact(t_pad).enumerate() {
            for (column, &v) in columns.chunks_exact_mut(inputs).zip(&line[task * TRANSPOSED..]) {
                column[k] = v;
            }
        }
    });
    out
}

/// `out[t] += w * x[t]`.
pub fn add_scaled(out: &mut [i32], w: i32, x: &[i32]) {
    wide!(for (o, &x) in out.iter_mut().zip(x) {
        *o = o.wrapping_add(w.wrapping_mul(x));
    });
}

/// `clip16(floor((acc + 2^(e-1)) / 2^e))` over a row.
pub fn clip(acc: &[i32], e: u8) -> impl Iterator<Item = i32> {
    let half = 1i32 << (e - 1);
    acc.iter().map(move |&a| (a.wrapping_add(half) >> e).clamp(-32_768, 32_767))
}
