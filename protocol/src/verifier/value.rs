//! Makes the verifier's steps generic over the type of a proof's values: plain field elements, or
//! values masked with one-time pads ([`super::affine`]).
//!
//! The steps add values and multiply them by public constants. Comparisons and products of values
//! go through [`Checks`], whose implementation decides how they are enforced. This module does not
//! touch the transcript.

use super::error::VerifyError;
use crate::field::{ONE, QM31, ZERO, multiply};
use std::borrow::Cow;
use std::fmt::Debug;
use std::ops::{AddAssign, Mul, SubAssign};

/// A value that a proof sends.
pub trait Value: Copy + Debug {
    /// An affine form in values: `constant + Σ coefficient·value`.
    type Form: Form + From<Self>;
    /// A sum of products with up to three values each: `constant + Σ coefficient·value·…·value`.
    type Sum: Sum<Self>;

    /// Returns the field elements that the transcript absorbs for these values.
    fn sent(values: &[Self]) -> Cow<'_, [QM31]>;
}

/// A linear form in values.
pub trait Form:
    Clone + Debug + PartialEq + From<QM31> + AddAssign + SubAssign + Mul<QM31, Output = Self>
{
    /// Returns the field element that the transcript absorbs for this form.
    fn sent(&self) -> QM31;
}

/// A sum of products of values. The default is 0.
pub trait Sum<V>: Default {
    /// Adds `weight·Π factors`; at most three factors.
    fn add(&mut self, weight: QM31, factors: &[V]);
}

/// Receives the verifier's equations, and either checks them immediately or records them to be
/// proved later.
pub trait Checks<V: Value> {
    /// Requires `claim = sum`; otherwise the proof is rejected with `error`.
    ///
    /// # Errors
    /// `error`, if the two sides are already known to differ.
    fn equal(&mut self, claim: V::Form, sum: V::Sum, error: VerifyError)
    -> Result<(), VerifyError>;

    /// Requires both factors to be non-zero; otherwise the proof is rejected with `error`.
    ///
    /// # Errors
    /// `error`, if a factor is already known to be 0.
    fn invertible(&mut self, factors: [V; 2], error: VerifyError) -> Result<(), VerifyError>;
}

/// The [`Checks`] for unmasked values: every equation is checked immediately.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clear;

impl Value for QM31 {
    type Form = Self;
    type Sum = Self;

    fn sent(values: &[Self]) -> Cow<'_, [QM31]> {
        Cow::Borrowed(values)
    }
}

impl Form for QM31 {
    fn sent(&self) -> QM31 {
        *self
    }
}

impl Sum<Self> for QM31 {
    fn add(&mut self, weight: QM31, factors: &[Self]) {
        *self += factors
            .iter()
            .fold(weight, |product, &factor| multiply(product, factor));
    }
}

impl Checks<QM31> for Clear {
    fn equal(&mut self, claim: QM31, sum: QM31, error: VerifyError) -> Result<(), VerifyError> {
        if claim == sum { Ok(()) } else { Err(error) }
    }

    fn invertible(&mut self, factors: [QM31; 2], error: VerifyError) -> Result<(), VerifyError> {
        if factors.contains(&ZERO) {
            Err(error)
        } else {
            Ok(())
        }
    }
}

/// Computes `Σ weight·value` over the common prefix of both slices.
pub fn weighted<V: Value>(values: &[V], weights: &[QM31]) -> V::Form {
    let mut sum = V::Form::from(ZERO);
    for (&value, &weight) in values.iter().zip(weights) {
        sum += V::Form::from(value) * weight;
    }
    sum
}

/// Computes `(1 - x) even + x odd`.
pub(super) fn interpolate<V: Value>(even: V, odd: V, x: QM31) -> V::Form {
    let mut value = V::Form::from(even) * (ONE - x);
    value += V::Form::from(odd) * x;
    value
}
