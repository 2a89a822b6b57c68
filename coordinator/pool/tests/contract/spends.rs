//! Tests the checks that the pool itself applies to a spend. The stub verifier accepts any
//! statement, so each check here would also stop a forged proof.

use super::fixture::{Fixture, MAX_AMOUNT, Script, event, felts};
use super::note_owner::{NoteOwner, PAYEE, RELAYER, context, invalid_encodings};
use obelysk_notes::{Context, Digest, Statement};
use obelysk_starknet::Felt;

pub async fn spends_are_checked_before_verification(fixture: &Fixture) {
    let [owner, screener, anybody, _] = fixture.actors;
    let pool = fixture.deploy_unscreened_pool().await;
    let mut script = Script::default();
    let (mut note_owner, note) = NoteOwner::funded(fixture, &pool, &mut script, 1000);
    script.expect_ok(owner, pool.call("set_screener", felts![screener]));
    script.expect_deposit(&pool, &fixture.deposit(1, 500, Digest::ZERO));
    let spend_context = context(7);
    let valid_statement = note_owner.spend(&[note], [600, 100], &spend_context);
    // A nullifier marks a note as spent, and the second input is a dummy. In the statement,
    // `leaving` is the amount that leaves the pool, including the fee.
    let [real_nullifier, dummy_nullifier] = valid_statement.nullifiers;
    for (invalid_statement, reason) in [
        (
            Statement {
                root: real_nullifier,
                ..valid_statement
            },
            "pool: unknown root",
        ),
        (
            Statement {
                root: Digest::ZERO,
                ..valid_statement
            },
            "pool: unknown root",
        ),
        (
            Statement {
                nullifiers: [real_nullifier; 2],
                ..valid_statement
            },
            "pool: one note twice",
        ),
        (
            Statement {
                asset: 2,
                ..valid_statement
            },
            "pool: unknown asset",
        ),
        (
            Statement {
                leaving: 6,
                ..valid_statement
            },
            "pool: fee above what leaves",
        ),
        (
            Statement {
                leaving: 1001,
                ..valid_statement
            },
            "pool: more than is held",
        ),
        (
            Statement {
                leaving: MAX_AMOUNT + 1,
                ..valid_statement
            },
            "pool: amount too large",
        ),
    ] {
        script.expect_revert(
            anybody,
            pool.spend(&invalid_statement, &spend_context),
            reason,
        );
    }
    for invalid_account in [Felt::ZERO, pool.address] {
        script.expect_revert(
            anybody,
            pool.spend(
                &valid_statement,
                &Context {
                    payee: invalid_account,
                    ..spend_context
                },
            ),
            "pool: nobody to pay",
        );
        script.expect_revert(
            anybody,
            pool.spend(
                &valid_statement,
                &Context {
                    relayer: invalid_account,
                    ..spend_context
                },
            ),
            "pool: nobody to pay",
        );
    }
    let spend_with_felt = |index: usize, felt: Felt| {
        let mut call = pool.spend(&valid_statement, &spend_context);
        // Apply the same change to the stub proof. It is a copy of the statement that follows 20
        // felts of arguments, its own length and one felt that identifies the pool.
        call.data[index] = felt;
        call.data[22 + index] = felt;
        call
    };
    for (index, digest) in [
        valid_statement.root,
        real_nullifier,
        dummy_nullifier,
        valid_statement.commitments[0],
        valid_statement.commitments[1],
    ]
    .into_iter()
    .enumerate()
    {
        invalid_encodings(digest)
            .into_iter()
            .for_each(|invalid_encoding| {
                script.expect_revert(
                    anybody,
                    spend_with_felt(index, invalid_encoding),
                    "pool: not a digest",
                )
            });
    }
    // Felt 7 is the flag `last`, which tells the pool to append neither output.
    script.expect_revert(
        anybody,
        spend_with_felt(7, Felt::TWO),
        "pool: last is 0 or 1",
    );
    script.expect_revert(
        anybody,
        pool.call(
            "spent",
            vec![real_nullifier.felt() + Felt::TWO.pow(248_u32)],
        ),
        "pool: not a digest",
    );

    // None of the rejected calls changed any state.
    script.expect_view(
        pool.call("spent", vec![real_nullifier.felt()]),
        felts![false],
    );
    script.expect_ok(anybody, pool.spend(&valid_statement, &spend_context));
    script.expect_view(
        pool.call("spent", vec![real_nullifier.felt()]),
        felts![true],
    );
    let fresh_nullifier = note_owner.rng.digest();
    for nullifiers in [
        [real_nullifier, dummy_nullifier],
        [real_nullifier, fresh_nullifier],
        [fresh_nullifier, real_nullifier],
        [fresh_nullifier, dummy_nullifier],
    ] {
        script.expect_revert(
            anybody,
            pool.spend(
                &Statement {
                    nullifiers,
                    ..valid_statement
                },
                &spend_context,
            ),
            "pool: note is spent",
        );
    }
    script.expect_accounting(&pool, 700, 500);
    script.expect_balance(pool.token, PAYEE, 293);
    script.expect_balance(pool.token, RELAYER, 7);
    note_owner
        .tree
        .append(valid_statement.commitments)
        .expect("room");
    // The event holds the statement without its first and last felt, the context and the previous
    // tree size.
    let spent_event = event(
        "Spent",
        &[
            &valid_statement.felts()[1..9],
            &spend_context.felts(),
            &felts![2],
        ]
        .concat(),
    );
    assert!(fixture.run_script(pool.address, script).await.ends_with(&[
        spent_event,
        event("Grown", &felts![4, note_owner.tree.root().felt()])
    ]));
}

