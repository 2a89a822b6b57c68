//! Computes linear combinations of base-field rows, and inner products with their slots (equal
//! consecutive parts of a row).

use super::SimdExt;
use super::ext::{eq, sum_tasks};
use crate::packed::wide::{self, Term, WideSum};
use crate::packed::{
    Multiplier, N_LANES, PackedM31, PackedQM31, Registers, cast_packs, cast_packs_mut, vectorised,
};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{M31, QM31, ZERO};

/// Number of output packs per parallel task, chosen so that their sums stay in the L1 cache.
const PACKS_PER_TASK: usize = 64;
/// Number of packs of an extension-field vector that stay in the L2 cache while columns pass.
const VECTOR_PART_PACKS: usize = 512;
/// Number of columns that share one read of such a vector.
const COLUMNS_PER_BATCH: usize = 16;

/// Adds a linear combination of base-field vectors to `out`.
pub(super) fn add_combination(registers: Registers, out: &mut [PackedQM31], terms: &[Term<'_>]) {
    vectorised!(registers, U => wide::combine::<U>(cast_packs_mut(out), None, terms));
}

/// Sets `out` to a constant plus a linear combination of base-field vectors.
pub(super) fn set_combination(
    registers: Registers,
    out: &mut [PackedQM31],
    constant: QM31,
    terms: &[Term<'_>],
) {
    vectorised!(registers, U => wide::combine::<U>(cast_packs_mut(out), Some(constant), terms));
}

/// Computes `out += w v` for an extension-field vector `v`.
pub(super) fn add_scaled(registers: Registers, out: &mut [PackedQM31], v: &[PackedQM31], w: QM31) {
    vectorised!(registers, U => {
        let w = Multiplier::<U>::new(w);
        for (o, &v) in cast_packs_mut::<_, U>(out).iter_mut().zip(cast_packs::<_, U>(v)) {
            *o += v * w;
        }
    });
}

/// Returns the inner product of a column and a vector with the same number of packs.
pub(super) fn inner_product(
    registers: Registers,
    column: &[PackedM31],
    vector: &[PackedQM31],
) -> QM31 {
    vectorised!(registers, U => {
        let mut sum = WideSum::<U>::zero();
        sum.add_inner_product(cast_packs(vector), cast_packs(column));
        sum.total()
    })
}

/// Returns the inner product of each column with `vector`. The vector has four times the bytes of a
/// column, so each part of it serves several columns while it is in the cache.
pub(super) fn inner_products(
    registers: Registers,
    columns: &[&[PackedM31]],
    vector: &[PackedQM31],
) -> Vec<QM31> {
    let batch_sums = |columns: &[&[PackedM31]]| {
        let parts = vector.par_chunks(VECTOR_PART_PACKS).enumerate();
        sum_tasks(parts.map(|(i, part)| {
            let mut sums = [ZERO; COLUMNS_PER_BATCH];
            for (sum, column) in sums.iter_mut().zip(columns) {
                let rest = column.get(i * VECTOR_PART_PACKS..).unwrap_or_default();
                *sum = inner_product(registers, rest, part);
            }
            sums
        }))
    };
    let batches = columns.par_chunks(COLUMNS_PER_BATCH).map(batch_sums);
    let mut sums = batches.into_vec().into_flattened();
    sums.truncate(columns.len());
    sums
}

/// Returns the weighted sum of base-field vectors of length `len`.
pub(super) fn combination(
    registers: Registers,
    len: usize,
    terms: &[(&[PackedM31], QM31)],
) -> SimdExt {
    let mut out = SimdExt::unfilled(len);
    let tasks = out.packs.par_chunks_mut(PACKS_PER_TASK).enumerate();
    tasks.for_each(|(task, out)| {
        let terms = terms
            .iter()
            .map(|&(values, weight)| Term::new(weight, &values[task * PACKS_PER_TASK..]));
        set_combination(registers, out, ZERO, &terms.collect::<Vec<_>>());
    });
    out
}

/// Returns `sum_row coefficients[row]·rows[row]`. The row length `2^h` must be a multiple of 16.
pub(super) fn combine_base_rows(
    registers: Registers,
    rows: &[PackedM31],
    h: u32,
    coefficients: &[QM31],
) -> SimdExt {
    let rows = rows.chunks_exact((1 << h) / N_LANES);
    let terms: Vec<_> = rows.zip(coefficients.iter().copied()).collect();
    combination(registers, 1 << h, &terms)
}

/// The most rows of small integers that are combined as field elements. With so few, an int8 kernel
/// spends most of its time on reducing its sums.
pub(super) const MAX_WIDENED_ROWS: usize = 16;

/// Like [`combine_base_rows`], for rows that `fill` writes piece by piece. It is given the index of
/// its first cell in the stack of all rows.
pub(super) fn combine_widened_rows(
    registers: Registers,
    fill: &(dyn Fn(usize, &mut [M31]) + Sync),
    h: u32,
    coefficients: &[QM31],
) -> SimdExt {
    let mut out = SimdExt::unfilled(1 << h);
    let buffer = || crate::zeroed::vec::<PackedM31>(coefficients.len() * PACKS_PER_TASK);
    let tasks = out.packs.par_chunks_mut(PACKS_PER_TASK).enumerate();
    tasks.for_each_init(buffer, |buffer, (task, out)| {
        let first_column = task * PACKS_PER_TASK * N_LANES;
        for (row, piece) in buffer
            .as_chunks_mut::<PACKS_PER_TASK>()
            .0
            .iter_mut()
            .enumerate()
        {
            let piece = bytemuck::cast_slice_mut(&mut piece[..out.len()]);
            fill((row << h) + first_column, piece);
        }
        let pieces = buffer
            .as_chunks::<PACKS_PER_TASK>()
            .0
            .iter()
            .zip(coefficients);
        let terms = pieces.map(|(piece, &weight)| Term::new(weight, piece));
        set_combination(registers, out, ZERO, &terms.collect::<Vec<_>>());
    });
    out
}

/// Returns `<slot, eq(point)>` for every slot of the rows. The slot length must be a multiple
/// of 16.
pub(super) fn evaluate_slots(
    registers: Registers,
    rows: &[PackedM31],
    point: &[QM31],
) -> Vec<QM31> {
    let weights = eq(registers, point).packs;
    rows.par_chunks_exact(weights.len())
        .map(|slot| inner_product(registers, slot, &weights))
        .collect()
}
