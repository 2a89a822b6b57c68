//! Verifies steps 2 to 5 of a zero-knowledge opening (`docs/zero-knowledge.md`, "Claims that are
//! forms in pads"): joint sumcheck, combination, folds and queries.
//!
//! Step 1 has combined the rows of each oracle into one secret vector `F` of `2^h` elements, and
//! left a claim on the inner product `<F, K>` with a public vector `K`, its kernel. Values are sent
//! minus committed one-time masks, called pads, so the claimed result is an affine form in the
//! pads: `constant + Σ coefficient·pad`.
//!
//! All claims are batched into a single claim on the committed data, with the random weights τ and
//! ε. The joint sumcheck reduces it to a random point ζ. Then one linear combination of all vectors
//! is opened at ζ, which reveals nothing else. Its weights include one random weight per vector,
//! drawn as θ, times a further challenge χ.
//!
//! The last oracle is the fresh tree: the Merkle tree that is committed for this proof alone,
//! whereas the others come from a registration. After the rows that its claim covers, it has the
//! pad row, whose cells `4j .. 4j + 4` are the four M31 coordinates of pad `j`, and four rows with
//! the coordinates of a random vector, which masks the opened combination.

use super::combined::{WeightedTree, verify_fold_sumcheck, verify_queries_in};
use super::proof::{CombinedProof, OpeningLengths};
use super::shape::{MAX_ORACLES, OpeningParams, ReducedOracle, label, row_vars};
use super::{OpeningError, draw_with_pow};
use crate::field::{ONE, QM31, eq_eval, eq_vector};
use crate::transcript::{HashSuite, Transcript};
use crate::verifier::affine::Affine;
use crate::verifier::joint::TreeLayout;
use crate::verifier::product::powers;
use crate::verifier::value::Form as _;

/// Number of extra rows in the fresh tree, which no circuit claim covers: the pad row and the four
/// coordinate rows of the random vector.
pub const FRESH_ROWS: usize = 5;
/// The basis of QM31 over M31, which turns four coordinates into an element.
const BASIS: [QM31; 4] = [
    QM31::from_u32_unchecked(1, 0, 0, 0),
    QM31::from_u32_unchecked(0, 1, 0, 0),
    QM31::from_u32_unchecked(0, 0, 1, 0),
    QM31::from_u32_unchecked(0, 0, 0, 1),
];

/// The claims that a masked opening proves.
#[derive(Clone, Copy, Debug)]
pub struct MaskedClaims<'a> {
    /// The inner-product claim of each oracle. The fresh tree comes last.
    pub oracles: &'a [ReducedOracle<Affine>],
    /// Forms in the pads that must equal 0. The line proof, which checks products of padded values,
    /// produces them.
    pub zeros: &'a [Affine],
}

/// All claims batched into one: `Σ weight·<F, K> + <pad row, pad kernel> = value`. The sum runs
/// over the oracles, each with its combined row `F` and its kernel `K`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchedClaim {
    /// The weight of each oracle's claim.
    pub weights: Vec<QM31>,
    /// The sum of the oracles' claimed values and the forms that must be 0, weighted by powers of
    /// τ.
    form: Affine,
    /// The random point at which the prover reveals the pad row's value.
    point: Vec<QM31>,
    /// The weight ε of the claims relative to the pad row's value at `point`.
    epsilon: QM31,
}

