//! Computes dot products of float rows with one token per SIMD lane, using x86-64 intrinsics
//! because compilers do not vectorise these loops reliably.
//!
//! Every lane multiplies, rounds and adds in input order, so the results equal those of a scalar
//! loop.

/// Defines a kernel for [`super::float_dots`] that holds `$lanes` tokens in `$vectors` registers of
/// type `$vector`. `panel[k]` has input `k` of every token.
macro_rules! dots {
    ($name:ident, $feature:literal, $lanes:literal, $vectors:literal, $vector:ident, $splat:ident, $mul:ident, $add:ident) => {
        #[target_feature(enable = $feature)]
        pub(super) fn $name<const R: usize>(
            rows: [&[f32]; R],
            panel: &[[f32; $lanes]],
        ) -> [[f32; $lanes]; R] {
            use std::arch::x86_64::{$add, $mul, $splat, $vector};
            use std::mem::{transmute, transmute_copy};
            assert!(rows.iter().all(|row| row.len() >= panel.len()));
            let mut sums = [[$splat(0.0); $vectors]; R];
            for (k, &x) in panel.iter().enumerate() {
                // SAFETY: the array of vectors has the same size as the array of floats, and any
                // bit pattern is valid.
                let x = unsafe { transmute::<[f32; $lanes], [$vector; $vectors]>(x) };
                for r in 0..R {
                    // SAFETY: the assertion above shows that no row is shorter than the panel.
                    let weight = $splat(unsafe { *rows[r].get_unchecked(k) });
                    for v in 0..$vectors {
                        sums[r][v] = $add(sums[r][v], $mul(weight, x[v]));
                    }
                }
            }
            // SAFETY: `sums` has the same size as the result, and any bit pattern is a valid float.
            unsafe { transmute_copy(&sums) }
        }
    };
}

dots!(
    avx2,
    "avx2",
    8,
    1,
    __m256,
    _mm256_set1_ps,
    _mm256_mul_ps,
    _mm256_add_ps
);
dots!(
    avx2_pair,
    "avx2",
    16,
    2,
    __m256,
    _mm256_set1_ps,
    _mm256_mul_ps,
    _mm256_add_ps
);
dots!(
    avx512,
    "avx512f",
    16,
    1,
    __m512,
    _mm512_set1_ps,
    _mm512_mul_ps,
    _mm512_add_ps
);
dots!(
    avx512_quad,
    "avx512f",
    64,
    4,
    __m512,
    _mm512_set1_ps,
    _mm512_mul_ps,
    _mm512_add_ps
);

/// Computes four sums of `lanes[j] * factors[j][i]`, one for each `i`, for each of 8 lanes.
#[target_feature(enable = "avx2")]
pub(super) fn panel_dots(lanes: &[[f64; 8]], factors: &[[f64; 4]]) -> [[f64; 8]; 4] {
    use std::arch::x86_64::{__m256d, _mm256_add_pd, _mm256_mul_pd, _mm256_set1_pd};
    use std::mem::transmute;
    let mut sums = [[_mm256_set1_pd(0.0); 2]; 4];
    for (lanes, factors) in lanes.iter().zip(factors) {
        // SAFETY: two `__m256d` vectors consist of exactly eight f64 values.
        let values = unsafe { transmute::<[f64; 8], [__m256d; 2]>(*lanes) };
        for i in 0..4 {
            let factor = _mm256_set1_pd(factors[i]);
            for half in 0..2 {
                sums[i][half] = _mm256_add_pd(sums[i][half], _mm256_mul_pd(values[half], factor));
            }
        }
    }
    // SAFETY: two `__m256d` vectors consist of exactly eight f64 values.
    unsafe { transmute::<[[__m256d; 2]; 4], [[f64; 8]; 4]>(sums) }
}

/// Computes eight interleaved partial sums of the dot product of `other` with each of four rows.
#[target_feature(enable = "avx2")]
pub(super) fn partial_row_dots(rows: [&[[f32; 8]]; 4], other: &[[f32; 8]]) -> [[f32; 8]; 4] {
    use std::arch::x86_64::{__m256, _mm256_add_ps, _mm256_mul_ps, _mm256_set1_ps};
    use std::mem::transmute;
    let mut sums = [_mm256_set1_ps(0.0); 4];
    for (at, values) in other.iter().enumerate() {
        for r in 0..4 {
            // SAFETY: an `__m256` vector consists of exactly eight f32 values.
            let [a, b] = unsafe { transmute::<[[f32; 8]; 2], [__m256; 2]>([rows[r][at], *values]) };
            sums[r] = _mm256_add_ps(sums[r], _mm256_mul_ps(a, b));
        }
    }
    // SAFETY: an `__m256` vector consists of exactly eight f32 values.
    unsafe { transmute::<[__m256; 4], [[f32; 8]; 4]>(sums) }
}

/// Computes four interleaved partial sums of `lanes[j] * factors[j]` for each of 8 lanes.
#[target_feature(enable = "avx2")]
pub(super) fn partial_lane_dots(lanes: &[[[f64; 8]; 4]], factors: &[[f64; 4]]) -> [[f64; 8]; 4] {
    use std::arch::x86_64::{__m256d, _mm256_add_pd, _mm256_mul_pd, _mm256_set1_pd};
    use std::mem::transmute;
    let mut sums = [[_mm256_set1_pd(0.0); 2]; 4];
    for (lanes, factors) in lanes.iter().zip(factors) {
        for part in 0..4 {
            // SAFETY: two `__m256d` vectors consist of exactly eight f64 values.
            let values = unsafe { transmute::<[f64; 8], [__m256d; 2]>(lanes[part]) };
            let factor = _mm256_set1_pd(factors[part]);
            for half in 0..2 {
                sums[part][half] =
                    _mm256_add_pd(sums[part][half], _mm256_mul_pd(values[half], factor));
            }
        }
    }
    // SAFETY: two `__m256d` vectors consist of exactly eight f64 values.
    unsafe { transmute::<[[__m256d; 2]; 4], [[f64; 8]; 4]>(sums) }
}
