//! Implements the SIMD register operations with AVX2, which has eight lanes per register.
#![expect(unsafe_code, reason = "uses instructions that not every CPU supports")]

use super::lockstep::{in_order, lockstep, sums};
use super::{PackedM31, Unit};
use std::arch::x86_64::*;

/// An AVX2 register of eight 32-bit words.
#[derive(Clone, Copy, Debug)]
#[repr(transparent)]
pub struct Avx2(__m256i);

/// Blend mask that selects the odd lanes.
const ODD: i32 = 0b1010_1010;

/// Hides a shuffle's pattern from the compiler, which would replace one shuffle with two.
#[inline]
#[target_feature(enable = "avx2")]
fn opaque(mut pattern: __m256i) -> __m256i {
    // SAFETY: the block has no instruction.
    unsafe {
        std::arch::asm!("/* {} */", inout(ymm_reg) pattern, options(pure, nomem, nostack, preserves_flags));
    }
    pattern
}

/// Loads the odd words without a vector unit. The compiler would choose a load and a shuffle.
#[inline]
#[target_feature(enable = "avx2")]
fn load_odd(from: &__m256i) -> __m256i {
    let odd;
    // SAFETY: the instruction only reads the referenced register.
    unsafe {
        std::arch::asm!("vmovshdup {}, [{}]", lateout(ymm_reg) odd, in(reg) from, options(pure, readonly, nostack, preserves_flags));
    }
    odd
}

// SAFETY: every function here runs only after [`super::Registers`] has detected the instructions on
// this CPU.
impl Unit for Avx2 {
    const LANES: usize = 8;
    const HAS_FEW_REGISTERS: bool = true;

    type Pack = [Self; 2];

    #[inline]
    fn run<R>(f: impl FnOnce() -> R) -> R {
        #[target_feature(enable = "avx2")]
        fn enabled<R>(f: impl FnOnce() -> R) -> R {
            f()
        }
        unsafe { enabled(f) }
    }

