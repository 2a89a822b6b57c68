//! Abstracts SIMD registers as vectors of 64-bit lanes, and detects which instruction sets this CPU
//! supports.
#![cfg_attr(
    target_arch = "x86_64",
    expect(
        unsafe_code,
        reason = "uses SIMD instructions that not every CPU supports"
    )
)]

use crate::State;
use crate::permutation::permute;

/// A vector of 64-bit integers with wrapping arithmetic. Every method is inlined into the function
/// that enables the instruction set.
pub trait Lanes: Copy {
    /// Number of lanes.
    const COUNT: usize;

    /// Sets every lane to `v`.
    fn splat(v: u64) -> Self;
    /// Loads the first `COUNT` words.
    fn load(words: &[u64; 8]) -> Self;
    /// Stores the lanes in the first `COUNT` words.
    fn store(self, words: &mut [u64; 8]);
    fn add(self, o: Self) -> Self;
    fn sub(self, o: Self) -> Self;
    fn and(self, o: Self) -> Self;
    /// Returns `!self & o`.
    fn not_and(self, o: Self) -> Self;
    /// Shifts every lane right by `N` bits.
    fn shifted<const N: i32>(self) -> Self;
    /// Multiplies lane by lane. Both operands must be below 2^32.
    fn times(self, o: Self) -> Self;
}

/// An instruction set that this CPU is known to support.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InstructionSet(Kind);

#[derive(Clone, Copy, Debug)]
enum Kind {
    #[cfg(target_arch = "x86_64")]
    Avx512,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    Scalar,
}

impl InstructionSet {
    /// Returns all supported instruction sets, fastest first.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let kinds = [
            #[cfg(target_arch = "x86_64")]
            (Kind::Avx512, is_x86_feature_detected!("avx512f")),
            #[cfg(target_arch = "x86_64")]
            (Kind::Avx2, is_x86_feature_detected!("avx2")),
            (Kind::Scalar, true),
        ];
        kinds
            .into_iter()
            .filter_map(|(kind, supported)| supported.then_some(Self(kind)))
    }

    /// Returns the fastest supported instruction set.
    pub(crate) fn best() -> Self {
        Self::all().next().unwrap_or(Self(Kind::Scalar))
    }

    /// Applies the Poseidon permutation to every state.
    pub(crate) fn permute(self, states: &mut [State]) {
        // SAFETY: a SIMD variant is only created by `all`, after it has detected CPU support.
        match self.0 {
            #[cfg(target_arch = "x86_64")]
            Kind::Avx512 => unsafe { x86::with_avx512(states) },
            #[cfg(target_arch = "x86_64")]
            Kind::Avx2 => unsafe { x86::with_avx2(states) },
            Kind::Scalar => permute::<u64>(states),
        }
    }
}

impl Lanes for u64 {
    const COUNT: usize = 1;

    fn splat(v: u64) -> Self {
        v
    }

    fn load(words: &[u64; 8]) -> Self {
        words[0]
    }

    fn store(self, words: &mut [u64; 8]) {
        words[0] = self;
    }

    fn add(self, o: Self) -> Self {
        self.wrapping_add(o)
    }

    fn sub(self, o: Self) -> Self {
        self.wrapping_sub(o)
    }

    fn and(self, o: Self) -> Self {
        self & o
    }

    fn not_and(self, o: Self) -> Self {
        !self & o
    }

    fn shifted<const N: i32>(self) -> Self {
        self >> N
    }

    fn times(self, o: Self) -> Self {
        self.wrapping_mul(o)
    }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use super::{Lanes, State, permute};
    use std::arch::x86_64::*;

    #[target_feature(enable = "avx512f")]
    pub(crate) fn with_avx512(states: &mut [State]) {
        permute::<__m512i>(states);
    }

    #[target_feature(enable = "avx2")]
    pub(crate) fn with_avx2(states: &mut [State]) {
        permute::<__m256i>(states);
    }

    // SAFETY: every method below runs only inside one of the two functions above, which enable its
    // instructions, and a register holds at most the eight words that `load` and `store` are given.
    macro_rules! lanes {
        ($register:ty: $splat:ident, $load:ident, $store:ident, $shift:ident; $($name:ident = $instruction:ident),*) => {
            impl Lanes for $register {
                const COUNT: usize = size_of::<Self>() / 8;

                #[inline(always)]
                fn splat(v: u64) -> Self {
                    unsafe { $splat(v.cast_signed()) }
                }

                #[inline(always)]
                fn load(words: &[u64; 8]) -> Self {
                    unsafe { $load(words.as_ptr().cast()) }
                }

                #[inline(always)]
                fn store(self, words: &mut [u64; 8]) {
                    unsafe { $store(words.as_mut_ptr().cast(), self) }
                }

                #[inline(always)]
                fn shifted<const N: i32>(self) -> Self {
                    unsafe { $shift(self, _mm_cvtsi32_si128(N)) }
                }

                $(
                    #[inline(always)]
                    fn $name(self, o: Self) -> Self {
                        unsafe { $instruction(self, o) }
                    }
                )*
            }
        };
    }

    lanes!(__m512i: _mm512_set1_epi64, _mm512_loadu_si512, _mm512_storeu_si512, _mm512_srl_epi64;
        add = _mm512_add_epi64, sub = _mm512_sub_epi64, and = _mm512_and_si512, not_and = _mm512_andnot_si512,
        times = _mm512_mul_epu32);
    lanes!(__m256i: _mm256_set1_epi64x, _mm256_loadu_si256, _mm256_storeu_si256, _mm256_srl_epi64;
        add = _mm256_add_epi64, sub = _mm256_sub_epi64, and = _mm256_and_si256, not_and = _mm256_andnot_si256,
        times = _mm256_mul_epu32);
}
