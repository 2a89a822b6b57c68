//! Verifies steps 2 to 5 of an opening: joint sumcheck, combination, BaseFold folding and queries.
//! The input is a list of oracles (committed matrices) whose rows are already combined, from one
//! segment or from all. The parent module lists the steps.

use super::proof::{CombinedProof, TreeOpening};
use super::shape::{MAX_ORACLES, OpeningParams, ReducedOracle, STEP, label, row_vars};
use super::{OpeningError, draw_with_pow};
use crate::field::{M31, QM31, ZERO, eq_eval, eq_vector, inner};
use crate::transcript::{Digest, HashSuite, Transcript};
use crate::verifier::code::CodeDomain;
use crate::verifier::joint::{self, TreeLayout};
use crate::verifier::merkle::{self, MerkleError};

/// Verifies the reduced claims: the joint sumcheck, the combination, the folds, and the queries,
/// which use the same positions in every oracle.
///
/// # Errors
/// [`OpeningError`] with the first check that fails.
///
/// # Soundness
/// As for [`super::verify_rows`]. `reduced`, including every oracle and its claim, must be fixed by
/// what the transcript has absorbed.
pub fn verify_combined<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    reduced: &[ReducedOracle],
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
pub fn verify_combined_in<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    reduced: &[ReducedOracle],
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
    let zeta = verify_joint_sumcheck(transcript, reduced, proof)?;

    // Step 3: combination `G = sum_o eq(θ, o) F_o`, for a challenge θ.
    let mut theta = Vec::new();
    let theta_bits = params.theta_grinding(transcript, proof.theta_nonces.len());
    for nonce in &proof.theta_nonces {
        theta.push(draw_with_pow(transcript, theta_bits, *nonce, label::THETA)?);
    }
    let theta = eq_vector(&theta);

    // Step 4: folds of G at ζ.
    let alphas = verify_fold_sumcheck(
        transcript,
        params,
        &zeta,
        inner(&theta, &proof.values),
        proof,
    )?;

    // Step 5: queries.
    let trees: Vec<WeightedTree<'_>> = reduced
        .iter()
        .zip(theta)
        .map(|(oracle_claim, weight)| WeightedTree {
            root: &oracle_claim.root,
            coefficients: &oracle_claim.residual.coefficients,
            weight,
        })
        .collect();
    verify_queries_in(transcript, params, layout, &trees, &alphas, proof)
}

/// One oracle's share of the combined word, the codeword of the combination of all oracles.
#[derive(Clone, Copy)]
pub(super) struct WeightedTree<'a> {
    pub root: &'a Digest,
    /// One coefficient per row.
    pub coefficients: &'a [QM31],
    /// The weight of the rows' sum.
    pub weight: QM31,
}

/// Step 5: draws the query positions, opens every oracle at them, and checks the folds.
pub(super) fn verify_queries_in<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    layout: TreeLayout,
    trees: &[WeightedTree<'_>],
    alphas: &[QM31],
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    // All words are committed by now. Grinding makes it expensive to redraw the positions until
    // they miss every wrong symbol.
    if !transcript.accept_pow(params.g_query, proof.query_nonce) {
        return Err(OpeningError::Pow { step: label::QUERY });
    }
    let mut positions = transcript.draw_positions(label::QUERY, params.log_n(), params.queries);
    positions.sort_unstable();
    positions.dedup();
    // The Merkle paths show that the opened symbols were fixed before any challenge.
    let opened = match layout {
        TreeLayout::Separate => {
            for (oracle, (tree, opening)) in trees.iter().zip(&proof.oracles).enumerate() {
                verify_oracle::<S>(params, tree, &positions, opening)
                    .map_err(|source| OpeningError::Oracle { oracle, source })?;
            }
            proof.oracles.iter().map(|o| o.symbols.as_slice()).collect()
        }
        TreeLayout::Joint { .. } | TreeLayout::JointWithPasses(_) | TreeLayout::Group(_) => {
            let oracles: Vec<_> = trees
                .iter()
                .map(|tree| (tree.root, tree.coefficients.len()))
                .collect();
            joint::verify_oracles::<S>(params, layout, &oracles, &positions, &proof.oracles)?
        }
    };
    // Enc(G)[p] = sum_o eq(θ, o) sum_i c_{o,i} Enc(row_{o,i})[p], because the code is linear. This
    // ties the word that was folded to the committed rows.
    let mut combined = vec![ZERO; positions.len()];
    for (tree, symbols) in trees.iter().zip(opened) {
        add_oracle(params, tree, symbols, &mut combined);
    }
    check_folds::<S>(
        params,
        positions.into_iter().zip(combined).collect(),
        alphas,
        proof,
    )
}

