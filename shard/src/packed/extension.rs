//! Implements arithmetic on packs of sixteen extension-field (QM31) elements, stored coordinate by
//! coordinate.

use super::lockstep::{self, lockstep};
use super::wide::shrunk;
use super::{N_LANES, PackedM31, Plain, Unit, difference, element, packs, shared, sum};
use obelysk_protocol::field::{P, QM31};
use std::ops::{Add, AddAssign, Mul, MulAssign, Sub};

/// Sixteen extension elements.
#[derive(Clone, Copy, Debug)]
#[repr(transparent)]
pub struct PackedQM31<U: Unit = Plain>([PackedM31<U>; 4]);

#[expect(
    unsafe_code,
    reason = "implements a bytemuck trait for integer registers"
)]
// SAFETY: the type is four packs without padding, and every bit pattern is valid.
unsafe impl<U: Unit> bytemuck::Zeroable for PackedQM31<U> {}
#[expect(
    unsafe_code,
    reason = "implements a bytemuck trait for integer registers"
)]
// SAFETY: as above.
unsafe impl<U: Unit> bytemuck::Pod for PackedQM31<U> {}

/// One register for each of the four coordinates.
pub(super) type Coordinates<U> = [U; 4];

/// Multiplies in `M31[i][u]`, where `i² = -1` and `u² = 2 + i`, and returns the unreduced
/// coordinates of the even and the odd lanes. Each is a sum of four products of values up to p, so
/// it fits in 64 bits.
#[inline(always)]
pub(super) fn wide_product<U: Unit>(a: Coordinates<U>, b: Coordinates<U>) -> [Coordinates<U>; 2] {
    let p = U::splat(P);
    // The coordinates of `a` stand for `(a0 + a1 i) + (a2 + a3 i) u`, and likewise for `b`.
    // `negated` holds `-a1` and `-a3`, for the terms with `i²`.
    let negated = [p.sub(a[1]), p.sub(a[3])];
    // `twisted` is `(2 + i) (b2 + b3 i)`, for the terms with `u²`.
    let twisted = [
        difference(sum(b[2], b[2]), b[3]),
        sum(b[2], sum(b[3], b[3])),
    ];
    // Process all even lanes before the odd lanes, because only one set of operands fits in the
    // registers at a time.
    let even = coordinate_sums(a, b, negated, twisted);
    let [a0, a1, a2, a3] = a;
    let [b0, b1, b2, b3] = b;
    let a = [a0.odd(), a1.odd(), a2.odd(), a3.odd()];
    let b = [b0.odd(), b1.odd(), b2.odd(), b3.odd()];
    let odd = coordinate_sums(
        a,
        b,
        [negated[0].odd(), negated[1].odd()],
        [twisted[0].odd(), twisted[1].odd()],
    );
    [even, odd]
}

/// Multiplies with one reduction per coordinate.
#[inline(always)]
fn multiply<U: Unit>(a: Coordinates<U>, b: Coordinates<U>) -> Coordinates<U> {
    let [even, odd] = wide_product(a, b);
    lockstep::reduce_wide(even, odd)
}

/// Computes the 64-bit sum of each product coordinate, for the even lanes.
#[inline(always)]
fn coordinate_sums<U: Unit>(
    a: Coordinates<U>,
    b: Coordinates<U>,
    negated: [U; 2],
    twisted: [U; 2],
) -> Coordinates<U> {
    let conjugate = [a[0], negated[0], a[2], negated[1]];
    [
        dot(conjugate, [b[0], b[1], twisted[0], twisted[1]]),
        dot(a, [b[1], b[0], twisted[1], twisted[0]]),
        dot(conjugate, [b[2], b[3], b[0], b[1]]),
        dot(a, [b[3], b[2], b[1], b[0]]),
    ]
}

/// Computes the 64-bit inner product of `x` and `y`, for the even lanes.
#[inline(always)]
fn dot<U: Unit>(x: Coordinates<U>, y: Coordinates<U>) -> U {
    let first = x[0].products(y[0]).add_wide(x[1].products(y[1]));
    first
        .add_wide(x[2].products(y[2]))
        .add_wide(x[3].products(y[3]))
}

/// An extension element that multiplies every lane. Everything that a product derives from it is
/// computed once, and it is the same for even and odd lanes, so a loop keeps it in nine registers.
#[derive(Clone, Copy)]
pub struct Multiplier<U: Unit> {
    /// Row `c` holds the weights of the other operand's coordinates in coordinate `c`.
    matrix: [Coordinates<U>; 4],
}

