//! Tests the verifier contract with layer groups. It rejects a group that is missing, moved or
//! opened against another group's data, and accepts honest proofs.

use crate::fixture::{VerifierFixture, read_proof_folder};
use crate::int16::{assert_rejected, calls_to, list_range, single_step, tampered_call};
use crate::joint::{FIRST_ROOT, golden_folder};
use crate::parts::check_divided_segments;
use obelysk_starknet::Felt;
use obelysk_starknet::submit::Submission;
use obelysk_starknet::transaction::Call;
use std::slice::from_ref;

/// Offset of the opening's index in an `open_trees` call.
const OPENING_INDEX: usize = 2;
/// Offset of the descriptor's length in a call that starts with a salt and a statement.
const DESCRIPTOR: usize = 5;
/// Offset of the root of the function tables in a `register_model` call.
const TABLES_ROOT: usize = 14;

/// Returns the offset of the first argument after the salt, statement, seed and transcript.
pub fn after_held(call: &Call) -> usize {
    list_range(call, 1).end + 2
}

fn changed(call: &Call, change: impl FnOnce(&mut Vec<Felt>)) -> Call {
    let mut call = call.clone();
    change(&mut call.data);
    call
}

/// Returns the call that verifies the embedding, which is the first group's only segment.
fn embedding_call(submission: &Submission) -> Call {
    let is_embedding =
        |call: &Call| call.data[list_range(call, after_held(call)).end + 1] == Felt::ZERO;
    let mut calls = calls_to(submission, "joint_segments").into_iter();
    calls.find(is_embedding).expect("a call")
}

async fn check_statements(verifier: &VerifierFixture, submission: &Submission) {
    let register = submission.model.registration(verifier.contract);
    let register = &register.expect("a call").calls[0];
    let tables_as_weights = changed(register, |data| data[FIRST_ROOT + 4] = data[TABLES_ROOT]);
    assert_rejected(verifier, &[tables_as_weights], "descriptor: weights").await;

    // The statement ends with two roots and two boundaries, of one felt each.
    let open = &calls_to(submission, "open")[0];
    let roots = open.data.len() - 4;
    let swapped = changed(open, |data| data.swap(roots, roots + 1));
    for forged in [swapped, tampered_call(open, roots + 1)] {
        assert_rejected(verifier, &[forged], "grinding").await;
    }
    let other_boundary =
        [open, &embedding_call(submission)].map(|call| tampered_call(call, roots + 2));
    assert_rejected(verifier, &other_boundary, "logup layer").await;

    // Moving the layer into the first group gives another key.
    let root = DESCRIPTOR + FIRST_ROOT;
    let moved = changed(open, |data| data[root + 2] = data[root]);
    assert_rejected(verifier, &[moved], "model is not registered").await;
}

/// Opens the second group under descriptors with other roots. The seed covers only the registration's
/// digest, so it stays the same.
async fn check_other_roots(verifier: &VerifierFixture, submission: &Submission) {
    let register = submission.model.registration(verifier.contract);
    let register = &register.expect("a call").calls[0];
    let open = &calls_to(submission, "open")[0];
    let openings = calls_to(submission, "group_opening");
    let check = async |offsets: &[usize], root: Felt, opening: &Call, reason: &str| {
        let mut calls = [register, open, opening].map(Call::clone);
        for (call, descriptor) in calls.iter_mut().zip([0, DESCRIPTOR, DESCRIPTOR]) {
            for offset in offsets {
                call.data[descriptor + offset] = root;
            }
        }
        assert_rejected(verifier, &calls, reason).await;
    };
    let values = open.data[open.data.len() - 3];
    for offsets in [&[FIRST_ROOT + 2, FIRST_ROOT + 4][..], &[TABLES_ROOT]] {
        check(offsets, values, &openings[1], "opening: equal roots").await;
    }
    // Without the layer, the second group has as many segments as the first had.
    let first_as_second = tampered_call(&openings[0], after_held(&openings[0]));
    check(
        &[FIRST_ROOT + 2],
        register.data[FIRST_ROOT],
        &first_as_second,
        "grinding",
    )
    .await;
}

/// Sends the embedding twice in one call, the second time as a patch that replaces its second felt.
async fn check_patches(verifier: &VerifierFixture, submission: &Submission) {
    let call = embedding_call(submission);
    let count = list_range(&call, after_held(&call)).end;
    let program = list_range(&call, count + 3);
    let honest = call.data[program.start + 1];
    let rest = program.len() - 2;
    // The contract notices the repetition only after it has verified both.
    for (felt, copied, reason) in [
        (honest, rest, "segment: twice"),
        (honest + Felt::ONE, rest, "segment: program"),
        (honest, rest + 1, "segment: program"),
    ] {
        let patch = [
            Felt::ZERO,
            Felt::ONE,
            Felt::ONE,
            felt,
            copied.into(),
            Felt::ZERO,
        ];
        let twice = changed(&call, |data| {
            data[count] = Felt::TWO;
            data.extend_from_within(count + 1..count + 3);
            data.push(patch.len().into());
            data.extend(patch);
            data.extend(&call.data[program.end..]);
        });
        assert_rejected(verifier, &[twice], reason).await;
    }
}

