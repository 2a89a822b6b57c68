//! Tests the verifier contract with a Merkle tree whose opening is split across several
//! `open_trees` calls. A call that skips queried positions, repeats them or supplies those of
//! another tree is rejected.

use crate::fixture::VerifierFixture;
use crate::verdicts::decode_open_trees;
use obelysk_starknet::session::{Step, estimate};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt};

fn single_step(call: &Call) -> [Step; 1] {
    [Step::new("a call", vec![call.clone()])]
}

/// Returns the call with its trailing arguments replaced: the number of trees, the number of
/// positions of a partly opened tree, and the data.
fn with_opening(call: &Call, trees: usize, positions: usize, data: &[Felt]) -> Call {
    let prefix_len = call.data.len() - decode_open_trees(call).expect("opens trees").2.len() - 3;
    let numbers = [trees, positions, data.len()].map(|n| Felt::from(n as u64));
    Call {
        data: [&call.data[..prefix_len], &numbers, data].concat(),
        ..call.clone()
    }
}

#[tokio::test]
#[ignore = "long: whole proofs on chain"]
async fn every_position_of_a_tree_is_opened_once() {
    let Some(verifier) = VerifierFixture::new("every_position_of_a_tree_is_opened_once").await
    else {
        return;
    };
    let submission = verifier.submission(Felt::ZERO);
    verifier.register(&submission).await;
    let calls: Vec<Call> = submission
        .steps
        .iter()
        .flat_map(|s| s.calls.clone())
        .collect();
    // Find the first call that opens only part of a tree, at two or more positions. A decoded call
    // is `(trees opened completely, positions opened in one further tree, data)`.
    let split_index = calls
        .iter()
        .position(|c| decode_open_trees(c).is_some_and(|s| s.1 > 1))
        .expect("a tree in several calls");
    let partial_call = &calls[split_index];
    let next_call = &calls[split_index + 1];
    let assert_rejected = async |call: &Call, case: &str| {
        let result = estimate(verifier.node.chain(), &verifier.account, &single_step(call)).await;
        assert!(
            matches!(result, Err(ChainError::WouldRevert { .. })),
            "{case}: {result:?}"
        );
    };
    for (i, call) in calls[..split_index].iter().enumerate() {
        verifier
            .send(&format!("before-{i}"), &single_step(call))
            .await;
    }
    let (trees, positions, data) = decode_open_trees(partial_call).expect("opens trees");
    let (next_trees, next_positions, next_data) =
        decode_open_trees(next_call).expect("opens trees");
    assert_rejected(
        &with_opening(partial_call, trees, positions - 1, data),
        "fewer positions than felts",
    )
    .await;
    assert_rejected(
        &with_opening(partial_call, trees, positions + 1, data),
        "more positions than felts",
    )
    .await;
    assert_rejected(
        &with_opening(partial_call, trees + 1, 0, data),
        "a partial opening presented as the whole tree",
    )
    .await;
    assert_rejected(
        &with_opening(partial_call, next_trees, next_positions, next_data),
        "positions left out",
    )
    .await;
    assert_rejected(next_call, "a state that has not been reached yet").await;

    verifier.send("run", &single_step(partial_call)).await;
    assert_rejected(partial_call, "a repeated range of positions").await;
    assert_rejected(
        &with_opening(next_call, trees, positions, data),
        "the same positions instead of the following ones",
    )
    .await;
    assert_rejected(
        &with_opening(next_call, next_trees.max(2) - 1, next_positions, next_data),
        "a tree that is not finished",
    )
    .await;
    let last_opening = calls
        .iter()
        .rev()
        .find(|c| decode_open_trees(c).is_some())
        .and_then(decode_open_trees)
        .expect("opens trees");
    assert_rejected(
        &with_opening(next_call, last_opening.0, last_opening.1, last_opening.2),
        "another tree's positions",
    )
    .await;
    let mut foreign_call = next_call.clone();
    foreign_call.data[0] += Felt::ONE;
    assert_rejected(&foreign_call, "the state of another session").await;
    assert_rejected(
        calls.last().expect("closes"),
        "a verdict before the last position",
    )
    .await;

    for (i, call) in calls[split_index + 1..].iter().enumerate() {
        verifier
            .send(&format!("after-{i}"), &single_step(call))
            .await;
    }
    assert!(
        submission
            .model
            .is_verified(verifier.node.chain(), verifier.contract)
            .await
            .expect("answers"),
        "the honest session verifies"
    );
}
