//! Tests that every step (transaction) of a session is executed exactly once, despite crashes and
//! lost requests or responses between the client and the Starknet node. The client resumes from its
//! journal, a file that records each signed transaction.

use crate::fixture::{Fixture, STEP_COUNT, executed_calls, impatient_options, steps, test_options};
use crate::proxy::{Fault, Proxy};
use obelysk_starknet::account::{ADDRESS, KEY, Source};
use obelysk_starknet::chain::{Chain, Network};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::journal::AttemptStatus;
use obelysk_starknet::session::{Options, Session, Step};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{Account, ChainError, Felt};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Environment variables that configure the child process.
const CHILD_VARIABLES: [&str; 3] = [
    "STEPS_CHILD_URL",
    "STEPS_CHILD_JOURNAL",
    "STEPS_CHILD_CONTRACT",
];

/// The child process that the tests below start and kill. It is not a test in its own right.
#[tokio::test]
#[ignore = "started by other tests"]
async fn child() {
    let values: Vec<String> = CHILD_VARIABLES
        .iter()
        .filter_map(|name| std::env::var(name).ok())
        .collect();
    let [url, journal, contract] = values.as_slice() else {
        return;
    };
    let chain = Chain::connect(url, &Network::LOCAL)
        .await
        .expect("connects");
    let account = Account::load(&Source::default()).expect("an account in the environment");
    let steps = steps(Felt::from_hex(contract).expect("hex"));
    let mut session =
        Session::open(&chain, &account, &steps, test_options(), Path::new(journal)).expect("opens");
    session.run().await.expect("runs");
}

/// Runs the session in a child process, kills the child while its third send hangs, and then
/// resumes the session.
async fn kill_and_resume(fixture: &Fixture, fault: Fault) {
    let counts_before = (fixture.executed_calls().await, fixture.nonce().await);
    let proxy = Proxy::new(fixture.node.url()).await;
    proxy.set_fault(fault, 2);
    let accounts = fixture
        .node
        .request("devnet_getPredeployedAccounts", serde_json::json!({}))
        .await
        .expect("accounts");
    let journal = fixture.folder.path().join(format!("{fault:?}.journal"));
    let values = [
        proxy.url.clone(),
        journal.display().to_string(),
        format!("{:#x}", fixture.contract),
    ];
    let key = |name: &str| accounts[0][name].as_str().expect("hex").to_owned();
    let mut child = Command::new(std::env::current_exe().expect("this test"))
        .args(["--exact", "crashes::child", "--ignored"])
        .envs(CHILD_VARIABLES.into_iter().zip(values))
        .envs([(ADDRESS, key("address")), (KEY, key("private_key"))])
        .stdout(Stdio::null())
        .spawn()
        .expect("starts");
    tokio::time::timeout(Duration::from_secs(60), proxy.wait_for_hang())
        .await
        .expect("the third send");
    child.kill().expect("kills");
    child.wait().expect("ends");

    let steps = fixture.steps();
    let mut session = Session::open(
        fixture.chain(),
        &fixture.account,
        &steps,
        test_options(),
        &journal,
    )
    .expect("opens");
    let is_unresolved: Vec<bool> = session
        .records()
        .iter()
        .map(|record| {
            record
                .attempts
                .last()
                .is_some_and(|(_, status)| *status == AttemptStatus::Open)
        })
        .collect();
    assert_eq!(
        is_unresolved,
        [false, false, true, false, false],
        "the third step must be unresolved, not failed"
    );
    let landed = session.run().await.expect("resumes");
    assert_eq!(landed.len() as u64, STEP_COUNT);
    assert_eq!(
        landed[2].hash,
        session.records()[2].attempts[0].0.hash,
        "the very transaction that was signed before the crash"
    );
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (counts_before.0 + STEP_COUNT, counts_before.1 + STEP_COUNT)
    );
}

#[tokio::test]
async fn a_session_resumes_after_a_kill_between_send_and_receipt() {
    let Some(fixture) = Fixture::new(
        "a_session_resumes_after_a_kill_between_send_and_receipt",
        &[],
    )
    .await
    else {
        return;
    };
    kill_and_resume(&fixture, Fault::HangAfter).await;
    kill_and_resume(&fixture, Fault::HangBefore).await;
}