impl BatchedClaim {
    /// Batches the claims and returns the batch with its claimed value. Shared with the prover.
    ///
    /// It draws the claims' weights (powers of τ) and a random point, absorbs the pad row's value
    /// at that point, which `sigma` supplies, and draws the weight ε of the claims relative to that
    /// value.
    pub fn draw<S: HashSuite>(
        transcript: &mut Transcript<S>,
        params: &OpeningParams,
        claims: &MaskedClaims<'_>,
        sigma: impl FnOnce(&[QM31]) -> QM31,
    ) -> (Self, QM31) {
        let count = claims.oracles.len() + claims.zeros.len();
        let tau = powers(transcript.draw_with_degree(label::TAU, count), count);
        let (weights, zero_weights) = tau.split_at(claims.oracles.len());
        let mut form = Affine::default();
        for (oracle, &weight) in claims.oracles.iter().zip(weights) {
            form += oracle.residual.value.clone() * weight;
        }
        for (zero, &weight) in claims.zeros.iter().zip(zero_weights) {
            form += zero.clone() * weight;
        }
        let point = transcript.draw_many(label::PADS, params.h as usize);
        let sigma = sigma(&point);
        transcript.absorb_felts(label::PADS, &[sigma]);
        let epsilon = transcript.draw(label::EPSILON);
        let weights = weights.iter().map(|&weight| epsilon * weight).collect();
        // Only the form's constant is known. Its pad terms move to the left side of the equation,
        // into the pad kernel.
        let value = sigma + epsilon * form.sent();
        (
            Self {
                weights,
                form,
                point,
                epsilon,
            },
            value,
        )
    }

    /// Returns the kernel of the pad row: the public vector of `2^h` elements that the row is
    /// multiplied with. The inner product is the row's value at `point`, minus ε times the pad
    /// terms of `form`.
    #[must_use]
    pub fn pad_kernel(&self) -> Vec<QM31> {
        let mut out = eq_vector(&self.point);
        for (&pad, &coefficient) in &self.form.pads {
            let cells = out.iter_mut().skip(4 * pad as usize).zip(BASIS);
            cells.for_each(|(cell, basis)| *cell -= self.epsilon * coefficient * basis);
        }
        out
    }

    /// Evaluates the multilinear extension of [`Self::pad_kernel`] at `zeta`.
    fn pad_kernel_at(&self, zeta: &[QM31]) -> QM31 {
        // The two lowest index bits of a cell select one of a pad's four coordinates, and the other
        // bits select the pad.
        let (coordinate, pad) = zeta.split_at(2);
        let coordinates = BASIS
            .iter()
            .zip(eq_vector(coordinate))
            .fold(QM31::default(), |sum, (&basis, e)| sum + basis * e);
        // Splits each pad index into a low and a high half, so that the number of multiplications
        // is proportional to the number of pads.
        let (low, high) = pad.split_at(pad.len() / 2);
        let low_bits = low.len();
        let low = eq_vector(low);
        let high = eq_vector(high);
        let eq_at =
            |i: usize| low[i % low.len()] * high.get(i >> low_bits).copied().unwrap_or_default();
        let pads = self
            .form
            .pads
            .iter()
            .fold(QM31::default(), |sum, (&i, &c)| sum + c * eq_at(i as usize));
        eq_eval(&self.point, zeta) - self.epsilon * coordinates * pads
    }
}

/// Returns the coefficients of all rows of the fresh tree in the combination. `rows` are the
/// coefficients of the rows that the claim covers, and the array holds the weights of those rows
/// (`stack`), of the pad row and of the random vector. Shared with the prover.
#[must_use]
pub fn fresh_coefficients(rows: &[QM31], [stack, pads, random]: [QM31; 3]) -> Vec<QM31> {
    let rows = rows.iter().map(|&c| stack * c);
    rows.chain([pads])
        .chain(BASIS.map(|basis| random * basis))
        .collect()
}

