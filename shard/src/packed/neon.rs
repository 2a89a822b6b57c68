//! Implements the SIMD register operations with NEON, which has four lanes per register and is
//! available on every 64-bit Arm CPU.
#![expect(
    unsafe_code,
    reason = "calling a `target_feature` function from ordinary code is unsafe"
)]

use super::{P, Unit, reduced};
use std::arch::aarch64::*;

/// A NEON register of four 32-bit words.
#[derive(Clone, Copy, Debug)]
#[repr(transparent)]
pub struct Neon(uint32x4_t);

// SAFETY: every CPU that this module is compiled for supports the instructions used in these
// functions.
impl Unit for Neon {
    const LANES: usize = 4;

    type Pack = [Self; 4];

    #[inline]
    fn run<R>(f: impl FnOnce() -> R) -> R {
        #[target_feature(enable = "neon")]
        fn enabled<R>(f: impl FnOnce() -> R) -> R {
            f()
        }
        unsafe { enabled(f) }
    }

    #[inline(always)]
    fn packs<const N: usize>(mut f: impl FnMut(usize) -> [Self; N]) -> [Self::Pack; N] {
        let a = f(0);
        let b = f(1);
        let c = f(2);
        let d = f(3);
        let mut out = [[a[0]; 4]; N];
        for (k, out) in out.iter_mut().enumerate() {
            *out = [a[k], b[k], c[k], d[k]];
        }
        out
    }

    #[inline(always)]
    fn at(pack: &Self::Pack, i: usize) -> Self {
        pack[i]
    }

    #[inline(always)]
    fn splat(v: u32) -> Self {
        unsafe { Self(vdupq_n_u32(v)) }
    }

    #[inline(always)]
    fn load(v: &[u32]) -> Self {
        unsafe { Self(vld1q_u32(v[..4].as_ptr())) }
    }

    #[inline(always)]
    fn store(self, v: &mut [u32]) {
        unsafe { vst1q_u32(v[..4].as_mut_ptr(), self.0) }
    }

    #[inline(always)]
    fn add(self, o: Self) -> Self {
        unsafe { Self(vaddq_u32(self.0, o.0)) }
    }

    #[inline(always)]
    fn sub(self, o: Self) -> Self {
        unsafe { Self(vsubq_u32(self.0, o.0)) }
    }

    #[inline(always)]
    fn min(self, o: Self) -> Self {
        unsafe { Self(vminq_u32(self.0, o.0)) }
    }

    #[inline(always)]
    fn xor(self, o: Self) -> Self {
        unsafe { Self(veorq_u32(self.0, o.0)) }
    }

    #[inline(always)]
    fn halved(self) -> Self {
        unsafe { Self(vshrq_n_u32::<1>(self.0)) }
    }

    #[inline(always)]
    fn rotated<const R: i32, const L: i32>(self) -> Self {
        unsafe {
            match R {
                16 => Self(vreinterpretq_u32_u16(vrev32q_u16(vreinterpretq_u16_u32(
                    self.0,
                )))),
                8 => {
                    let bytes: [u8; 16] = [1, 2, 3, 0, 5, 6, 7, 4, 9, 10, 11, 8, 13, 14, 15, 12];
                    Self(vreinterpretq_u32_u8(vqtbl1q_u8(
                        vreinterpretq_u8_u32(self.0),
                        vld1q_u8(bytes.as_ptr()),
                    )))
                }
                _ => Self(vsriq_n_u32::<R>(vshlq_n_u32::<L>(self.0), self.0)),
            }
        }
    }

    #[inline(always)]
    fn odd(self) -> Self {
        unsafe { Self(vextq_u32::<2>(self.0, self.0)) }
    }

    #[inline(always)]
    fn products(self, o: Self) -> Self {
        unsafe {
            Self(vreinterpretq_u32_u64(vmull_u32(
                vget_low_u32(self.0),
                vget_low_u32(o.0),
            )))
        }
    }

    #[inline(always)]
    fn add_wide(self, o: Self) -> Self {
        unsafe {
            Self(vreinterpretq_u32_u64(vaddq_u64(
                vreinterpretq_u64_u32(self.0),
                vreinterpretq_u64_u32(o.0),
            )))
        }
    }

    #[inline(always)]
    fn high_words(self) -> Self {
        unsafe {
            Self(vreinterpretq_u32_u64(vshrq_n_u64::<32>(
                vreinterpretq_u64_u32(self.0),
            )))
        }
    }

    #[inline(always)]
    fn low_words(self) -> Self {
        unsafe { Self(vtrn1q_u32(self.0, vdupq_n_u32(0))) }
    }

    #[inline(always)]
    fn split(self, odd: Self) -> (Self, Self) {
        unsafe {
            (
                Self(vuzp2q_u32(self.0, odd.0)),
                Self(vuzp1q_u32(self.0, odd.0)),
            )
        }
    }

    #[inline(always)]
    fn factor(self) -> Self {
        self
    }

    #[inline(always)]
    fn factor_from_twice(self) -> Self {
        self.halved()
    }

    /// Multiplies with `vqdmulhq_s32`, which returns the part of the product above 31 bits for all
    /// lanes in one instruction.
    #[inline(always)]
    fn times(self, [factor, _]: [Self; 2]) -> Self {
        unsafe {
            let high = vqdmulhq_s32(
                vreinterpretq_s32_u32(self.0),
                vreinterpretq_s32_u32(factor.0),
            );
            // The result is the low 31 bits plus the high part, which equals the product minus
            // `2^31 - 1` times the high part.
            reduced(Self(vmlsq_u32(
                vmulq_u32(self.0, factor.0),
                vreinterpretq_u32_s32(high),
                vdupq_n_u32(P),
            )))
        }
    }

    #[inline(always)]
    fn interleave(self, o: Self) -> (Self, Self) {
        unsafe { (Self(vzip1q_u32(self.0, o.0)), Self(vzip2q_u32(self.0, o.0))) }
    }

    #[inline(always)]
    fn deinterleave(self, o: Self) -> (Self, Self) {
        unsafe { (Self(vuzp1q_u32(self.0, o.0)), Self(vuzp2q_u32(self.0, o.0))) }
    }

    #[inline(always)]
    fn repeat(v: &[u32], log: usize) -> Self {
        unsafe {
            let from = v[..1 << log].as_ptr();
            match log {
                0 => Self::splat(v[0]),
                1 => Self(vreinterpretq_u32_u64(vdupq_n_u64(
                    from.cast::<u64>().read_unaligned(),
                ))),
                _ => Self::load(v),
            }
        }
    }
}
