//! Provides SIMD kernels that use the widest instruction set of the CPU, detected at run time.
//! Results are identical on every CPU.
#![expect(
    unsafe_code,
    reason = "calling a `#[target_feature]` function from other code requires `unsafe`"
)]

mod exp;
#[cfg(target_arch = "x86_64")]
mod floats;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod madd;
pub(crate) mod panels;

pub(crate) use exp::exp_in_place;
pub use panels::row_block::{COMBINATIONS, RowBlock};
use panels::{Panels, Products};

/// The length of a packed row is padded to a multiple of this number of weights.
pub const GROUP: usize = 64;

/// Runs `work` compiled for AVX2 if the CPU supports it. On Arm, all code is already compiled with
/// NEON. The closure must be `#[inline(always)]`, so call this through [`crate::wide`].
#[inline(always)]
pub fn run<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx2")]
        fn avx2<R>(work: impl FnOnce() -> R) -> R {
            work()
        }
        if is_x86_feature_detected!("avx2") {
            // SAFETY: AVX2 support was just detected.
            return unsafe { avx2(work) };
        }
    }
    work()
}

/// Returns the number of f32 lanes in the widest vector that [`float_dots`] can use on this CPU: 16
/// or 8.
#[must_use]
pub(crate) fn float_lanes() -> usize {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx512f") {
        return 16;
    }
    8
}

/// Computes the dot products of `R` rows with each of the `LANES` tokens in `panel`, whose layout
/// is `[input][token]`. Every sum is accumulated in input order.
///
/// # Panics
/// Panics if a row is shorter than the number of inputs in the panel.
#[inline(always)]
#[must_use]
pub(crate) fn float_dots<const R: usize, const LANES: usize>(
    rows: [&[f32]; R],
    panel: &[f32],
) -> [[f32; LANES]; R] {
    let mut sums = [[0f32; LANES]; R];
    #[cfg(target_arch = "x86_64")]
    {
        if LANES == 64 && is_x86_feature_detected!("avx512f") {
            // SAFETY: AVX-512F support was just detected.
            sums.as_flattened_mut().copy_from_slice(
                unsafe { floats::avx512_quad(rows, panel.as_chunks().0) }.as_flattened(),
            );
            return sums;
        }
        if LANES == 16 && is_x86_feature_detected!("avx512f") {
            // SAFETY: AVX-512F support was just detected.
            sums.as_flattened_mut().copy_from_slice(
                unsafe { floats::avx512(rows, panel.as_chunks().0) }.as_flattened(),
            );
            return sums;
        }
        if LANES == 16 && is_x86_feature_detected!("avx2") {
            // SAFETY: AVX2 support was just detected.
            sums.as_flattened_mut().copy_from_slice(
                unsafe { floats::avx2_pair(rows, panel.as_chunks().0) }.as_flattened(),
            );
            return sums;
        }
        if LANES == 8 && is_x86_feature_detected!("avx2") {
            // SAFETY: AVX2 support was just detected.
            sums.as_flattened_mut()
                .copy_from_slice(unsafe { floats::avx2(rows, panel.as_chunks().0) }.as_flattened());
            return sums;
        }
    }
    let rows = rows.map(|row| &row[..panel.len() / LANES]);
    for (k, x) in panel.as_chunks::<LANES>().0.iter().enumerate() {
        for (sums, row) in sums.iter_mut().zip(rows) {
            let w = row[k];
            for (s, x) in sums.iter_mut().zip(x) {
                *s += w * x;
            }
        }
    }
    sums
}

/// Computes the sum of `lanes[j] * factors[j]` for each of 8 lanes. The summation order is fixed:
/// four interleaved partial sums, added in order, and then the remainder.
#[inline(always)]
pub(crate) fn lane_dots(lanes: &[[f64; 8]], factors: &[f64]) -> [f64; 8] {
    let (lanes, remainder_lanes) = lanes.as_chunks::<4>();
    let (factors, remainder_factors) = factors.as_chunks::<4>();
    let sums = partial_lane_dots(lanes, factors);
    let mut remainder_sums = [0f64; 8];
    for (values, factor) in remainder_lanes.iter().zip(remainder_factors) {
        remainder_sums
            .iter_mut()
            .zip(values)
            .for_each(|(sum, value)| *sum += value * factor);
    }
    std::array::from_fn(|lane| {
        sums[0][lane] + sums[1][lane] + sums[2][lane] + sums[3][lane] + remainder_sums[lane]
    })
}

