//! Proves equations between padded values (values sent minus a one-time mask, their pad),
//! QuickSilver-style, with a line through each multiplied value and its mask. It mirrors the
//! verifier's `line` module.
//!
//! The line of a value `x` with a committed random mask `m` is `m + Δ x`. Substituting the lines
//! into the batched equation gives a cubic in `Δ` with coefficients `A_0` to `A_3`. The prover
//! sends the three lower coefficients, receives the challenge `Δ`, and sends each line's value
//! there.

use obelysk_protocol::field::{QM31, ZERO};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::affine::{Cubic, Equations, MAX_FACTORS, Padded};
use obelysk_protocol::verifier::line::{LineProof, absorb_lower, draw_eta, join, multiplied};
use std::collections::BTreeMap;

/// Proves the equations, given all pads. `first_unused_pad` is the index of the first pad that no
/// value uses. A false equation is not detected here.
///
/// # Errors
/// As [`multiplied`].
pub(crate) fn prove_equations<S: HashSuite>(
    transcript: &mut Transcript<S>,
    equations: &Equations,
    pads: &[QM31],
    first_unused_pad: u32,
) -> Result<LineProof, VerifyError> {
    let values = multiplied(equations)?;
    let pad = |index: usize| pads.get(index).copied().unwrap_or(ZERO);
    // The mask and the value, keyed by the index of the value's pad.
    let line = |(i, v): (usize, &Padded)| {
        (
            v.pad,
            (
                pad(first_unused_pad as usize + i),
                v.sent + pad(v.pad as usize),
            ),
        )
    };
    let lines: BTreeMap<u32, (QM31, QM31)> = values.values().enumerate().map(line).collect();
    let coeffs = coefficients(&join(equations, draw_eta(transcript, equations)), &lines);
    // The unused pads supply one mask per multiplied value, then one pad per lower coefficient.
    let lower =
        std::array::from_fn(|k| coeffs[k] - pad(first_unused_pad as usize + values.len() + k));
    let delta = absorb_lower(transcript, &lower);
    let masked: Vec<QM31> = lines
        .values()
        .map(|&(mask, value)| mask + delta * value)
        .collect();
    Ok(LineProof { lower, masked })
}

/// Computes `A_0` to `A_3`: the sum of all products on the lines, made homogeneous by powers of Δ.
fn coefficients(
    batched_equation: &Cubic,
    lines: &BTreeMap<u32, (QM31, QM31)>,
) -> [QM31; MAX_FACTORS + 1] {
    let mut out = [ZERO; MAX_FACTORS + 1];
    for (weight, factors) in &batched_equation.products {
        // A product of d values starts at Δ^(3 - d).
        let mut product = [ZERO; MAX_FACTORS + 1];
        product[MAX_FACTORS - factors.len()] = *weight;
        for factor in factors {
            let (mask, value) = lines[&factor.pad];
            product = std::array::from_fn(|k| {
                product[k] * mask + if k > 0 { product[k - 1] * value } else { ZERO }
            });
        }
        out = std::array::from_fn(|k| out[k] + product[k]);
    }
    out
}