pub async fn spends_survive_new_settings_and_roots(fixture: &Fixture) {
    let [owner, _, anybody, _] = fixture.actors;
    let pool = fixture.deploy_unscreened_pool().await;
    let mut script = Script::default();
    let (mut note_owner, first_note) = NoteOwner::funded(fixture, &pool, &mut script, 1000);
    let no_payout = Context {
        payee: Felt::ZERO,
        relayer: Felt::ZERO,
        ..context(0)
    };
    let early_spend = note_owner.spend(&[first_note], [999, 1], &no_payout);
    // An identical note at a different leaf is a separate note.
    let second_note = note_owner.deposit(fixture, &pool, &mut script, 1, first_note.0);
    for (name, data) in [
        ("pause_deposits", felts![1]),
        ("set_cap", felts![1, 0]),
        ("set_screener", felts![owner]),
        ("set_relayer", felts![owner]),
    ] {
        script.expect_ok(owner, pool.call(name, data));
    }
    script.expect_ok(anybody, pool.spend(&early_spend, &no_payout));
    fixture.run_script(pool.address, script).await;

    let mut script = Script::default();
    let block = fixture.network.chain().block().await.expect("a block") + 1;
    let witness = note_owner.witness(1, &[second_note], [0, 0]);
    let expiring_context = Context {
        last_block: block,
        ..context(0)
    };
    let full_withdrawal = note_owner.statement(&witness, true, &expiring_context);
    script.expect_revert(
        anybody,
        pool.spend(
            &full_withdrawal,
            &Context {
                last_block: block - 1,
                ..expiring_context
            },
        ),
        "pool: too late",
    );
    script.expect_ok(anybody, pool.spend(&full_withdrawal, &expiring_context));
    script.expect_view(pool.call("size", vec![]), felts![6]);
    script.expect_balance(pool.token, PAYEE, 1000);
    assert_eq!(
        fixture.run_script(pool.address, script).await,
        [event(
            "Spent",
            &[
                &full_withdrawal.felts()[1..9],
                &expiring_context.felts(),
                &felts![6]
            ]
            .concat()
        )]
    );
}

pub async fn the_verifier_cannot_change_pool_state(fixture: &Fixture) {
    let [owner, _, anybody, _] = fixture.actors;
    let spend_context = context(0);
    let pool = fixture.deploy_pool(Felt::ZERO, fixture.actor_class).await;
    let mut script = Script::default();
    let (mut note_owner, note) = NoteOwner::funded(fixture, &pool, &mut script, 1000);
    script.expect_revert(
        anybody,
        pool.spend(
            &note_owner.spend(&[note], [0, 0], &spend_context),
            &spend_context,
        ),
        "pool: verifier answered",
    );
    fixture.run_script(pool.address, script).await;

    let pool = fixture.deploy_unscreened_pool().await;
    let mut script = Script::default();
    let (mut note_owner, note) = NoteOwner::funded(fixture, &pool, &mut script, 1000);
    let statement = note_owner.spend(&[note], [0, 0], &spend_context);
    script.expect_revert(
        anybody,
        pool.call("spend", statement.calldata(&spend_context, &[])),
        "stand-in: other statement",
    );
    // Given this "proof", the stub writes it to the storage slot that holds the pool's owner. The
    // write affects only the stub's own storage.
    script.expect_ok(
        anybody,
        pool.call("spend", statement.calldata(&spend_context, &[anybody])),
    );
    script.expect_revert(
        anybody,
        pool.call("pause_deposits", felts![1]),
        "pool: not the owner",
    );
    script.expect_ok(owner, pool.call("pause_deposits", felts![1]));
    fixture.run_script(pool.address, script).await;
}
