//! Implements field arithmetic on packs of sixteen elements, using the widest SIMD registers that
//! the CPU supports.
//!
//! Lanes are in `[0, p]`, where the modulus `p = 2^31 - 1` is a second representation of 0.
//! [`PackedM31::to_array`] and [`PackedM31::canonical`] normalise it.
//!
//! Each instruction set has one file with its primitive operations (the [`Unit`] trait), and the
//! arithmetic is written once on top of them. Packs have the same memory layout for every
//! instruction set. Kernels store them as portable ([`Plain`]) packs and cast them to the selected
//! register type; see [`vectorised`].

pub mod affine;
#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
pub mod blake2s;
mod common;
mod extension;
pub mod fft;
pub(crate) mod lockstep;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
mod registers;
#[cfg(test)]
mod tests;
mod unit;
pub mod wide;

#[cfg(target_arch = "x86_64")]
pub use avx2::Avx2;
#[cfg(target_arch = "x86_64")]
pub use avx512::Avx512;
pub use common::Packed;
pub use extension::{Multiplier, PackedQM31};
#[cfg(target_arch = "aarch64")]
pub use neon::Neon;
pub use portable::Plain;
pub use registers::{Kind, Registers};
pub(crate) use registers::{enabled, vectorised};
pub use unit::Unit;

use bytemuck::{Pod, cast_slice, cast_slice_mut};
use obelysk_protocol::field::{M31, P};
use std::ops::{Add, AddAssign, Mul, Neg, Sub};

/// Number of elements in a pack.
pub(crate) const N_LANES: usize = 16;

/// Sixteen base elements.
#[derive(Clone, Copy, Debug)]
#[repr(transparent)]
pub struct PackedM31<U: Unit = Plain>(U::Pack);

#[expect(
    unsafe_code,
    reason = "implements a bytemuck trait for integer registers"
)]
// SAFETY: the type is sixteen 32-bit words without padding, and every bit pattern is valid.
unsafe impl<U: Unit> bytemuck::Zeroable for PackedM31<U> {}
#[expect(
    unsafe_code,
    reason = "implements a bytemuck trait for integer registers"
)]
// SAFETY: as above.
unsafe impl<U: Unit> Pod for PackedM31<U> {}

/// Calls `U::packs` with a closure that is always inlined.
macro_rules! packs {
    ($unit:ty, $i:ident => $work:expr) => {
        <$unit as $crate::packed::Unit>::packs(
            #[inline(always)]
            |$i| $work,
        )
    };
}
use packs;

/// Calls `U::shared` with a closure that is always inlined.
macro_rules! shared {
    ($unit:ty => $work:expr) => {
        <$unit as $crate::packed::Unit>::shared(
            #[inline(always)]
            || $work,
        )
    };
}
use shared;

/// A pack in the portable form in which kernels store it.
pub(crate) trait StoredPack: Pod {
    /// The same pack with register type `U`.
    type On<U: Unit>: Pod;
}

impl StoredPack for PackedM31 {
    type On<U: Unit> = PackedM31<U>;
}

impl StoredPack for PackedQM31 {
    type On<U: Unit> = PackedQM31<U>;
}

/// Reinterprets stored packs as packs of register type `U`.
#[inline(always)]
pub(crate) fn cast_packs<P: StoredPack, U: Unit>(packs: &[P]) -> &[P::On<U>] {
    cast_slice(packs)
}

/// Like [`cast_packs`], for a mutable slice.
#[inline(always)]
pub(crate) fn cast_packs_mut<P: StoredPack, U: Unit>(packs: &mut [P]) -> &mut [P::On<U>] {
    cast_slice_mut(packs)
}

/// Converts a lane to a canonical field element.
#[inline]
fn element(lane: u32) -> M31 {
    M31::from_u32_unchecked(if lane == P { 0 } else { lane })
}

/// Subtracts p from every lane that is at least p. Lanes must be at most 2p.
#[inline(always)]
fn reduced<U: Unit>(v: U) -> U {
    v.min(v.sub(U::splat(P)))
}

/// Returns `a + b` mod p.
#[inline(always)]
fn sum<U: Unit>(a: U, b: U) -> U {
    reduced(a.add(b))
}

/// Returns `a - b` mod p.
#[inline(always)]
fn difference<U: Unit>(a: U, b: U) -> U {
    let d = a.sub(b);
    d.min(d.add(U::splat(P)))
}

/// Returns `a b`, where `factor` is `b` prepared by [`Unit::factor`].
#[inline(always)]
fn product<U: Unit>(a: U, factor: U) -> U {
    a.times([factor, factor.odd()])
}

impl<U: Unit> PackedM31<U> {
    /// Number of registers in a pack.
    const UNITS: usize = N_LANES / U::LANES;

