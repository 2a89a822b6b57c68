//! Tests wallet commands that crash while submitting a payment and are then repeated: each payment
//! must be made exactly once.

use super::fault_proxy::{Fault, FaultProxy, post};
use super::user::assert_fails;
use super::world::WalletFixture;
use serde_json::json;

const SEND_METHOD: &str = "starknet_addInvokeTransaction";

pub async fn a_crash_between_proof_and_receipt_pays_once(world: &WalletFixture) {
    let fred = world.funded_wallet("fred", &[]).await;
    let payee = world.funded_wallet("grocer", &[]).await;
    let transfer = format!(
        "transfer --asset STRK --amount 10 --to {} --direct",
        payee.address
    );
    for (command_line, balances) in [
        ("deposit --asset STRK --amount 40", ["80", ""]),
        (&transfer, ["60", "20"]),
    ] {
        for (fault, expected_submissions) in [(Fault::Hold, 2), (Fault::DropResponse, 1)] {
            let node_proxy = FaultProxy::new(world.network.node.url()).await;
            let command_line = format!(
                "{command_line} --account @account0 --rpc {}",
                node_proxy.url
            );
            node_proxy.inject(SEND_METHOD, 0, fault);
            node_proxy
                .crash(world.repeat_as(&fred, &command_line))
                .await;
            let scan_text = world.run_as(&fred, "scan").await.expect("scans").text;
            assert!(
                scan_text.contains(if expected_submissions == 2 {
                    "is under way"
                } else {
                    "its command did not end"
                }),
                "{scan_text}"
            );
            let repeated = world
                .run_as(&fred, &command_line)
                .await
                .expect("resumes")
                .json;
            let submissions = node_proxy.requests(SEND_METHOD);
            assert_eq!(
                (submissions.len(), &repeated["sent"]),
                (expected_submissions, &json!(expected_submissions == 2))
            );
            assert!(
                submissions.iter().all(|sent| *sent == submissions[0]),
                "every submission must be identical"
            );
        }
        assert_eq!(
            [world.balance(&fred).await, world.balance(&payee).await],
            balances
        );
    }
    let journals = std::fs::read_dir(world.path("chain"))
        .expect("a folder")
        .flatten();
    assert_eq!(
        journals
            .filter(|file| file.file_name().to_string_lossy().starts_with("calls-"))
            .count(),
        0
    );
}

pub async fn a_relayer_that_withholds_a_spend_cannot_cause_a_double_payment(world: &WalletFixture) {
    let gina = world.funded_wallet("gina", &["30", "30"]).await;
    let payee = world.funded_wallet("baker", &[]).await;
    let relayer = world.start_relayer("--fee STRK=3").await;
    let relay_proxy = FaultProxy::new(&relayer.url).await;
    let pay = |amount: u32, route: &str| {
        format!(
            "transfer --asset STRK --amount {amount} --to {} {route}",
            payee.address
        )
    };
    let relayer_options = format!("--max-fee 3 --relayer {}", relay_proxy.url);
    let direct_options = "--direct --account @account0";
    // `pool_carry` is the relayer's method for submitting a spend.
    relay_proxy.inject("pool_carry", 0, Fault::Hold);
    relay_proxy
        .crash(world.run_as(&gina, &pay(10, &relayer_options)))
        .await;
    assert_eq!(
        world.run_as(&gina, "scan").await.expect("scans").json["assets"][0]["reserved"]["tokens"],
        "30"
    );
    assert_fails(
        world.run_as(&gina, &pay(50, direct_options)).await,
        "30 STRK more are held by payments under way",
    );
    world
        .run_as(
            &gina,
            &pay(50, &format!("{direct_options} --abandon --dry-run")),
        )
        .await
        .expect("can reuse the reserved notes");
    // The other note would also cover the payment, but then both attempts could be executed.
    world
        .run_as(&gina, &pay(10, direct_options))
        .await
        .expect("pays directly");
    let late_response = post(
        &relayer.url,
        &json!({ "method": "pool_carry", "params": relay_proxy.requests("carry")[0] }),
    )
    .await;
    assert!(
        late_response["error"]["message"]
            .to_string()
            .contains("note is spent"),
        "{late_response}"
    );
    relay_proxy.inject("pool_carry", 0, Fault::DropResponse);
    relay_proxy
        .crash(world.repeat_as(&gina, &pay(10, &relayer_options)))
        .await;
    for command_line in [
        pay(10, &format!("{relayer_options} --dry-run")),
        pay(10, &relayer_options),
    ] {
        assert!(
            world
                .run_as(&gina, &command_line)
                .await
                .expect("finds it")
                .text
                .contains("was made in an earlier run")
        );
    }
    assert_eq!(
        [world.balance(&gina).await, world.balance(&payee).await],
        ["37", "20"]
    );
}
