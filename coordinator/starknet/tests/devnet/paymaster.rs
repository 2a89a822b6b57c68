//! Tests sessions that go through a paymaster, a service that submits transactions on an account's
//! behalf. A mock paymaster implements SNIP-29 and submits the calls to the local Starknet node. It
//! can lose messages and make dishonest offers.
//!
//! A session is a sequence of transactions, called steps. Its journal is the file that records its
//! progress, so that it can resume.

use crate::fixture::{Fixture, STEP_COUNT, test_options};
use crate::proxy::{json_rpc_response, read_request};
use obelysk_starknet::chain::Chain;
use obelysk_starknet::paymaster::Paymaster;
use obelysk_starknet::session::{Options, Session, Step};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{Account, ChainError, Felt};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

/// Fee that the mock charges for each message, in fri (the smallest unit of STRK), unless it
/// sponsors the message.
const FEE: u64 = 1000;
/// Address of the STRK token contract.
const STRK: &str = "0x4718f5a0fc34cc1af16a1cdee98ffb20c31f5cd61d6ab07201858f4287c938d";

/// A fault injected when a message is first sent to the mock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The message is executed, but the response is lost.
    LoseResponse,
    /// The request is lost, so the message is not executed.
    LoseRequest,
}

/// A function that alters an offered message, given as SNIP-12 typed data.
type Tamper = Box<dyn Fn(&mut Value) + Send>;

struct MockPaymaster {
    chain: Chain,
    payer: Account,
    folder: PathBuf,
    /// First nonce of this mock's messages, chosen so that different mocks do not collide.
    first_nonce: usize,
    /// Number of offers made.
    offer_count: AtomicUsize,
    /// All messages received for execution. `fault` applies to the first delivery of each.
    received_messages: Mutex<Vec<String>>,
    fault: Fault,
    /// Modifies each message before it is offered.
    tamper: Mutex<Tamper>,
}

fn selector(name: &str) -> Felt {
    Call::new(Felt::ZERO, name, Vec::new())
        .expect("ASCII")
        .selector
}

fn felt(value: &Value) -> Felt {
    value.as_str().map_or_else(
        || Felt::from(value.as_u64().expect("a number")),
        |text| Felt::from_hex(text).expect("hex"),
    )
}