    /// Returns register `i` of the pack.
    #[inline(always)]
    fn at(&self, i: usize) -> U {
        U::at(&self.0, i)
    }

    /// Replaces register `i` of the pack.
    #[inline(always)]
    fn set(&mut self, i: usize, v: U) {
        v.store(&mut bytemuck::cast_mut::<_, [u32; N_LANES]>(self)[i * U::LANES..]);
    }

    /// Returns register `i` of the concatenation of this pack and `next`.
    #[inline(always)]
    fn at_concatenated(&self, next: &Self, i: usize) -> U {
        if i < Self::UNITS {
            self.at(i)
        } else {
            next.at(i - Self::UNITS)
        }
    }

    /// Returns register `k` of the interleaving of this pack and `other`.
    #[inline(always)]
    fn at_interleaved(&self, other: &Self, k: usize) -> U {
        let (low, high) = self.at(k / 2).interleave(other.at(k / 2));
        if k.is_multiple_of(2) { low } else { high }
    }

    /// Returns a pack with `v` in every lane.
    #[inline(always)]
    #[must_use]
    pub(crate) fn broadcast(v: M31) -> Self {
        let v = U::splat(v.0);
        Self(packs!(U, _i => [v])[0])
    }

    /// Packs an array of elements.
    #[inline(always)]
    #[must_use]
    pub(crate) fn from_array(v: [M31; N_LANES]) -> Self {
        bytemuck::cast(v.map(|v| v.0))
    }

    /// Loads the first sixteen elements of a slice.
    #[inline(always)]
    pub(crate) fn load(v: &[M31]) -> Self {
        let words: &[u32] = cast_slice(&v[..N_LANES]);
        Self(packs!(U, i => [U::load(&words[i * U::LANES..])])[0])
    }

    /// Stores the pack in the first sixteen elements of a slice.
    #[inline(always)]
    pub fn store(self, v: &mut [M31]) {
        let words: &mut [u32] = cast_slice_mut(&mut v[..N_LANES]);
        for i in 0..Self::UNITS {
            self.at(i).store(&mut words[i * U::LANES..]);
        }
    }

    /// Returns the elements in canonical form.
    #[inline(always)]
    #[must_use]
    pub(crate) fn to_array(self) -> [M31; N_LANES] {
        bytemuck::cast::<_, [u32; N_LANES]>(self).map(element)
    }

    /// Replaces p with 0 in every lane.
    #[inline(always)]
    #[must_use]
    pub fn canonical(self) -> Self {
        Self(packs!(U, i => [reduced(self.at(i))])[0])
    }

    /// Interleaves two packs as `a0 b0 a1 b1 …` and returns the result in two packs.
    #[inline(always)]
    #[must_use]
    pub(crate) fn interleave(self, other: Self) -> (Self, Self) {
        let [low, high] = packs!(U, i => [self.at_interleaved(&other, i), self.at_interleaved(&other, Self::UNITS + i)]);
        (Self(low), Self(high))
    }

    /// Splits two packs into their even and odd elements.
    #[inline(always)]
    #[must_use]
    pub(crate) fn deinterleave(self, other: Self) -> (Self, Self) {
        let [even, odd] = packs!(U, i => {
            let (even, odd) = self.at_concatenated(&other, 2 * i).deinterleave(self.at_concatenated(&other, 2 * i + 1));
            [even, odd]
        });
        (Self(even), Self(odd))
    }
}

impl<U: Unit> Add for PackedM31<U> {
    type Output = Self;

    #[inline(always)]
    fn add(self, o: Self) -> Self {
        Self(packs!(U, i => [sum(self.at(i), o.at(i))])[0])
    }
}

impl<U: Unit> AddAssign for PackedM31<U> {
    #[inline(always)]
    fn add_assign(&mut self, o: Self) {
        *self = *self + o;
    }
}

impl<U: Unit> Sub for PackedM31<U> {
    type Output = Self;

    #[inline(always)]
    fn sub(self, o: Self) -> Self {
        Self(packs!(U, i => [difference(self.at(i), o.at(i))])[0])
    }
}

impl<U: Unit> Neg for PackedM31<U> {
    type Output = Self;

    #[inline(always)]
    fn neg(self) -> Self {
        Self(packs!(U, i => [U::splat(P).sub(self.at(i))])[0])
    }
}

impl<U: Unit> Mul for PackedM31<U> {
    type Output = Self;

    #[inline(always)]
    fn mul(self, o: Self) -> Self {
        let factors = packs!(U, i => [o.at(i).factor()])[0];
        Self(packs!(U, i => [product(self.at(i), U::at(&factors, i))])[0])
    }
}
