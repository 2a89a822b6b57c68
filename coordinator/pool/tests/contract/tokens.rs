//! Tests tokens that return false, report transfers that did not happen, charge a fee or re-enter
//! the pool. The whole call must revert, and must succeed once the token behaves correctly again.

use super::fixture::{Fixture, Pool, Script, encode_call, felts, short_string};
use super::note_owner::{NoteOwner, PAYEE, context};
use crate::support::call;
use obelysk_notes::{Context, Deposit, Digest};
use obelysk_starknet::Felt;
use obelysk_starknet::transaction::Call;

const REFUSED: &str = "pool: token refused";
const WRONG_AMOUNT: &str = "pool: token moved other amount";
/// Token behaviours, each with the pool's expected revert reason for incoming and for outgoing
/// transfers. The pool cannot detect a fee that the token charges to the other party.
pub const BEHAVIOURS: [(&str, Option<&str>, Option<&str>); 6] = [
    ("", None, None),
    ("refuses", Some(REFUSED), Some(REFUSED)),
    ("moves and denies", Some(REFUSED), Some(REFUSED)),
    ("lies", Some(WRONG_AMOUNT), Some(WRONG_AMOUNT)),
    ("charges payee", Some(WRONG_AMOUNT), None),
    ("charges payer", None, Some(WRONG_AMOUNT)),
];

pub fn set_behaviour(token: Felt, behaviour: &str) -> Call {
    // The zeros are the address, selector and data length of a call back, which is unused here.
    call(token, "behave", felts![short_string(behaviour), 0, 0, 0])
}

/// Sets up a pool with a note of 1,000 and a waiting deposit of 500. Returns the pool, that
/// deposit, a withdrawal call and a transfer call.
async fn funded_pool(fixture: &Fixture, script: &mut Script) -> (Pool, Deposit, Call, Call) {
    let pool = fixture.deploy_unscreened_pool().await;
    let waiting_deposit = fixture.deposit(1, 500, Digest::ZERO);
    let (mut note_owner, note) = NoteOwner::funded(fixture, &pool, script, 1000);
    script.expect_ok(
        fixture.actors[0],
        pool.call("set_screener", felts![fixture.actors[1]]),
    );
    script.expect_deposit(&pool, &waiting_deposit);
    let withdrawal = pool.spend(
        &note_owner.spend(&[note], [900, 0], &context(0)),
        &context(0),
    );
    let no_payout = Context {
        payee: Felt::ZERO,
        ..context(0)
    };
    (
        pool,
        waiting_deposit,
        withdrawal,
        pool.spend(&note_owner.spend(&[], [0, 0], &no_payout), &no_payout),
    )
}

pub async fn misbehaving_tokens_move_no_funds(fixture: &Fixture) {
    let [_, _, payer, refund] = fixture.actors;
    let mut script = Script::default();
    let (pool, waiting_deposit, withdrawal, transfer) = funded_pool(fixture, &mut script).await;
    for (behaviour, incoming_error, outgoing_error) in BEHAVIOURS {
        script.expect_ok(payer, set_behaviour(pool.token, behaviour));
        if let Some(reason) = incoming_error {
            script.expect_revert(payer, pool.deposit(&waiting_deposit), reason);
        }
        if let Some(reason) = outgoing_error {
            script.expect_revert(payer, withdrawal.clone(), reason);
            script.expect_revert(refund, pool.reclaim(&waiting_deposit), reason);
        }
        script.expect_accounting(&pool, 1000, 500);
    }
    script.expect_ok(payer, set_behaviour(pool.token, "refuses"));
    script.expect_ok(payer, transfer);
    script.expect_ok(payer, set_behaviour(pool.token, ""));
    script.expect_ok(payer, withdrawal);
    script.expect_ok(refund, pool.reclaim(&waiting_deposit));
    script.expect_accounting(&pool, 900, 0);
    script.expect_balance(pool.token, PAYEE, 100);
    fixture.run_script(pool.address, script).await;
}

pub async fn reentrant_calls_are_rejected(fixture: &Fixture) {
    let [_, screener, payer, refund] = fixture.actors;
    let mut script = Script::default();
    let (pool, waiting_deposit, withdrawal, transfer) = funded_pool(fixture, &mut script).await;
    let deposit = (payer, pool.deposit(&waiting_deposit));
    let reclaim = (refund, pool.reclaim(&waiting_deposit));
    let reenter_with = |(caller, inner_call): &(Felt, Call)| {
        call(
            pool.token,
            "behave",
            [
                vec![short_string("calls back")],
                encode_call(&call(*caller, "forward", encode_call(inner_call))),
            ]
            .concat(),
        )
    };
    for inner_call in [
        deposit.clone(),
        (screener, pool.admit(&[waiting_deposit])),
        reclaim.clone(),
        (payer, transfer),
    ] {
        script.expect_ok(payer, reenter_with(&inner_call));
        for (caller, outer_call) in [
            deposit.clone(),
            reclaim.clone(),
            (payer, withdrawal.clone()),
        ] {
            script.expect_revert(caller, outer_call, "pool: entered again");
        }
    }
    script.expect_accounting(&pool, 1000, 500);
    script.expect_ok(payer, reenter_with(&(payer, pool.call("root", vec![]))));
    script.expect_ok(payer, withdrawal);
    script.expect_accounting(&pool, 900, 500);
    fixture.run_script(pool.address, script).await;
}
