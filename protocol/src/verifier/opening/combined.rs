//! Verifies steps 2 to 5 of an opening: joint sumcheck, combination, BaseFold folding and queries.
//! The input is a list of oracles (committed matrices) whose rows are already combined, from one
//! segment or from all. The parent module lists the steps.

use super::proof::CombinedProof;
use super::queries::{Folding, QueryMachine, WeightedTree, verify_queries};
use super::shape::{MAX_ORACLES, OpeningParams, ReducedOracleOn, STEP, label, row_vars};
use super::{OpeningError, draw_with_pow};
use crate::field::mle::{eq_eval, eq_vector, inner};
use crate::field::{Element, QM31, RoundPoly};
use crate::transcript::{Machine, Transcript};
use crate::verifier::joint::TreeLayout;

/// Verifies the reduced claims: the joint sumcheck, the combination, the folds, and the queries,
/// which use the same positions in every oracle.
///
/// # Errors
/// [`OpeningError`] with the first check that fails.
///
/// # Soundness
/// As for [`super::verify_rows`]. `reduced`, including every oracle and its claim, must be fixed by
/// what the transcript has absorbed.
pub fn verify_combined<M: QueryMachine>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    reduced: &[ReducedOracleOn<M>],
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    verify_combined_in(transcript, params, TreeLayout::Separate, reduced, proof)
}

/// Like [`verify_combined`], for oracles whose trees have this layout.
///
/// # Errors
/// As [`verify_combined`].
///
/// # Soundness
/// As [`verify_combined`]. The layout must be the registration's, and `reduced` must list all
/// oracles of a joint tree in the tree's order.
pub(crate) fn verify_combined_in<M: QueryMachine>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    layout: TreeLayout,
    reduced: &[ReducedOracleOn<M>],
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    params.validate()?;
    if reduced.is_empty() || reduced.len() > MAX_ORACLES {
        return Err(OpeningError::Params);
    }
    if let Some(oracle) = reduced
        .iter()
        .position(|oracle_claim| !oracle_claim.residual.fits(params))
    {
        return Err(OpeningError::Claim { oracle });
    }
    proof.check_shape(params, reduced.len())?;

    // Step 2: joint sumcheck of `sum_o eq(δ, o) <F_o, K_o>`, ending at the random point ζ. `F_o` is
    // the combined row of oracle `o`, `K_o` is its public kernel vector, and δ is a challenge.
    let values = hints(transcript.machine(), &proof.values);
    let zeta = verify_joint_sumcheck(transcript, reduced, &proof.joint, &values)?;

    // Step 3: combination `G = sum_o eq(θ, o) F_o`, for a challenge θ.
    let mut theta = Vec::new();
    let theta_bits = params.theta_grinding(transcript, proof.theta_nonces.len());
    for nonce in &proof.theta_nonces {
        theta.push(draw_with_pow(transcript, theta_bits, *nonce, label::THETA)?);
    }
    let theta = eq_vector(&theta);

    // Step 4: folds of G at ζ.
    let folding = verify_fold_sumcheck(transcript, params, &zeta, inner(&theta, &values), proof)?;

    // Step 5: queries.
    let trees: Vec<WeightedTree<'_, M>> = reduced
        .iter()
        .zip(theta)
        .map(|(oracle_claim, weight)| WeightedTree {
            root: &oracle_claim.root,
            coefficients: &oracle_claim.residual.coefficients,
            weight,
        })
        .collect();
    verify_queries(transcript, params, layout, &trees, &folding, proof)
}

fn hints<M: Machine>(machine: M, values: &[QM31]) -> Vec<M::Element> {
    values.iter().map(|&value| machine.hint(value)).collect()
}

/// Step 2: verifies the joint sumcheck and returns its end point ζ.
fn verify_joint_sumcheck<M: Machine>(
    transcript: &mut Transcript<M>,
    reduced: &[ReducedOracleOn<M>],
    rounds: &[RoundPoly<2>],
    values: &[M::Element],
) -> Result<Vec<M::Element>, OpeningError> {
    let machine = transcript.machine();
    let delta = eq_vector(&transcript.draw_many(label::DELTA, row_vars(reduced.len()) as usize));
    let mut claim = reduced
        .iter()
        .zip(&delta)
        .fold(M::Element::ZERO, |acc, (oracle_claim, &d)| {
            acc + d * oracle_claim.residual.value
        });
    let mut zeta = Vec::with_capacity(rounds.len());
    for sent in rounds {
        let poly = RoundPoly(sent.0.map(|value| machine.hint(value)));
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        claim = poly.eval_at(claim, z);
        zeta.push(z);
    }
    transcript.absorb_felts(label::VALUES, values);
    // claim = sum_o eq(δ, o) K_o(ζ) F_o(ζ). Only the values F_o(ζ) come from the proof, and they
    // share one point, so one run of BaseFold proves them all.
    let final_terms = reduced.iter().zip(&delta).zip(values);
    let expected = final_terms.fold(M::Element::ZERO, |acc, ((oracle_claim, &d), &f)| {
        acc + d * oracle_claim.residual.kernel_at(&zeta) * f
    });
    if !claim.require_equal(expected) {
        return Err(OpeningError::Joint);
    }
    Ok(zeta)
}

