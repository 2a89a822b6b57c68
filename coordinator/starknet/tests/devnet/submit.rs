//! Tests a full proof submission against the checked-in verifier contract. The model is registered,
//! and the proof is sent in a session that is interrupted, resumed and verified. Tampered copies
//! must revert.
//!
//! `OBELYSK_CHAIN_PROOF` can name a folder with a `registered.obr` and a mode 2 `proof.obk`. By
//! default the test uses a checked-in proof.

use crate::fixture::{VerifierFixture, impatient_options, test_options};
use crate::proxy::{Fault, Proxy};
use obelysk_starknet::chain::{Chain, Network};
use obelysk_starknet::outside_execution::OVERHEAD;
use obelysk_starknet::receipt::{Assurance, Receipt};
use obelysk_starknet::session::{Session, began, estimate};
use obelysk_starknet::submit::{EVENT, preflight};
use obelysk_starknet::transaction::MAX_CALLDATA;
use obelysk_starknet::{ChainError, Felt};

#[tokio::test]
async fn a_proof_is_verified_by_the_contract() {
    let test = "a_proof_is_verified_by_the_contract";
    let Some(verifier) = VerifierFixture::new(test).await else {
        return;
    };
    let chain = verifier.node.chain();
    let account = &verifier.account;
    let contract = verifier.contract;
    let abi = preflight(chain, contract)
        .await
        .expect("the contract has all entry points");

    // The argument is a salt. Different salts give independent sessions for the same proof.
    let submission = verifier.submission(Felt::ZERO);
    let chain_model = &submission.model;
    let before_registration = estimate(chain, account, &submission.steps).await;
    assert!(
        matches!(before_registration, Err(ChainError::WouldRevert { .. })),
        "the model is not registered"
    );
    verifier.register(&submission).await;
    assert!(
        chain_model
            .is_registered(chain, contract)
            .await
            .expect("the node responds")
    );
    assert!(
        !chain_model
            .is_verified(chain, contract)
            .await
            .expect("the node responds")
    );

    let estimates = estimate(chain, account, &submission.steps)
        .await
        .expect("estimates");
    for step_estimate in &estimates {
        println!(
            "{}: {} felts, {} L2 gas",
            step_estimate.label, step_estimate.felts, step_estimate.l2_gas
        );
    }
    // Each transaction leaves space for the felts that a paymaster (a service that submits it on
    // the account's behalf) adds. `fullest` packs the same calls into as few transactions as
    // possible instead. The journal, the file that records a session's progress, shows which
    // packing a session began with.
    assert!(
        estimates.iter().all(|e| e.felts + OVERHEAD <= MAX_CALLDATA),
        "{estimates:?}"
    );
    assert!(
        submission.fullest != submission.steps
            && submission.fullest.len() <= submission.steps.len()
    );
    drop(
        Session::open(
            chain,
            account,
            &submission.fullest,
            test_options(),
            &verifier.path("fullest"),
        )
        .expect("opens"),
    );
    let has_begun = |steps, name| began(chain, account, steps, &verifier.path(name));
    assert!(
        has_begun(&submission.fullest, "fullest")
            && !has_begun(&submission.steps, "fullest")
            && !has_begun(&submission.steps, "none")
    );
    // Tampering makes the session revert. This changes the last felt of the last call, in the
    // middle transaction and in the final one.
    let other_submission = verifier.submission(Felt::ONE);
    for index in [
        other_submission.steps.len() / 2,
        other_submission.steps.len() - 1,
    ] {
        let mut steps = other_submission.steps.clone();
        let data = &mut steps[index].calls.last_mut().expect("a call").data;
        *data.last_mut().expect("felts") += Felt::ONE;
        let error = estimate(chain, account, &steps)
            .await
            .expect_err("a tampered session must revert");
        assert!(matches!(error, ChainError::WouldRevert { .. }), "{error}");
    }

    let proxy = Proxy::new(verifier.node.url()).await;
    let proxied_chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    proxy.set_fault(Fault::Unreachable, submission.steps.len() / 2);
    let mut session = Session::open(
        &proxied_chain,
        account,
        &submission.steps,
        impatient_options(),
        &verifier.path("submit"),
    )
    .expect("opens");
    session.run().await.expect_err("the node is gone");
    drop(session);
    assert!(
        !chain_model
            .is_verified(chain, contract)
            .await
            .expect("the node responds"),
        "an unfinished session must not verify the proof"
    );
    let mut session = Session::open(
        chain,
        account,
        &submission.steps,
        test_options(),
        &verifier.path("submit"),
    )
    .expect("opens");
    let included = session.run().await.expect("resumes");
    assert!(
        chain_model
            .is_verified(chain, contract)
            .await
            .expect("the node responds")
    );
    let labels: Vec<&str> = submission.steps.iter().map(|s| s.label.as_str()).collect();
    let sender = account.address();
    let receipt = Receipt::new(
        chain,
        sender,
        contract,
        &labels,
        &included,
        session.paid(),
        Some((&abi, EVENT)),
    )
    .expect("an event");
    assert_eq!(receipt.assurance, Assurance::Verified);
    let event = receipt.event.expect("an event");
    submission
        .check(&event)
        .expect("the event refers to this proof");
    assert!(
        other_submission.check(&event).is_err(),
        "an event must not match a different session"
    );
    crate::rejections::check_invalid_proofs_are_rejected(&verifier);
    crate::origin::check_verifier_copy_is_not_trusted(verifier).await;
}
