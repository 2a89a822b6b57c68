//! Tests the opening against forging provers. Each prover cheats in exactly one step, is consistent
//! everywhere else, and must be rejected with the expected error.

use super::cheating::{Cheat, CheatingBackend, CheatingOracle, Combination};
use super::{Case, ClaimKind, Rng, params, true_claim};
use crate::kernels::reference::{BaseCodewords, Reference};
use crate::kernels::{CodeShape, CommitKernels};
use crate::prover::blinder::Blinder;
use crate::prover::commitment::{CommittedValues, Oracle};
use crate::prover::opening::{
    OpeningInput, fold_phase, grind, grind_and_draw, joint_phase, open_layers, open_oracle, prove,
    row_phase,
};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector, inner, mle_eval_base};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::{
    Claim, CombinedProof, OpeningError, OpeningParams, OpeningProof, OpeningShape, OracleClaim,
    Residual, absorb_statement, label,
};
use obelysk_protocol::verifier::ungrouped::verify_own_opening;

/// log2 of the row length.
const ROW_LOG: u32 = 6;

fn code(p: &OpeningParams) -> CodeShape {
    CodeShape {
        h: p.h,
        blowup_log: p.blowup_log,
    }
}

/// Proves the oracles in `spec` with a cheating backend and returns the verifier's verdict.
fn cheat(cheat: Cheat, p: OpeningParams, spec: &[(usize, ClaimKind)]) -> Result<(), OpeningError> {
    let backend = CheatingBackend::new(cheat);
    let mut case = Case::new::<Blake2s>(&backend, 11, p, spec);
    let wrong_value_cheats = [
        Cheat::WrongValue,
        Cheat::WrongValueAndEvaluation,
        Cheat::WrongValueEvaluationAndMessage,
    ];
    if wrong_value_cheats.contains(&cheat)
        && let Some(Claim::Point { value, .. }) = case.claims.first_mut()
    {
        *value += ONE;
    }
    let proof = case.prove::<Blake2s>(&backend);
    case.verify::<Blake2s>(&proof)
}

#[test]
fn a_false_value_is_rejected_however_many_later_steps_are_adapted() {
    let one_oracle = [(3, ClaimKind::Point)];
    assert_eq!(
        cheat(Cheat::WrongValue, params(ROW_LOG, 2), &one_oracle),
        Err(OpeningError::Joint)
    );
    assert_eq!(
        cheat(
            Cheat::WrongValueAndEvaluation,
            params(ROW_LOG, 2),
            &one_oracle
        ),
        Err(OpeningError::Fold)
    );
    let carried = cheat(
        Cheat::WrongValueEvaluationAndMessage,
        params(ROW_LOG, 2),
        &one_oracle,
    );
    assert_eq!(carried, Err(OpeningError::Inconsistent { layer: 1 }));
}

#[test]
fn forging_without_folds_is_rejected_too() {
    let p = params(3, 2);
    let one_oracle = [(3, ClaimKind::Point)];
    assert_eq!(
        cheat(Cheat::WrongValueAndEvaluation, p, &one_oracle),
        Err(OpeningError::Fold)
    );
    assert_eq!(
        cheat(Cheat::WrongValueEvaluationAndMessage, p, &one_oracle),
        Err(OpeningError::Inconsistent { layer: 0 })
    );
}

#[test]
fn forging_a_fold_is_rejected() {
    let one_oracle = [(3, ClaimKind::Point)];
    for round in 0..=2 {
        // h = 9 has two committed codewords; the first three folds lead from the first to the
        // second.
        let verdict = cheat(Cheat::FoldCodeword(round), params(9, 1), &one_oracle);
        assert_eq!(
            verdict,
            Err(OpeningError::Inconsistent { layer: 1 }),
            "round {round}"
        );
    }
    assert_eq!(
        cheat(Cheat::FoldBoth, params(ROW_LOG, 2), &one_oracle),
        Err(OpeningError::Fold)
    );
}

#[test]
fn forging_the_clear_message_is_rejected() {
    let one_oracle = [(2, ClaimKind::Tiles(1))];
    assert_eq!(
        cheat(Cheat::Message, params(ROW_LOG, 2), &one_oracle),
        Err(OpeningError::Fold)
    );
    assert_eq!(
        cheat(Cheat::MessageSameValue, params(ROW_LOG, 2), &one_oracle),
        Err(OpeningError::Inconsistent { layer: 1 })
    );
}