impl MockPaymaster {
    async fn start(fixture: &Fixture, fault: Fault) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let address = listener.local_addr().expect("bound");
        let url = format!("http://{address}/SECRET");
        let service = Arc::new(Self {
            chain: fixture.chain().clone(),
            payer: fixture.node.account(1).await.expect("an account"),
            folder: fixture
                .folder
                .path()
                .join(url.replace(|c: char| !c.is_ascii_alphanumeric(), "-")),
            first_nonce: usize::from(address.port()) << 16,
            offer_count: AtomicUsize::new(0),
            received_messages: Mutex::default(),
            fault,
            tamper: Mutex::new(Box::new(|_| ())),
        });
        let server = service.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = server.clone();
                tokio::spawn(async move { server.serve(client).await.ok() });
            }
        });
        (service, url)
    }

    async fn serve(&self, mut client: TcpStream) -> std::io::Result<()> {
        let request = read_request(&mut client).await?;
        let (head, body) = request.split_once("\r\n\r\n").expect("a request");
        let body: Value = serde_json::from_str(body).expect("JSON");
        let sponsored = head
            .to_ascii_lowercase()
            .contains("x-paymaster-api-key: paid");
        let response = match body["method"].as_str() {
            Some("paymaster_buildTransaction") => Some(Ok(self.offer(&body["params"], sponsored))),
            Some("paymaster_executeTransaction") => self.execute(&body["params"]).await,
            other => panic!("{other:?}"),
        };
        match response {
            Some(Ok(result)) => {
                client
                    .write_all(json_rpc_response(&format!("\"result\":{result}")).as_bytes())
                    .await
            }
            Some(Err(text)) => {
                let error = json!({ "code": 156, "message": "An error occurred", "data": { "execution_error": text } });
                client
                    .write_all(json_rpc_response(&format!("\"error\":{error}")).as_bytes())
                    .await
            }
            None => Ok(()),
        }
    }

    /// Answers `paymaster_buildTransaction` with a message for the account to sign. Unless it is
    /// sponsored, the message ends with a transfer of the fee.
    fn offer(&self, params: &Value, sponsored: bool) -> Value {
        let invoke = &params["transaction"]["invoke"];
        let parameters = &params["parameters"];
        let mode = if sponsored { "sponsored" } else { "default" };
        assert_eq!(
            (
                &params["transaction"]["type"],
                &parameters["fee_mode"]["mode"]
            ),
            (&json!("invoke"), &json!(mode))
        );
        let to_typed_call = |c: &Value| json!({ "To": c["to"], "Selector": c["selector"], "Calldata": c["calldata"] });
        let mut calls: Vec<Value> = invoke["calls"]
            .as_array()
            .expect("calls")
            .iter()
            .map(to_typed_call)
            .collect();
        let payer = self.payer.address();
        if !sponsored {
            calls.push(json!({ "To": STRK, "Selector": selector("transfer"), "Calldata": [payer, Felt::from(FEE), Felt::ZERO] }));
        }
        let nonce = self.first_nonce + self.offer_count.fetch_add(1, Ordering::SeqCst);
        let field = |name: &str, kind: &str| json!({ "name": name, "type": kind });
        let bounds = &parameters["time_bounds"];
        let mut typed_data = json!({
            "types": {
                "OutsideExecution": [field("Caller", "ContractAddress"), field("Nonce", "felt"), field("Execute After", "u128"),
                    field("Execute Before", "u128"), field("Calls", "Call*")],
                "Call": [field("To", "ContractAddress"), field("Selector", "selector"), field("Calldata", "felt*")],
            },
            "primaryType": "OutsideExecution",
            "domain": { "name": "Account.execute_from_outside", "version": "2", "chainId": "SN_SEPOLIA", "revision": "1" },
            "message": { "Caller": payer, "Nonce": format!("{nonce:#x}"), "Execute After": bounds["execute_after"],
                "Execute Before": bounds["execute_before"], "Calls": calls },
        });
        self.tamper.lock().expect("not poisoned")(&mut typed_data);
        json!({ "type": "invoke", "typed_data": typed_data, "parameters": parameters, "fee": { "estimated_fee_in_strk": "0x1" } })
    }

    /// Submits a message to the node. Returns `None` to simulate a lost request or response.
    async fn execute(&self, params: &Value) -> Option<Result<Value, String>> {
        let (invoke, typed) = (
            &params["transaction"]["invoke"],
            &params["transaction"]["invoke"]["typed_data"]["message"],
        );
        let (delivery_count, is_first_delivery) = {
            let mut received = self.received_messages.lock().expect("not poisoned");
            let message = invoke.to_string();
            let is_first_delivery = !received.contains(&message);
            received.push(message);
            (received.len(), is_first_delivery)
        };
        if is_first_delivery && self.fault == Fault::LoseRequest {
            return None;
        }
        // Encode the arguments of `execute_from_outside_v2`: the message's four header fields, the
        // calls and the signature. Each list is preceded by its length.
        let mut data = ["Caller", "Nonce", "Execute After", "Execute Before"]
            .map(|name| felt(&typed[name]))
            .to_vec();
        let calls = typed["Calls"].as_array().expect("calls");
        data.push(calls.len().into());
        for call in calls {
            let calldata: Vec<Felt> = call["Calldata"]
                .as_array()
                .expect("felts")
                .iter()
                .map(felt)
                .collect();
            data.extend([
                felt(&call["To"]),
                felt(&call["Selector"]),
                calldata.len().into(),
            ]);
            data.extend(calldata);
        }
        let signature: Vec<Felt> = invoke["signature"]
            .as_array()
            .expect("felts")
            .iter()
            .map(felt)
            .collect();
        data.push(signature.len().into());
        data.extend(signature);
        let call = Call::new(
            felt(&invoke["user_address"]),
            "execute_from_outside_v2",
            data,
        )
        .expect("ASCII");
        let steps = [Step::new("carried", vec![call])];
        let journal = self.folder.join(delivery_count.to_string());
        let mut session = Session::open(&self.chain, &self.payer, &steps, test_options(), &journal)
            .expect("opens");
        let outcome = session.run().await;
        if is_first_delivery && self.fault == Fault::LoseResponse {
            return None;
        }
        let first_hash = |landed: Vec<_>| {
            landed
                .first()
                .map(|l: &obelysk_starknet::chain::LandedTransaction| l.hash)
        };
        Some(outcome.map(|landed| json!({ "transaction_hash": first_hash(landed), "tracking_id": "0x1" })).map_err(|e| e.to_string()))
    }
}

