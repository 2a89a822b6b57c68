//! Tests which requests are rejected by the client, the Starknet node or the contract, and that a
//! rejection costs no fee unless its error says so.
//!
//! A session is a sequence of transactions, called steps. The test session calls `open`, then
//! `step` three times, then `close`. Bounds are a transaction's limits on the amount and price of
//! each kind of gas.

use crate::fixture::{Fixture, artifact, deployment, test_options};
use obelysk_starknet::chain::{Chain, Network};
use obelysk_starknet::class::Artifact;
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::fee::{Bound, Bounds};
use obelysk_starknet::session::{Options, Session, Step, estimate};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{Account, ChainError, Felt};
use serde_json::json;
use std::path::Path;

const FELT: &str = "core::felt252";
const FELTS: &str = "core::array::Array::<core::felt252>";
const U32: &str = "core::integer::u32";

/// Bounds that are large enough for any test transaction, at a price that the node accepts.
const AMPLE_BOUNDS: Bounds = Bounds {
    l1_gas: Bound {
        amount: 0,
        price: 100_000_000_000,
    },
    l1_data_gas: Bound {
        amount: 10_000,
        price: 100_000_000_000,
    },
    l2_gas: Bound {
        amount: 100_000_000,
        price: 100_000_000_000,
    },
};

/// Returns the test session with its second step replaced by one that reverts with "not this one".
fn steps_with_revert(fixture: &Fixture) -> Vec<Step> {
    let mut steps = fixture.steps();
    let reason = Felt::from_hex_unchecked("0x6e6f742074686973206f6e65");
    steps[1] = Step::new(
        "a bad one",
        vec![Call::new(fixture.contract, "refuse", vec![reason]).expect("ASCII")],
    );
    steps
}

async fn run_session(
    fixture: &Fixture,
    steps: &[Step],
    options: Options,
) -> Result<(), ChainError> {
    Session::open(
        fixture.chain(),
        &fixture.account,
        steps,
        options,
        &fixture.journal(),
    )?
    .run()
    .await
    .map(|_| ())
}

#[tokio::test]
async fn a_failed_simulation_sends_nothing() {
    let Some(fixture) = Fixture::new("a_failed_simulation_sends_nothing", &[]).await else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let error = run_session(&fixture, &steps_with_revert(&fixture), test_options())
        .await
        .expect_err("refused");
    assert!(
        matches!(&error, ChainError::WouldRevert { label, reason } if label == "a bad one" && reason.contains("not this one")),
        "{error}"
    );
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (0, nonce_before)
    );
}

#[tokio::test]
async fn a_reverted_transaction_ends_the_session_and_is_retried_only_on_request() {
    let Some(fixture) = Fixture::new("a_reverted_transaction_ends_the_session", &[]).await else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    // Explicit bounds skip the simulation.
    let options = Options {
        bounds: Some(AMPLE_BOUNDS),
        ..test_options()
    };
    for _ in 0..2 {
        let error = run_session(&fixture, &steps_with_revert(&fixture), options)
            .await
            .expect_err("reverted");
        assert!(
            matches!(&error, ChainError::Reverted { label, reason, .. } if label == "a bad one" && reason.contains("not this one")),
            "{error}"
        );
        assert_eq!(
            (fixture.executed_calls().await, fixture.nonce().await),
            (1, nonce_before + 2),
            "`open` and one reverted transaction were sent"
        );
    }
    let retry_options = Options {
        retry_reverted: true,
        ..options
    };
    assert!(matches!(
        run_session(&fixture, &steps_with_revert(&fixture), retry_options).await,
        Err(ChainError::Reverted { .. })
    ));
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (1, nonce_before + 3)
    );
    // The fees of reverted transactions count towards the limit.
    let steps = steps_with_revert(&fixture);
    let paid = Session::open(
        fixture.chain(),
        &fixture.account,
        &steps,
        retry_options,
        &fixture.journal(),
    )
    .expect("opens")
    .paid();
    let tight_fee_options = Options {
        max_fee: Some(paid),
        bounds: None,
        ..retry_options
    };
    assert!(matches!(
        run_session(&fixture, &steps_with_revert(&fixture), tight_fee_options).await,
        Err(ChainError::WouldRevert { .. })
    ));
    let tight_fee_options = Options {
        max_fee: Some(paid + 1),
        ..retry_options
    };
    assert!(matches!(
        run_session(&fixture, &steps_with_revert(&fixture), tight_fee_options).await,
        Err(ChainError::FeeAboveBound { .. })
    ));
    assert_eq!(fixture.nonce().await, nonce_before + 3);
}

