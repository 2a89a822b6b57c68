//! Computes sums of many products in 64-bit lanes, so that one modular reduction serves them all.
//!
//! A lane is at most `p < 2^31`, so four products fit in 64 bits. Each function here states how it
//! makes room for the next four.

use super::extension::{Coordinates, wide_product};
use super::fft::{as_registers, as_registers_mut};
use super::lockstep::{self, lockstep};
use super::{N_LANES, PackedM31, PackedQM31, Unit, cast_packs, shared};
use obelysk_protocol::field::{M31, P, QM31};

/// Number of products that fit in a 64-bit lane.
pub(super) const PRODUCTS_PER_LANE: usize = 4;
/// Number of vectors that a combination reads at the same time. They are often a power of two apart
/// and so share their cache sets, also with the vectors that are prefetched meanwhile.
const TERMS_PER_PASS: usize = 8;
/// The most packs in a pass for which the whole next pass is prefetched.
const MAX_PREFETCHED_PASS_PACKS: usize = 64;
/// Number of packs by which prefetching runs ahead within a vector.
const PREFETCH_PACKS: usize = 16;

/// A base-field vector with its weight in a linear combination.
#[derive(Clone, Copy)]
pub struct Term<'a> {
    /// The weight's coordinates, each below p.
    weight: [u32; 4],
    values: &'a [PackedM31],
}

impl<'a> Term<'a> {
    pub fn new(weight: QM31, values: &'a [PackedM31]) -> Self {
        Self {
            weight: weight.to_m31_array().map(|v| v.0 % P),
            values,
        }
    }
}

