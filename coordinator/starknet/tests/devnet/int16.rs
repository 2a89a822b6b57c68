//! Tests the verifier contract with an int16 decoder: calls with altered lists, points, programs or
//! proof data are rejected, and the honest session is accepted.
//!
//! A program is a segment's circuit in the form that the contract runs. It refers to long lists of
//! values by their hash, and separate `evaluate` calls evaluate those lists at the proof's points.

use crate::fixture::VerifierFixture;
use crate::verdicts::assert_verdicts_agree;
use obelysk_starknet::session::{Step, estimate};
use obelysk_starknet::submit::Submission;
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt};
use std::ops::Range;
use std::path::Path;

/// Number of felts that one run tampers with. To test more, run `verdicts` on the same proof
/// folder.
const TAMPERED_FELTS: usize = 8;

pub fn calls_to(submission: &Submission, entry: &str) -> Vec<Call> {
    let selector = Call::new(Felt::ZERO, entry, Vec::new())
        .expect("ASCII")
        .selector;
    submission
        .steps
        .iter()
        .flat_map(|s| &s.calls)
        .filter(|call| call.selector == selector)
        .cloned()
        .collect()
}

pub fn single_step(calls: &[Call]) -> [Step; 1] {
    [Step::new("calls", calls.to_vec())]
}

/// Returns the calldata range of a list whose length prefix is at `index`.
pub fn list_range(call: &Call, index: usize) -> Range<usize> {
    index + 1
        ..index
            + 1
            + usize::try_from(u64::try_from(call.data[index]).expect("a length")).expect("a length")
}

/// Returns the calldata range of the program in a `segment` call. It follows the statement, seed,
/// transcript, index and previous digest.
fn program_range(call: &Call) -> Range<usize> {
    list_range(call, list_range(call, 1).end + 4)
}

pub fn tampered_call(call: &Call, index: usize) -> Call {
    let mut call = call.clone();
    call.data[index] += Felt::ONE;
    call
}

pub async fn assert_rejected(verifier: &VerifierFixture, calls: &[Call], expected_reason: &str) {
    let result = estimate(
        verifier.node.chain(),
        &verifier.account,
        &single_step(calls),
    )
    .await;
    assert!(
        matches!(&result, Err(ChainError::WouldRevert { reason, .. }) if reason.contains(expected_reason)),
        "{expected_reason}: {result:?}"
    );
}

/// Checks that the first layer is rejected when its first list has not been evaluated, has been
/// replaced by another list, or has been evaluated at other points.
async fn check_lists_must_match_the_program(
    verifier: &VerifierFixture,
    layer: &Call,
    lists: &[Call],
) {
    verifier.send("others", &single_step(&lists[1..])).await;
    let first_list = &lists[0];
    // An `evaluate` call holds the list's values, the number of variables (at `values.end`) and the
    // length-prefixed points.
    let values = list_range(&lists[0], 0);
    let tampered_calls = [
        tampered_call(first_list, values.start),
        tampered_call(first_list, values.end + 2),
    ];
    verifier.send("wrong", &single_step(&tampered_calls)).await;
    assert_rejected(verifier, std::slice::from_ref(layer), "list: not evaluated").await;
    let mut too_few_rows = first_list.clone();
    too_few_rows.data[values.end] = Felt::TWO;
    assert_rejected(verifier, &[too_few_rows], "more values than rows").await;
    let mut no_variables = first_list.clone();
    no_variables.data[values.end] = Felt::ZERO;
    assert_rejected(verifier, &[no_variables], "list: variables").await;
    verifier.send("first", &single_step(&lists[..1])).await;
}