#[tokio::test]
async fn fees_above_the_limit_or_the_balance_are_rejected() {
    let Some(fixture) = Fixture::new("fees_above_the_limit_or_the_balance_are_rejected", &[]).await
    else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let steps = fixture.steps();
    let worst_case_fee: u128 = estimate(fixture.chain(), &fixture.account, &steps)
        .await
        .expect("estimates")
        .iter()
        .map(|e| e.worst)
        .sum();
    let error = run_session(
        &fixture,
        &steps,
        Options {
            max_fee: Some(worst_case_fee - 1),
            ..test_options()
        },
    )
    .await
    .expect_err("above")
    .to_string();
    assert!(error.contains("raise --max-fee"), "{error}");
    let price = u128::MAX / u128::from(AMPLE_BOUNDS.l2_gas.amount) / 100;
    let unaffordable = Bounds {
        l2_gas: Bound {
            price,
            ..AMPLE_BOUNDS.l2_gas
        },
        ..AMPLE_BOUNDS
    };
    let error = run_session(
        &fixture,
        &steps,
        Options {
            bounds: Some(unaffordable),
            ..test_options()
        },
    )
    .await
    .expect_err("too little");
    assert!(matches!(error, ChainError::Balance { .. }), "{error}");
    // The node rejects bounds below the current price, and the session can then be rerun with other
    // bounds.
    let underpriced = Bounds {
        l2_gas: Bound {
            amount: 1,
            price: 1,
        },
        ..AMPLE_BOUNDS
    };
    let error = run_session(
        &fixture,
        &steps,
        Options {
            bounds: Some(underpriced),
            ..test_options()
        },
    )
    .await
    .expect_err("too low");
    assert!(matches!(error, ChainError::Refused { .. }), "{error}");
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (0, nonce_before)
    );
    run_session(
        &fixture,
        &steps,
        Options {
            max_fee: Some(2 * worst_case_fee),
            ..test_options()
        },
    )
    .await
    .expect("runs");
}

#[tokio::test]
async fn calldata_above_the_network_limit_is_rejected() {
    let Some(fixture) = Fixture::new("calldata_above_the_network_limit_is_rejected", &[]).await
    else {
        return;
    };
    // The limit is 5,000 felts. A list of `n` felts takes `n + 6`: two for the step's index and the
    // list's length, and four for the account's encoding of the call.
    let steps_with_list_of = |n: usize| {
        let mut data = vec![Felt::ZERO, Felt::from(n)];
        data.resize(n + 2, Felt::ONE);
        let mut steps = fixture.steps();
        steps[1] = Step::new(
            "a long one",
            vec![Call::new(fixture.contract, "step", data).expect("ASCII")],
        );
        steps
    };
    let nonce_before = fixture.nonce().await;
    let error = run_session(&fixture, &steps_with_list_of(4_995), test_options())
        .await
        .expect_err("one felt too many");
    assert!(
        matches!(&error, ChainError::TooManyFelts { label, felts: 5_001, .. } if label == "a long one"),
        "{error}"
    );
    assert!(matches!(
        estimate(
            fixture.chain(),
            &fixture.account,
            &steps_with_list_of(4_995)
        )
        .await,
        Err(ChainError::TooManyFelts { .. })
    ));
    assert!(!fixture.journal().exists());
    assert_eq!(fixture.nonce().await, nonce_before);
    let at_limit = estimate(
        fixture.chain(),
        &fixture.account,
        &steps_with_list_of(4_994),
    )
    .await
    .expect("just enough");
    assert_eq!(at_limit[1].felts, 5_000);
    println!(
        "5,000 felts: {} L2 gas; 8 felts: {}",
        at_limit[1].l2_gas, at_limit[2].l2_gas
    );
}

