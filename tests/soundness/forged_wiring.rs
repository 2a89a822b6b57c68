//! Forges the connections between an encoder's segments and its statement: hidden states that
//! differ across a boundary, tokens other than those stated, non-zero padding, a wrong output, and
//! commitments that differ from the proved witness.

use crate::harness::{
    EQUATION_ERROR, Forger, IDS, Toy, assert_rejected, hidden_state, honest, segment_error, toy,
    verdict,
};
use obelysk_model::infer::{self, ModelTrace};
use obelysk_model::toy::{encoder, encoder_mut};
use obelysk_protocol::field::signed;
use obelysk_protocol::verifier::VerifyError;

fn honest_trace() -> ModelTrace {
    infer::run(&toy().model, &IDS).unwrap()
}

/// Returns a run in which segment `l + 1` receives a different hidden state than segment `l`
/// produced.
fn with_boundary_mismatch(l: usize) -> Forger {
    let model = &toy().model;
    let descriptor = encoder(model);
    let mut other = honest_trace();
    let mut state = hidden_state(&other, l).to_vec();
    // Change an arbitrary cell, then rerun the later layers on the 3 tokens, padded to 4 rows.
    state[5] += 1;
    for s in l + 1..=descriptor.layers.len() {
        other.layers[s - 1] = infer::layer(
            descriptor,
            &descriptor.layers[s - 1],
            &model.weights.segments[s],
            &state,
            3,
            4,
        )
        .unwrap();
        state = other.layers[s - 1].ffn.norm.u.clone();
    }
    other.pooled = infer::pool(&state, 3, 4);
    let mut forger = honest().clone();
    let downstream_forger = Forger::from_trace(model, &other, &IDS, &IDS);
    for s in l + 1..forger.columns.len() {
        forger.columns[s].clone_from(&downstream_forger.columns[s]);
    }
    forger.output = other.pooled;
    // The trace does not store the received state, so rebuild it from the sender's state with the
    // same cell changed.
    for (b, cells) in hidden_state(&honest_trace(), l).chunks(16).enumerate() {
        *forger.column(l + 1, &format!("input.{b}")) =
            cells.iter().map(|&v| signed(v.into())).collect();
    }
    forger.add(l + 1, "input.0", 5, 1);
    forger
}

#[test]
fn forging_a_boundary_is_rejected_on_either_side() {
    for l in 0..3 {
        let mut forger = with_boundary_mismatch(l);
        // If the proof carries the sender's boundary value, the receiver cannot open it, and vice
        // versa.
        assert_rejected(
            &forger,
            &[&format!("{} boundary_in", l + 1)],
            l + 1,
            EQUATION_ERROR,
        );
        forger.boundary_from_receiver = true;
        assert_rejected(&forger, &[&format!("{l} boundary_out")], l, EQUATION_ERROR);
    }
}

#[test]
fn forging_the_tokens_is_rejected() {
    // Offer honest runs of other inputs: a different id, a different order, and one extra token.
    for run_ids in [&[1u32, 2, 4][..], &[2, 1, 3], &[1, 2, 3, 4]] {
        let forger = Forger::from_model(&toy().model, run_ids, &IDS);
        let forged = forger.prove_with(0, &|_| &crate::harness::Honest);
        assert_eq!(forged.violations, ["0 embed.acc"], "{run_ids:?}");
        assert_eq!(verdict(&forged.proof), segment_error(0, EQUATION_ERROR));
    }
}

#[test]
fn non_zero_padding_token_is_rejected() {
    let mut model = toy().model.clone();
    encoder_mut(&mut model).vocab = 10;
    let four_token_trace = infer::run(&toy().model, &[1, 2, 3, 4]).unwrap();
    let mut trace = honest_trace();
    trace.embed = four_token_trace.embed;
    let forger = Forger::from_trace(&model, &trace, &IDS, &IDS);
    assert_rejected(&forger, &["0 embed.acc"], 0, EQUATION_ERROR);
}

#[test]
fn forging_the_output_is_rejected() {
    for change in [1i64, -1] {
        let mut forger = honest().clone();
        forger.output[3] += change;
        assert_rejected(&forger, &[], 3, VerifyError::Output);
    }
    // Include the padding token's state in the pooled output.
    let mut forger = honest().clone();
    let trace = honest_trace();
    for (c, v) in forger.output.iter_mut().enumerate() {
        *v += i64::from(hidden_state(&trace, 2)[c * 4 + 3]);
    }
    assert_ne!(forger.output, honest().output);
    assert_rejected(&forger, &[], 3, VerifyError::Output);
}

#[test]
fn forging_an_output_beyond_its_bound_is_rejected() {
    for v in [i64::MIN, i64::MAX, (3 << 15) + 1, -(3 << 15) - 1] {
        let mut proof = crate::harness::honest_proof().clone();
        proof.header.output[0] = v;
        assert!(matches!(verdict(&proof), Err(VerifyError::Input(_))), "{v}");
    }
}

#[test]
fn committing_to_a_different_witness_is_rejected() {
    // Prove an honest witness but commit to a different witness: either that of another input, or a
    // copy with one cell changed.
    let other = Forger::from_model(&toy().model, &[1, 2, 4], &[1, 2, 4]);
    let mut one_cell_changed = honest().clone();
    one_cell_changed.add(1, "up.2.g", 9, 1);
    for columns in [&other.columns[1], &one_cell_changed.columns[1]] {
        let mut forger = honest().clone();
        forger.committed[1] = Some(columns.clone());
        let forged = forger.prove_with(1, &|_| &crate::harness::Honest);
        assert_eq!(forged.violations, [""; 0]);
        let verdict = verdict(&forged.proof);
        assert!(
            matches!(&verdict, Err(VerifyError::Segment { index: 1, source }) if matches!(**source, VerifyError::Opening(_))),
            "{verdict:?}"
        );
    }
}

#[test]
fn forging_by_committing_two_columns_exchanged_is_rejected() {
    // The columns have the same sizes and cells but swapped offsets. The circuit fixes the offsets
    // in the stacked commitment; the prover cannot choose them.
    let mut forger = honest().clone();
    let mut columns = forger.columns[1].clone();
    let ids = ["q.0.y", "k.0.y"].map(|n| crate::equations::column_index(&forger.circuits[1], n));
    columns.swap(ids[0], ids[1]);
    forger.committed[1] = Some(columns);
    let forged = forger.prove_with(1, &|_| &crate::harness::Honest);
    let verdict = verdict(&forged.proof);
    assert!(
        matches!(&verdict, Err(VerifyError::Segment { index: 1, .. })),
        "{verdict:?}"
    );
}

#[test]
fn run_of_another_model_is_rejected() {
    let other = Toy::new(obelysk_model::toy::model(6));
    let forger = Forger::from_model(&other.model, &IDS, &IDS);
    let forged = forger.prove_with(0, &|_| &crate::harness::Honest);
    assert!(forged.violations.contains(&"0 embed.acc".to_owned()));
    assert!(matches!(
        verdict(&forged.proof),
        Err(VerifyError::Segment { index: 0, .. })
    ));
    // The registered roots are part of the statement, so replacing a root gives a different model
    // id.
    let mut mixed = toy().registered.clone();
    mixed.roots[1] = other.registered.roots[1];
    let proof = crate::harness::honest_proof();
    let verdict = obelysk_protocol::verifier::parsed::verify::<obelysk_protocol::transcript::Blake2s>(
        &mixed, proof,
    );
    assert!(matches!(
        verdict,
        Err(VerifyError::Statement {
            field: "model id",
            ..
        })
    ));
}
