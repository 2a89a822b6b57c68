//! Measures the gas of complete pool transactions, sent by an account and using the node's real
//! STRK contract. The verifier is the stub.

use super::fixture::{Fixture, MAX_AMOUNT, MIN_DEPOSIT, Pool, felts};
use super::note_owner::{NoteOwner, context};
use crate::support::{STRK, call};
use obelysk_notes::{Deposit, Digest};
use obelysk_spend::MAX_FELTS;
use obelysk_starknet::Felt;

/// Maximum L2 gas of a spend, excluding the verifier.
const MAX_SPEND_GAS: u64 = 45_000_000;

pub async fn gas_stays_within_limits(fixture: &Fixture) {
    let network = &fixture.network;
    let account = fixture.network.accounts[0].address();
    // The constructor takes the owner, screener, relayer, verifier class and salt.
    let address = network
        .deploy(
            fixture.pool_class,
            felts![account, 0, 0, fixture.stub_verifier, 0],
        )
        .await;
    let pool = Pool::new(network, address, STRK);
    let send = async |calls| network.send(0, calls).await.expect("lands").l2_gas;
    let measure = async |label: &str, call| {
        let gas = send(vec![call]).await;
        println!("{label}: {gas} L2 gas");
        gas
    };
    send(vec![
        pool.call("register_asset", felts![STRK, MAX_AMOUNT, MIN_DEPOSIT]),
        call(STRK, "approve", felts![address, MAX_AMOUNT, 0]),
    ])
    .await;
    let mut note_owner = NoteOwner::new(&pool, 6);
    let note = note_owner.note(1, 1000);
    let deposit = |id| Deposit {
        id,
        payer: account,
        refund: account,
        asset: 1,
        amount: note.value,
        inner: note.inner(),
    };
    measure("deposit, admitted at once", pool.deposit(&deposit(0))).await;
    note_owner
        .tree
        .append([
            note.commitment(&pool.domain).expect("in range"),
            Digest::ZERO,
        ])
        .expect("room");

    let spend_context = context(7);
    let statement = note_owner.spend(&[(note, 0)], [500, 100], &spend_context);
    let mut proof = statement.felts().to_vec();
    proof.resize(MAX_FELTS, Felt::MAX);
    let spend_gas = measure(
        "spend with the longest proof, excluding the verifier",
        pool.call("spend", statement.calldata(&spend_context, &proof)),
    )
    .await;
    assert!(spend_gas <= MAX_SPEND_GAS);

    send(vec![pool.call("set_screener", felts![account])]).await;
    measure(
        "deposit that waits for the screener",
        pool.deposit(&deposit(1)),
    )
    .await;
    measure("reclaim", pool.reclaim(&deposit(1))).await;
    let waiting_deposits: Vec<_> = (2..66).map(deposit).collect();
    send(
        waiting_deposits
            .iter()
            .map(|deposit| pool.deposit(deposit))
            .collect(),
    )
    .await;
    measure("admit of 64", pool.admit(&waiting_deposits)).await;
    // The first deposit and the spend each added two leaves, and the admitted batch added 64.
    assert_eq!(
        network
            .view(address, "size", vec![])
            .await
            .expect("answers"),
        felts![68]
    );
}
