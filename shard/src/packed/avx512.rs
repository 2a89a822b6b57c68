//! Implements the SIMD register operations with AVX-512, which has sixteen lanes per register.
#![expect(unsafe_code, reason = "uses instructions that not every CPU supports")]

use super::Unit;
use std::arch::x86_64::*;

/// An AVX-512 register of sixteen 32-bit words.
#[derive(Clone, Copy, Debug)]
#[repr(transparent)]
pub struct Avx512(__m512i);

/// Blend mask that selects the odd lanes.
const ODD: u16 = 0b1010_1010_1010_1010;

/// Loads the odd words without a vector unit. The compiler would choose a load and a shuffle.
#[inline]
#[target_feature(enable = "avx512f")]
fn load_odd(from: &__m512i) -> __m512i {
    let odd;
    // SAFETY: the instruction only reads the referenced register.
    unsafe {
        std::arch::asm!("vmovshdup {}, [{}]", lateout(zmm_reg) odd, in(reg) from, options(pure, readonly, nostack, preserves_flags));
    }
    odd
}

// SAFETY: every function here runs only after [`super::Registers`] has detected the instructions on
// this CPU.
impl Unit for Avx512 {
    const LANES: usize = 16;

    type Pack = [Self; 1];

    #[inline]
    fn run<R>(f: impl FnOnce() -> R) -> R {
        #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl")]
        fn enabled<R>(f: impl FnOnce() -> R) -> R {
            f()
        }
        unsafe { enabled(f) }
    }

    #[inline(always)]
    fn packs<const N: usize>(mut f: impl FnMut(usize) -> [Self; N]) -> [Self::Pack; N] {
        let a = f(0);
        let mut out = [[a[0]]; N];
        for (out, &a) in out.iter_mut().zip(&a) {
            *out = [a];
        }
        out
    }

    #[inline(always)]
    fn at(pack: &Self::Pack, i: usize) -> Self {
        pack[i]
    }

    #[inline(always)]
    fn prefetch<T>(address: *const T) {
        unsafe { _mm_prefetch::<_MM_HINT_T1>(address.cast()) }
    }

    #[inline(always)]
    fn splat(v: u32) -> Self {
        unsafe { Self(_mm512_set1_epi32(v.cast_signed())) }
    }

    #[inline(always)]
    fn load(v: &[u32]) -> Self {
        unsafe { Self(_mm512_loadu_si512(v[..16].as_ptr().cast())) }
    }

    #[inline(always)]
    fn store(self, v: &mut [u32]) {
        unsafe { _mm512_storeu_si512(v[..16].as_mut_ptr().cast(), self.0) }
    }

    #[inline(always)]
    fn add(self, o: Self) -> Self {
        unsafe { Self(_mm512_add_epi32(self.0, o.0)) }
    }

    #[inline(always)]
    fn sub(self, o: Self) -> Self {
        unsafe { Self(_mm512_sub_epi32(self.0, o.0)) }
    }

    #[inline(always)]
    fn min(self, o: Self) -> Self {
        unsafe { Self(_mm512_min_epu32(self.0, o.0)) }
    }

    #[inline(always)]
    fn xor(self, o: Self) -> Self {
        unsafe { Self(_mm512_xor_si512(self.0, o.0)) }
    }

    #[inline(always)]
    fn halved(self) -> Self {
        unsafe { Self(_mm512_srli_epi32::<1>(self.0)) }
    }

    #[inline(always)]
    fn rotated<const R: i32, const L: i32>(self) -> Self {
        unsafe { Self(_mm512_ror_epi32::<R>(self.0)) }
    }

    #[inline(always)]
    fn odd(self) -> Self {
        // Unlike a shift, this shuffle can be part of a load.
        unsafe {
            Self(_mm512_castps_si512(_mm512_movehdup_ps(
                _mm512_castsi512_ps(self.0),
            )))
        }
    }

    #[inline(always)]
    fn load_odd(&self) -> Self {
        unsafe { Self(load_odd(&self.0)) }
    }

    #[inline(always)]
    fn load_times(&self, [even, odd]: [Self; 2]) -> Self {
        let (high, low) = self.products(even).split(self.load_odd().products(odd));
        super::sum(high, low.halved())
    }

    #[inline(always)]
    fn products(self, o: Self) -> Self {
        unsafe { Self(_mm512_mul_epu32(self.0, o.0)) }
    }

    #[inline(always)]
    fn add_wide(self, o: Self) -> Self {
        unsafe { Self(_mm512_add_epi64(self.0, o.0)) }
    }

    #[inline(always)]
    fn high_words(self) -> Self {
        unsafe { Self(_mm512_srli_epi64::<32>(self.0)) }
    }

    #[inline(always)]
    fn low_words(self) -> Self {
        unsafe { Self(_mm512_maskz_mov_epi32(!ODD, self.0)) }
    }

    #[inline(always)]
    fn split(self, odd: Self) -> (Self, Self) {
        unsafe {
            let high = _mm512_mask_shuffle_epi32::<0b11_11_01_01>(odd.0, !ODD, self.0);
            let low = _mm512_mask_shuffle_epi32::<0b10_10_00_00>(self.0, ODD, odd.0);
            (Self(high), Self(low))
        }
    }

    #[inline(always)]
    fn interleave(self, o: Self) -> (Self, Self) {
        unsafe {
            let low = _mm512_setr_epi32(0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23);
            let high =
                _mm512_setr_epi32(8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31);
            (
                Self(_mm512_permutex2var_epi32(self.0, low, o.0)),
                Self(_mm512_permutex2var_epi32(self.0, high, o.0)),
            )
        }
    }

    #[inline(always)]
    fn deinterleave(self, o: Self) -> (Self, Self) {
        unsafe {
            let even = _mm512_setr_epi32(0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 30);
            let odd = _mm512_setr_epi32(1, 3, 5, 7, 9, 11, 13, 15, 17, 19, 21, 23, 25, 27, 29, 31);
            (
                Self(_mm512_permutex2var_epi32(self.0, even, o.0)),
                Self(_mm512_permutex2var_epi32(self.0, odd, o.0)),
            )
        }
    }

    #[inline(always)]
    fn repeat(v: &[u32], log: usize) -> Self {
        unsafe {
            let from = v[..1 << log].as_ptr();
            match log {
                0 => Self::splat(v[0]),
                1 => Self(_mm512_set1_epi64(from.cast::<i64>().read_unaligned())),
                2 => Self(_mm512_broadcast_i32x4(_mm_loadu_si128(from.cast()))),
                3 => Self(_mm512_broadcast_i64x4(_mm256_loadu_si256(from.cast()))),
                _ => Self(_mm512_loadu_si512(from.cast())),
            }
        }
    }
}