/// Computes the four interleaved partial sums of [`lane_dots`].
#[inline(always)]
fn partial_lane_dots(lanes: &[[[f64; 8]; 4]], factors: &[[f64; 4]]) -> [[f64; 8]; 4] {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: AVX2 support was just detected.
        return unsafe { floats::partial_lane_dots(lanes, factors) };
    }
    let mut sums = [[0f64; 8]; 4];
    for (lanes, factors) in lanes.iter().zip(factors) {
        for ((sums, values), factor) in sums.iter_mut().zip(lanes).zip(factors) {
            sums.iter_mut()
                .zip(values)
                .for_each(|(sum, value)| *sum += value * factor);
        }
    }
    sums
}

/// Computes four sums of `lanes[j] * factors[j][i]`, one for each `i`, for each of 8 lanes. Every
/// sum is accumulated in the order of `j`.
#[inline(always)]
pub(crate) fn panel_dots(lanes: &[[f64; 8]], factors: &[[f64; 4]]) -> [[f64; 8]; 4] {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: AVX2 support was just detected.
        return unsafe { floats::panel_dots(lanes, factors) };
    }
    let mut sums = [[0f64; 8]; 4];
    for (values, factors) in lanes.iter().zip(factors) {
        for (sums, factor) in sums.iter_mut().zip(factors) {
            sums.iter_mut()
                .zip(values)
                .for_each(|(sum, value)| *sum += value * factor);
        }
    }
    sums
}

/// Computes [`calibrate::dot`](crate::calibrate::dot) of `other` with each of four rows of the same
/// length. The four sums hide the latency of an addition.
#[inline(always)]
pub(crate) fn row_dots(rows: [&[f32]; 4], other: &[f32]) -> [f32; 4] {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        let (whole, remainder) = other.as_chunks();
        let mut chunks = [whole; 4];
        for (chunks, row) in chunks.iter_mut().zip(rows) {
            *chunks = row.as_chunks().0;
        }
        // SAFETY: AVX2 support was just detected.
        let partial_sums = unsafe { floats::partial_row_dots(chunks, whole) };
        let mut sums = [0f32; 4];
        for (r, sum) in sums.iter_mut().enumerate() {
            let mut remainder_sum = 0.0;
            for (a, b) in rows[r][8 * whole.len()..].iter().zip(remainder) {
                remainder_sum += a * b;
            }
            *sum = partial_sums[r].iter().sum::<f32>() + remainder_sum;
        }
        return sums;
    }
    rows.map(|row| crate::calibrate::dot(row, other))
}

/// Starts to load `values` into the cache, on CPUs for which that has been measured to help.
#[inline(always)]
pub fn prefetch<T>(values: &[T]) {
    let misalignment = values.as_ptr().addr() % 64;
    let start = values.as_ptr().wrapping_byte_sub(misalignment);
    for line in 0..(misalignment + size_of_val(values)).div_ceil(64) {
        prefetch_line(start.wrapping_byte_add(64 * line));
    }
}

/// Like [`prefetch`], for the cache line at any address.
#[inline(always)]
fn prefetch_line<T>(address: *const T) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: every x86-64 CPU has SSE, and prefetching any address is harmless.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
    let _ = address;
}

/// `wide!(work)` lets the compiler auto-vectorise the scalar loop `work` with wide SIMD registers.
/// Every function that the loop calls must be inlined.
#[macro_export]
macro_rules! wide {
    ($work:expr) => {
        $crate::vector::run(
            #[inline(always)]
            || $work,
        )
    };
}