    #[inline(always)]
    fn packs<const N: usize>(mut f: impl FnMut(usize) -> [Self; N]) -> [Self::Pack; N] {
        let a = f(0);
        let b = f(1);
        let mut out = [[a[0]; 2]; N];
        for ((out, &a), &b) in out.iter_mut().zip(&a).zip(&b) {
            *out = [a, b];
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
        unsafe { Self(_mm256_set1_epi32(v.cast_signed())) }
    }

    #[inline(always)]
    fn load(v: &[u32]) -> Self {
        unsafe { Self(_mm256_loadu_si256(v[..8].as_ptr().cast())) }
    }

    #[inline(always)]
    fn store(self, v: &mut [u32]) {
        unsafe { _mm256_storeu_si256(v[..8].as_mut_ptr().cast(), self.0) }
    }

    #[inline(always)]
    fn add(self, o: Self) -> Self {
        unsafe { Self(_mm256_add_epi32(self.0, o.0)) }
    }

    #[inline(always)]
    fn sub(self, o: Self) -> Self {
        unsafe { Self(_mm256_sub_epi32(self.0, o.0)) }
    }

    #[inline(always)]
    fn min(self, o: Self) -> Self {
        unsafe { Self(_mm256_min_epu32(self.0, o.0)) }
    }

    #[inline(always)]
    fn xor(self, o: Self) -> Self {
        unsafe { Self(_mm256_xor_si256(self.0, o.0)) }
    }

    #[inline(always)]
    fn halved(self) -> Self {
        unsafe { Self(_mm256_srli_epi32::<1>(self.0)) }
    }

    #[inline(always)]
    fn rotated<const R: i32, const L: i32>(self) -> Self {
        unsafe {
            match R {
                16 => {
                    let bytes = _mm256_setr_epi8(
                        2, 3, 0, 1, 6, 7, 4, 5, 10, 11, 8, 9, 14, 15, 12, 13, 2, 3, 0, 1, 6, 7, 4,
                        5, 10, 11, 8, 9, 14, 15, 12, 13,
                    );
                    Self(_mm256_shuffle_epi8(self.0, opaque(bytes)))
                }
                8 => {
                    let bytes = _mm256_setr_epi8(
                        1, 2, 3, 0, 5, 6, 7, 4, 9, 10, 11, 8, 13, 14, 15, 12, 1, 2, 3, 0, 5, 6, 7,
                        4, 9, 10, 11, 8, 13, 14, 15, 12,
                    );
                    Self(_mm256_shuffle_epi8(self.0, bytes))
                }
                _ => Self(_mm256_or_si256(
                    _mm256_srli_epi32::<R>(self.0),
                    _mm256_slli_epi32::<L>(self.0),
                )),
            }
        }
    }

    #[inline(always)]
    fn odd(self) -> Self {
        // Unlike a shift, this shuffle can be part of a load.
        unsafe {
            Self(_mm256_castps_si256(_mm256_movehdup_ps(
                _mm256_castsi256_ps(self.0),
            )))
        }
    }

    #[inline(always)]
    fn load_odd(&self) -> Self {
        unsafe { Self(load_odd(&self.0)) }
    }

    #[inline(always)]
    fn products(self, o: Self) -> Self {
        unsafe { Self(_mm256_mul_epu32(self.0, o.0)) }
    }

    #[inline(always)]
    fn add_wide(self, o: Self) -> Self {
        unsafe { Self(_mm256_add_epi64(self.0, o.0)) }
    }

    #[inline(always)]
    fn high_words(self) -> Self {
        unsafe { Self(_mm256_srli_epi64::<32>(self.0)) }
    }

    #[inline(always)]
    fn low_words(self) -> Self {
        unsafe { Self(_mm256_blend_epi32::<ODD>(self.0, _mm256_setzero_si256())) }
    }

    #[inline(always)]
    fn split(self, odd: Self) -> (Self, Self) {
        unsafe {
            let [even, odd] = [_mm256_castsi256_ps(self.0), _mm256_castsi256_ps(odd.0)];
            let high = _mm256_shuffle_ps::<0b11_01_11_01>(even, odd);
            let low = _mm256_shuffle_ps::<0b10_00_10_00>(even, odd);
            (
                Self(_mm256_castps_si256(high)),
                Self(_mm256_castps_si256(low)),
            )
        }
    }

    #[inline(always)]
    fn in_order(self) -> Self {
        unsafe { Self(_mm256_shuffle_epi32::<0b11_01_10_00>(self.0)) }
    }

    #[inline(always)]
    fn load_times(&self, [even, odd]: [Self; 2]) -> Self {
        let (high, low) = self.products(even).split(self.load_odd().products(odd));
        super::sum(high, low.halved()).in_order()
    }

    #[inline(always)]
    fn times_four(v: [Self; 4], factors: [[Self; 2]; 4]) -> [Self; 4] {
        let products =
            lockstep!(k => [v[k].products(factors[k][0]), v[k].odd().products(factors[k][1])]);
        let words = lockstep!(k => products[k][0].split(products[k][1]));
        in_order(sums(
            lockstep!(k => words[k].0),
            lockstep!(k => words[k].1.halved()),
        ))
    }

    #[inline(always)]
    fn interleave(self, o: Self) -> (Self, Self) {
        unsafe {
            let low = _mm256_unpacklo_epi32(self.0, o.0);
            let high = _mm256_unpackhi_epi32(self.0, o.0);
            (
                Self(_mm256_permute2x128_si256::<0x20>(low, high)),
                Self(_mm256_permute2x128_si256::<0x31>(low, high)),
            )
        }
    }

    #[inline(always)]
    fn deinterleave(self, o: Self) -> (Self, Self) {
        unsafe {
            let a = _mm256_castsi256_ps(self.0);
            let b = _mm256_castsi256_ps(o.0);
            let even = _mm256_shuffle_ps::<0b10_00_10_00>(a, b);
            let odd = _mm256_shuffle_ps::<0b11_01_11_01>(a, b);
            let order = |v| {
                Self(_mm256_permute4x64_epi64::<0b11_01_10_00>(
                    _mm256_castps_si256(v),
                ))
            };
            (order(even), order(odd))
        }
    }

    /// Shuffles across the halves of a register are slow, so the loads do that part.
    #[inline(always)]
    fn transpose(from: &[PackedM31<Self>], to: &mut [PackedM31<Self>]) {
        let width = to.len();
        let words = from[..width].as_ptr().cast::<u32>();
        for (quad, to) in to.as_chunks_mut::<4>().0.iter_mut().enumerate() {
            for half in 0..2 {
                // SAFETY: each load reads four of the `width` words in one of the sixteen rows.
                let columns = unsafe {
                    let rows = lockstep!(k => words.add((8 * half + k) * width + 4 * quad));
                    let [a, b, c, d] = lockstep!(k => _mm256_loadu2_m128i(rows[k].add(4 * width).cast(), rows[k].cast()));
                    let low = [_mm256_unpacklo_epi32(a, b), _mm256_unpacklo_epi32(c, d)];
                    let high = [_mm256_unpackhi_epi32(a, b), _mm256_unpackhi_epi32(c, d)];
                    [
                        _mm256_unpacklo_epi64(low[0], low[1]),
                        _mm256_unpackhi_epi64(low[0], low[1]),
                        _mm256_unpacklo_epi64(high[0], high[1]),
                        _mm256_unpackhi_epi64(high[0], high[1]),
                    ]
                };
                for (to, &column) in to.iter_mut().zip(&columns) {
                    to.0[half] = Self(column);
                }
            }
        }
    }

    #[inline(always)]
    fn repeat(v: &[u32], log: usize) -> Self {
        unsafe {
            let from = v[..1 << log].as_ptr();
            match log {
                0 => Self::splat(v[0]),
                1 => Self(_mm256_set1_epi64x(from.cast::<i64>().read_unaligned())),
                2 => Self(_mm256_broadcastsi128_si256(_mm_loadu_si128(from.cast()))),
                _ => Self(_mm256_loadu_si256(from.cast())),
            }
        }
    }
}
