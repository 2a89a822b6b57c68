//! Verifies steps 2 to 5 of a zero-knowledge opening (`docs/specification/zero-knowledge.md`,
//! "Claims that are forms in pads"): joint sumcheck, combination, folds and queries.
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

use super::combined::verify_fold_sumcheck;
use super::proof::{CombinedProof, OpeningLengths};
use super::queries::{WeightedTree, verify_queries};
use super::shape::{MAX_ORACLES, OpeningParams, ReducedOracle, label};
use super::{Field, OpeningError, draw_with_pow};
use crate::field::{ONE, QM31, ZERO, eq_eval, eq_vector, inner};
use crate::transcript::{HashSuite, Transcript};
use crate::verifier::affine::Affine;
use crate::verifier::joint::TreeLayout;
use crate::verifier::product::powers;
use crate::verifier::value::Form as _;

/// Number of extra rows in the fresh tree, which no circuit claim covers: the pad row and the four
/// coordinate rows of the random vector.
pub const FRESH_ROWS: usize = 5;
/// Number of a segment's vectors besides those of its oracles: the pad row and the random vector.
pub(super) const EXTRA_VECTORS: usize = 2;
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

/// One segment's claims, batched into one claim whose value is public.
///
/// The segment's *vectors* are, in this order: the combined row of each oracle, the pad row and the
/// random vector.
#[derive(Clone, Debug)]
pub struct BatchedSegment {
    oracles: Vec<ReducedOracle<Affine>>,
    batch: BatchedClaim,
    value: QM31,
}

impl BatchedSegment {
    /// Batches the claims as [`BatchedClaim::draw`] does. Shared with the prover.
    ///
    /// # Errors
    /// [`OpeningError`] if the parameters have no tails, or a claim does not fit them.
    ///
    /// # Soundness
    /// The error is `(oracles + zeros)/q` for τ and `1/q` for ε. The claims must be fixed by what
    /// the transcript has absorbed, and the pads by a root absorbed before its first challenge.
    pub fn draw<S: HashSuite>(
        transcript: &mut Transcript<S>,
        params: &OpeningParams,
        claims: &MaskedClaims<'_>,
        sigma: impl FnOnce(&[QM31]) -> QM31,
    ) -> Result<Self, OpeningError> {
        check_claims(params, claims)?;
        let (batch, value) = BatchedClaim::draw(transcript, params, claims, sigma);
        Ok(Self {
            oracles: claims.oracles.to_vec(),
            batch,
            value,
        })
    }

    /// Returns the claims on the segment's oracles, of which the fresh tree is the last.
    #[must_use]
    pub fn oracles(&self) -> &[ReducedOracle<Affine>] {
        &self.oracles
    }

    /// Returns the weights of the claims and the kernel of the pad row.
    #[must_use]
    pub const fn batch(&self) -> &BatchedClaim {
        &self.batch
    }

    /// Returns the claimed sum of the inner products of all vectors with their kernels.
    #[must_use]
    pub const fn value(&self) -> QM31 {
        self.value
    }

    /// Returns the number of vectors.
    #[must_use]
    pub(crate) fn vector_count(&self) -> usize {
        self.oracles.len() + EXTRA_VECTORS
    }

    /// Returns the number of rows that each oracle's claim covers.
    #[must_use]
    pub fn row_counts(&self) -> Vec<usize> {
        let rows = |o: &ReducedOracle<Affine>| o.residual.coefficients.len();
        self.oracles.iter().map(rows).collect()
    }

    /// Evaluates each vector's kernel at `zeta`. No claim covers the random vector, so its kernel
    /// is 0.
    fn kernels_at(&self, zeta: &[QM31]) -> impl Iterator<Item = QM31> {
        let oracles = self.oracles.iter().zip(&self.batch.weights);
        oracles
            .map(|(oracle, &weight)| weight * oracle.residual.kernel_at(zeta))
            .chain([self.batch.pad_kernel_at(zeta), ZERO])
    }

    /// Returns, for each oracle, the coefficients of its committed rows in the sum of the vectors
    /// with these weights, one per vector.
    #[must_use]
    pub(crate) fn row_coefficients(&self, weights: &[QM31]) -> Vec<Vec<QM31>> {
        let weight = |i: usize| weights.get(i).copied().unwrap_or_default();
        let coefficients = |(i, oracle): (usize, &ReducedOracle<Affine>)| {
            let rows = &oracle.residual.coefficients;
            if i + 1 == self.oracles.len() {
                fresh_coefficients(rows, [i, i + 1, i + 2].map(weight))
            } else {
                rows.iter().map(|&c| weight(i) * c).collect()
            }
        };
        self.oracles.iter().enumerate().map(coefficients).collect()
    }
}

