//! Row combinations and per-slot inner products of base rows.

use super::SimdExt;
use crate::packed::{N_LANES, PackedM31, PackedQM31, Registers, seen, seen_mut, vectorised};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{M31, QM31, ZERO, eq_vector};

/// Columns one task handles: their sums stay in the first-level cache.
const COLUMNS: usize = 512;

/// `sum_row c[row]·rows[row]`, `2^h` a multiple of 16.
pub(super) fn base(on: Registers, rows: &[M31], h: u32, coefficients: &[QM31]) -> SimdExt {
    let n = 1usize << h;
    let width = COLUMNS.min(n);
    let mut out = SimdExt::zeros(n);
    out.packs.par_chunks_mut(width / N_LANES).enumerate().for_each(|(chunk, acc)| {
        vectorised!(on, U => {
            let acc = seen_mut(acc);
            for (row, &c) in rows.chunks_exact(n).zip(coefficients) {
                let c = PackedQM31::<U>::broadcast(c);
                let columns = &row[chunk * width..(chunk + 1) * width];
                for (a, v) in acc.iter_mut().zip(columns.chunks_exact(N_LANES)) {
                    *a += c * PackedM31::load(v);
                }
            }
        });
    });
    out
}

/// `<slot, eq(point)>` of every slot of base rows, slots a multiple of 16 long.
pub(super) fn partials(on: Registers, rows: &[M31], point: &[QM31]) -> Vec<QM31> {
    let e = SimdExt::from_host(&eq_vector(point));
    let slot = |values: &[M31]| {
        vectorised!(on, U => {
            let mut sum = PackedQM31::<U>::broadcast(ZERO);
            for (v, &e) in values.chunks_exact(N_LANES).zip(seen(&e.packs)) {
                sum += e * PackedM31::load(v);
            }
            sum.pointwise_sum()
        })
    };
    rows.par_chunks_exact(1 << point.len()).map(slot).collect()
}

/// `out += coefficient · product of factors`, row by row; all are equally long.
pub(crate) fn add_products(out: &mut [M31], coefficient: M31, factors: &[&[M31]]) {
    if !out.len().is_multiple_of(N_LANES) {
        for (i, out) in out.iter_mut().enumerate() {
            *out += factors.iter().fold(coefficient, |product, factor| product * factor[i]);
        }
        return;
    }
    vectorised!(Registers::best(), U => {
        let k = PackedM31::<U>::broadcast(coefficient);
        for at in (0..out.len()).step_by(N_LANES) {
            let mut product = k;
            for factor in factors {
                product = product * PackedM31::load(&factor[at..]);
            }
            (PackedM31::load(&out[at..]) + product).canonical().store(&mut out[at..]);
        }
    });
}
