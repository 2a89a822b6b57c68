//! Tests the pool with real proofs and the real verifier: replays, double spends, and a pending
//! spend that another account copies and submits.

use super::fixture::{CONTRACTS, Fixture, Pool, Script, felts, short_string};
use super::note_owner::{NoteOwner, PAYEE, RELAYER, context};
use super::seeded::{held_amount_slot, known_root_slot, seeded_pool};
use super::tokens::set_behaviour;
use crate::support::{artifact, call};
use obelysk_notes::{Context, Deposit, Digest, Statement, Witness};
use obelysk_spend_prover::prove;
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt};

/// Maximum L2 gas of a complete spend.
const MAX_GAS: u64 = 300_000_000;
/// The verifier's revert reason for a proof of a different statement. The challenges differ, so the
/// proof-of-work nonce does not match.
const WRONG_STATEMENT: &str = "grinding";

fn proved_spend(pool: &Pool, statement: &Statement, witness: &Witness, context: &Context) -> Call {
    pool.call(
        "spend",
        statement.calldata(
            context,
            &prove(statement, witness, &[7; 32]).expect("proves"),
        ),
    )
}

/// Asserts that the call would revert with this reason, which the node may report as text or as a
/// hexadecimal felt.
async fn assert_reverts(fixture: &Fixture, call: &Call, reason: &str) {
    let error = fixture
        .network
        .chain()
        .call(call)
        .await
        .expect_err(reason)
        .to_string();
    assert!(
        error.contains(reason) || error.contains(&format!("{:#x}", short_string(reason))),
        "{reason}: {error}"
    );
}

/// Asserts that a spend is rejected by other pools that know the same root and hold the asset. One
/// of them even has the same domain (the hash of chain id and address that identifies a pool), as
/// if an attacker had searched for a colliding address.
async fn assert_bound_to_pool(
    fixture: &Fixture,
    verifier: Felt,
    pool: &Pool,
    statement: &Statement,
    spend: &Call,
) {
    for domain in [None, Some(pool.domain)] {
        let clone_pool = seeded_pool(
            fixture,
            verifier,
            domain,
            &[known_root_slot(&statement.root), held_amount_slot(2000)],
        )
        .await;
        assert_reverts(
            fixture,
            &Call {
                to: clone_pool.address,
                ..spend.clone()
            },
            WRONG_STATEMENT,
        )
        .await;
    }
}

pub async fn proofs_cannot_be_replayed_or_altered(fixture: &Fixture) {
    let network = &fixture.network;
    let mut script = Script::default();
    let verifier = network.declare(&artifact(CONTRACTS, "spend")).await;
    let pool = fixture.deploy_pool(Felt::ZERO, verifier).await;
    let (mut note_owner, first_note) = NoteOwner::funded(fixture, &pool, &mut script, 1000);
    let earlier_root = note_owner.tree.root();
    let second_note = note_owner.deposit(fixture, &pool, &mut script, 1, first_note.0);
    // Fund a second asset, so that a statement changed to that asset passes the pool's own checks
    // and reaches the verifier.
    fixture.register_asset(pool.address, 2).await;
    let other_asset_deposit = Deposit {
        asset: 2,
        ..fixture.deposit(2, 1000, Digest::ZERO)
    };
    script.expect_deposit(&pool, &other_asset_deposit);
    note_owner
        .tree
        .append([
            other_asset_deposit
                .commitment(&pool.domain)
                .expect("in range"),
            Digest::ZERO,
        ])
        .expect("room");
    fixture.run_script(pool.address, script).await;

    let spend_context = Context {
        last_block: 1 << 40,
        ..context(7)
    };
    let witness = note_owner.witness(1, &[first_note], [600, 100]);
    let statement = note_owner.statement(&witness, false, &spend_context);
    let spend = proved_spend(&pool, &statement, &witness, &spend_context);
    // Change each of the 8 felts of the statement and the 12 of the context in turn. The first is
    // the root, which must stay one that the pool knows.
    for index in 0..20 {
        let mut changed = spend.clone();
        changed.data[index] = if index == 0 {
            earlier_root.felt()
        } else {
            spend.data[index] + Felt::ONE
        };
        assert_reverts(fixture, &changed, WRONG_STATEMENT).await;
    }
    assert_bound_to_pool(fixture, verifier, &pool, &statement, &spend).await;
    let mainnet_statement = Statement {
        context: spend_context.hash(short_string("SN_MAIN"), pool.address),
        ..statement
    };
    assert_reverts(
        fixture,
        &proved_spend(&pool, &mainnet_statement, &witness, &spend_context),
        WRONG_STATEMENT,
    )
    .await;

    network
        .send(0, vec![set_behaviour(pool.token, "refuses")])
        .await
        .expect("lands");
    assert_reverts(fixture, &spend, "pool: token refused").await;
    network
        .send(0, vec![set_behaviour(pool.token, "")])
        .await
        .expect("lands");
    // The spend pays the payee and the relayer that it names, regardless of which account submits
    // it.
    let gas = network
        .send(2, vec![spend.clone()])
        .await
        .expect("lands")
        .l2_gas;
    // The proof follows those 20 felts and its own length.
    println!(
        "spend with a proof of {} felts: {gas} L2 gas",
        spend.data.len() - 21
    );
    assert!(gas <= MAX_GAS);
    let replayed = network.send(1, vec![spend]).await;
    assert!(
        matches!(&replayed, Err(ChainError::WouldRevert { reason, .. }) if reason.contains("pool: note is spent")),
        "{replayed:?}"
    );

    // A valid proof that spends the same note again: under a newer root, as the other input, and
    // together with an unspent note.
    note_owner.tree.append(statement.commitments).expect("room");
    let double_spend = note_owner.witness(1, &[second_note, first_note], [0, 0]);
    let spend = proved_spend(
        &pool,
        &note_owner.statement(&double_spend, true, &spend_context),
        &double_spend,
        &spend_context,
    );
    assert_reverts(fixture, &spend, "pool: note is spent").await;

    // The identical note at the other leaf and the change remain spendable. The spend is valid up
    // to and including its last block.
    let expiring_context = Context {
        last_block: network.chain().block().await.expect("a block") + 1,
        ..spend_context
    };
    // Each of the three deposits took two leaves, so the first output is at leaf 6.
    let remaining_notes_witness =
        note_owner.witness(1, &[second_note, (witness.outputs[0], 6)], [0, 0]);
    let spend = proved_spend(
        &pool,
        &note_owner.statement(&remaining_notes_witness, true, &expiring_context),
        &remaining_notes_witness,
        &expiring_context,
    );
    assert_eq!(
        network
            .send(1, vec![spend.clone()])
            .await
            .expect("lands")
            .block,
        expiring_context.last_block
    );
    network
        .send(0, vec![call(pool.token, "mint", felts![1, 1, 0])])
        .await
        .expect("lands");
    assert_reverts(fixture, &spend, "pool: too late").await;

    // The two spends withdrew 300 and 1,600, each including a fee of 7.
    let mut script = Script::default();
    script.expect_accounting(&pool, 100, 0);
    script.expect_balance(pool.token, PAYEE, 1886);
    script.expect_balance(pool.token, RELAYER, 14);
    fixture.run_script(pool.address, script).await;
}
