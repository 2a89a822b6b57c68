//! Computes one sumcheck round of a product of extension-field vectors.
//!
//! The largest products are the sums of squares in a norm: two factors, and an eq factor over the
//! tokens that repeats for every channel. Such a factor multiplies only once for all repetitions.

use super::SimdExt;
use super::ext::{self, in_pairs, sum_tasks};
use crate::kernels::proof::Evals;
use crate::packed::wide::WideSum;
use crate::packed::{PackedQM31, Registers, Unit, cast_packs, vectorised};
use bytemuck::cast_slice;
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{ONE, QM31, ZERO, signed_ext};

/// Number of packs per parallel task.
const PACKS_PER_TASK: usize = 256;
/// The period in packs for which the first of three factors is tested: one block of 128 tokens.
const PERIOD_PACKS: usize = 8;

/// Returns the sum of the factors' products at X = 0..=3. A `claim` is the sum of the values at 0
/// and 1.
pub(super) fn product_evals(
    registers: Registers,
    factors: &[&SimdExt],
    claim: Option<QM31>,
) -> Evals {
    if let [a, b] = factors {
        let [at_0, at_1, at_2] = match claim {
            Some(claim) => {
                let [at_0, at_2] = ext::product_round(registers, a, b);
                [at_0, claim - at_0, at_2]
            }
            None => ext::product_round_full(registers, a, b),
        };
        // The product has degree 2, so its value at 3 follows from the other three.
        return [at_0, at_1, at_2, at_0 + signed_ext(3) * (at_2 - at_1)];
    }
    let factors: Vec<_> = factors.iter().map(|f| in_pairs(&f.packs)).collect();
    let len = factors.first().map_or(0, |first| first.len());
    let [at_0, at_1, at_2, at_3] = sum_tasks((0..len.div_ceil(PACKS_PER_TASK)).into_par_iter().map(|task| {
        let packs = task * PACKS_PER_TASK..len.min((task + 1) * PACKS_PER_TASK);
        let factors: Vec<&[PackedQM31]> = factors.iter().map(|f| &f[packs.clone()]).collect();
        match factors[..] {
            [_, a, _] if ext::is_zero(a) => [ZERO; 4],
            [first, a, b] if is_periodic(first) => {
                vectorised!(registers, U => periodic_sums::<U>(cast_packs(first), cast_packs(a), cast_packs(b)))
            }
            _ => vectorised!(registers, U => general_sums::<U>(&factors, claim.is_none())),
        }
    }));
    [at_0, claim.map_or(at_1, |claim| claim - at_0), at_2, at_3]
}

/// Returns whether a vector consists of several copies of its first [`PERIOD_PACKS`] packs.
fn is_periodic(packs: &[PackedQM31]) -> bool {
    packs.len() > PERIOD_PACKS
        && cast_slice::<_, u32>(&packs[PERIOD_PACKS..])
            == cast_slice::<_, u32>(&packs[..packs.len() - PERIOD_PACKS])
}

/// Evaluates, at X = 0..=3, the lines through adjacent elements in a pair of packs.
#[inline(always)]
fn line_values<U: Unit>(pair: &[PackedQM31<U>]) -> [PackedQM31<U>; 4] {
    let (at_0, at_1) = pair[0].deinterleave(pair[1]);
    let slope = at_1 - at_0;
    let at_2 = at_1 + slope;
    [at_0, at_1, at_2, at_2 + slope]
}

/// Sums the products of three factors, of which the first is periodic.
#[inline(always)]
fn periodic_sums<U: Unit>(
    first: &[PackedQM31<U>],
    a: &[PackedQM31<U>],
    b: &[PackedQM31<U>],
) -> Evals {
    // For each pair of packs in the period, the sum of `a b` at 0, at 1 and its leading
    // coefficient.
    let mut inner = [[PackedQM31::<U>::broadcast(ZERO); 3]; PERIOD_PACKS / 2];
    for (i, (a, b)) in a
        .as_chunks::<2>()
        .0
        .iter()
        .zip(b.as_chunks::<2>().0)
        .enumerate()
    {
        let [at_0, at_1, leading] = &mut inner[i % (PERIOD_PACKS / 2)];
        let (a0, a1) = a[0].deinterleave(a[1]);
        let (b0, b1) = b[0].deinterleave(b[1]);
        *at_0 += a0 * b0;
        *at_1 += a1 * b1;
        *leading += (a1 - a0) * (b1 - b0);
    }
    let mut sums = [WideSum::<U>::zero(); 4];
    for (&[at_0, at_1, leading], pair) in inner.iter().zip(first.as_chunks::<2>().0) {
        // A quadratic's second differences are twice its leading coefficient.
        let mut value = at_0;
        let mut difference = at_1 - at_0;
        for (sum, weight) in sums.iter_mut().zip(&line_values(pair)) {
            sum.add_product(&value, weight);
            value += difference;
            difference += leading + leading;
        }
    }
    totals(sums)
}

/// Sums the products of any number of factors. The value at 1 is zero unless `needs_one` is set.
#[inline(always)]
fn general_sums<U: Unit>(factors: &[&[PackedQM31]], needs_one: bool) -> Evals {
    let mut sums = [WideSum::<U>::zero(); 4];
    let Some((last, others)) = factors.split_last() else {
        return [ZERO; 4];
    };
    let points: &[usize] = if needs_one { &[0, 1, 2, 3] } else { &[0, 2, 3] };
    for (i, last) in cast_packs::<_, U>(last)
        .as_chunks::<2>()
        .0
        .iter()
        .enumerate()
    {
        let mut products = [PackedQM31::<U>::broadcast(ONE); 4];
        for (k, factor) in others.iter().enumerate() {
            let values = line_values::<U>(cast_packs(&factor[2 * i..2 * i + 2]));
            if k == 0 {
                products = values;
                continue;
            }
            for &x in points {
                products[x] *= values[x];
            }
        }
        let values = line_values(last);
        for &x in points {
            sums[x].add_product(&products[x], &values[x]);
        }
    }
    totals(sums)
}

#[inline(always)]
fn totals<U: Unit>([a, b, c, d]: [WideSum<U>; 4]) -> Evals {
    [a.total(), b.total(), c.total(), d.total()]
}