/// Step 2: verifies the joint sumcheck and returns its end point ζ.
fn verify_joint_sumcheck<S: HashSuite>(
    transcript: &mut Transcript<S>,
    reduced: &[ReducedOracle],
    proof: &CombinedProof,
) -> Result<Vec<QM31>, OpeningError> {
    let delta = eq_vector(&transcript.draw_many(label::DELTA, row_vars(reduced.len()) as usize));
    let mut claim = reduced
        .iter()
        .zip(&delta)
        .fold(ZERO, |acc, (oracle_claim, &d)| {
            acc + d * oracle_claim.residual.value
        });
    let mut zeta = Vec::with_capacity(proof.joint.len());
    for poly in &proof.joint {
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        claim = poly.eval(claim, z);
        zeta.push(z);
    }
    transcript.absorb_felts(label::VALUES, &proof.values);
    // claim = sum_o eq(δ, o) K_o(ζ) F_o(ζ). Only the values F_o(ζ) come from the proof, and they
    // share one point, so one run of BaseFold proves them all.
    let final_terms = reduced.iter().zip(&delta).zip(&proof.values);
    if final_terms.fold(ZERO, |acc, ((oracle_claim, &d), &f)| {
        acc + d * oracle_claim.residual.kernel_at(&zeta) * f
    }) != claim
    {
        return Err(OpeningError::Joint);
    }
    Ok(zeta)
}

/// Step 4: verifies the BaseFold sumcheck against the final message, and returns the fold
/// challenges.
pub(super) fn verify_fold_sumcheck<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    zeta: &[QM31],
    mut claim: QM31,
    proof: &CombinedProof,
) -> Result<Vec<QM31>, OpeningError> {
    // G(ζ) = sum_x G(x) eq(ζ, x). Each challenge α binds a variable of this sum and also folds the
    // codeword, so that the sumcheck and the folds must end at the same message.
    let mut roots = proof.roots.iter();
    let mut alphas = Vec::with_capacity(proof.folds.len());
    for (k, round) in proof.folds.iter().enumerate() {
        if k % STEP as usize == 0
            && let Some(root) = roots.next()
        {
            transcript.absorb_digest(label::ROOT, root);
        }
        transcript.absorb_felts(label::FOLD_POLY, &round.poly.0);
        let alpha = draw_with_pow(transcript, params.g_fold, round.nonce, label::ALPHA)?;
        claim = round.poly.eval(claim, alpha);
        alphas.push(alpha);
    }
    transcript.absorb_felts(label::MESSAGE, &proof.message);
    let (bound_coords, free_coords) = zeta.split_at(alphas.len().min(zeta.len()));
    // The claim does not cover the random padding (the folded tail) that follows the message.
    if inner(&proof.message, &eq_vector(free_coords)) * eq_eval(bound_coords, &alphas) != claim {
        return Err(OpeningError::Fold);
    }
    Ok(alphas)
}