/// Sets `out` to `constant` plus the terms, or adds them to `out` if there is no constant.
///
/// # Panics
/// Panics if a term is shorter than `out`.
#[inline(always)]
pub fn combine<U: Unit>(out: &mut [PackedQM31<U>], constant: Option<QM31>, terms: &[Term<'_>]) {
    let len = out.len();
    let mut overwrites = constant.is_some();
    let constant = PackedQM31::<U>::broadcast(constant.unwrap_or_default());
    if overwrites && terms.is_empty() {
        out.fill(constant);
    }
    let passes = terms.chunks(TERMS_PER_PASS);
    for (pass, terms) in passes.clone().enumerate() {
        // A short pass ends before the hardware prefetcher has found its vectors. After the last
        // pass, callers go on to the next packs of the first terms.
        let (upcoming, distance) = match passes.clone().nth(pass + 1) {
            _ if len > MAX_PREFETCHED_PASS_PACKS => (terms, PREFETCH_PACKS),
            Some(next) => (next, 0),
            None => (passes.clone().next().unwrap_or(terms), len),
        };
        match terms {
            [a] => {
                let weight = a.weight.map(M31::from_u32_unchecked);
                let weight = PackedQM31::<U>::broadcast(QM31::from_m31_array(weight));
                for (out, &v) in out.iter_mut().zip(cast_packs::<_, U>(&a.values[..len])) {
                    *out = weight * v + if overwrites { constant } else { *out };
                }
            }
            [a, b] => {
                let weights = [a.weight, b.weight];
                let a = cast_packs::<_, U>(&a.values[..len]);
                let b = cast_packs::<_, U>(&b.values[..len]);
                for ((out, a), b) in out.iter_mut().zip(a).zip(b) {
                    let sum = PackedQM31::from_registers(
                        #[inline(always)]
                        |k| combine_two(weights, a.at(k), b.at(k)),
                    );
                    *out = sum + if overwrites { constant } else { *out };
                }
            }
            _ => {
                for (i, out) in out.iter_mut().enumerate() {
                    for term in upcoming {
                        U::prefetch(term.values.as_ptr().wrapping_add(i + distance));
                    }
                    let sum = PackedQM31::from_registers(
                        #[inline(always)]
                        |k| combine_many(terms, i, k),
                    );
                    *out = sum + if overwrites { constant } else { *out };
                }
            }
        }
        overwrites = false;
    }
}

/// Adds `scale · sum_j weights[j] rows[j]` to `out`, for canonical base-field weights. `N` must be a
/// power of two, and the number of rows a multiple of 4.
/// The bounds are those of [`combine_many`].
#[inline(always)]
pub(crate) fn add_rows<U: Unit, const N: usize>(
    rows: &[[PackedM31<U>; N]],
    weights: &[M31],
    scale: M31,
    out: &mut [PackedM31<U>],
) {
    let scale = [[U::splat(scale.0).factor(); 2]; 4];
    // If a row has fewer than four registers, the compiler drops the repeated ones.
    let width = (N * PackedM31::<U>::UNITS).min(4);
    debug_assert!(rows.len().is_multiple_of(PRODUCTS_PER_LANE));
    let rows = rows.as_chunks::<PRODUCTS_PER_LANE>().0;
    let weights = weights.as_chunks::<PRODUCTS_PER_LANE>().0;
    for (i, out) in as_registers_mut(&mut out[..N])
        .chunks_exact_mut(width)
        .enumerate()
    {
        let mut sums = [[U::splat(0); 2]; 4];
        for (rows, weights) in rows.iter().zip(weights) {
            sums = lockstep!(k => {
                let mut sum = [shrunk(sums[k][0]), shrunk(sums[k][1])];
                lockstep!(j => sum = multiply_add(sum, &as_registers(&rows[j])[width * i + k % width], weights[j]));
                sum
            });
        }
        let sums = lockstep::reduce_wide(lockstep!(k => sums[k][0]), lockstep!(k => sums[k][1]));
        let sums = lockstep::sums(lockstep!(k => out[k % width]), U::times_four(sums, scale));
        out.copy_from_slice(&sums[..width]);
    }
}

/// Adds `weight · v` to the 64-bit sums of the even and the odd lanes.
#[inline(always)]
fn multiply_add<U: Unit>([even, odd]: [U; 2], v: &U, weight: M31) -> [U; 2] {
    let weight = U::splat(weight.0);
    [
        even.add_wide(v.products(weight)),
        odd.add_wide(v.load_odd().products(weight)),
    ]
}

/// Combines two registers. Two products leave room to double the weights, which puts the bits above
/// the lowest 31 into the high word and so shortens the reduction.
#[inline(always)]
fn combine_two<U: Unit>(weights: [[u32; 4]; 2], a: U, b: U) -> Coordinates<U> {
    let x = lockstep!(c => U::splat(2 * weights[0][c]));
    let y = lockstep!(c => U::splat(2 * weights[1][c]));
    let even = lockstep!(c => a.products(x[c]).add_wide(b.products(y[c])));
    let odd = lockstep!(c => a.odd().products(x[c]).add_wide(b.odd().products(y[c])));
    lockstep::reduce_doubled(even, odd)
}

/// Combines register `k` of pack `i` of every term.
///
/// A shrunk sum is below `3 · 2^32`. Four more products add at most `4 p (p - 1)`, so the high word
/// stays below `2 p`, as [`lockstep::reduce_wide`] requires.
#[inline(always)]
fn combine_many<U: Unit>(terms: &[Term<'_>], i: usize, k: usize) -> Coordinates<U> {
    let mut even = [U::splat(0); 4];
    let mut odd = even;
    for (group, terms) in terms.chunks(PRODUCTS_PER_LANE).enumerate() {
        if group > 0 {
            for (even, odd) in even.iter_mut().zip(&mut odd) {
                *even = shrunk(*even);
                *odd = shrunk(*odd);
            }
        }
        for term in terms {
            let v = cast_packs::<_, U>(term.values)[i].at(k);
            for ((even, odd), &weight) in even.iter_mut().zip(&mut odd).zip(&term.weight) {
                *even = even.add_wide(v.products(U::splat(weight)));
                *odd = odd.add_wide(v.odd().products(U::splat(weight)));
            }
        }
    }
    lockstep::reduce_wide(even, odd)
}

/// Returns 64-bit lanes below `3 · 2^32` with the same values mod p. It uses `2^32 = 2` mod p.
#[inline(always)]
pub(super) fn shrunk<U: Unit>(v: U) -> U {
    let high = v.high_words();
    v.low_words().add_wide(high).add_wide(high)
}

/// A sum of products over all lanes, which is reduced only by [`Self::total`].
///
/// The 64-bit sums wrap. The sums of their high words are exact, and the two together determine the
/// sums of the low words. That holds for up to `2^24` packs.
#[derive(Clone, Copy)]
pub(crate) struct WideSum<U: Unit> {
    wrapped: Coordinates<U>,
    high_words: Coordinates<U>,
}

impl<U: Unit> WideSum<U> {
    #[inline(always)]
    pub(crate) fn zero() -> Self {
        Self {
            wrapped: [U::splat(0); 4],
            high_words: [U::splat(0); 4],
        }
    }

    #[inline(always)]
    fn add(&mut self, coordinate: usize, v: U) {
        self.wrapped[coordinate] = self.wrapped[coordinate].add_wide(v);
        self.high_words[coordinate] = self.high_words[coordinate].add_wide(v.high_words());
    }

    /// Adds the products of all lanes of `a` and `b`.
    #[inline(always)]
    pub(crate) fn add_product(&mut self, a: &PackedQM31<U>, b: &PackedQM31<U>) {
        shared!(U => for k in 0..PackedM31::<U>::UNITS {
            for half in wide_product(a.at(k), b.at(k)) {
                for (c, &v) in half.iter().enumerate() {
                    self.add(c, v);
                }
            }
        });
    }

    /// Adds the inner product of an extension-field vector and a base-field vector, over the length
    /// of the shorter one.
    #[inline(always)]
    pub(crate) fn add_inner_product(&mut self, a: &[PackedQM31<U>], b: &[PackedM31<U>]) {
        let len = a.len().min(b.len());
        let (a_pairs, a_rest) = a[..len].as_chunks::<2>();
        let (b_pairs, b_rest) = b[..len].as_chunks::<2>();
        for (a, b) in a_pairs.iter().zip(b_pairs) {
            lockstep!(k => U::prefetch(b.as_ptr().wrapping_add(PREFETCH_PACKS + k)); 0 1);
            self.add_base_products(a, b);
        }
        self.add_base_products(a_rest, b_rest);
    }

    /// Adds the products of at most two packs. Even and odd lanes share a 64-bit lane, which makes
    /// four products.
    #[inline(always)]
    fn add_base_products(&mut self, a: &[PackedQM31<U>], b: &[PackedM31<U>]) {
        for k in 0..PackedM31::<U>::UNITS {
            for c in 0..4 {
                let mut sum = U::splat(0);
                for (a, b) in a.iter().zip(b) {
                    let x = a.at(k)[c];
                    let y = b.at(k);
                    sum = sum
                        .add_wide(x.products(y))
                        .add_wide(x.odd().products(y.odd()));
                }
                self.add(c, sum);
            }
        }
    }

    /// Returns the sum.
    #[inline(always)]
    pub(crate) fn total(self) -> QM31 {
        let mut out = [M31::from_u32_unchecked(0); 4];
        for (c, out) in out.iter_mut().enumerate() {
            let high = lane_sum(self.high_words[c]);
            let low = lane_sum(self.wrapped[c]).wrapping_sub(high << 32);
            *out = M31::from_u32_unchecked(((low + 2 * high) % u64::from(P)) as u32);
        }
        QM31::from_m31_array(out)
    }
}

/// Returns the wrapping sum of a register's 64-bit lanes.
#[inline(always)]
fn lane_sum<U: Unit>(v: U) -> u64 {
    let mut lanes = [0u64; N_LANES / 2];
    v.store(bytemuck::cast_slice_mut(&mut lanes));
    lanes.into_iter().fold(0, u64::wrapping_add)
}