#[test]
fn forging_by_skipped_grinding_is_rejected_at_every_step() {
    let with_grinding = |g_fold, g_query| OpeningParams {
        g_fold,
        g_query,
        ..params(ROW_LOG, 2)
    };
    let pow = |step| Err(OpeningError::Pow { step });
    let two_oracles = [(2, ClaimKind::Point), (1, ClaimKind::Point)];
    assert_eq!(
        cheat(
            Cheat::NoGrinding(5),
            with_grinding(5, 1),
            &[(2, ClaimKind::Tiles(0))]
        ),
        pow(label::ROW)
    );
    assert_eq!(
        cheat(Cheat::NoGrinding(5), with_grinding(5, 1), &two_oracles),
        pow(label::THETA)
    );
    assert_eq!(
        cheat(Cheat::NoGrinding(5), with_grinding(5, 1), &two_oracles[..1]),
        pow(label::ALPHA)
    );
    assert_eq!(
        cheat(Cheat::NoGrinding(5), with_grinding(1, 5), &two_oracles),
        pow(label::QUERY)
    );
}

#[test]
fn forging_by_leaving_an_oracle_out_is_rejected() {
    let two_oracles = [(2, ClaimKind::Point), (3, ClaimKind::Tiles(1))];
    assert_eq!(
        cheat(Cheat::OmitLastOracle, params(ROW_LOG, 2), &two_oracles),
        Err(OpeningError::Fold)
    );
    // The same cheat, but the oracle is ignored consistently: its combination and its evaluation
    // are both zero.
    let p = params(ROW_LOG, 2);
    let values = Rng::new(1).rows(2, ROW_LOG);
    let codewords = Reference.encode_base(&values, code(&p));
    let ignored =
        CheatingOracle::new::<Blake2s>(code(&p), values.clone(), codewords, Combination::Zero);
    let honest = CommittedValues::commit::<Blake2s>(&Reference, code(&p), values.clone());
    let mut rng = Rng::new(2);
    let claims = [&honest as &dyn Oracle<Reference>, &ignored]
        .map(|o| true_claim(&Reference, &mut rng, o, &values, ROW_LOG, ClaimKind::Point));
    assert_eq!(
        prove_and_verify(&p, &[&honest, &ignored], &claims, None),
        Err(OpeningError::Joint)
    );
}

/// Runs the honest prover on arbitrary oracles and verifies the proof.
fn prove_and_verify(
    p: &OpeningParams,
    oracles: &[&dyn Oracle<Reference>],
    claims: &[Claim],
    partials: Option<Vec<QM31>>,
) -> Result<(), OpeningError> {
    let inputs: Vec<OpeningInput<'_, Reference>> = oracles
        .iter()
        .zip(claims)
        .map(|(&oracle, claim)| OpeningInput {
            oracle,
            claim: claim.clone(),
            partials: partials.clone(),
        })
        .collect();
    let proof = prove(
        &Reference,
        &mut Transcript::<Blake2s>::new("test"),
        p,
        &inputs,
    )?;
    verify_own_opening(
        &mut Transcript::<Blake2s>::new("test"),
        p,
        &statement(oracles, claims),
        &proof,
    )
}

fn statement(oracles: &[&dyn Oracle<Reference>], claims: &[Claim]) -> Vec<OracleClaim> {
    let pairs = oracles.iter().zip(claims);
    pairs
        .map(|(o, c)| OracleClaim {
            root: o.root(),
            rows: o.rows(),
            claim: c.clone(),
        })
        .collect()
}

#[test]
fn a_commitment_far_from_any_codeword_is_rejected() {
    let p = params(ROW_LOG, 2);
    let values = Rng::new(4).rows(3, ROW_LOG);
    let BaseCodewords(mut codewords) = Reference.encode_base(&values, code(&p));
    for (i, symbol) in codewords.iter_mut().enumerate().filter(|(i, _)| i % 3 == 0) {
        *symbol += M31::from_u32_unchecked(1 + i as u32);
    }
    let oracle = CheatingOracle::new::<Blake2s>(
        code(&p),
        values.clone(),
        BaseCodewords(codewords),
        Combination::Honest,
    );
    for kind in [ClaimKind::Point, ClaimKind::Tiles(1)] {
        let claim = true_claim(
            &Reference,
            &mut Rng::new(5),
            &oracle,
            &values,
            ROW_LOG,
            kind,
        );
        assert_eq!(
            prove_and_verify(&p, &[&oracle], &[claim], None),
            Err(OpeningError::Inconsistent { layer: 0 })
        );
    }
}