/// Step 4: verifies the BaseFold sumcheck against the final message.
pub(super) fn verify_fold_sumcheck<M: Machine>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    zeta: &[M::Element],
    mut claim: M::Element,
    proof: &CombinedProof,
) -> Result<Folding<M>, OpeningError> {
    let machine = transcript.machine();
    let roots: Vec<_> = proof.roots.iter().map(|r| machine.hint_digest(r)).collect();
    // G(ζ) = sum_x G(x) eq(ζ, x). Each challenge α binds a variable of this sum and also folds the
    // codeword, so that the sumcheck and the folds must end at the same message.
    let mut next_roots = roots.iter();
    let mut alphas = Vec::with_capacity(proof.folds.len());
    for (k, sent) in proof.folds.iter().enumerate() {
        if k % STEP as usize == 0
            && let Some(root) = next_roots.next()
        {
            transcript.absorb_digest(label::ROOT, root);
        }
        let round = sent.hints(machine);
        transcript.absorb_felts(label::FOLD_POLY, &round.poly.0);
        let alpha = draw_with_pow(transcript, params.g_fold, round.nonce, label::ALPHA)?;
        claim = round.poly.eval_at(claim, alpha);
        alphas.push(alpha);
    }
    let message = hints(machine, &proof.message);
    transcript.absorb_felts(label::MESSAGE, &message);
    let (bound_coords, free_coords) = zeta.split_at(alphas.len().min(zeta.len()));
    // The claim does not cover the random padding (the folded tail) that follows the message.
    let expected = inner(&message, &eq_vector(free_coords)) * eq_eval(bound_coords, &alphas);
    if !claim.require_equal(expected) {
        return Err(OpeningError::Fold);
    }
    Ok(Folding {
        alphas,
        roots,
        message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::{ONE, ZERO};
    use crate::transcript::Blake2s;
    use crate::verifier::opening::{ReducedOracle, Residual, TreeOpening};

    const PARAMS: OpeningParams = OpeningParams {
        h: 3,
        blowup_log: 1,
        tail: 0,
        salt: 0,
        queries: 2,
        g_fold: 0,
        g_query: 0,
    };

    /// Verifies a dummy proof that has the right lengths for [`PARAMS`] and one oracle, but matches
    /// no commitment.
    fn verify_dummy_proof(
        params: OpeningParams,
        change: impl Fn(&mut Residual),
    ) -> Result<(), OpeningError> {
        let proof = CombinedProof {
            joint: vec![RoundPoly([ZERO; 2]); 3],
            values: vec![ZERO],
            theta_nonces: Vec::new(),
            roots: Vec::new(),
            folds: Vec::new(),
            message: vec![ZERO; 8],
            query_nonce: 0,
            oracles: vec![TreeOpening::default()],
            layers: Vec::new(),
        };
        let mut residual = Residual {
            coefficients: vec![ONE],
            slots: vec![ONE; 2],
            point: vec![ONE; 2],
            value: ZERO,
        };
        change(&mut residual);
        let reduced = [ReducedOracle {
            root: [1; 32],
            residual,
        }];
        verify_combined(
            &mut Transcript::<Blake2s>::new("t"),
            &params,
            &reduced,
            &proof,
        )
    }

    #[test]
    fn unsupported_parameters_are_rejected() {
        assert!(matches!(
            verify_dummy_proof(PARAMS, |_| ()),
            Err(OpeningError::Oracle { oracle: 0, .. })
        ));
        // With no queries, no tree would be opened. With no redundancy, the code would have no
        // distance.
        let invalid_params = [
            OpeningParams {
                queries: 0,
                ..PARAMS
            },
            OpeningParams {
                blowup_log: 0,
                ..PARAMS
            },
            OpeningParams { h: 0, ..PARAMS },
            OpeningParams {
                g_query: 200,
                ..PARAMS
            },
            // Tails that are too short to hide the queries, cannot be folded, or are as long as the
            // message; and an oversized salt.
            OpeningParams { tail: 2, ..PARAMS },
            OpeningParams { tail: 3, ..PARAMS },
            OpeningParams { tail: 8, ..PARAMS },
            OpeningParams { salt: 9, ..PARAMS },
        ];
        for params in invalid_params {
            assert_eq!(
                verify_dummy_proof(params, |_| ()),
                Err(OpeningError::Params),
                "{params:?}"
            );
        }
    }

    #[test]
    fn reduced_claim_with_the_wrong_shape_is_rejected() {
        type Change = fn(&mut Residual);
        let changes: [Change; 4] = [
            |r| r.point.push(ONE),
            |r| r.slots.truncate(1),
            |r| r.coefficients.clear(),
            |r| r.point = vec![ONE; 4],
        ];
        for change in changes {
            assert_eq!(
                verify_dummy_proof(PARAMS, change),
                Err(OpeningError::Claim { oracle: 0 })
            );
        }
    }
}
