//! Tests behaviour that public Starknet RPC providers and networks have but a local node lacks:
//! request limits, HTML error pages, tips and long runs of blocks.
//!
//! A session is a sequence of transactions, called steps. Its journal is the file that records its
//! progress, so that it can resume.

use crate::fixture::{Fixture, STEP_COUNT, test_options};
use crate::proxy::{Fault, Proxy};
use obelysk_starknet::chain::{Chain, Network};
use obelysk_starknet::fee::{Bid, MIN_L2_PRICE};
use obelysk_starknet::session::{Options, estimate, run, run_rest};
use obelysk_starknet::{ChainError, Felt};
use serde_json::json;

const RATE_LIMITED: &str = "429 Too Many Requests\r\nretry-after: 0";

async fn connect_through_proxy(fixture: &Fixture) -> (Proxy, Chain) {
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    (proxy, chain)
}

#[tokio::test]
async fn provider_http_errors_are_reported_and_rate_limits_are_retried() {
    let Some(fixture) = Fixture::new(
        "provider_http_errors_are_reported_and_rate_limits_are_retried",
        &[],
    )
    .await
    else {
        return;
    };
    let (proxy, chain) = connect_through_proxy(&fixture).await;
    let nonce_before = fixture.nonce().await;
    let steps = fixture.steps();
    let journal = fixture.journal();
    for (method, status, expected) in [
        ("estimateFee", "200 OK", "a web page"),
        ("estimateFee", "302 Found", "a redirect"),
        ("estimateFee", "413 Payload Too Large", "another provider"),
        (
            "getNonce",
            "429 Too Many Requests\r\nretry-after: 3600",
            "wait 3600 s",
        ),
        ("addInvoke", RATE_LIMITED, "429"),
        ("addInvoke", "403 Forbidden", "access key"),
        ("addInvoke", "413 Payload Too Large", "nothing was charged"),
    ] {
        proxy.intercept(move |body| body.contains(method).then_some(status));
        let error = run(&chain, &fixture.account, &steps, test_options(), &journal)
            .await
            .expect_err(status)
            .to_string();
        assert!(error.contains(expected), "{status}: {error}");
    }
    assert_eq!(fixture.nonce().await, nonce_before);
    let mut requests = 0;
    proxy.intercept(move |_| {
        requests += 1;
        (requests % 3 != 0).then_some(RATE_LIMITED)
    });
    run(&chain, &fixture.account, &steps, test_options(), &journal)
        .await
        .expect("succeeds after waiting for the rate limit");
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT)
    );
}

#[tokio::test]
async fn a_session_too_large_for_one_request_is_simulated_in_batches() {
    let Some(fixture) = Fixture::new(
        "a_session_too_large_for_one_request_is_simulated_in_batches",
        &[],
    )
    .await
    else {
        return;
    };
    let (proxy, chain) = connect_through_proxy(&fixture).await;
    proxy.intercept(|body| {
        (body.matches("sender_address").count() > 2).then_some("413 Payload Too Large")
    });
    let nonce_before = fixture.nonce().await;
    let steps = fixture.steps();
    let account = &fixture.account;
    let estimates = estimate(&chain, account, &steps).await.expect("estimates");
    // `rehearsed` means that the node simulated the step. Only two steps fit in a request, so the
    // gas of the others is projected.
    assert_eq!(
        estimates.iter().map(|e| e.rehearsed).collect::<Vec<_>>(),
        [true, true, false, false, false]
    );
    let worst_case_fee: u128 = estimates.iter().map(|e| e.worst).sum();
    let with_max_fee = |limit| Options {
        max_fee: Some(limit),
        ..test_options()
    };
    let over_limit = run(
        &chain,
        account,
        &steps,
        with_max_fee(worst_case_fee - 1),
        &fixture.journal(),
    )
    .await;
    assert!(
        matches!(over_limit, Err(ChainError::FeeAboveBound { .. })),
        "projected fees count towards the limit: {over_limit:?}"
    );
    // A failing step must not be treated as done just because the two steps after it pass.
    let out_of_order_steps = [&steps[2..3], &steps].concat();
    let skipped = run_rest(
        &chain,
        account,
        &out_of_order_steps,
        test_options(),
        &fixture.folder.path().join("wrong"),
    )
    .await;
    assert!(
        matches!(skipped, Err(ChainError::WouldRevert { .. })),
        "{skipped:?}"
    );
    assert_eq!(fixture.nonce().await, nonce_before);
    run(
        &chain,
        account,
        &steps,
        with_max_fee(worst_case_fee),
        &fixture.journal(),
    )
    .await
    .expect("runs");
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT)
    );
}

#[tokio::test]
async fn a_tipped_transaction_stays_within_bounds_and_is_found_many_blocks_later() {
    let Some(fixture) = Fixture::new(
        "a_tipped_transaction_stays_within_bounds",
        &["--state-archive-capacity", "full"],
    )
    .await
    else {
        return;
    };
    let (proxy, chain) = connect_through_proxy(&fixture).await;
    let bid = Bid {
        tip: 3_000_000_000,
        gas_margin: 10,
        price_margin: 0,
    };
    let account = fixture
        .node
        .account(0)
        .await
        .expect("an account")
        .with_bid(bid);
    let nonce_before = fixture.nonce().await;
    let steps = &fixture.steps()[..1];
    let journal = fixture.journal();
    let expected = estimate(&chain, &account, steps)
        .await
        .expect("estimates")
        .remove(0);
    // The worst-case fee exceeds the estimate by exactly the gas margin of 10 %.
    assert_eq!(expected.worst * 100 / expected.fee, 110);
    proxy.set_fault(Fault::WrongHash, 0);
    run(&chain, &account, steps, test_options(), &journal)
        .await
        .expect_err("the transaction is sent, but its outcome is unknown");
    // Add more blocks than the 1,000 that the client scans on a node without historical state.
    for _ in 0..1_010 {
        fixture
            .node
            .request("devnet_createBlock", json!({}))
            .await
            .expect("a block");
    }
    // The journal stores the tip, so the resumed run does not need to specify it again.
    proxy.set_fault(Fault::StatusUnknown, 0);
    let (landed, paid) = run(&chain, &fixture.account, steps, test_options(), &journal)
        .await
        .expect("is found by its nonce");
    let min_fee = u128::from(landed[0].l2_gas) * (MIN_L2_PRICE + u128::from(bid.tip));
    assert!(
        (min_fee..=expected.worst).contains(&paid),
        "{paid} of {expected:?}"
    );
    assert_eq!(
        chain.nonce(account.address()).await.expect("a nonce"),
        Felt::from(nonce_before + 1)
    );
}
