//! Tests successful sessions (sequences of Starknet transactions, called steps): steps run in order
//! and exactly once, and the receipt uses the event of the session's own last transaction.
//!
//! The test session calls `open`, then `step` three times, then `close`. A journal is the file that
//! records a session's progress, so that it can resume.

use crate::fixture::{Fixture, STEP_COUNT, artifact, deployment, test_options};
use obelysk_starknet::chain::Finality;
use obelysk_starknet::receipt::{Assurance, Receipt};
use obelysk_starknet::session::{Session, Step, estimate, run_rest};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt, declare, deploy};

#[tokio::test]
async fn transactions_run_in_order_and_exactly_once() {
    let Some(fixture) = Fixture::new("transactions_run_in_order_and_exactly_once", &[]).await
    else {
        return;
    };
    let chain = fixture.chain();
    let steps = fixture.steps();
    let nonce_before = fixture.nonce().await;
    let estimates = estimate(chain, &fixture.account, &steps)
        .await
        .expect("estimates");
    assert_eq!(
        fixture.nonce().await,
        nonce_before,
        "an estimate sends nothing"
    );
    assert_eq!(
        estimates.iter().map(|e| e.felts).collect::<Vec<_>>(),
        [5, 8, 8, 8, 4]
    );
    let worst_case_fee: u128 = estimates.iter().map(|e| e.worst).sum();

    let options = obelysk_starknet::session::Options {
        max_fee: Some(worst_case_fee),
        ..test_options()
    };
    let mut session =
        Session::open(chain, &fixture.account, &steps, options, &fixture.journal()).expect("opens");
    let landed = session.run().await.expect("runs");
    assert_eq!(landed.len() as u64, STEP_COUNT);
    assert!(
        landed.windows(2).all(|pair| pair[0].block < pair[1].block),
        "in order"
    );
    for (actual, estimate) in landed.iter().zip(&estimates) {
        assert!(actual.finality >= Finality::AcceptedOnL2 && actual.reverted.is_none());
        assert!(actual.fee > 0 && actual.fee <= estimate.worst);
        // The simulation matches the execution, except that it cannot predict which storage slots
        // will be warm.
        assert!(
            actual.l2_gas.abs_diff(estimate.l2_gas) * 100 < actual.l2_gas * 5,
            "{} and {}",
            actual.l2_gas,
            estimate.l2_gas
        );
        println!(
            "{}: {} felts, {} L2 gas",
            estimate.label, estimate.felts, actual.l2_gas
        );
    }
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT)
    );

    let abi = fixture.abi().await;
    let labels: Vec<&str> = steps.iter().map(|s| s.label.as_str()).collect();
    let account = fixture.account.address();
    let receipt = Receipt::new(
        chain,
        account,
        fixture.contract,
        &labels,
        &landed,
        session.paid(),
        Some((&abi, "Closed")),
    )
    .expect("event");
    let event = receipt.event.as_ref().expect("event");
    assert_eq!(receipt.assurance, Assurance::Verified);
    assert_eq!(event.field("owner"), Some([account].as_slice()));
    assert_eq!(
        event.field("label"),
        Some(deployment().arguments.as_slice())
    );
    // The steps send `[0, 1]`, `[10, 1]` and `[20, 1]`, which sum to 33. `parts` holds the number
    // of `step` calls and the number of calls before `close`. `wide` is the sum as a `u256`, which
    // takes two felts.
    assert_eq!(event.field("sum"), Some([Felt::from(33)].as_slice()));
    assert_eq!(
        event.field("parts"),
        Some([Felt::THREE, Felt::from(4)].as_slice())
    );
    assert_eq!(
        event.field("wide"),
        Some([Felt::from(33), Felt::ZERO].as_slice())
    );
    let path = fixture.folder.path().join("receipt.json");
    receipt.write(&path).expect("writes");
    let stored_receipt: Receipt =
        serde_json::from_slice(&std::fs::read(&path).expect("reads")).expect("a receipt");
    assert_eq!(stored_receipt, receipt);
    // The event counts only if it is in the last transaction and comes from the expected contract.
    let without_last_step = Receipt::new(
        chain,
        account,
        fixture.contract,
        &labels,
        &landed[..4],
        0,
        Some((&abi, "Closed")),
    );
    assert!(matches!(without_last_step, Err(ChainError::NoEvent { .. })));
    let from_other_contract = Receipt::new(
        chain,
        account,
        account,
        &labels,
        &landed,
        0,
        Some((&abi, "Closed")),
    );
    assert!(matches!(
        from_other_contract,
        Err(ChainError::NoEvent { .. })
    ));

    drop(session);
    let rerun_result = Session::open(chain, &fixture.account, &steps, options, &fixture.journal())
        .expect("opens")
        .run()
        .await;
    assert_eq!(rerun_result.expect("is done"), landed);
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT),
        "nothing is sent twice"
    );
}

