//! Verifies the head of an opening as the contract does: the joint sumcheck, which reduces the
//! claims on all oracles (committed matrices) to one point, the combination of the oracles, the
//! BaseFold rounds and the drawing of query positions.
//!
//! These are steps 2 to 5 of "The opening" in `docs/specification/soundness.md`, without the Merkle
//! trees, which the contract checks in later calls.

use obelysk_protocol::field::{QM31, ZERO, eq_eval, eq_vector, inner};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::opening::{
    CombinedProof, Field, OpeningError, OpeningParams, ReducedOracle, label, row_vars,
};

/// The challenges of an opening after its row rounds, and the positions at which every tree is
/// opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JointTrace {
    /// Batching challenge of the joint sumcheck: oracle `o` has the weight `eq(delta, o)`.
    pub(crate) delta: Vec<QM31>,
    /// Initial claim of the joint sumcheck: the weighted sum of the oracles' reduced claims.
    pub claim: QM31,
    /// The point zeta, at which the joint sumcheck ends.
    pub zeta: Vec<QM31>,
    /// Every oracle's kernel, evaluated at zeta. An oracle's reduced claim states that its combined
    /// row has a given inner product with a public vector, and that vector is the kernel.
    pub kernels: Vec<QM31>,
    /// Batching challenge of the combined codeword: oracle `o` has the weight `eq(theta, o)`.
    pub(crate) theta: Vec<QM31>,
    /// Claimed value of the combined polynomial at zeta, which is the initial claim of the fold
    /// rounds.
    pub combined: QM31,
    /// Fold challenges.
    pub(crate) alphas: Vec<QM31>,
    /// Query positions, in the order in which they were drawn.
    pub(crate) drawn: Vec<usize>,
    /// Query positions, sorted and without duplicates.
    pub positions: Vec<usize>,
}

/// Verifies the head of an opening, and returns its challenges.
///
/// `transcript` is the segment's own fork of the transcript or, when all segments are opened
/// together, the main transcript after it has absorbed every closing digest and the aggregated
/// opening's statement. The lengths in `head` must be those that the calldata decoder produces. The
/// Merkle trees are not checked.
///
/// # Errors
/// [`OpeningError`] for the first check that fails.
///
/// # Soundness
/// Equivalent to [`obelysk_protocol::verifier::opening::verify_combined`], provided that every tree is then
/// opened at the returned positions and the opened symbols fold consistently.
pub(crate) fn verify_head<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    reduced: &[ReducedOracle],
    head: &CombinedProof,
) -> Result<JointTrace, OpeningError> {
    if head.values.len() != reduced.len() || reduced.is_empty() {
        return Err(OpeningError::ProofShape {
            field: Field::Values,
        });
    }
    let delta = transcript.draw_many(label::DELTA, row_vars(reduced.len()) as usize);
    let weights = eq_vector(&delta);
    let claim = reduced
        .iter()
        .zip(&weights)
        .fold(ZERO, |sum, (oracle, &w)| sum + w * oracle.residual.value);
    let mut final_claim = claim;
    let mut zeta = Vec::new();
    for poly in &head.joint {
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        final_claim = poly.eval(final_claim, z);
        zeta.push(z);
    }
    transcript.absorb_felts(label::VALUES, &head.values);
    let kernels: Vec<QM31> = reduced
        .iter()
        .map(|oracle| oracle.residual.kernel_at(&zeta))
        .collect();
    let terms = weights.iter().zip(&kernels).zip(&head.values);
    if terms.fold(ZERO, |sum, ((&w, &k), &v)| sum + w * k * v) != final_claim {
        return Err(OpeningError::Joint);
    }
    let draw_after_grinding = |transcript: &mut Transcript<S>, bits, nonce, step| {
        if transcript.accept_pow(bits, nonce) {
            Ok(transcript.draw(step))
        } else {
            Err(OpeningError::Pow { step })
        }
    };
    let mut theta = Vec::new();
    for &nonce in &head.theta_nonces {
        theta.push(draw_after_grinding(
            transcript,
            params.g_fold,
            nonce,
            label::THETA,
        )?);
    }
    let combined = inner(&eq_vector(&theta), &head.values);
    let (alphas, folded_claim) =
        verify_fold_rounds(transcript, params, head, combined, draw_after_grinding)?;
    // The folds bind the first coordinates of zeta, and `head.message` is the vector that is left
    // after them. Its value at the other coordinates must account for the last claim.
    let (folded_coordinates, remaining_coordinates) = zeta.split_at(alphas.len().min(zeta.len()));
    if inner(&head.message, &eq_vector(remaining_coordinates))
        * eq_eval(folded_coordinates, &alphas)
        != folded_claim
    {
        return Err(OpeningError::Fold);
    }
    if !transcript.accept_pow(params.g_query, head.query_nonce) {
        return Err(OpeningError::Pow { step: label::QUERY });
    }
    let drawn_positions = transcript.draw_positions(label::QUERY, params.log_n(), params.queries);
    let mut positions = drawn_positions.clone();
    positions.sort_unstable();
    positions.dedup();
    Ok(JointTrace {
        delta,
        claim,
        zeta,
        kernels,
        theta,
        combined,
        alphas,
        drawn: drawn_positions,
        positions,
    })
}

/// Runs the fold rounds, and returns their challenges and the claim after the last round.
fn verify_fold_rounds<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    head: &CombinedProof,
    mut claim: QM31,
    draw_after_grinding: impl Fn(
        &mut Transcript<S>,
        u32,
        u64,
        &'static str,
    ) -> Result<QM31, OpeningError>,
) -> Result<(Vec<QM31>, QM31), OpeningError> {
    let mut roots = head.roots.iter();
    let mut alphas = Vec::new();
    for (k, round) in head.folds.iter().enumerate() {
        // The prover commits to a folded codeword only once in every `STEP` rounds.
        let root = (k % obelysk_protocol::verifier::opening::STEP as usize == 0)
            .then(|| roots.next())
            .flatten();
        if let Some(root) = root {
            transcript.absorb_digest(label::ROOT, root);
        }
        transcript.absorb_felts(label::FOLD_POLY, &round.poly.0);
        let alpha = draw_after_grinding(transcript, params.g_fold, round.nonce, label::ALPHA)?;
        claim = round.poly.eval(claim, alpha);
        alphas.push(alpha);
    }
    transcript.absorb_felts(label::MESSAGE, &head.message);
    Ok((alphas, claim))
}
