//! Implements the int8 matrix product with AVX2. In each of 8 lanes, one instruction multiplies two
//! 16-bit digits by two widened weights and adds the products.
//!
//! The 8-bit instruction would saturate, so digits have 16 bits. A centred coordinate (its
//! representative closest to zero) is below 2^30 and splits into two digits: in absolute value, the
//! low digit is below 2^15 and the high digit below 2^14. A product is at most 2^22, so 511
//! products fit in 32 bits. Sums are widened to 64 bits after at most 256 products.
//!
//! `combine` computes a linear combination of int8 rows. `partials` computes the inner product of a
//! vector of extension-field elements with each *slot*, one of the equal consecutive parts of a
//! row. A *position* is one element of that vector.
//!
//! The `vnni` module explains the use of `unsafe` and of plain loops, which is the same here.

use super::{Kernel, Pack, centred, padded, reduced};
use bytemuck::{cast, cast_slice, pod_read_unaligned};
use std::arch::x86_64::*;

/// Number of digits per extension element. Digit `k` is half `k % 2` of coordinate `k / 2`.
const DIGITS: usize = 8;
/// Number of weights per register, after widening to 16 bits.
const WIDTH: usize = 16;
/// Number of rows that one instruction multiplies.
const GROUP: usize = 2;
/// Number of row groups packed at a time, which gives 64 terms per sum.
const GROUPS: usize = 32;
/// Distance in registers between consecutive pieces (sets of 8 columns) of the packed weights. It
/// is odd, so that the pieces do not map to the same cache sets.
const STRIDE: usize = GROUPS + 1;
/// Number of registers of positions processed at a time, chosen so that their digits stay in the L1
/// cache. This gives 256 terms per lane.
const RUN: usize = 128;

/// The weights that one load reads.
type Register = [i8; WIDTH];

/// Scratch buffers for the packed weights and the sums of one task's columns.
#[derive(Default)]
pub(crate) struct Scratch {
    packed: Vec<[__m256i; STRIDE]>,
    sums: Vec<[[i64; 8]; 4]>,
}

/// A token that can exist only if the CPU supports AVX2.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Avx2(());

impl Avx2 {
    /// Returns `None` if the CPU does not support AVX2.
    pub(super) fn new() -> Option<Self> {
        is_x86_feature_detected!("avx2").then_some(Self(()))
    }
}

#[expect(
    unsafe_code,
    reason = "calling a `target_feature` function from ordinary code is unsafe"
)]
impl Kernel for Avx2 {
    type Rows = [i32; DIGITS];
    type Positions = [__m256i; DIGITS];
    type Scratch = Scratch;

    fn rows(self, coefficients: &[[u32; 4]]) -> Vec<Self::Rows> {
        coefficients.chunks(GROUP).map(row_digits).collect()
    }

    fn combine(
        self,
        scratch: &mut Scratch,
        rows: &[&[i8]],
        digits: &[Self::Rows],
        out: &mut [Pack],
    ) {
        // SAFETY: an `Avx2` value exists only if the feature was detected.
        unsafe { combine(scratch, rows, digits, out) }
    }

    fn positions(self, e: &[Pack]) -> Vec<Self::Positions> {
        e.iter().map(position_digits).collect()
    }

    fn partials(self, slots: &[&[i8]], digits: &[Self::Positions], out: &mut [[i64; 4]]) {
        // SAFETY: same as in `combine`.
        unsafe { partials(slots, digits, out) }
    }
}

/// Returns digit `k` of a coordinate.
fn digit(coordinate: u32, k: usize) -> i16 {
    let c = centred(coordinate);
    let low = c as i16;
    if k.is_multiple_of(2) {
        low
    } else {
        ((c - i32::from(low)) >> 16) as i16
    }
}

/// Packs digit `k` of up to two rows' coefficients into one 32-bit word for broadcasting, for every
/// `k`.
fn row_digits(c: &[[u32; 4]]) -> [i32; DIGITS] {
    std::array::from_fn(|k| {
        let mut digits = [0i16; GROUP];
        for (d, c) in digits.iter_mut().zip(c) {
            *d = digit(c[k / 2], k);
        }
        cast(digits)
    })
}

/// Packs digit `k` of 16 positions into one register, for every `k`.
fn position_digits(e: &Pack) -> [__m256i; DIGITS] {
    std::array::from_fn(|k| cast(e[k / 2].map(|v| digit(v, k))))
}

#[inline]
#[target_feature(enable = "avx2")]
fn load(weights: &Register) -> __m256i {
    _mm256_cvtepi8_epi16(pod_read_unaligned(cast_slice(weights)))
}