async fn start_openings(verifier: &VerifierFixture, submission: &Submission) {
    let openings = calls_to(submission, "group_opening");
    let group = after_held(&openings[0]);
    assert_rejected(
        verifier,
        &[tampered_call(&openings[0], group)],
        "closings: number",
    )
    .await;
    assert_rejected(
        verifier,
        &[tampered_call(&openings[1], group)],
        "join: index",
    )
    .await;
    let summary = list_range(&openings[1], group + 2);
    let false_claim = tampered_call(&openings[1], summary.start + 2);
    assert_rejected(verifier, &[false_claim], "joint sumcheck").await;
    verifier.send("openings", &single_step(&openings)).await;
    assert_rejected(verifier, &openings[1..], "join: twice").await;
}

/// Opens one group after the other, and tries to close the session before each.
async fn open_trees(verifier: &VerifierFixture, submission: &Submission) {
    let close = calls_to(submission, "close");
    // The openings' indices follow those of the three segments.
    for (index, other) in [(3_u8, 4_u8), (4, 3)] {
        assert_rejected(verifier, &close, "close: not opened").await;
        let mut calls = calls_to(submission, "open_trees");
        calls.retain(|call| call.data[OPENING_INDEX] == index.into());
        let moved = changed(&calls[0], |data| data[OPENING_INDEX] = other.into());
        assert_rejected(verifier, &[moved], "opening: state").await;
        let first_leaf = list_range(&calls[0], 4).end + 3;
        assert_rejected(
            verifier,
            &[tampered_call(&calls[0], first_leaf)],
            "merkle root",
        )
        .await;
        let steps: Vec<_> = calls.chunks(1).flat_map(single_step).collect();
        verifier.send(&format!("trees-{index}"), &steps).await;
    }
}

async fn close_with_forgeries(verifier: &VerifierFixture, submission: &Submission) {
    let close = &calls_to(submission, "close")[0];
    let embedding = embedding_call(submission);
    let mut others = calls_to(submission, "joint_segments");
    others.retain(|call| *call != embedding);
    assert_rejected(
        verifier,
        &[embedding.clone(), close.clone()],
        "close: segments",
    )
    .await;
    verifier.send("second group", &single_step(&others)).await;
    assert_rejected(verifier, from_ref(close), "close: segments").await;
    let zeta = list_range(&embedding, after_held(&embedding));
    let at_other_zeta = changed(&embedding, |data| {
        data[zeta.clone()].copy_from_slice(&others[0].data[zeta])
    });
    assert_rejected(verifier, &[at_other_zeta, close.clone()], "close: segments").await;
    verifier
        .send("first group", &single_step(&[embedding]))
        .await;

    let count = after_held(close);
    let swapped = changed(close, |data| data.swap(count + 1, count + 2));
    assert_rejected(verifier, &[swapped], "close: not opened").await;
    let as_one_group = changed(close, |data| {
        data[count] = Felt::ZERO;
        data.truncate(count + 2);
    });
    assert_rejected(verifier, &[as_one_group], "close: number of groups").await;
    assert_rejected(
        verifier,
        &[tampered_call(close, count + 3)],
        "close: digest",
    )
    .await;
    verifier.send("close", &single_step(from_ref(close))).await;
}

/// One test has both features, because declaring the verifier takes much of the time.
#[tokio::test]
#[ignore = "long: whole proofs on chain"]
async fn groups_and_divided_segments_are_verified_by_the_contract() {
    let test = "groups_and_divided_segments_are_verified_by_the_contract";
    let folder = golden_folder("groups");
    let Some(mut verifier) = VerifierFixture::with_proof_folder(test, &folder).await else {
        return;
    };
    let submission = verifier.submission(Felt::ZERO);
    verifier.register(&submission).await;
    check_statements(&verifier, &submission).await;
    check_other_roots(&verifier, &submission).await;
    verifier
        .send("open", &single_step(&calls_to(&submission, "open")))
        .await;
    check_patches(&verifier, &submission).await;
    start_openings(&verifier, &submission).await;
    open_trees(&verifier, &submission).await;
    close_with_forgeries(&verifier, &submission).await;
    let verdict = submission
        .model
        .is_verified(verifier.node.chain(), verifier.contract);
    assert!(verdict.await.expect("answers"));

    (verifier.model, verifier.proof) = read_proof_folder(&golden_folder("encoder"));
    check_divided_segments(&verifier).await;
}
