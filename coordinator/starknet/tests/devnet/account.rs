//! Tests Obelysk's account class: signature validation and outside execution (SNIP-9), in which
//! another account submits and pays for calls that this account has signed.

use crate::fixture::{Fixture, deployment, test_options};
use obelysk_starknet::session::{Session, Step, estimate};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{Account, ChainError, Felt};
use serde_json::json;
use starknet_rust_core::types::TypedData;

/// `ANY_CALLER` as a short string.
const ANY_CALLER: Felt = Felt::from_hex_unchecked("0x414e595f43414c4c4552");
/// The short string `VALID`, which an account returns for a correct signature.
const VALIDATED: Felt = Felt::from_hex_unchecked("0x56414c4944");

/// An outside execution message with one call, to the test contract's `open`.
struct OutsideMessage {
    caller: Felt,
    nonce: u64,
    execute_after: u64,
    execute_before: u64,
    /// Argument of `open`.
    steps: u64,
}

const VALID_MESSAGE: OutsideMessage = OutsideMessage {
    caller: ANY_CALLER,
    nonce: 7,
    execute_after: 0,
    execute_before: u64::MAX,
    steps: 3,
};

impl OutsideMessage {
    /// Computes the hash with the SDK's own SNIP-12 implementation, from the types that SNIP-9
    /// defines. The SDK takes selectors by name.
    fn hash(&self, fixture: &Fixture) -> Felt {
        let to_hex = |felt: Felt| format!("{felt:#x}");
        let field = |name: &str, kind: &str| json!({ "name": name, "type": kind });
        let data = json!({
            "types": {
                "StarknetDomain": [field("name", "shortstring"), field("version", "shortstring"), field("chainId", "shortstring"),
                    field("revision", "shortstring")],
                "OutsideExecution": [field("Caller", "ContractAddress"), field("Nonce", "felt"), field("Execute After", "u128"),
                    field("Execute Before", "u128"), field("Calls", "Call*")],
                "Call": [field("To", "ContractAddress"), field("Selector", "selector"), field("Calldata", "felt*")],
            },
            "primaryType": "OutsideExecution",
            "domain": { "name": "Account.execute_from_outside", "version": 2, "chainId": "SN_SEPOLIA", "revision": 1 },
            "message": { "Caller": to_hex(self.caller), "Nonce": self.nonce, "Execute After": self.execute_after, "Execute Before": self.execute_before,
                "Calls": [{ "To": to_hex(fixture.contract), "Selector": "open", "Calldata": [self.steps] }] },
        });
        let data: TypedData = serde_json::from_value(data).expect("typed data");
        data.message_hash(fixture.account.address())
            .expect("a hash")
    }

    /// Builds the call with which another account submits this message.
    fn step_with_signature(&self, fixture: &Fixture, signature: Vec<Felt>) -> Step {
        let open = Call::new(fixture.contract, "open", Vec::new()).expect("ASCII");
        let mut data = vec![
            self.caller,
            self.nonce.into(),
            self.execute_after.into(),
            self.execute_before.into(),
        ];
        // There is one call with one argument, followed by the length-prefixed signature.
        data.extend([
            Felt::ONE,
            open.to,
            open.selector,
            Felt::ONE,
            self.steps.into(),
            signature.len().into(),
        ]);
        data.extend(signature);
        let call =
            Call::new(fixture.account.address(), "execute_from_outside_v2", data).expect("ASCII");
        Step::new("outside", vec![call])
    }

    fn signed_step(&self, fixture: &Fixture) -> Step {
        self.step_with_signature(
            fixture,
            fixture.account.sign(self.hash(fixture)).expect("signs"),
        )
    }
}

async fn assert_rejected(fixture: &Fixture, payer: &Account, step: Step, reason: &str) {
    let error = estimate(fixture.chain(), payer, &[step])
        .await
        .expect_err(reason);
    assert!(
        matches!(error, ChainError::WouldRevert { .. }) && error.to_string().contains(reason),
        "{error}"
    );
}