/// Returns the test account, configured to send its calls through the paymaster at `url`.
async fn account_with_paymaster(fixture: &Fixture, url: &str, key: Option<&str>) -> Account {
    let paymaster = Paymaster::with_key(url, key).expect("an address");
    assert!(
        !format!("{paymaster:?}").contains("SECRET") && !format!("{paymaster:?}").contains("paid"),
        "{paymaster:?}"
    );
    fixture
        .node
        .account(0)
        .await
        .expect("an account")
        .with_paymaster(Some(paymaster))
}

/// Runs the test session to its end, and returns the fees paid in fri.
async fn run_session(
    fixture: &Fixture,
    account: &Account,
    max_fee: u128,
    journal: &Path,
) -> Result<u128, ChainError> {
    let options = Options {
        max_fee: Some(max_fee),
        ..test_options()
    };
    let steps = fixture.steps();
    let mut session = Session::open(fixture.chain(), account, &steps, options, journal)?;
    assert_eq!(session.run().await?.len() as u64, STEP_COUNT);
    Ok(session.paid())
}

#[tokio::test]
async fn a_session_runs_through_a_paymaster() {
    let Some(fixture) = Fixture::new("a_session_runs_through_a_paymaster", &[]).await else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let address = fixture.account.address();
    let balance = fixture.chain().balance(address).await.expect("answers");
    let (service, url) = MockPaymaster::start(&fixture, Fault::None).await;
    let account = account_with_paymaster(&fixture, &url, None).await;
    // The fee limit covers the whole session: the last of the five fees exceeds it, and the session
    // resumes once the limit is raised.
    let total_fee = u128::from(FEE) * u128::from(STEP_COUNT);
    let error = run_session(&fixture, &account, total_fee - 1, &fixture.journal())
        .await
        .expect_err("the fee limit is exceeded");
    assert!(
        matches!(&error, ChainError::Paymaster(reason) if reason.contains("asks for")),
        "{error}"
    );
    assert_eq!(fixture.executed_calls().await, STEP_COUNT - 1);
    assert_eq!(
        run_session(&fixture, &account, total_fee, &fixture.journal())
            .await
            .expect("the session completes"),
        total_fee
    );
    assert_eq!(
        run_session(&fixture, &account, total_fee, &fixture.journal())
            .await
            .expect("is done"),
        total_fee
    );
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before),
        "each step is executed once, and the account itself sends nothing"
    );
    assert_eq!(
        balance - fixture.chain().balance(address).await.expect("answers"),
        total_fee,
        "paid what was agreed"
    );
    assert_eq!(
        service
            .received_messages
            .lock()
            .expect("not poisoned")
            .len() as u64,
        STEP_COUNT
    );
    // With a sponsoring API key, the account pays nothing.
    let account = account_with_paymaster(&fixture, &url, Some("paid")).await;
    assert_eq!(
        run_session(
            &fixture,
            &account,
            0,
            &fixture.folder.path().join("sponsored")
        )
        .await
        .expect("the session completes"),
        0
    );
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (2 * STEP_COUNT, nonce_before)
    );
}