/// Computes `out[r * stride + c] = rows[r] · columns[c]` for rows and columns of `length` values,
/// with wrapping 32-bit sums.
///
/// # Panics
/// Panics if `out` is too short.
pub fn dot_products(rows: &[i16], columns: &[i16], length: usize, out: &mut [i32], stride: usize) {
    // Rearranging the columns pays off only if enough rows use them.
    if rows.len() >= panels::LANES * length && Panels::suit(columns.len() / length.max(1), length) {
        for out in out.chunks_mut(stride).take(rows.len() / length) {
            out[..columns.len() / length].fill(0);
        }
        let mut out = Products {
            values: out,
            row_stride: stride,
            vector_stride: 1,
        };
        return Panels::from_vectors(columns, length, length).add_products(rows, &mut out);
    }
    #[cfg(target_arch = "x86_64")]
    {
        if is_x86_feature_detected!("avx512bw") && is_x86_feature_detected!("avx512vl") {
            // SAFETY: AVX-512 support was just detected.
            return unsafe { madd::avx512::dot_products(rows, columns, length, out, stride) };
        }
        if is_x86_feature_detected!("avx2") {
            // SAFETY: AVX2 support was just detected.
            return unsafe { madd::avx2::dot_products(rows, columns, length, out, stride) };
        }
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: every aarch64 CPU that this code is compiled for has NEON.
    unsafe {
        madd::neon::dot_products(rows, columns, length, out, stride);
    }
    #[cfg(not(target_arch = "aarch64"))]
    dot_products_scalar(rows, columns, length, out, stride);
}

#[cfg(any(test, not(target_arch = "aarch64")))]
fn dot_products_scalar(
    rows: &[i16],
    columns: &[i16],
    length: usize,
    out: &mut [i32],
    stride: usize,
) {
    for (row, out) in rows.chunks_exact(length).zip(out.chunks_mut(stride)) {
        for (column, out) in columns.chunks_exact(length).zip(out) {
            *out = dot(row, column);
        }
    }
}

/// Returns the dot product of `a` and `b` as a wrapping 32-bit sum.
#[inline(always)]
pub fn dot(a: &[i16], b: &[i16]) -> i32 {
    a.iter().zip(b).fold(0, |sum: i32, (&a, &b)| {
        sum.wrapping_add(i32::from(a) * i32::from(b))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a CPU with AVX-512, only this test runs the `avx2_pair` kernel.
    #[test]
    #[cfg(target_arch = "x86_64")]
    fn avx2_pair_kernel_matches_a_scalar_loop() {
        if !is_x86_feature_detected!("avx2") {
            eprintln!("SKIPPED: this CPU has no AVX2");
            return;
        }
        let value = |i: usize| (i.wrapping_mul(2_654_435_761) % 20_011) as f32 / 977.0 - 10.0;
        let row: Vec<f32> = (0..100).map(value).collect();
        let panel: Vec<[f32; 16]> = (0..100)
            .map(|k| std::array::from_fn(|lane| value(100 + 16 * k + lane)))
            .collect();
        let expected = std::array::from_fn(|lane| {
            row.iter()
                .zip(&panel)
                .fold(0f32, |sum, (w, x)| sum + w * x[lane])
        });
        // SAFETY: AVX2 support was detected above.
        assert_eq!(unsafe { floats::avx2_pair([&row], &panel) }, [expected]);
    }

    #[test]
    fn four_dot_products_together_equal_each_alone() {
        let value = |i: usize| (i.wrapping_mul(2_654_435_761) % 20_011) as f32 / 977.0 - 10.0;
        for length in [1, 8, 61] {
            let values: Vec<f32> = (0..5 * length).map(value).collect();
            let rows = [1, 2, 3, 4].map(|r| &values[r * length..][..length]);
            let other = &values[..length];
            let alone = rows.map(|row| crate::calibrate::dot(row, other));
            assert_eq!(row_dots(rows, other), alone);
        }
    }

    #[test]
    fn simd_products_match_scalar_products() {
        let value = |i: usize| {
            if i.is_multiple_of(5) {
                i16::MIN
            } else {
                (i.wrapping_mul(2_654_435_761) >> 7) as i16
            }
        };
        for (rows, columns, length) in [
            (1, 1, 1),
            (2, 4, 16),
            (3, 5, 31),
            (5, 9, 64),
            (16, 3, 100),
            (7, 8, 33),
            (17, 19, 34),
        ] {
            let values =
                |n: usize, from: usize| (from..from + n * length).map(value).collect::<Vec<i16>>();
            let a = values(rows, 0);
            let b = values(columns, 1000);
            let stride = columns + 2;
            let mut results = vec![vec![7; rows * stride]; 2];
            dot_products_scalar(&a, &b, length, &mut results[0], stride);
            dot_products(&a, &b, length, &mut results[1], stride);
            assert_eq!(results[0], results[1]);
        }
    }
}