impl<U: Unit> Multiplier<U> {
    #[inline(always)]
    pub fn new(v: QM31) -> Self {
        let [a, b, c, d] = v.to_m31_array().map(|v| v.0);
        let [a, b, c, d] = [U::splat(a), U::splat(b), U::splat(c), U::splat(d)];
        // `e + f i` is `(2 + i) (c + d i)`, for the terms with `u²`.
        let e = difference(sum(c, c), d);
        let f = sum(c, sum(d, d));
        let p = U::splat(P);
        Self {
            matrix: [
                [a, p.sub(b), e, p.sub(f)],
                [b, a, f, e],
                [c, p.sub(d), a, p.sub(b)],
                [d, c, b, a],
            ],
        }
    }

    #[inline(always)]
    fn apply(&self, even: Coordinates<U>) -> Coordinates<U> {
        let even_sums = lockstep!(c => dot(even, self.matrix[c]));
        let odd = lockstep!(c => even[c].odd());
        lockstep::reduce_wide(even_sums, lockstep!(c => dot(odd, self.matrix[c])))
    }
}

impl<U: Unit> Mul<Multiplier<U>> for PackedQM31<U> {
    type Output = Self;

    #[inline(always)]
    fn mul(self, o: Multiplier<U>) -> Self {
        Self::from_registers(
            #[inline(always)]
            |i| o.apply(self.at(i)),
        )
    }
}

impl<U: Unit> PackedQM31<U> {
    /// Hints that the pack will be read soon.
    #[inline(always)]
    pub(crate) fn prefetch(&self) {
        for coordinate in &self.0 {
            U::prefetch(coordinate);
        }
    }

    /// Returns `self + v · factor`, with fewer values in flight than the operators would have.
    #[inline(always)]
    pub(crate) fn plus_scaled(&self, v: &Self, factor: &Multiplier<U>) -> Self {
        Self::from_registers(
            #[inline(always)]
            |i| lockstep::sums(factor.apply(v.at(i)), self.at(i)),
        )
    }

    /// Sets the pack to `a b`. Operands are read from memory as needed, where `*` would copy them.
    #[inline(always)]
    pub(crate) fn set_product(&mut self, a: &Self, b: &Self) {
        shared!(U => for i in 0..PackedM31::<U>::UNITS {
            self.set(i, multiply(a.at(i), b.at(i)));
        });
    }

    /// Sets the pack to `a b + c d`, with one reduction.
    #[inline(always)]
    pub(crate) fn set_sum_of_products(&mut self, [a, b]: [&Self; 2], [c, d]: [&Self; 2]) {
        shared!(U => for i in 0..PackedM31::<U>::UNITS {
            // Four products are at most `4 p²`, and at most `3 · 2^32 - 9` once shrunk. The high word
            // of both together is at most 2p.
            let first = wide_product(a.at(i), b.at(i));
            let first = lockstep!(half => lockstep!(k => shrunk(first[half][k])); 0 1);
            let second = wide_product(c.at(i), d.at(i));
            let [even, odd] = lockstep!(half => lockstep!(k => first[half][k].add_wide(second[half][k])); 0 1);
            self.set(i, lockstep::reduce_wide(even, odd));
        });
    }

    /// Sets the pack to `a + v · factor`.
    #[inline(always)]
    pub(crate) fn set_plus_scaled(&mut self, a: &Self, v: &Self, factor: &Multiplier<U>) {
        shared!(U => for i in 0..PackedM31::<U>::UNITS {
            self.set(i, lockstep::sums(factor.apply(v.at(i)), a.at(i)));
        });
    }

    /// Writes the even elements of two packs, and the differences to the odd elements.
    #[inline(always)]
    pub(crate) fn write_line(&self, next: &Self, at_zero: &mut Self, slope: &mut Self) {
        shared!(U => for c in 0..4 {
            let (even, odd) = self.0[c].deinterleave(next.0[c]);
            at_zero.0[c] = even;
            slope.0[c] = odd - even;
        });
    }

    /// Replaces register `i` of each coordinate.
    #[inline(always)]
    pub(super) fn set(&mut self, i: usize, v: Coordinates<U>) {
        for (pack, &v) in self.0.iter_mut().zip(&v) {
            pack.set(i, v);
        }
    }

    /// Returns register `i` of each coordinate.
    #[inline(always)]
    pub(super) fn at(&self, i: usize) -> Coordinates<U> {
        let [a, b, c, d] = &self.0;
        [a.at(i), b.at(i), c.at(i), d.at(i)]
    }