#[tokio::test]
async fn wrong_networks_contracts_and_abis_are_rejected() {
    let Some(fixture) = Fixture::new("wrong_networks_contracts_and_abis_are_rejected", &[]).await
    else {
        return;
    };
    for other in ["mainnet", "sepolia", "OTHER"] {
        let error = Chain::connect(fixture.node.url(), &other.parse().expect("a network"))
            .await
            .expect_err(other);
        assert!(
            error.to_string().contains("serves SN_SEPOLIA (local node)"),
            "{error}"
        );
        assert!(error.to_string().ends_with("--network devnet"), "{error}");
    }
    let abi = fixture.abi().await;
    abi.require("step", &[U32, FELTS]).expect("is there");
    assert!(matches!(
        abi.require("verify_model_gkr", &[FELT]),
        Err(ChainError::NoEntryPoint { .. })
    ));
    assert!(matches!(
        abi.require("step", &[FELTS]),
        Err(ChainError::Arguments { .. })
    ));
    assert_eq!(artifact().abi().expect("an interface"), abi);

    let chain = fixture.chain();
    let empty_address = Felt::from(77);
    chain
        .expect_class(fixture.contract, deployment().class)
        .await
        .expect("the class matches");
    assert!(matches!(
        chain.expect_class(fixture.contract, Felt::ONE).await,
        Err(ChainError::WrongClass { .. })
    ));
    assert!(matches!(
        chain.expect_class(empty_address, Felt::ONE).await,
        Err(ChainError::NoContract { .. })
    ));
    assert!(matches!(
        chain.abi_at(empty_address).await,
        Err(ChainError::NoContract { .. })
    ));
    let key = Felt::from(3);
    let missing_account = Account::new(empty_address, &key).expect("a key");
    let error = Session::open(
        chain,
        &missing_account,
        &fixture.steps(),
        test_options(),
        &fixture.journal(),
    )
    .expect("opens")
    .run()
    .await;
    assert!(matches!(error, Err(ChainError::NoContract { address }) if address == empty_address));
    // The correct account with the wrong key.
    let wrong_key_account = Account::new(fixture.account.address(), &key).expect("a key");
    let error = estimate(chain, &wrong_key_account, &fixture.steps())
        .await
        .expect_err("the key is wrong");
    assert!(
        matches!(&error, ChainError::Signer { reason, .. } if reason.contains("bad signature")),
        "{error}"
    );

    let undeclared = Deployment {
        class: Felt::from(9),
        ..deployment()
    };
    let journal = fixture.folder.path().join("none.journal");
    let error = deploy::run(
        chain,
        &fixture.account,
        &undeclared,
        test_options(),
        &journal,
    )
    .await
    .expect_err("not declared");
    assert!(matches!(error, ChainError::NotDeclared(_)), "{error}");
    let too_many_arguments = Deployment {
        arguments: vec![Felt::ONE, Felt::TWO],
        ..deployment()
    };
    let error = deploy::run(
        chain,
        &fixture.account,
        &too_many_arguments,
        test_options(),
        &journal,
    )
    .await
    .expect_err("two arguments");
    assert!(matches!(error, ChainError::WouldRevert { .. }), "{error}");
}

#[tokio::test]
async fn urls_without_a_node_are_rejected() {
    let unused_address = std::net::TcpListener::bind("127.0.0.1:0")
        .expect("binds")
        .local_addr()
        .expect("bound");
    let error = Chain::connect(&format!("http://{unused_address}/KEY"), &Network::LOCAL)
        .await
        .expect_err("nothing is listening");
    assert!(
        matches!(&error, ChainError::Unreachable { node, .. } if *node == unused_address.to_string()),
        "{error}"
    );
    assert!(!error.to_string().contains("KEY"), "{error}");
    let Some(node) = Devnet::for_test("urls_without_a_node_are_rejected", &[]).await else {
        return;
    };
    let page = node.url().replace("/rpc", "/no/such/page");
    let error = Chain::connect(&page, &Network::LOCAL)
        .await
        .expect_err("not an RPC endpoint");
    assert!(matches!(error, ChainError::Answer { .. }), "{error}");
    assert!(
        node.request("devnet_noSuchMethod", json!({}))
            .await
            .is_err()
    );
}

#[test]
fn files_that_are_not_compiled_contracts_are_rejected() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/artifacts");
    let sierra = folder.join("steps.sierra.json");
    let casm = folder.join("steps.casm.json");
    for (first, second) in [
        (&casm, &casm),
        (&sierra, &sierra),
        (&folder, &casm),
        (&sierra, &folder.join("none")),
    ] {
        assert!(
            matches!(
                Artifact::read(first, second),
                Err(ChainError::Artifact { .. })
            ),
            "{first:?} {second:?}"
        );
    }
}

/// Checks that a real proof is rejected before any node is contacted if a byte in its middle or in
/// its model ID is changed.
pub fn check_invalid_proofs_are_rejected(verifier: &crate::fixture::VerifierFixture) {
    let model_id_offset = verifier
        .proof
        .windows(32)
        .position(|bytes| bytes == verifier.model.id())
        .expect("the proof contains its model ID");
    for (offset, expected) in [
        (verifier.proof.len() / 2, "nothing was sent"),
        (model_id_offset, "give the model that it was made with"),
    ] {
        let mut proof = verifier.proof.clone();
        proof[offset] ^= 1;
        let result = obelysk_starknet::submit::Submission::new(
            &verifier.model,
            &proof,
            verifier.contract,
            verifier.account.address(),
            Felt::ZERO,
        );
        assert!(
            result.is_err_and(
                |e| matches!(e, ChainError::NotAccepted(_)) && e.to_string().contains(expected)
            ),
            "{expected}"
        );
    }
}