#[test]
fn forging_with_rows_combined_by_powers_is_rejected() {
    let p = params(ROW_LOG, 2);
    let values = Rng::new(6).rows(4, ROW_LOG);
    let codewords = Reference.encode_base(&values, code(&p));
    let oracle =
        CheatingOracle::new::<Blake2s>(code(&p), values.clone(), codewords, Combination::Powers);
    // The claimed value is the power combination's, so both sumchecks close; only the queries see
    // the rows.
    let r = Rng::new(7).felts(8);
    let powers = CheatingOracle::powers(4, eq_vector(&r[6..])[1]);
    let rows: Vec<QM31> = values
        .as_chunks::<{ 1 << ROW_LOG }>()
        .0
        .iter()
        .map(|row| mle_eval_base(row, &r[..6]))
        .collect();
    let claim = Claim::Point {
        r,
        value: inner(&powers, &rows),
    };
    assert_eq!(
        prove_and_verify(&p, &[&oracle], &[claim], None),
        Err(OpeningError::Inconsistent { layer: 0 })
    );
}

#[test]
fn partials_zeroed_where_the_weights_are_zero_are_rejected() {
    let p = params(ROW_LOG, 2);
    let values = Rng::new(8).rows(5, ROW_LOG);
    let oracle = CommittedValues::commit::<Blake2s>(&Reference, code(&p), values.clone());
    let mut rng = Rng::new(9);
    let mut weights = rng.felts(10);
    let point = rng.felts(5);
    for slot in [0, 3, 4, 5, 8] {
        weights[slot] = ZERO;
    }
    let full = Oracle::<Reference>::partials(&oracle, &Reference, &point);
    let support: Vec<QM31> = full
        .iter()
        .zip(&weights)
        .map(|(&a, &w)| if w == ZERO { ZERO } else { a })
        .collect();
    let value = inner(&weights, &full);
    assert_eq!(value, inner(&weights, &support));
    let claim = [Claim::Tiles {
        weights,
        point,
        value,
    }];
    assert_eq!(prove_and_verify(&p, &[&oracle], &claim, Some(full)), Ok(()));
    assert_eq!(
        prove_and_verify(&p, &[&oracle], &claim, Some(support)),
        Err(OpeningError::Joint)
    );
}

#[test]
fn forging_by_swapped_tiles_is_rejected() {
    let p = params(ROW_LOG, 2);
    let values = Rng::new(10).rows(4, ROW_LOG);
    let codewords = Reference.encode_base(&values, code(&p));
    let swap_rows = |v: &[M31]| [&v[64..128], &v[..64], &v[128..]].concat();
    let swap_slots = |v: &[M31]| [&v[32..64], &v[..32], &v[64..]].concat();
    for swapped in [swap_rows(&values), swap_slots(&values)] {
        // All computations and claims use the swapped tiles; only the committed codewords are those
        // of the registered data.
        let oracle = CheatingOracle::new::<Blake2s>(
            code(&p),
            swapped.clone(),
            codewords.clone(),
            Combination::Honest,
        );
        let claim = true_claim(
            &Reference,
            &mut Rng::new(12),
            &oracle,
            &swapped,
            ROW_LOG,
            ClaimKind::Tiles(1),
        );
        assert_eq!(
            prove_and_verify(&p, &[&oracle], &[claim], None),
            Err(OpeningError::Inconsistent { layer: 0 })
        );
    }
}