/// Repacks the weights for multiplication. `out[2·strip + j][g]` holds row group `g` at 8 columns
/// of the strip, with the two rows of each column adjacent. Half `l` of register `j` holds columns
/// `8 l + 4 j ..` of the strip's 16 columns.
#[inline]
#[target_feature(enable = "avx2")]
fn pack(rows: &[&[i8]], out: &mut [[__m256i; STRIDE]]) {
    for (g, group) in rows.chunks(GROUP).enumerate() {
        let (a, a_rest) = group[0].as_chunks();
        // Any row can stand in for a missing row, because the missing row's digits are zero.
        let (b, b_rest) = group.get(1).unwrap_or(&group[0]).as_chunks();
        let (full_pieces, rest) = out.split_at_mut(2 * a.len());
        pack_group(a, b, g, full_pieces);
        pack_group(&[padded(a_rest)], &[padded(b_rest)], g, rest);
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn pack_group(a: &[Register], b: &[Register], g: usize, out: &mut [[__m256i; STRIDE]]) {
    for ((out, a), b) in out.as_chunks_mut::<2>().0.iter_mut().zip(a).zip(b) {
        let a = load(a);
        let b = load(b);
        out[0][g] = _mm256_unpacklo_epi16(a, b);
        out[1][g] = _mm256_unpackhi_epi16(a, b);
    }
}

#[target_feature(enable = "avx2")]
fn combine(scratch: &mut Scratch, rows: &[&[i8]], digits: &[[i32; DIGITS]], out: &mut [Pack]) {
    let columns = rows.first().map_or(0, |r| r.len());
    // A strip is `WIDTH` adjacent columns. It is packed into two pieces of 8 columns.
    let pieces = 2 * columns.div_ceil(WIDTH);
    let Scratch { packed, sums } = scratch;
    packed.resize(pieces, [_mm256_setzero_si256(); STRIDE]);
    sums.clear();
    sums.resize(pieces, [[0; 8]; 4]);
    for (block, digits) in rows.chunks(GROUPS * GROUP).zip(digits.chunks(GROUPS)) {
        pack(block, packed);
        for (weights, sums) in packed.iter().zip(sums.iter_mut()) {
            multiply(weights, digits, sums);
        }
    }
    // Undo the column order of `pack`: lane `i` of piece `j` is in half `i / 4` of its register.
    for (strip, out) in sums.as_chunks::<2>().0.iter().zip(out) {
        for (j, sums) in strip.iter().enumerate() {
            for (out, sums) in out.iter_mut().zip(sums) {
                for (i, &sum) in sums.iter().enumerate() {
                    out[8 * (i / 4) + 4 * j + i % 4] = reduced(sum);
                }
            }
        }
    }
}

/// Multiplies one piece of columns by all digits and adds the products to `sums`.
#[inline]
#[target_feature(enable = "avx2")]
fn multiply(weights: &[__m256i; STRIDE], digits: &[[i32; DIGITS]], sums: &mut [[i64; 8]; 4]) {
    let mut acc = [_mm256_setzero_si256(); DIGITS];
    for (d, &w) in digits.iter().zip(weights) {
        for (acc, &d) in acc.iter_mut().zip(d) {
            *acc = _mm256_add_epi32(*acc, _mm256_madd_epi16(w, _mm256_set1_epi32(d)));
        }
    }
    for (sums, acc) in sums.iter_mut().zip(acc.as_chunks::<2>().0) {
        let low: [i32; 8] = cast(acc[0]);
        let high: [i32; 8] = cast(acc[1]);
        for ((sum, low), high) in sums.iter_mut().zip(low).zip(high) {
            *sum += i64::from(low) + (i64::from(high) << 16);
        }
    }
}

#[target_feature(enable = "avx2")]
fn partials(slots: &[&[i8]], digits: &[[__m256i; DIGITS]], out: &mut [[i64; 4]]) {
    let full_registers = slots.first().map_or(0, |slot| slot.len() / WIDTH);
    for (digits, first) in digits[..full_registers].chunks(RUN).zip((0..).step_by(RUN)) {
        for (slot, out) in slots.iter().zip(out.iter_mut()) {
            multiply_run(
                &slot.as_chunks().0[first..first + digits.len()],
                digits,
                out,
            );
        }
    }
    if let Some(last) = digits.get(full_registers..full_registers + 1) {
        for (slot, out) in slots.iter().zip(out) {
            multiply_run(&[padded(&slot[full_registers * WIDTH..])], last, out);
        }
    }
}

/// Multiplies a run of one slot by all digits and adds the products to `out`.
#[inline]
#[target_feature(enable = "avx2")]
fn multiply_run(slot: &[Register], digits: &[[__m256i; DIGITS]], out: &mut [i64; 4]) {
    let mut acc = [_mm256_setzero_si256(); DIGITS];
    for (d, w) in digits.iter().zip(slot) {
        let w = load(w);
        for (acc, &d) in acc.iter_mut().zip(d) {
            *acc = _mm256_add_epi32(*acc, _mm256_madd_epi16(w, d));
        }
    }
    for (out, acc) in out.iter_mut().zip(acc.as_chunks::<2>().0) {
        let low: [i32; 8] = cast(acc[0]);
        let high: [i32; 8] = cast(acc[1]);
        for (low, high) in low.into_iter().zip(high) {
            *out += i64::from(low) + (i64::from(high) << 16);
        }
    }
}