#[tokio::test]
async fn lost_requests_and_responses_do_not_duplicate_steps() {
    let Some(fixture) =
        Fixture::new("lost_requests_and_responses_do_not_duplicate_steps", &[]).await
    else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    proxy.set_fault(Fault::LoseResponse, 0);
    let steps = fixture.steps();
    let mut session = Session::open(
        &chain,
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    session
        .run()
        .await
        .expect("runs although no send is ever answered");
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT)
    );
    assert_eq!(proxy.sends().len() as u64, STEP_COUNT);

    // Sends never reach the node. The client gives up after a few tries, the attempt stays open in
    // the journal, and the step is not executed.
    proxy.set_fault(Fault::LoseRequest, 1);
    let journal = fixture.folder.path().join("second.journal");
    let mut session =
        Session::open(&chain, &fixture.account, &steps, test_options(), &journal).expect("opens");
    let error = session.run().await.expect_err("lost");
    assert!(
        matches!(&error, ChainError::Dropped { label, .. } if label == "step 0"),
        "{error}"
    );
    assert_eq!(fixture.executed_calls().await, STEP_COUNT + 1);
    drop(session);
    proxy.set_fault(Fault::None, 0);
    let mut session =
        Session::open(&chain, &fixture.account, &steps, test_options(), &journal).expect("opens");
    session.run().await.expect("resumes");
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (2 * STEP_COUNT, nonce_before + 2 * STEP_COUNT)
    );
    let lost_sends: BTreeSet<String> = proxy
        .sends()
        .into_iter()
        .skip(STEP_COUNT as usize + 1)
        .take(5)
        .collect();
    assert_eq!(
        lost_sends.len(),
        1,
        "resent transactions must be byte-identical"
    );
}

/// A dropped transaction is signed again under the same nonce if its price is now too low, but not
/// if it was lost for another reason.
#[tokio::test]
#[ignore = "long: waits for real timeouts"]
async fn an_underpriced_transaction_is_replaced() {
    let Some(fixture) = Fixture::new("an_underpriced_transaction_is_replaced", &[]).await else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    let steps = fixture.steps();
    proxy.set_fault(Fault::LoseRequest, 1);
    for _ in 0..2 {
        let mut session = Session::open(
            &chain,
            &fixture.account,
            &steps,
            test_options(),
            &fixture.journal(),
        )
        .expect("opens");
        let error = session.run().await.expect_err("lost");
        assert!(matches!(error, ChainError::Dropped { .. }), "{error}");
        assert_eq!(
            session.records()[1].attempts.len(),
            1,
            "no replacement while prices are unchanged"
        );
    }
    proxy.set_fault(Fault::None, 0);
    let prices =
        serde_json::json!({ "l2_gas_price_fri": 17_000_000_000_u64, "generate_block": true });
    fixture
        .node
        .request("devnet_setGasPrice", prices)
        .await
        .expect("prices");
    proxy.set_fault(Fault::LoseRequest, 0);
    let mut session = Session::open(
        &chain,
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    session
        .run()
        .await
        .expect_err("the replacement is lost too");
    assert_eq!(session.records()[1].attempts.len(), 2);
    drop(session);
    proxy.set_fault(Fault::None, 0);
    let mut session = Session::open(
        &chain,
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    assert_eq!(
        session.run().await.expect("resumes").len() as u64,
        STEP_COUNT
    );
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT)
    );
}

#[tokio::test]
async fn a_session_resumes_after_the_node_was_unreachable() {
    let Some(fixture) = Fixture::new("a_session_resumes_after_the_node_was_unreachable", &[]).await
    else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    let steps = fixture.steps();
    for sends_before_fault in [1, 1, 2] {
        proxy.set_fault(Fault::Unreachable, sends_before_fault);
        let mut session = Session::open(
            &chain,
            &fixture.account,
            &steps,
            impatient_options(),
            &fixture.journal(),
        )
        .expect("opens");
        let error = session.run().await.expect_err("gone");
        assert!(
            matches!(
                error,
                ChainError::Unknown { .. } | ChainError::Unreachable { .. }
            ),
            "{error}"
        );
        assert!(error.to_string().contains("127.0.0.1"), "{error}");
    }
    proxy.set_fault(Fault::None, 0);
    let mut session = Session::open(
        &chain,
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    assert_eq!(
        session.run().await.expect("resumes").len() as u64,
        STEP_COUNT
    );
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT)
    );
}

