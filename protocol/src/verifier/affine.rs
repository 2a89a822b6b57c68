//! Represents values that are masked by one-time pads, so that the verifier's steps can run on them
//! in a zero-knowledge proof.
//!
//! The prover sends a value `x` as `x - pad`, so the verifier knows it only as `sent + pad`. Every
//! sum that the verifier computes is then an affine form in the pads, with a known constant. Every
//! comparison is recorded as an equation, which [`super::line`] later reduces to linear ones. These
//! types are symbolic: they are not stored in proofs and never contain the value of a pad.

use super::error::VerifyError;
use super::segment::ClaimsProof;
use super::value::{Checks, Form, Sum, Value};
use crate::field::{ONE, QM31};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{AddAssign, Mul, SubAssign};

/// Maximum number of padded values in one product.
pub const MAX_FACTORS: usize = 3;

/// The value `sent + pad`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Padded {
    /// The masked value that the proof contains.
    pub sent: QM31,
    /// Index of the value's pad, which no other value uses.
    pub pad: u32,
}

/// An affine form in the pads: `constant + Σ coefficient·pad`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Affine {
    /// The known constant term.
    pub constant: QM31,
    /// The coefficient of each pad, by pad index.
    pub pads: BTreeMap<u32, QM31>,
}

/// A polynomial of degree at most 3 in padded values: an affine form plus products of two or three
/// values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cubic {
    /// The terms of degree 0 and 1.
    pub linear: Affine,
    /// Weights and factors of the products, in the order in which they were added.
    pub products: Vec<(QM31, SmallVec<Padded, MAX_FACTORS>)>,
}

/// The equations that a segment's padded values must satisfy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Equations {
    /// Polynomials that must each equal 0, in the order of the verifier's steps.
    pub all: Vec<Cubic>,
    /// The claimed inverse of the lookups' common denominator, which shows that it is non-zero.
    pub inverse: Padded,
}

impl Affine {
    /// Returns the form that equals the pad with this index.
    #[must_use]
    pub fn pad(number: u32) -> Self {
        Self {
            constant: QM31::default(),
            pads: BTreeMap::from([(number, ONE)]),
        }
    }
}

impl From<QM31> for Affine {
    fn from(constant: QM31) -> Self {
        Self {
            constant,
            pads: BTreeMap::new(),
        }
    }
}

impl From<Padded> for Affine {
    fn from(value: Padded) -> Self {
        Self {
            constant: value.sent,
            ..Self::pad(value.pad)
        }
    }
}

impl AddAssign for Affine {
    fn add_assign(&mut self, other: Self) {
        self.constant += other.constant;
        for (pad, coefficient) in other.pads {
            *self.pads.entry(pad).or_default() += coefficient;
        }
    }
}

impl SubAssign for Affine {
    fn sub_assign(&mut self, other: Self) {
        *self += other * -ONE;
    }
}

impl Mul<QM31> for Affine {
    type Output = Self;

    fn mul(mut self, factor: QM31) -> Self {
        self.constant *= factor;
        self.pads
            .values_mut()
            .for_each(|coefficient| *coefficient *= factor);
        self
    }
}

impl Form for Affine {
    fn sent(&self) -> QM31 {
        self.constant
    }
}

impl Value for Padded {
    type Form = Affine;
    type Sum = Cubic;

    fn sent(values: &[Self]) -> Cow<'_, [QM31]> {
        values.iter().map(|value| value.sent).collect()
    }
}

impl Sum<Padded> for Cubic {
    fn add(&mut self, weight: QM31, factors: &[Padded]) {
        match factors {
            [] => self.linear.constant += weight,
            [value] => self.linear += Affine::from(*value) * weight,
            _ => self.products.push((weight, factors.into())),
        }
    }
}

impl Equations {
    /// Creates an empty set of equations.
    #[must_use]
    pub fn new(inverse: Padded) -> Self {
        Self {
            all: Vec::new(),
            inverse,
        }
    }
}

impl Checks<Padded> for Equations {
    /// # Errors
    /// Returns [`VerifyError::Count`] for a product of more than [`MAX_FACTORS`] values, which the
    /// reduction in [`super::line`] cannot handle.
    fn equal(&mut self, claim: Affine, mut sum: Cubic, _: VerifyError) -> Result<(), VerifyError> {
        if let Some((_, factors)) = sum
            .products
            .iter()
            .find(|(_, factors)| factors.len() > MAX_FACTORS)
        {
            return Err(VerifyError::Count {
                step: "factors of a product",
                found: factors.len(),
                expected: MAX_FACTORS,
            });
        }
        sum.linear -= claim;
        self.all.push(sum);
        Ok(())
    }

    /// Records `a·b·inverse = 1`, which can hold only if both factors are non-zero.
    fn invertible(&mut self, [a, b]: [Padded; 2], error: VerifyError) -> Result<(), VerifyError> {
        let mut product = Cubic::default();
        product.add(ONE, &[a, b, self.inverse]);
        self.equal(ONE.into(), product, error)
    }
}

/// Pairs each value sent in a segment's claims with a pad. Pads are numbered from `first`, in the
/// order of the proof's bytes.
#[must_use]
pub fn padded(sent: &ClaimsProof, first: u32) -> ClaimsProof<Padded> {
    let mut pads = first..;
    sent.map(|sent| Padded {
        sent,
        pad: pads.next().unwrap_or(u32::MAX),
    })
}