/// Returns the weight of every vector of every segment in the combination that is opened: its
/// kernel at `zeta`, times its segment's weight in `delta`, plus χ times its weight in `theta`.
/// Shared with the prover.
#[must_use]
pub fn vector_weights(
    segments: &[BatchedSegment],
    delta: &[QM31],
    zeta: &[QM31],
    chi: QM31,
    theta: &[QM31],
) -> Vec<Vec<QM31>> {
    let mut theta = theta.iter();
    let weights = |(segment, &delta): (&BatchedSegment, &QM31)| {
        let terms = segment.kernels_at(zeta).zip(&mut theta);
        terms
            .map(|(kernel, &theta)| delta * kernel + chi * theta)
            .collect()
    };
    segments.iter().zip(delta).map(weights).collect()
}

/// Checks that the parameters have tails and that the claims fit them.
fn check_claims(params: &OpeningParams, claims: &MaskedClaims<'_>) -> Result<(), OpeningError> {
    params.validate()?;
    let oracles = claims.oracles.len();
    if params.tail == 0 || oracles == 0 || oracles + EXTRA_VECTORS > MAX_ORACLES {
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
            oracle: oracles - 1,
        });
    }
    Ok(())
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
    verify_masked_in(transcript, params, TreeLayout::Separate, claims, proof)
}

/// Like [`verify_masked`], for oracles whose trees have this layout.
pub(in crate::verifier) fn verify_masked_in<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    claims: &MaskedClaims<'_>,
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    check_claims(params, claims)?;
    proof.check_lengths(
        params,
        claims.oracles.len(),
        OpeningLengths::masked(claims.oracles.len()),
    )?;
    let segment = BatchedSegment::draw(transcript, params, claims, |_| proof.values[0])?;
    verify_batched(transcript, params, layout, &[segment], &[ONE], proof)
}

/// Verifies the sum of the segments' claims under the weights `delta`. The caller must have checked
/// the proof's lengths. The last of `proof.values` is the θ-weighted sum of all vectors at ζ.
pub(super) fn verify_batched<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    segments: &[BatchedSegment],
    delta: &[QM31],
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    let (Some(&at_zeta), Some((&chi_nonce, theta_nonces))) =
        (proof.values.last(), proof.theta_nonces.split_last())
    else {
        return Err(OpeningError::ProofShape {
            field: Field::Values,
        });
    };

    // Step 2: the joint sumcheck, which ends at ζ.
    let values: Vec<QM31> = segments.iter().map(BatchedSegment::value).collect();
    let mut claim = inner(&values, delta);
    let mut zeta = Vec::with_capacity(proof.joint.len());
    for poly in &proof.joint {
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        claim = poly.eval(claim, z);
        zeta.push(z);
    }

    // Step 3: combine all vectors. The kernel terms of their weights add up to the sumcheck's final
    // `claim`, and the θ terms to χ times `at_zeta`, so no single vector's value is revealed.
    let theta_bits = params.theta_grinding(transcript, theta_nonces.len());
    let mut theta = Vec::with_capacity(theta_nonces.len());
    for &nonce in theta_nonces {
        theta.push(draw_with_pow(transcript, theta_bits, nonce, label::THETA)?);
    }
    transcript.absorb_felts(label::VALUES, &[at_zeta]);
    let chi = draw_with_pow(transcript, params.g_fold, chi_nonce, label::CHI)?;
    let weights = vector_weights(segments, delta, &zeta, chi, &eq_vector(&theta));

    // Step 4: folds of the combination at ζ.
    let folding = verify_fold_sumcheck(transcript, params, &zeta, claim + chi * at_zeta, proof)?;

    // Step 5: queries.
    let coefficients: Vec<Vec<QM31>> = segments
        .iter()
        .zip(&weights)
        .flat_map(|(segment, weights)| segment.row_coefficients(weights))
        .collect();
    let trees: Vec<WeightedTree<'_, S>> = segments
        .iter()
        .flat_map(BatchedSegment::oracles)
        .zip(&coefficients)
        .map(|(oracle, coefficients)| WeightedTree {
            root: &oracle.root,
            coefficients,
            weight: ONE,
        })
        .collect();
    verify_queries(transcript, params, layout, &trees, &folding, proof)
}
