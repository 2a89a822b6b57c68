//! Defines the operations common to packs (vectors of 16 SIMD lanes) of base-field and
//! extension-field elements, so that kernels can be generic over both.

use super::{PackedM31, PackedQM31, Unit};
use bytemuck::Pod;
use obelysk_protocol::field::ONE;
use std::ops::{Add, Mul, Sub};

/// A pack of base-field or extension-field elements. Multiplying by base elements costs a quarter
/// as much as multiplying by extension elements.
pub trait Packed<U: Unit>:
    Pod + Send + Sync + Add<Output = Self> + Sub<Output = Self> + Mul<Output = Self>
{
    /// Splits two adjacent packs into their even and odd elements.
    fn split(self, other: Self) -> (Self, Self);
    /// Multiplies by the extension elements `d`.
    fn times(self, d: PackedQM31<U>) -> PackedQM31<U>;
    /// Multiplies two lines, each given by its values at 0 and 1, and any weight. Returns the values
    /// at 0 and 1 and the leading coefficient.
    fn weighted_line_product(
        a: [Self; 2],
        b: [Self; 2],
        weight: Option<&PackedQM31<U>>,
    ) -> [PackedQM31<U>; 3];
}

impl<U: Unit> Packed<U> for PackedM31<U> {
    #[inline(always)]
    fn split(self, other: Self) -> (Self, Self) {
        self.deinterleave(other)
    }

    #[inline(always)]
    fn times(self, d: PackedQM31<U>) -> PackedQM31<U> {
        d * self
    }

    #[inline(always)]
    fn weighted_line_product(
        a: [Self; 2],
        b: [Self; 2],
        weight: Option<&PackedQM31<U>>,
    ) -> [PackedQM31<U>; 3] {
        let one = PackedQM31::broadcast(ONE);
        let weight = *weight.unwrap_or(&one);
        let leading = (a[1] - a[0]) * (b[1] - b[0]);
        [
            weight * (a[0] * b[0]),
            weight * (a[1] * b[1]),
            weight * leading,
        ]
    }
}

impl<U: Unit> Packed<U> for PackedQM31<U> {
    #[inline(always)]
    fn split(self, other: Self) -> (Self, Self) {
        self.deinterleave(other)
    }

    #[inline(always)]
    fn times(self, d: PackedQM31<U>) -> PackedQM31<U> {
        self * d
    }

    #[inline(always)]
    fn weighted_line_product(
        a: [Self; 2],
        b: [Self; 2],
        weight: Option<&PackedQM31<U>>,
    ) -> [PackedQM31<U>; 3] {
        let a = match weight {
            Some(&weight) => [a[0] * weight, a[1] * weight],
            None => a,
        };
        [a[0] * b[0], a[1] * b[1], (a[1] - a[0]) * (b[1] - b[0])]
    }
}