#[tokio::test]
async fn outside_execution_is_validated_and_paid_by_the_caller() {
    let Some(fixture) =
        Fixture::new("outside_execution_is_validated_and_paid_by_the_caller", &[]).await
    else {
        return;
    };
    let payer = fixture.node.account(1).await.expect("an account");
    let nonce_before = fixture.nonce().await;
    // None of these rejected messages may consume the nonce.
    assert_rejected(
        &fixture,
        &payer,
        OutsideMessage {
            execute_after: u64::MAX - 1,
            ..VALID_MESSAGE
        }
        .signed_step(&fixture),
        "too early",
    )
    .await;
    assert_rejected(
        &fixture,
        &payer,
        OutsideMessage {
            execute_before: 1,
            ..VALID_MESSAGE
        }
        .signed_step(&fixture),
        "too late",
    )
    .await;
    assert_rejected(
        &fixture,
        &payer,
        OutsideMessage {
            caller: fixture.contract,
            ..VALID_MESSAGE
        }
        .signed_step(&fixture),
        "not for this caller",
    )
    .await;
    let signature = fixture
        .account
        .sign(VALID_MESSAGE.hash(&fixture))
        .expect("signs");
    for changed in [
        OutsideMessage {
            nonce: 8,
            ..VALID_MESSAGE
        },
        OutsideMessage {
            execute_before: 1 << 40,
            ..VALID_MESSAGE
        },
        OutsideMessage {
            steps: 4,
            ..VALID_MESSAGE
        },
    ] {
        assert_rejected(
            &fixture,
            &payer,
            changed.step_with_signature(&fixture, signature.clone()),
            "bad signature",
        )
        .await;
    }
    assert_rejected(
        &fixture,
        &payer,
        VALID_MESSAGE.step_with_signature(
            &fixture,
            payer.sign(VALID_MESSAGE.hash(&fixture)).expect("signs"),
        ),
        "bad signature",
    )
    .await;
    assert_rejected(
        &fixture,
        &payer,
        VALID_MESSAGE.step_with_signature(&fixture, signature[..1].to_vec()),
        "bad signature",
    )
    .await;

    let steps = [VALID_MESSAGE.signed_step(&fixture)];
    let mut session = Session::open(
        fixture.chain(),
        &payer,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    session.run().await.expect("the outside execution succeeds");
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (1, nonce_before),
        "executed once, and paid for by the other account"
    );
    assert_rejected(
        &fixture,
        &payer,
        VALID_MESSAGE.signed_step(&fixture),
        "nonce is used",
    )
    .await;
    let for_payer = OutsideMessage {
        nonce: 9,
        caller: payer.address(),
        ..VALID_MESSAGE
    };
    estimate(fixture.chain(), &payer, &[for_payer.signed_step(&fixture)])
        .await
        .expect("the named caller may submit the message");
}

#[tokio::test]
async fn account_validates_signatures_and_reports_its_interfaces() {
    let Some(fixture) = Fixture::new(
        "account_validates_signatures_and_reports_its_interfaces",
        &[],
    )
    .await
    else {
        return;
    };
    let address = fixture.account.address();
    let view = async |name: &str, data: Vec<Felt>| {
        fixture
            .chain()
            .call(&Call::new(address, name, data).expect("ASCII"))
            .await
    };
    assert_eq!(
        view("get_public_key", Vec::new()).await.expect("answers"),
        [fixture.account.public_key()]
    );
    let hash = Felt::from(1_234_567);
    let signature = fixture.account.sign(hash).expect("signs");
    let signature_arguments = |r: Felt, s: Felt| vec![hash, Felt::TWO, r, s];
    assert_eq!(
        view(
            "is_valid_signature",
            signature_arguments(signature[0], signature[1])
        )
        .await
        .expect("answers"),
        [VALIDATED]
    );
    assert_eq!(
        view(
            "is_valid_signature",
            signature_arguments(signature[0], signature[1] + Felt::ONE)
        )
        .await
        .expect("answers"),
        [Felt::ZERO]
    );
    assert_eq!(
        view("is_valid_signature", vec![hash, Felt::ZERO])
            .await
            .expect("answers"),
        [Felt::ZERO]
    );
    // SRC-5 (introspection), SRC-6 (account) and SNIP-9 version 2 (outside execution).
    let interface_ids = [
        "0x3f918d17e5ee77373b56385708f855659a07f75997f365cf87748628532a055",
        "0x2ceccef7f994940b3962a6c67e0ba4fcd37df7d131417c604f91e03caecc1cd",
        "0x1d1144bb2138366ff28d8e9ab57456b1d332ac42196230c3a602003c89872",
    ];
    for id in interface_ids {
        let response = view("supports_interface", vec![Felt::from_hex(id).expect("hex")])
            .await
            .expect("answers");
        assert_eq!(response, [Felt::ONE], "{id}");
    }
    assert_eq!(
        view("supports_interface", vec![Felt::ONE])
            .await
            .expect("answers"),
        [Felt::ZERO]
    );
    // Only the protocol may call `__execute__`, because that entry point does not check a
    // signature.
    let payer = fixture.node.account(1).await.expect("an account");
    let open = Call::new(deployment().address(), "open", vec![Felt::ONE]).expect("ASCII");
    let inner = vec![Felt::ONE, open.to, open.selector, Felt::ONE, Felt::ONE];
    let step = Step::new(
        "inner",
        vec![Call::new(address, "__execute__", inner).expect("ASCII")],
    );
    let error = estimate(fixture.chain(), &payer, &[step])
        .await
        .expect_err("not called by the protocol");
    assert!(error.to_string().contains("inner would fail"), "{error}");
}