#[tokio::test]
#[ignore = "long: submits proofs of an earlier format to a local node"]
async fn an_int16_decoder_is_verified_by_the_contract() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/chain/int16");
    let Some(verifier) =
        VerifierFixture::with_proof_folder("an_int16_decoder_is_verified_by_the_contract", &files)
            .await
    else {
        return;
    };
    let cheating_submission = verifier.submission(Felt::ONE);
    let honest_submission = verifier.submission(Felt::ZERO);
    cheating_submission
        .model
        .preflight(verifier.node.chain(), verifier.contract)
        .await
        .expect("the current class supports the model");
    let register = &honest_submission
        .model
        .registration(verifier.contract)
        .expect("a call")
        .calls[0];
    // The first felt of the model's description names its encoding. Encoding 1 does not support
    // 16-bit weights.
    let mut first_encoding = register.clone();
    first_encoding.data[1] = Felt::from_bytes_be_slice(b"obelysk descriptor 1.2.2");
    assert_rejected(&verifier, &[first_encoding], "descriptor: kind").await;
    verifier.register(&honest_submission).await;

    verifier
        .send(
            "open",
            &single_step(&calls_to(&cheating_submission, "open")),
        )
        .await;
    let segments = calls_to(&cheating_submission, "segment");
    let embed = &segments[0];
    let layer = &segments[1];
    let next_layer = &segments[2];
    check_lists_must_match_the_program(
        &verifier,
        layer,
        &calls_to(&cheating_submission, "evaluate"),
    )
    .await;
    let layer_program = program_range(layer);
    let next_program = program_range(next_layer);
    // The last felt of a layer's program is the hash of a list.
    assert_rejected(
        &verifier,
        &[tampered_call(layer, layer_program.end - 1)],
        "segment: program",
    )
    .await;
    // This felt is the segment's index.
    assert_rejected(
        &verifier,
        &[tampered_call(layer, layer_program.start - 3)],
        "segment: program",
    )
    .await;
    let swapped = Call {
        data: [
            &layer.data[..layer_program.end],
            &next_layer.data[next_program.end..],
        ]
        .concat(),
        ..layer.clone()
    };
    assert_rejected(&verifier, &[swapped], "").await;
    assert_rejected(
        &verifier,
        &calls_to(&honest_submission, "segment")[..1],
        "session: not open",
    )
    .await;
    verifier.send("embed", &single_step(&segments[..1])).await;
    assert_rejected(&verifier, std::slice::from_ref(embed), "segment: twice").await;
    assert_rejected(
        &verifier,
        &calls_to(&cheating_submission, "join"),
        "join: segment",
    )
    .await;
    assert_rejected(
        &verifier,
        &calls_to(&cheating_submission, "close"),
        "close: not opened",
    )
    .await;
    assert!(
        !honest_submission
            .model
            .is_verified(verifier.node.chain(), verifier.contract)
            .await
            .expect("answers")
    );

    // Lists that another session has already evaluated do not interfere with this session.
    assert_verdicts_agree(&verifier, &honest_submission, TAMPERED_FELTS).await;
}

/// Uses a format 3 registration, whose circuits allow only one witness per input.
#[tokio::test]
#[ignore = "long: submits proofs of an earlier format to a local node"]
async fn one_witness_circuits_are_verified_by_the_contract() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/chain/one-witness");
    let Some(verifier) = VerifierFixture::with_proof_folder(
        "one_witness_circuits_are_verified_by_the_contract",
        &files,
    )
    .await
    else {
        return;
    };
    let honest_submission = verifier.submission(Felt::ZERO);
    verifier.register(&honest_submission).await;
    assert_verdicts_agree(&verifier, &honest_submission, 2).await;
}

#[tokio::test]
#[ignore = "long: submits proofs of an earlier format to a local node"]
async fn layer_features_are_verified_by_the_contract() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/chain/features");
    let name = "layer_features_are_verified_by_the_contract";
    let Some(verifier) = VerifierFixture::with_proof_folder(name, &files).await else {
        return;
    };
    let submission = verifier.submission(Felt::ZERO);
    verifier.register(&submission).await;
    assert_verdicts_agree(&verifier, &submission, TAMPERED_FELTS).await;
}
