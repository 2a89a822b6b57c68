//! Computes int16 dot products with the SIMD instructions that multiply 16-bit numbers and
//! accumulate in 32 bits.
//!
//! The kernels multiply two rows by four columns at a time, so that each loaded value is used in
//! several products.

#[cfg(target_arch = "aarch64")]
use std::arch::aarch64::*;
#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;

/// Defines a module that implements [`super::dot_products`] for one instruction set. A `$register`
/// holds `$lanes` 16-bit values. Accumulators have type `$sums`, start at `$zero`, add products
/// with `$add`, and are reduced to an `i32` with `$sum`.
macro_rules! kernel {
    ($name:ident, $features:literal, $register:ty, $lanes:literal, $sums:ty, $zero:expr, $add:ident, $sum:expr) => {
        pub mod $name {
            use super::*;

            #[target_feature(enable = $features)]
            pub fn dot_products(
                rows: &[i16],
                columns: &[i16],
                length: usize,
                out: &mut [i32],
                stride: usize,
            ) {
                for (i, columns) in columns.chunks(4 * length).enumerate() {
                    for (rows, out) in rows.chunks(2 * length).zip(out.chunks_mut(2 * stride)) {
                        let out = &mut out[4 * i..];
                        match (rows.len() / length, columns.len() / length) {
                            (2, 4) => block::<2, 4>(rows, columns, length, out, stride),
                            (2, 3) => block::<2, 3>(rows, columns, length, out, stride),
                            (2, 2) => block::<2, 2>(rows, columns, length, out, stride),
                            (1, 4) => block::<1, 4>(rows, columns, length, out, stride),
                            (_, count) => {
                                for (row, out) in
                                    rows.chunks_exact(length).zip(out.chunks_mut(stride))
                                {
                                    for (column, out) in
                                        columns.chunks_exact(length).zip(&mut out[..count])
                                    {
                                        block::<1, 1>(
                                            row,
                                            column,
                                            length,
                                            std::slice::from_mut(out),
                                            1,
                                        );
                                    }
                                }
                            }
                        }
                    }
                }
            }

            /// Computes the dot products of `R` rows with `C` columns.
            #[inline]
            #[target_feature(enable = $features)]
            fn block<const R: usize, const C: usize>(
                rows: &[i16],
                columns: &[i16],
                length: usize,
                out: &mut [i32],
                stride: usize,
            ) {
                let mut sums: [[$sums; C]; R] = [[$zero; C]; R];
                // Slice everything to the same length first, so that the loop needs no bounds
                // checks.
                let registers = length / $lanes;
                // Number of values that fill whole registers; a scalar loop handles the remainder.
                let whole = registers * $lanes;
                // Despite its name, `max_rows` holds the rows themselves, cut into whole registers.
                let max_rows: [&[[i16; $lanes]]; R] =
                    std::array::from_fn(|r| &rows[r * length..].as_chunks().0[..registers]);
                let columns_of: [&[[i16; $lanes]]; C] =
                    std::array::from_fn(|c| &columns[c * length..].as_chunks().0[..registers]);
                for at in 0..registers {
                    let mut values = [load(&[0; $lanes]); C];
                    for (value, column) in values.iter_mut().zip(&columns_of) {
                        *value = load(&column[at]);
                    }
                    for (sums, row) in sums.iter_mut().zip(&max_rows) {
                        let row = load(&row[at]);
                        for (sum, &value) in sums.iter_mut().zip(&values) {
                            *sum = $add(*sum, row, value);
                        }
                    }
                }
                for (r, sums) in sums.iter().enumerate() {
                    for (c, &sum) in sums.iter().enumerate() {
                        let rest = super::super::dot(
                            &rows[r * length..][whole..length],
                            &columns[c * length..][whole..length],
                        );
                        out[r * stride + c] = $sum(sum).wrapping_add(rest);
                    }
                }
            }

            #[inline]
            #[target_feature(enable = $features)]
            fn load(v: &[i16; $lanes]) -> $register {
                // The same instruction as the unaligned load intrinsics, whose pointer checks make
                // test builds several times slower.
                // SAFETY: the register has the same size as the array, and any bit pattern is
                // valid.
                unsafe { std::mem::transmute::<[i16; $lanes], $register>(*v) }
            }
        }
    };
}

#[cfg(target_arch = "x86_64")]
kernel!(
    avx2,
    "avx2",
    __m256i,
    16,
    __m256i,
    _mm256_setzero_si256(),
    add_eight,
    eight
);
#[cfg(target_arch = "x86_64")]
kernel!(
    avx512,
    "avx512f,avx512bw,avx512vl,avx2",
    __m512i,
    32,
    __m512i,
    _mm512_setzero_si512(),
    add_sixteen,
    _mm512_reduce_add_epi32
);
#[cfg(target_arch = "aarch64")]
kernel!(
    neon,
    "neon",
    int16x8_t,
    8,
    [int32x4_t; 2],
    [vdupq_n_s32(0); 2],
    add_both,
    both
);

/// Adds the products of `a` and `b`, in adjacent pairs, to eight 32-bit sums.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx2")]
pub(crate) fn add_eight(sum: __m256i, a: __m256i, b: __m256i) -> __m256i {
    _mm256_add_epi32(sum, _mm256_madd_epi16(a, b))
}

/// Returns the horizontal sum of eight 32-bit lanes.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx2")]
fn eight(v: __m256i) -> i32 {
    let v = _mm_add_epi32(_mm256_castsi256_si128(v), _mm256_extracti128_si256::<1>(v));
    let v = _mm_add_epi32(v, _mm_shuffle_epi32::<0b01_00_11_10>(v));
    _mm_cvtsi128_si32(_mm_add_epi32(v, _mm_shuffle_epi32::<0b10_11_00_01>(v)))
}

/// Adds the products of `a` and `b`, in adjacent pairs, to sixteen 32-bit sums.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
pub(crate) fn add_sixteen(sum: __m512i, a: __m512i, b: __m512i) -> __m512i {
    _mm512_add_epi32(sum, _mm512_madd_epi16(a, b))
}

/// Accumulates the products of the low and high halves separately, so that the two instructions do
/// not depend on each other.
#[cfg(target_arch = "aarch64")]
#[inline]
#[target_feature(enable = "neon")]
pub(crate) fn add_both(
    [first, last]: [int32x4_t; 2],
    a: int16x8_t,
    b: int16x8_t,
) -> [int32x4_t; 2] {
    [
        vmlal_s16(first, vget_low_s16(a), vget_low_s16(b)),
        vmlal_high_s16(last, a, b),
    ]
}

/// Returns the horizontal sum of both accumulators.
#[cfg(target_arch = "aarch64")]
#[inline]
#[target_feature(enable = "neon")]
fn both([first, last]: [int32x4_t; 2]) -> i32 {
    vaddvq_s32(vaddq_s32(first, last))
}
