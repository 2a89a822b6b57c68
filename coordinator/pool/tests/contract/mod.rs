//! Tests the shielded pool's contract on a local Starknet node. All modules except `proofs` use a
//! stub verifier, which accepts a statement as its own proof, so they test what the pool does
//! before and after verification.

mod classes;
mod deposits;
mod fixture;
mod gas;
mod model;
mod note_owner;
mod proofs;
mod random;
mod seeded;
mod spends;
mod tokens;
mod vectors;

use fixture::Fixture;

#[tokio::test]
#[ignore = "slow"]
async fn the_pool_keeps_its_rules() {
    let Some(fixture) = Fixture::new("the_pool_keeps_its_rules").await else {
        return;
    };
    vectors::cairo_matches_the_test_vectors(&fixture).await;
    deposits::deployment_requires_an_owner_and_a_verifier(&fixture).await;
    deposits::only_the_owner_changes_settings(&fixture).await;
    deposits::deposits_respect_the_limits(&fixture).await;
    deposits::deposits_are_admitted_or_reclaimed_once(&fixture).await;
    spends::spends_are_checked_before_verification(&fixture).await;
    spends::spends_survive_new_settings_and_roots(&fixture).await;
    spends::the_verifier_cannot_change_pool_state(&fixture).await;
    tokens::misbehaving_tokens_move_no_funds(&fixture).await;
    tokens::reentrant_calls_are_rejected(&fixture).await;
    seeded::counterfeit_pools_are_detected_by_address(&fixture).await;
    seeded::trees_grow_at_any_size(&fixture).await;
    seeded::a_full_tree_still_allows_withdrawals(&fixture).await;
    gas::gas_stays_within_limits(&fixture).await;
    proofs::proofs_cannot_be_replayed_or_altered(&fixture).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn random_calls_conserve_money() {
    let Some(fixture) = Fixture::new("random_calls_conserve_money").await else {
        return;
    };
    random::calls_agree_with_the_model(&fixture).await;
}