#[tokio::test]
async fn a_lost_paymaster_response_costs_nothing() {
    let Some(fixture) = Fixture::new("a_lost_paymaster_response_costs_nothing", &[]).await else {
        return;
    };
    let (service, url) = MockPaymaster::start(&fixture, Fault::LoseResponse).await;
    let account = account_with_paymaster(&fixture, &url, None).await;
    run_session(&fixture, &account, u128::MAX, &fixture.journal())
        .await
        .expect("the session completes although every response is lost");
    assert_eq!(
        (
            fixture.executed_calls().await,
            service
                .received_messages
                .lock()
                .expect("not poisoned")
                .len() as u64
        ),
        (STEP_COUNT, STEP_COUNT)
    );

    // A message that never arrived is resent byte for byte. The first run times out immediately, so
    // a second run does the resending.
    let (service, url) = MockPaymaster::start(&fixture, Fault::LoseRequest).await;
    let account = account_with_paymaster(&fixture, &url, None).await;
    let journal = fixture.folder.path().join("second");
    let steps = &fixture.steps()[..1];
    for timeout in [std::time::Duration::ZERO, test_options().patience] {
        let options = Options {
            max_fee: Some(u128::MAX),
            patience: timeout,
            ..test_options()
        };
        let outcome = Session::open(fixture.chain(), &account, steps, options, &journal)
            .expect("opens")
            .run()
            .await;
        assert_eq!(outcome.is_err(), timeout.is_zero(), "{outcome:?}");
    }
    let received = service
        .received_messages
        .lock()
        .expect("not poisoned")
        .clone();
    assert!(
        received.len() == 2 && received[0] == received[1],
        "{received:?}"
    );
    assert_eq!(
        (
            fixture.executed_calls().await,
            service.offer_count.load(Ordering::SeqCst)
        ),
        (STEP_COUNT + 1, 1)
    );
}

#[tokio::test]
async fn a_dishonest_offer_is_never_signed() {
    let Some(fixture) = Fixture::new("a_dishonest_offer_is_never_signed", &[]).await else {
        return;
    };
    let (service, url) = MockPaymaster::start(&fixture, Fault::None).await;
    let account = account_with_paymaster(&fixture, &url, None).await;
    let set = |path: &'static str, value: Value| -> Tamper {
        Box::new(move |typed: &mut Value| *typed.pointer_mut(path).expect("there") = value.clone())
    };
    let dishonest_offers: Vec<(Tamper, &str)> = vec![
        (
            set("/message/Calls/0/Calldata/0", json!("0x9")),
            "changed the calls",
        ),
        (set("/message/Calls/0/To", json!(STRK)), "changed the calls"),
        (
            set("/message/Calls/0/Selector", json!(selector("refuse"))),
            "changed the calls",
        ),
        (set("/message/Calls/1/Calldata/0", json!("0x9")), "no fee"),
        (
            set("/message/Calls/1/Calldata/1", json!("0xffffff")),
            "asks for",
        ),
        (
            set("/message/Execute Before", json!("0xffffffffff")),
            "longer",
        ),
        (set("/types/Call/1/type", json!("felt")), "hash"),
        (set("/domain/chainId", json!("SN_MAIN")), "network"),
        (
            Box::new(|typed| {
                typed["message"]["Calls"]
                    .as_array_mut()
                    .expect("calls")
                    .insert(0, json!({}))
            }),
            "does not read",
        ),
    ];
    for (tamper, reason) in dishonest_offers {
        *service.tamper.lock().expect("not poisoned") = tamper;
        let error = run_session(&fixture, &account, 10_000, &fixture.journal())
            .await
            .expect_err(reason);
        assert!(
            matches!(&error, ChainError::Paymaster(message) if message.contains(reason)),
            "{reason}: {error}"
        );
    }
    assert!(
        service
            .received_messages
            .lock()
            .expect("not poisoned")
            .is_empty()
    );
    let journal = std::fs::read_to_string(fixture.journal()).expect("there");
    assert_eq!(
        (journal.lines().count(), fixture.executed_calls().await),
        (1, 0),
        "nothing was signed: {journal}"
    );
}