#[tokio::test]
async fn a_session_outlasts_a_short_outage_of_the_node() {
    let Some(fixture) = Fixture::new("a_session_outlasts_a_short_outage_of_the_node", &[]).await
    else {
        return;
    };
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    // Outside a session, the third failure in a row ends a read.
    let mut failures = 4;
    proxy.intercept(move |body| {
        let fails = failures > 0 && body.contains("starknet_getTransactionStatus");
        failures -= u32::from(fails);
        fails.then_some("503 Service Unavailable")
    });
    let steps = fixture.steps();
    let journal = fixture.journal();
    let session = Session::open(&chain, &fixture.account, &steps, test_options(), &journal);
    session.expect("opens").run().await.expect("runs");
    assert_eq!(fixture.executed_calls().await, STEP_COUNT);
}

/// Kills the node itself and restarts it from its state dump.
#[tokio::test]
async fn a_session_resumes_after_the_node_restarts() {
    let folder = tempfile::tempdir().expect("a folder");
    let dump = folder.path().join("dump").display().to_string();
    let arguments = ["--dump-on", "block", "--dump-path", dump.as_str()];
    let Some(mut fixture) =
        Fixture::new("a_session_resumes_after_the_node_restarts", &arguments).await
    else {
        return;
    };
    let steps = fixture.steps();
    let nonce_before = fixture.nonce().await;
    let first_two_steps = Session::open(
        fixture.chain(),
        &fixture.account,
        &steps[..2],
        test_options(),
        &fixture.folder.path().join("two.journal"),
    );
    first_two_steps.expect("opens").run().await.expect("runs");
    fixture.node.kill();
    let mut session = Session::open(
        fixture.chain(),
        &fixture.account,
        &steps,
        impatient_options(),
        &fixture.journal(),
    )
    .expect("opens");
    let error = session.run().await.expect_err("killed");
    assert!(matches!(error, ChainError::Unreachable { .. }), "{error}");
    drop(session);

    let restarted = Devnet::for_test("a_session_resumes_after_the_node_restarts", &arguments)
        .await
        .expect("starts again");
    let mut session = Session::open(
        restarted.chain(),
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    session.run().await.expect("runs");
    let nonce = restarted
        .chain()
        .nonce(fixture.account.address())
        .await
        .expect("a nonce");
    assert_eq!(
        (
            executed_calls(restarted.chain(), fixture.contract).await,
            nonce
        ),
        (2 + STEP_COUNT, Felt::from(nonce_before + 2 + STEP_COUNT))
    );
}

/// Another transaction uses the nonce while ours is lost. The client finds that transaction, even
/// on a lagging node, and then signs the step again.
#[tokio::test]
async fn a_step_is_signed_again_if_another_transaction_used_its_nonce() {
    let Some(fixture) = Fixture::new(
        "a_step_is_signed_again_if_another_transaction_used_its_nonce",
        &[],
    )
    .await
    else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    let steps = fixture.steps();
    proxy.set_fault(Fault::LoseRequest, 1);
    let first_result = Session::open(
        &chain,
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens")
    .run()
    .await;
    assert!(first_result.is_err());
    let foreign_steps = [Step::new(
        "foreign",
        vec![Call::new(fixture.contract, "open", vec![Felt::THREE]).expect("ASCII")],
    )];
    let journal = fixture.folder.path().join("foreign.journal");
    Session::open(
        fixture.chain(),
        &fixture.account,
        &foreign_steps,
        test_options(),
        &journal,
    )
    .expect("opens")
    .run()
    .await
    .expect("runs");

    proxy.set_fault(Fault::Lagging, 0);
    let mut session = Session::open(
        &chain,
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    session
        .run()
        .await
        .expect("finds the other transaction and signs again");
    let statuses: Vec<&AttemptStatus> = session.records()[1]
        .attempts
        .iter()
        .map(|(_, status)| status)
        .collect();
    assert_eq!(statuses, [&AttemptStatus::Displaced, &AttemptStatus::Done]);
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT + 1, nonce_before + STEP_COUNT + 1)
    );
}

/// The node's transaction index lags, or the node lies. The client checks blocks and nonces before
/// it signs anything again.
#[tokio::test]
async fn wrong_statuses_and_hashes_from_the_node_do_not_duplicate_steps() {
    let Some(fixture) = Fixture::new(
        "wrong_statuses_and_hashes_from_the_node_do_not_duplicate_steps",
        &[],
    )
    .await
    else {
        return;
    };
    let nonce_before = fixture.nonce().await;
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    let steps = fixture.steps();
    proxy.set_fault(Fault::StatusUnknown, 0);
    let mut session = Session::open(
        &chain,
        &fixture.account,
        &steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens");
    assert_eq!(
        session.run().await.expect("finds them in blocks").len() as u64,
        STEP_COUNT
    );
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (STEP_COUNT, nonce_before + STEP_COUNT)
    );

    proxy.set_fault(Fault::WrongHash, 1);
    let journal = fixture.folder.path().join("renamed.journal");
    let mut session =
        Session::open(&chain, &fixture.account, &steps, test_options(), &journal).expect("opens");
    let error = session
        .run()
        .await
        .expect_err("the node reports a wrong hash");
    assert!(
        matches!(&error, ChainError::Unknown { reason, .. } if reason.contains("calls it 0x1")),
        "{error}"
    );
    drop(session);
    proxy.set_fault(Fault::None, 0);
    Session::open(&chain, &fixture.account, &steps, test_options(), &journal)
        .expect("opens")
        .run()
        .await
        .expect("resumes");
    assert_eq!(
        (fixture.executed_calls().await, fixture.nonce().await),
        (2 * STEP_COUNT, nonce_before + 2 * STEP_COUNT)
    );
}

/// The same session runs under a second journal while the first journal's send is lost. The user
/// must decide whether the step is done.
#[tokio::test]
async fn identical_calls_from_another_journal_are_reported() {
    let Some(fixture) =
        Fixture::new("identical_calls_from_another_journal_are_reported", &[]).await
    else {
        return;
    };
    let proxy = Proxy::new(fixture.node.url()).await;
    let chain = Chain::connect(&proxy.url, &Network::LOCAL)
        .await
        .expect("connects");
    let steps = &fixture.steps()[..1];
    proxy.set_fault(Fault::LoseRequest, 0);
    let lost_result = Session::open(
        &chain,
        &fixture.account,
        steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens")
    .run()
    .await;
    assert!(
        matches!(lost_result, Err(ChainError::Dropped { .. })),
        "{lost_result:?}"
    );
    let other_journal = fixture.folder.path().join("other.journal");
    let bounds = obelysk_starknet::fee::Bounds {
        l1_gas: obelysk_starknet::fee::Bound {
            amount: 0,
            price: 1 << 40,
        },
        l1_data_gas: obelysk_starknet::fee::Bound {
            amount: 10_000,
            price: 1 << 40,
        },
        l2_gas: obelysk_starknet::fee::Bound {
            amount: 10_000_000,
            price: 1 << 40,
        },
    };
    let options = Options {
        bounds: Some(bounds),
        ..test_options()
    };
    Session::open(
        fixture.chain(),
        &fixture.account,
        steps,
        options,
        &other_journal,
    )
    .expect("opens")
    .run()
    .await
    .expect("runs");
    let error = Session::open(
        fixture.chain(),
        &fixture.account,
        steps,
        test_options(),
        &fixture.journal(),
    )
    .expect("opens")
    .run()
    .await;
    assert!(
        matches!(&error, Err(ChainError::SameCalls { .. })),
        "{error:?}"
    );
    assert_eq!(fixture.executed_calls().await, 1);
}