/// Verifies a masked opening of the claims.
///
/// `proof.values` holds the pad row's value at its random point, and then the value at ζ of the
/// θ-weighted sum of all vectors. `proof.theta_nonces` holds one grinding nonce per coordinate of
/// θ, and then the nonce for χ.
///
/// # Errors
/// [`OpeningError`] with the first check that fails.
///
/// # Soundness
/// The error is `(oracles + zeros)/q` for τ, `1/q` for ε and `(n + 2)/q` for χ, where `q` is the
/// size of QM31 and `n` the codeword length; the rest is as for `verify_combined`. The claims must
/// be fixed by what the transcript has absorbed, and the pads by a root absorbed before its first
/// challenge.
pub fn verify_masked<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    claims: &MaskedClaims<'_>,
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    params.validate()?;
    // The combination also includes the pad row and the random vector.
    let vector_count = claims.oracles.len() + 2;
    let Some((fresh, registered)) = claims.oracles.split_last() else {
        return Err(OpeningError::Params);
    };
    if params.tail == 0 || vector_count > MAX_ORACLES {
        return Err(OpeningError::Params);
    }
    // A pad takes four cells, so a row of `2^h` cells holds `2^(h - 2)` pads.
    let pads_in_range = |form: &Affine| form.pads.keys().all(|&pad| pad < 1 << (params.h - 2));
    let fits =
        |o: &ReducedOracle<Affine>| o.residual.fits(params) && pads_in_range(&o.residual.value);
    if let Some(oracle) = claims.oracles.iter().position(|o| !fits(o)) {
        return Err(OpeningError::Claim { oracle });
    }
    if !claims.zeros.iter().all(pads_in_range) {
        return Err(OpeningError::Claim {
            oracle: registered.len(),
        });
    }
    proof.check_lengths(
        params,
        claims.oracles.len(),
        OpeningLengths::masked(claims.oracles.len()),
    )?;

    // Step 2: batch all claims and run the joint sumcheck, which ends at ζ.
    let (batched, mut claim) = BatchedClaim::draw(transcript, params, claims, |_| proof.values[0]);
    let mut zeta = Vec::with_capacity(proof.joint.len());
    for poly in &proof.joint {
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        claim = poly.eval(claim, z);
        zeta.push(z);
    }

    // Step 3: combine all vectors, weighting each by its batched kernel at ζ plus χ times its θ
    // weight. The kernel terms add up to the sumcheck's final `claim`, and the θ terms to χ times
    // `proof.values[1]`, so no single vector's value is revealed.
    let mut challenges = Vec::new();
    let theta_vars = row_vars(vector_count) as usize;
    let theta_bits = params.theta_grinding(transcript, theta_vars);
    for (i, nonce) in proof.theta_nonces.iter().enumerate() {
        let is_chi = i == theta_vars;
        if is_chi {
            transcript.absorb_felts(label::VALUES, &proof.values[1..]);
        }
        challenges.push(draw_with_pow(
            transcript,
            if is_chi { params.g_fold } else { theta_bits },
            *nonce,
            if is_chi { label::CHI } else { label::THETA },
        )?);
    }
    let chi = challenges.pop().unwrap_or(ONE);
    let theta: Vec<QM31> = eq_vector(&challenges)
        .into_iter()
        .map(|weight| chi * weight)
        .collect();
    let weight =
        |i: usize| batched.weights[i] * claims.oracles[i].residual.kernel_at(&zeta) + theta[i];

    // Step 4: folds of the combination at ζ.
    let alphas = verify_fold_sumcheck(
        transcript,
        params,
        &zeta,
        claim + chi * proof.values[1],
        proof,
    )?;

    // Step 5: queries.
    let fresh_index = registered.len();
    // The weights of the fresh tree's claimed rows, its pad row and its random vector. No claim
    // covers the random vector, so it has no kernel term.
    let fresh_rows = [
        weight(fresh_index),
        batched.pad_kernel_at(&zeta) + theta[fresh_index + 1],
        theta[fresh_index + 2],
    ];
    let fresh_rows = fresh_coefficients(&fresh.residual.coefficients, fresh_rows);
    let registered_trees = registered.iter().enumerate().map(|(i, o)| WeightedTree {
        root: &o.root,
        coefficients: &o.residual.coefficients,
        weight: weight(i),
    });
    let trees: Vec<WeightedTree<'_>> = registered_trees
        .chain([WeightedTree {
            root: &fresh.root,
            coefficients: &fresh_rows,
            weight: ONE,
        }])
        .collect();
    verify_queries_in(
        transcript,
        params,
        TreeLayout::Separate,
        &trees,
        &alphas,
        proof,
    )
}