/// The same account has already executed two of the four steps from another machine, whose journal
/// is not available.
#[tokio::test]
async fn a_session_started_under_another_journal_is_resumed() {
    let Some(fixture) =
        Fixture::new("a_session_started_under_another_journal_is_resumed", &[]).await
    else {
        return;
    };
    let chain = fixture.chain();
    let account = &fixture.account;
    let steps = fixture.steps();
    let other_journal = fixture.folder.path().join("elsewhere.journal");
    Session::open(chain, account, &steps[..3], test_options(), &other_journal)
        .expect("opens")
        .run()
        .await
        .expect("runs");
    let nonce_before = fixture.nonce().await;
    let remaining_steps = &steps[1..];
    for _ in 0..2 {
        let (skipped, landed, paid) = run_rest(
            chain,
            account,
            remaining_steps,
            test_options(),
            &fixture.journal(),
        )
        .await
        .expect("resumes");
        assert_eq!(
            (skipped, landed.len(), fixture.nonce().await),
            (2, 2, nonce_before + 2),
            "only the remaining steps are sent, and only once"
        );
        assert_eq!(paid, landed.iter().map(|l| l.fee).sum::<u128>());
    }
    assert_eq!(fixture.executed_calls().await, STEP_COUNT);
    // If no suffix of the steps can be executed, the original error is returned.
    let error = run_rest(
        chain,
        account,
        &steps[2..4],
        test_options(),
        &fixture.folder.path().join("other"),
    )
    .await
    .expect_err("done");
    assert!(
        matches!(&error, ChainError::WouldRevert { reason, .. } if reason.contains("out of order")),
        "{error}"
    );
}

#[tokio::test]
async fn declaring_and_deploying_twice_does_nothing() {
    let Some(fixture) = Fixture::new("declaring_and_deploying_twice_does_nothing", &[]).await
    else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    assert_eq!(
        declare::run(
            fixture.chain(),
            &fixture.account,
            &artifact(),
            &test_options()
        )
        .await
        .expect("is declared"),
        None
    );
    assert!(
        declare::estimate(fixture.chain(), &fixture.account, &artifact())
            .await
            .expect("is declared")
            .is_none()
    );
    let journal = fixture.journal();
    assert_eq!(
        deploy::run(
            fixture.chain(),
            &fixture.account,
            &deployment(),
            test_options(),
            &journal
        )
        .await
        .expect("is there"),
        None
    );
    assert_eq!(fixture.nonce().await, nonce_before);
    // Another account finds the same contract at the same address.
    let other_account = fixture.node.account(1).await.expect("an account");
    assert_eq!(
        deploy::run(
            fixture.chain(),
            &other_account,
            &deployment(),
            test_options(),
            &journal
        )
        .await
        .expect("is there"),
        None
    );
}

/// The node produces blocks at an interval, so the session must wait for an executed transaction to
/// be included in a block.
#[tokio::test]
async fn each_step_waits_for_its_block() {
    let Some(fixture) = Fixture::new(
        "each_step_waits_for_its_block",
        &["--block-generation-on", "1"],
    )
    .await
    else {
        return;
    };
    let steps = &fixture.steps()[..2];
    let mut session = Session::open(
        fixture.chain(),
        &fixture.account,
        steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    let landed = session.run().await.expect("runs");
    assert!(landed[0].block < landed[1].block);
    assert_eq!(fixture.executed_calls().await, 2);
}

/// Ten transactions of the maximum size fit in one simulation request without hitting any request
/// limit.
#[tokio::test]
async fn ten_maximum_size_transactions_are_simulated_and_sent() {
    let Some(fixture) = Fixture::new("ten_full_transactions", &[]).await else {
        return;
    };
    let large_felt = Felt::from_hex_unchecked(
        "0x7ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
    );
    let mut steps = fixture.steps();
    let close = steps.pop().expect("five steps");
    steps.truncate(1);
    for index in 0..10_u64 {
        // The step's index, the list's length, 4,994 elements and the account's four felts of call
        // encoding reach the limit of 5,000 felts.
        let mut data = vec![Felt::from(index), Felt::from(4_994)];
        data.resize(4_996, large_felt - Felt::from(index));
        let call = Call::new(fixture.contract, "step", data).expect("ASCII");
        steps.push(Step::new(format!("step {index}"), vec![call]));
    }
    // Tell `open` to expect ten `step` calls.
    steps[0].calls[0].data = vec![Felt::from(10)];
    steps.push(close);
    let nonce_before = fixture.nonce().await;
    let start = std::time::Instant::now();
    let estimates = estimate(fixture.chain(), &fixture.account, &steps)
        .await
        .expect("estimates");
    println!(
        "simulated in {:?}: {} L2 gas for 5,000 felts",
        start.elapsed(),
        estimates[1].l2_gas
    );
    let mut session = Session::open(
        fixture.chain(),
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    let landed = session.run().await.expect("runs");
    println!(
        "sent in {:?}: {} STRK",
        start.elapsed(),
        obelysk_starknet::fee::strk(session.paid())
    );
    assert_eq!(
        (landed.len(), fixture.nonce().await),
        (12, nonce_before + 12)
    );
}