/// Runs the steps of `prove`, but lets the forger choose the query positions and the values that
/// are sent. `choose_values` receives, for each oracle, its true value at the joint sumcheck's
/// final point, its weight in the combined row, and its weighted kernel (the public vector of its
/// claim) at that point.
fn prove_with_overrides(
    case: &Case<Reference>,
    choose_positions: impl Fn(Vec<usize>) -> Vec<usize>,
    choose_values: impl Fn(&[QM31], &[QM31], &[QM31]) -> Vec<QM31>,
) -> OpeningProof {
    let backend = &Reference;
    let p = &case.params;
    let inputs = case.inputs();
    let transcript = &mut Transcript::<Blake2s>::new("test");
    let shape = OpeningShape::of(p, &case.statement()).unwrap();
    absorb_statement(transcript, p, &case.statement());
    let (rows, residuals): (Vec<_>, Vec<Residual>) = inputs
        .iter()
        .map(|i| row_phase(backend, transcript, p, i, &mut Blinder::Clear))
        .unzip();
    let folded: Vec<Vec<QM31>> = inputs
        .iter()
        .zip(&residuals)
        .map(|(i, r)| i.oracle.combine(backend, &r.coefficients))
        .collect();
    let delta = eq_vector(
        &transcript
            .clone()
            .draw_many(label::DELTA, shape.oracle_vars() as usize),
    );
    let joint = joint_phase(
        backend,
        transcript,
        p,
        shape.oracle_vars(),
        &residuals,
        &folded,
    );
    let (theta_nonces, theta): (Vec<u64>, Vec<QM31>) = (0..shape.oracle_vars())
        .map(|_| grind_and_draw(backend, transcript, p.g_fold, label::THETA))
        .unzip();
    let theta = eq_vector(&theta);
    let terms: Vec<(&Vec<QM31>, QM31)> = folded.iter().zip(theta.iter().copied()).collect();
    let folds = fold_phase(
        backend,
        transcript,
        p,
        &joint.zeta,
        backend.weighted_sum(&terms),
    );
    let query_nonce = grind(backend, transcript, p.g_query);
    let mut positions = transcript.draw_positions(label::QUERY, p.log_n(), p.queries);
    positions.sort_unstable();
    positions.dedup();
    let positions = choose_positions(positions);
    let kernels: Vec<QM31> = residuals
        .iter()
        .zip(&delta)
        .map(|(r, &d)| d * r.kernel_at(&joint.zeta))
        .collect();
    let combined = CombinedProof {
        joint: joint.polys,
        values: choose_values(&joint.values, &theta, &kernels),
        theta_nonces,
        roots: folds.roots,
        folds: folds.rounds,
        message: folds.message,
        query_nonce,
        oracles: inputs
            .iter()
            .map(|i| open_oracle(backend, p, i.oracle, &positions))
            .collect(),
        layers: open_layers(backend, p, &folds.words, &positions),
    };
    OpeningProof {
        rows,
        combined: Some(combined),
    }
}

#[test]
fn forging_the_query_positions_is_rejected() {
    let p = OpeningParams {
        queries: 12,
        ..params(ROW_LOG, 2)
    };
    let case = Case::new::<Blake2s>(
        &Reference,
        13,
        p,
        &[(3, ClaimKind::Tiles(1)), (2, ClaimKind::Point)],
    );
    let unchanged = |v: &[QM31], _: &[QM31], _: &[QM31]| v.to_vec();
    assert_eq!(
        case.verify::<Blake2s>(&prove_with_overrides(&case, |q| q, unchanged)),
        Ok(())
    );
    let chosen = |q: Vec<usize>| (0..q.len()).collect();
    let oracle_error = |source| Err(OpeningError::Oracle { oracle: 0, source });
    let verdict = case.verify::<Blake2s>(&prove_with_overrides(&case, chosen, unchanged));
    assert!(
        verdict == oracle_error(MerkleError::Root)
            || verdict == oracle_error(MerkleError::NodeCount),
        "{verdict:?}"
    );
    // Fewer queries: some of the right positions, correctly opened.
    let fewer = |mut q: Vec<usize>| {
        q.truncate(q.len() - 1);
        q
    };
    assert_eq!(
        case.verify::<Blake2s>(&prove_with_overrides(&case, fewer, unchanged)),
        oracle_error(MerkleError::Indices)
    );
}

#[test]
fn values_changed_after_their_coefficients_are_drawn_are_rejected() {
    let case = Case::new::<Blake2s>(
        &Reference,
        14,
        params(ROW_LOG, 2),
        &[
            (3, ClaimKind::Tiles(1)),
            (2, ClaimKind::Point),
            (1, ClaimKind::Point),
        ],
    );
    let proof = prove_with_overrides(
        &case,
        |q| q,
        |values, theta, kernels| {
            // The cross product is orthogonal to both equations the values have to satisfy.
            let cross = |i: usize, j: usize| theta[i] * kernels[j] - theta[j] * kernels[i];
            let shift = [cross(1, 2), cross(2, 0), cross(0, 1)];
            assert!(
                inner(&shift, theta) == ZERO && inner(&shift, kernels) == ZERO && shift[0] != ZERO
            );
            values.iter().zip(shift).map(|(&v, s)| v + s).collect()
        },
    );
    assert!(case.verify::<Blake2s>(&proof).is_err());
}