/// Verifies the opened leaves of an oracle that has its own tree.
fn verify_oracle<S: HashSuite>(
    params: &OpeningParams,
    tree: &WeightedTree<'_>,
    positions: &[usize],
    opening: &TreeOpening<M31>,
) -> Result<(), MerkleError> {
    let rows = tree.coefficients.len();
    let width = rows + params.salt as usize;
    if rows == 0 || opening.symbols.len() != positions.len().saturating_mul(width) {
        return Err(MerkleError::Indices);
    }
    let symbols: Vec<&[M31]> = opening.symbols.chunks(width).collect();
    let leaves: Vec<(usize, Digest)> = positions.iter().copied().zip(S::leaves(&symbols)).collect();
    merkle::verify::<S>(tree.root, params.log_n(), &leaves, &opening.nodes)
}

/// Adds an oracle's `weight · sum_row coefficient·symbol` to the combined symbol at every position.
fn add_oracle(
    params: &OpeningParams,
    tree: &WeightedTree<'_>,
    symbols: &[M31],
    combined: &mut [QM31],
) {
    let width = tree.coefficients.len() + params.salt as usize;
    // The salt at the end of a leaf has no coefficient.
    for (leaf, sum) in symbols.chunks(width).zip(combined) {
        let terms = leaf.iter().zip(tree.coefficients);
        *sum += tree.weight * terms.fold(ZERO, |acc, (&x, &c)| acc + c * x);
    }
}

/// Follows every combined symbol through the committed folded words down to the final message,
/// which is sent in the clear.
fn check_folds<S: HashSuite>(
    params: &OpeningParams,
    mut symbols: Vec<(usize, QM31)>,
    alphas: &[QM31],
    proof: &CombinedProof,
) -> Result<(), OpeningError> {
    let domain = CodeDomain::new(params.log_n());
    let steps = alphas
        .chunks(STEP as usize)
        .zip(&proof.layers)
        .zip(&proof.roots)
        .enumerate();
    for (layer, ((alphas, opening), root)) in steps {
        let layer_error = |source| OpeningError::Layer { layer, source };
        // Each Merkle leaf of a layer is a block of `2^STEP` neighbouring symbols. It must contain
        // the symbol computed so far, and folds into one symbol of the next layer.
        let mut blocks: Vec<usize> = symbols.iter().map(|(p, _)| p >> STEP).collect();
        blocks.dedup();
        if opening.symbols.len() != blocks.len() << STEP {
            return Err(layer_error(MerkleError::Indices));
        }
        let round = layer as u32 * STEP;
        let mut expected = symbols.iter().peekable();
        let flat: Vec<M31> = opening
            .symbols
            .iter()
            .flat_map(|v| v.to_m31_array())
            .collect();
        let mut folded_symbols = Vec::with_capacity(blocks.len());
        for (&block, values) in blocks.iter().zip(opening.symbols.chunks(1 << STEP)) {
            while let Some((position, value)) = expected.next_if(|(p, _)| p >> STEP == block) {
                if values.get(position & ((1 << STEP) - 1)) != Some(value) {
                    return Err(OpeningError::Inconsistent { layer });
                }
            }
            folded_symbols.push((block, domain.fold_block(round, block, values, alphas)));
        }
        // A symbol has four M31 coordinates.
        let digests = S::leaves(&flat.chunks(4 << STEP).collect::<Vec<_>>());
        let leaves: Vec<(usize, Digest)> = blocks.into_iter().zip(digests).collect();
        merkle::verify::<S>(
            root,
            params.layer_depth(layer as u32),
            &leaves,
            &opening.nodes,
        )
        .map_err(layer_error)?;
        symbols = folded_symbols;
    }
    // The verifier encodes the message itself, so the last word is a codeword. A first word that is
    // far from the code must disagree with some fold at many positions.
    let is_consistent = symbols
        .iter()
        .all(|(p, v)| domain.encode_at(params.folds(), *p, &proof.message) == *v);
    if is_consistent {
        Ok(())
    } else {
        Err(OpeningError::Inconsistent {
            layer: proof.layers.len(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::{ONE, RoundPoly};
    use crate::transcript::Blake2s;
    use crate::verifier::opening::Residual;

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
