//! Proves the zero-knowledge opening for models with hidden weights (those registered with an
//! epoch), whose claims are affine forms in pads: one-time masks of the sent values. The last
//! oracle, `fresh`, is committed for this proof alone; it holds the witness, the pads and a random
//! vector. It mirrors the verifier's `opening/masked` module step by step.
//!
//! Step 1, which the caller has run, reduces each oracle's claim to a residual: the inner product
//! of a combination of its rows with a public vector, its kernel. ζ, θ and χ are challenges.

use super::commitment::Oracle;
use super::opening::{
    JointSumcheck, draw_queries, fold_with_tail, grind_and_draw, joint_rounds, kernel, open_layers,
    open_oracle,
};
use crate::kernels::CommitKernels;
use obelysk_protocol::field::{ONE, QM31, ZERO, eq_vector, inner, mle_eval};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::opening::{
    BatchedClaim, CombinedProof, MaskedClaims, OpeningError, OpeningParams, fresh_coefficients,
    label, row_vars,
};

/// Proves the claims, given their oracles in the same order.
///
/// # Errors
/// [`OpeningError::Params`] if there is no oracle. A false claim is not detected here.
pub fn prove_masked<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracles: &[&dyn Oracle<B>],
    claims: &MaskedClaims<'_>,
) -> Result<CombinedProof, OpeningError> {
    let (Some((fresh, others)), Some(fresh_claim)) = (oracles.split_last(), claims.oracles.last())
    else {
        return Err(OpeningError::Params);
    };
    // The three weights apply to the witness rows, the row of pads and the random vector.
    let fresh_coeffs = |weights| fresh_coefficients(&fresh_claim.residual.coefficients, weights);
    let vector =
        |(oracle, coefficients): (&&dyn Oracle<B>, &[QM31])| oracle.combine(backend, coefficients);
    let coefficients = claims
        .oracles
        .iter()
        .map(|o| o.residual.coefficients.as_slice());
    let mut vectors: Vec<B::Ext> = oracles.iter().zip(coefficients).map(vector).collect();
    vectors.push(fresh.combine(backend, &fresh_coeffs([ZERO, ONE, ZERO])));
    let random_vector = fresh.combine(backend, &fresh_coeffs([ZERO, ZERO, ONE]));

    // Step 2: join everything into one claim and run its sumcheck, which ends at ζ.
    let pads = backend.to_host(&vectors[oracles.len()]);
    // `sigma` is the row of pads evaluated at a random point; it is sent with the proof.
    let mut sigma = ZERO;
    let (batched_claim, _) = BatchedClaim::draw(transcript, params, claims, |point| {
        sigma = mle_eval(&pads, point);
        sigma
    });
    let weighted = claims.oracles.iter().zip(&batched_claim.weights);
    let mut kernels: Vec<B::Ext> = weighted
        .map(|(o, &weight)| kernel(backend, &o.residual, weight))
        .collect();
    kernels.push(backend.ext(batched_claim.pad_kernel()));
    let (
        JointSumcheck {
            polys: joint,
            zeta,
            mut values,
        },
        kernels,
    ) = joint_rounds(backend, transcript, params, &vectors, kernels);
    let mut weights: Vec<QM31> = kernels
        .iter()
        .map(|kernel| backend.to_host(kernel)[0])
        .collect();

    // Step 3: combine all vectors. Each is weighted by its coefficient in the claim, plus χ times
    // its eq weight at θ. The random vector is in no claim and only masks the combination.
    vectors.push(random_vector);
    values.push(mle_eval(
        &backend.to_host(&vectors[oracles.len() + 1]),
        &zeta,
    ));
    weights.push(ZERO);
    let theta_vars = row_vars(vectors.len()) as usize;
    let theta_bits = params.theta_grinding(transcript, theta_vars);
    let challenges =
        (0..theta_vars).map(|_| grind_and_draw(backend, transcript, theta_bits, label::THETA));
    let (mut theta_nonces, theta): (Vec<u64>, Vec<QM31>) = challenges.unzip();
    let theta = eq_vector(&theta);
    let at_zeta = inner(&theta, &values);
    transcript.absorb_felts(label::VALUES, &[at_zeta]);
    let (nonce, chi) = grind_and_draw(backend, transcript, params.g_fold, label::CHI);
    theta_nonces.push(nonce);
    weights
        .iter_mut()
        .zip(theta)
        .for_each(|(weight, theta)| *weight += chi * theta);
    let combined = backend.weighted_sum(
        &vectors
            .iter()
            .zip(weights.iter().copied())
            .collect::<Vec<_>>(),
    );
    let mut tail = vec![ZERO; params.tail as usize];
    let mut add_tail = |oracle: &dyn Oracle<B>, coefficients: &[QM31], weight: QM31| {
        tail.iter_mut()
            .zip(oracle.tail(backend, coefficients))
            .for_each(|(sum, symbol)| *sum += weight * symbol);
    };
    for ((oracle, claim), &weight) in others.iter().zip(claims.oracles).zip(&weights) {
        add_tail(*oracle, &claim.residual.coefficients, weight);
    }
    let fresh_index = others.len();
    add_tail(
        *fresh,
        &fresh_coeffs([
            weights[fresh_index],
            weights[fresh_index + 1],
            weights[fresh_index + 2],
        ]),
        ONE,
    );

    // Step 4: folds of the combination at ζ.
    let folds = fold_with_tail(backend, transcript, params, &zeta, combined, tail);

    // Step 5: queries.
    let (query_nonce, positions) = draw_queries(backend, transcript, params);
    let oracles = oracles
        .iter()
        .map(|oracle| open_oracle(backend, params, *oracle, &positions))
        .collect();
    let layers = open_layers(backend, params, &folds.words, &positions);
    let (roots, folds, message) = (folds.roots, folds.rounds, folds.message);
    let values = vec![sigma, at_zeta];
    Ok(CombinedProof {
        joint,
        values,
        theta_nonces,
        roots,
        folds,
        message,
        query_nonce,
        oracles,
        layers,
    })
}