#[test]
fn forging_any_byte_of_a_proof_is_rejected() {
    let p = OpeningParams {
        queries: 5,
        ..params(ROW_LOG, 1)
    };
    let case = Case::new::<Blake2s>(
        &Reference,
        15,
        p,
        &[(3, ClaimKind::Tiles(1)), (2, ClaimKind::Point)],
    );
    let shape = OpeningShape::of(&p, &case.statement()).unwrap();
    let mut bytes = Vec::new();
    case.prove::<Blake2s>(&Reference).write(&mut bytes);
    let accepts = |bytes: &[u8]| {
        let mut reader = Reader::new(bytes);
        match OpeningProof::read(&mut reader, &shape) {
            Ok(proof) => reader.remaining() == 0 && case.verify::<Blake2s>(&proof).is_ok(),
            Err(_) => false,
        }
    };
    assert!(accepts(&bytes) && bytes.len() > shape.fixed_bytes());
    for i in 0..bytes.len() {
        let mut bad = bytes.clone();
        bad[i] ^= 1 << (i % 8);
        assert!(!accepts(&bad), "byte {i}");
        if i % 5 == 0 {
            assert!(!accepts(&bytes[..i]), "cut at {i}");
        }
    }
    bytes.push(0);
    assert!(!accepts(&bytes));
}

#[test]
fn forging_the_shape_of_a_proof_is_rejected_without_a_panic() {
    let p = OpeningParams {
        queries: 5,
        ..params(ROW_LOG, 1)
    };
    let case = Case::new::<Blake2s>(
        &Reference,
        16,
        p,
        &[(3, ClaimKind::Tiles(1)), (2, ClaimKind::Point)],
    );
    let proof = case.prove::<Blake2s>(&Reference);
    let row_edits: [fn(&mut OpeningProof); 3] = [
        |p| p.rows[0].truncate(1),
        |p| p.rows.truncate(1),
        |p| p.combined = None,
    ];
    for (i, edit) in row_edits.iter().enumerate() {
        let mut bad = proof.clone();
        edit(&mut bad);
        assert!(case.verify::<Blake2s>(&bad).is_err(), "rows {i}");
    }
    let edits: [fn(&mut CombinedProof); 12] = [
        |p| p.joint.truncate(1),
        |p| p.values.truncate(1),
        |p| p.theta_nonces.clear(),
        |p| p.roots.clear(),
        |p| p.folds.truncate(2),
        |p| p.message.clear(),
        |p| p.oracles.truncate(1),
        |p| p.layers.clear(),
        |p| p.oracles[0].symbols.clear(),
        |p| p.layers[0].symbols.truncate(7),
        |p| p.oracles[1].nodes.clear(),
        |p| p.oracles.swap(0, 1),
    ];
    for (i, edit) in edits.iter().enumerate() {
        let mut bad = proof.clone();
        bad.combined.iter_mut().for_each(edit);
        assert!(case.verify::<Blake2s>(&bad).is_err(), "edit {i}");
    }
}

#[test]
fn forging_the_statement_is_rejected() {
    let case = Case::new::<Blake2s>(
        &Reference,
        17,
        params(ROW_LOG, 2),
        &[(3, ClaimKind::Tiles(1)), (2, ClaimKind::Point)],
    );
    let proof = case.prove::<Blake2s>(&Reference);
    let edits: [fn(&mut Vec<OracleClaim>); 5] = [
        |s| s[0].root[0] ^= 1,
        |s| s[1].rows = 1,
        |s| s.swap(0, 1),
        |s| s.truncate(1),
        |s| s.clear(),
    ];
    for (i, edit) in edits.iter().enumerate() {
        let mut bad = case.statement();
        edit(&mut bad);
        assert!(
            verify_own_opening(
                &mut Transcript::<Blake2s>::new("test"),
                &case.params,
                &bad,
                &proof
            )
            .is_err(),
            "edit {i}"
        );
    }
    let other = OpeningParams {
        queries: case.params.queries - 1,
        ..case.params
    };
    assert!(
        verify_own_opening(
            &mut Transcript::<Blake2s>::new("test"),
            &other,
            &case.statement(),
            &proof
        )
        .is_err()
    );
    assert!(
        verify_own_opening(
            &mut Transcript::<Blake2s>::new("another"),
            &case.params,
            &case.statement(),
            &proof
        )
        .is_err()
    );
}