    /// Builds a pack; `f(i)` returns register `i` of each coordinate.
    #[inline(always)]
    pub(super) fn from_registers(f: impl FnMut(usize) -> Coordinates<U>) -> Self {
        shared!(U => {
            let [a, b, c, d] = U::packs(f);
            Self([PackedM31(a), PackedM31(b), PackedM31(c), PackedM31(d)])
        })
    }

    /// Returns a pack with `v` in every lane.
    #[inline(always)]
    #[must_use]
    pub(crate) fn broadcast(v: QM31) -> Self {
        let [a, b, c, d] = v.to_m31_array();
        Self([
            PackedM31::broadcast(a),
            PackedM31::broadcast(b),
            PackedM31::broadcast(c),
            PackedM31::broadcast(d),
        ])
    }

    /// Packs an array of elements.
    #[inline(always)]
    #[must_use]
    pub(crate) fn from_array(v: [QM31; N_LANES]) -> Self {
        let v = v.map(|v| v.to_m31_array().map(|v| v.0));
        bytemuck::cast::<[[u32; N_LANES]; 4], _>(std::array::from_fn(|k| v.map(|v| v[k])))
    }

    /// Returns the elements in canonical form.
    #[inline(always)]
    #[must_use]
    pub(crate) fn to_array(self) -> [QM31; N_LANES] {
        let v: [[u32; N_LANES]; 4] = bytemuck::cast(self);
        std::array::from_fn(|i| {
            QM31::from_m31_array([v[0][i], v[1][i], v[2][i], v[3][i]].map(element))
        })
    }

    /// Builds a pack from its four coordinate packs.
    #[inline(always)]
    #[must_use]
    pub(crate) fn from_packed_m31s(v: [PackedM31<U>; 4]) -> Self {
        Self(v)
    }

    /// Returns the four coordinate packs.
    #[inline(always)]
    #[must_use]
    pub(crate) fn into_packed_m31s(self) -> [PackedM31<U>; 4] {
        self.0
    }

    /// Splits two packs into their even and odd elements.
    #[inline(always)]
    #[must_use]
    pub(crate) fn deinterleave(self, other: Self) -> (Self, Self) {
        shared!(U => {
            let ([a, b, c, d], o) = (self.0, other.0);
            let (a, b, c, d) = (a.deinterleave(o[0]), b.deinterleave(o[1]), c.deinterleave(o[2]), d.deinterleave(o[3]));
            (Self([a.0, b.0, c.0, d.0]), Self([a.1, b.1, c.1, d.1]))
        })
    }
}

impl<U: Unit> Add for PackedQM31<U> {
    type Output = Self;

    #[inline(always)]
    fn add(self, o: Self) -> Self {
        shared!(U => {
            let (a, b) = (self.0, o.0);
            Self([a[0] + b[0], a[1] + b[1], a[2] + b[2], a[3] + b[3]])
        })
    }
}

impl<U: Unit> AddAssign for PackedQM31<U> {
    #[inline(always)]
    fn add_assign(&mut self, o: Self) {
        *self = *self + o;
    }
}

impl<U: Unit> Sub for PackedQM31<U> {
    type Output = Self;

    #[inline(always)]
    fn sub(self, o: Self) -> Self {
        shared!(U => {
            let (a, b) = (self.0, o.0);
            Self([a[0] - b[0], a[1] - b[1], a[2] - b[2], a[3] - b[3]])
        })
    }
}

impl<U: Unit> Mul for PackedQM31<U> {
    type Output = Self;

    #[inline(always)]
    fn mul(self, o: Self) -> Self {
        Self::from_registers(
            #[inline(always)]
            |i| multiply(self.at(i), o.at(i)),
        )
    }
}

impl<U: Unit> MulAssign for PackedQM31<U> {
    #[inline(always)]
    fn mul_assign(&mut self, o: Self) {
        *self = *self * o;
    }
}

impl<U: Unit> Add<PackedM31<U>> for PackedQM31<U> {
    type Output = Self;

    #[inline(always)]
    fn add(mut self, o: PackedM31<U>) -> Self {
        self.0[0] += o;
        self
    }
}

impl<U: Unit> Mul<PackedM31<U>> for PackedQM31<U> {
    type Output = Self;

    #[inline(always)]
    fn mul(self, o: PackedM31<U>) -> Self {
        shared!(U => {
            let [a, b, c, d] = packs!(U, i => {
                let (v, factor) = (self.at(i), o.at(i).factor());
                let factor = [factor, factor.odd()];
                U::times_four(v, [factor; 4])
            });
            Self([PackedM31(a), PackedM31(b), PackedM31(c), PackedM31(d)])
        })
    }
}
