//! Reduces equations between padded values to linear claims on the pads, following QuickSilver
//! (Yang, Sarkar, Weng and Wang 2021). In a zero-knowledge proof each value is sent minus its pad,
//! a committed one-time mask, so the verifier cannot check products itself.
//!
//! Every value `x` that occurs in a product has a mask `m`, a random element that the prover
//! commits to along with the pads. Substitute the line `m + Δx` for each `x`, where `Δ` is a
//! challenge, and make all products degree 3 by multiplying with powers of `Δ`. The products of all
//! equations, weighted by powers of a challenge η, then add up to a polynomial
//! `A_0 + A_1 Δ + A_2 Δ² + N Δ³`, whose leading coefficient `N` is the sum of the original
//! products. The prover sends the three lower coefficients before `Δ` is drawn, and the point
//! `m + Δx` of every line afterwards.

use super::affine::{Affine, Cubic, Equations, MAX_FACTORS, Padded};
use super::error::VerifyError;
use super::product::powers;
use crate::field::QM31;
use crate::transcript::{HashSuite, Transcript};
use std::collections::BTreeMap;

/// The prover's messages in the line proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LineProof {
    /// `A_0`, `A_1` and `A_2`, each minus its pad.
    pub lower: [QM31; MAX_FACTORS],
    /// The point `m + Δx` for every value that occurs in a product, in the order of [`multiplied`].
    pub masked: Vec<QM31>,
}

/// Returns the values that occur in products, by pad index.
///
/// # Errors
/// [`VerifyError::Dangling`] if two values share a pad, because only one of them would get a line.
pub fn multiplied(equations: &Equations) -> Result<BTreeMap<u32, Padded>, VerifyError> {
    let mut values = BTreeMap::new();
    let products = equations.all.iter().flat_map(|equation| &equation.products);
    for &value in products.flat_map(|(_, factors)| factors) {
        if values
            .insert(value.pad, value)
            .is_some_and(|previous| previous != value)
        {
            return Err(VerifyError::Dangling {
                what: "a value with a pad of its own",
                index: value.pad as usize,
            });
        }
    }
    Ok(values)
}

/// Reduces all equations to linear forms in pads, each of which must be 0.
///
/// The masks use the first unused pad indices, in the order of [`multiplied`]. The pads of `A_0`,
/// `A_1` and `A_2` follow them.
///
/// # Errors
/// [`VerifyError::Count`] unless there is exactly one point per multiplied value; otherwise as for
/// [`multiplied`].
///
/// # Soundness
/// The error is `equations / q` for η and `3 / q` for Δ, where `q` is the size of QM31. This
/// requires that pads and masks were committed before the transcript's first challenge, and that
/// the caller proves every returned form to be 0, using weights drawn after this step.
pub fn verify<S: HashSuite>(
    transcript: &mut Transcript<S>,
    equations: &Equations,
    first_free_pad: u32,
    proof: &LineProof,
) -> Result<Vec<Affine>, VerifyError> {
    let values = multiplied(equations)?;
    let found = proof.masked.len();
    let expected = values.len();
    if found != expected {
        return Err(VerifyError::Count {
            step: "points of lines",
            found,
            expected,
        });
    }
    let combined = join(equations, draw_eta(transcript, equations));
    let delta = absorb_lower(transcript, &proof.lower);
    transcript.absorb_felts("line.masked", &proof.masked);
    zero_forms(&combined, &values, first_free_pad, delta, proof)
}

/// Absorbs the claimed inverse of the lookups' denominator, the last value of the equations, and
/// draws η. Shared with the prover.
pub fn draw_eta<S: HashSuite>(transcript: &mut Transcript<S>, equations: &Equations) -> QM31 {
    transcript.absorb_felts("line.inverse", &[equations.inverse.sent]);
    transcript.draw_with_degree("line.eta", equations.all.len())
}

/// Absorbs the lower coefficients and draws Δ. Shared with the prover.
pub fn absorb_lower<S: HashSuite>(
    transcript: &mut Transcript<S>,
    lower: &[QM31; MAX_FACTORS],
) -> QM31 {
    transcript.absorb_felts("line.lower", lower);
    transcript.draw("line.delta")
}

/// Combines all equations into one, weighted by the powers of η.
#[must_use]
pub fn join(equations: &Equations, eta: QM31) -> Cubic {
    let mut combined = Cubic::default();
    for (equation, power) in equations.all.iter().zip(powers(eta, equations.all.len())) {
        combined.linear += equation.linear.clone() * power;
        combined.products.extend(
            equation
                .products
                .iter()
                .map(|(weight, factors)| (*weight * power, factors.clone())),
        );
    }
    combined
}

/// Returns the forms that must be 0: `m + Δx - sent` for every multiplied value, then
/// `N(m + Δx) - Σ A_k Δ^k + Δ³·linear`. Here `N(m + Δx)` is the sum of the products, raised to
/// degree 3 and evaluated at the sent points, and `linear` is the rest of the combined equation.
fn zero_forms(
    combined: &Cubic,
    values: &BTreeMap<u32, Padded>,
    first_free_pad: u32,
    delta: QM31,
    proof: &LineProof,
) -> Result<Vec<Affine>, VerifyError> {
    let powers = powers(delta, MAX_FACTORS + 1);
    let line_points: BTreeMap<u32, QM31> = values
        .keys()
        .copied()
        .zip(proof.masked.iter().copied())
        .collect();
    let mut sum = combined.linear.clone() * powers[MAX_FACTORS];
    for (weight, factors) in &combined.products {
        let degree = factors.len();
        let missing = VerifyError::Dangling {
            what: "a power of a line's point",
            index: degree,
        };
        let mut product = *weight
            * *MAX_FACTORS
                .checked_sub(degree)
                .and_then(|k| powers.get(k))
                .ok_or(missing)?;
        for factor in factors {
            let missing = || VerifyError::Dangling {
                what: "a multiplied value",
                index: factor.pad as usize,
            };
            product *= *line_points.get(&factor.pad).ok_or_else(missing)?;
        }
        sum.constant += product;
    }
    let mut first_free_pad = first_free_pad..;
    let mut next_pad = || Affine::pad(first_free_pad.next().unwrap_or(u32::MAX));
    let mut forms = Vec::with_capacity(values.len() + 1);
    for (value, &sent) in values.values().zip(&proof.masked) {
        let mut line = next_pad();
        line += Affine::from(*value) * delta;
        line -= sent.into();
        forms.push(line);
    }
    for (&sent, &power) in proof.lower.iter().zip(&powers) {
        let mut coefficient = next_pad();
        coefficient += sent.into();
        sum -= coefficient * power;
    }
    forms.push(sum);
    Ok(forms)
}

#[cfg(test)]
mod tests;
