//! Products of rows of floats with a vector's worth of tokens, in x86-64 registers. Compilers do not find them reliably.
//!
//! Every lane multiplies, rounds and adds in the order of the inputs, as a plain loop does.

macro_rules! dots {
    ($name:ident, $feature:literal, $lanes:literal, $vector:ident, $splat:ident, $mul:ident, $add:ident) => {
        #[target_feature(enable = $feature)]
        pub(super) fn $name<const R: usize>(rows: [&[f32]; R], panel: &[[f32; $lanes]]) -> [[f32; $lanes]; R] {
            use std::arch::x86_64::{$add, $mul, $splat, $vector};
            use std::mem::{transmute, transmute_copy};
            assert!(rows.iter().all(|row| row.len() >= panel.len()));
            let mut sums = [$splat(0.0); R];
            for (k, &x) in panel.iter().enumerate() {
                // SAFETY: a vector is so many floats.
                let x = unsafe { transmute::<[f32; $lanes], $vector>(x) };
                for r in 0..R {
                    // SAFETY: no row is shorter than the panel.
                    let weight = unsafe { *rows[r].get_unchecked(k) };
                    sums[r] = $add(sums[r], $mul($splat(weight), x));
                }
            }
            // SAFETY: as above.
            unsafe { transmute_copy(&sums) }
        }
    };
}

dots!(avx2, "avx2", 8, __m256, _mm256_set1_ps, _mm256_mul_ps, _mm256_add_ps);
dots!(avx512, "avx512f", 16, __m512, _mm512_set1_ps, _mm512_mul_ps, _mm512_add_ps);
