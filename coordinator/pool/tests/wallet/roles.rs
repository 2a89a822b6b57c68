//! Tests the permissions of a pool's owner, its screener (the account that must admit each deposit)
//! and its depositors, and counterfeit pools that wallets must refuse.

use super::user::assert_fails;
use super::world::{WalletFixture, felt};
use crate::support::artifact;
use obelysk_notes::POOL_CLASS;
use obelysk_spend::VERIFIER_CLASS;
use obelysk_starknet::Felt;
use serde_json::json;

pub async fn owner_screener_and_depositor_permissions_are_enforced(world: &WalletFixture) {
    let [owner, screener, _] = world
        .network
        .accounts
        .each_ref()
        .map(|account| account.address());
    let deploy =
        format!("pool deploy --artifacts @artifacts --account @account0 --screener {screener:#x}");
    let planned = world
        .run_on_node(&format!("{deploy} --dry-run"))
        .await
        .expect("simulates")
        .json;
    let deployed = world.run_on_node(&deploy).await.expect("deploys").json;
    assert_eq!(
        (
            &deployed["pool"],
            felt(&deployed["owner"]),
            felt(&deployed["screener"])
        ),
        (&planned["pool"], owner, screener)
    );
    let recorded = world
        .run_on_node("pool status")
        .await
        .expect("finds the recorded pool");
    assert_eq!(recorded.json["pool"], deployed["pool"]);
    let mia = world.funded_wallet("mia", &[]).await;
    let pool = format!("--pool {:#x}", felt(&deployed["pool"]));
    let run_as = async |account: usize, line: &str| {
        world
            .run_as_account(account, &format!("pool {line} {pool}"))
            .await
    };
    let register = "register --token STRK --cap 10 --min-deposit 1";
    assert_fails(run_as(1, register).await, "only the pool's owner");
    assert_fails(
        run_as(0, "register --token 0x2a --cap 10 --min-deposit 1").await,
        "no token",
    );
    for (line, sent) in [
        (register, true),
        (register, false),
        ("set --pause --dry-run", false),
        ("set --resume", false),
    ] {
        assert_eq!(
            run_as(0, line).await.expect("succeeds").json["sent"],
            sent,
            "{line}"
        );
    }
    let deposit = async |amount: u8| {
        world
            .run_as(
                &mia,
                &format!("deposit --asset STRK --amount {amount} --account @account2 {pool}"),
            )
            .await
    };
    for amount in [1, 2, 3] {
        let report = deposit(amount).await.expect("deposits").json;
        assert_eq!(
            (&report["deposit"], &report["waiting"]),
            (&json!(amount - 1), &json!(true))
        );
    }
    assert_fails(deposit(5).await, "room for 4 STRK");
    assert_fails(run_as(0, "admit 0").await, "only the pool's screener");
    run_as(1, "admit 0").await.expect("admits");
    assert_fails(run_as(2, "reclaim 0").await, "is not waiting");
    assert_fails(run_as(1, "reclaim 1").await, "refund address");
    let pool_balance = world.fri_balance(felt(&deployed["pool"])).await;
    run_as(2, "reclaim 1").await.expect("reclaims");
    assert_eq!(
        world.fri_balance(felt(&deployed["pool"])).await,
        pool_balance / 6 * 4
    );
    let scan_report = world
        .run_as(&mia, &format!("scan {pool}"))
        .await
        .expect("scans")
        .json;
    assert_eq!(
        (
            &scan_report["assets"][0]["balance"]["tokens"],
            &scan_report["waiting"][0]["deposit"]
        ),
        (&json!("1"), &json!(2))
    );
    for line in ["set --pause", "set --resume --cap STRK=20", "set --pause"] {
        assert_eq!(
            run_as(0, line).await.expect("sets").json["sent"],
            true,
            "{line}"
        );
    }
    assert_fails(deposit(5).await, "paused");
    run_as(0, "set --resume --screener 0").await.expect("sets");
    assert_eq!(deposit(9).await.expect("deposits").json["waiting"], false);
    assert_eq!(
        run_as(2, "admit --all")
            .await
            .expect("any account can admit without a screener")
            .json["deposits"],
        json!([2])
    );
    let status = world
        .run(&format!("pool status {pool}"))
        .await
        .expect("answers")
        .json;
    assert_eq!(
        (&status["assets"][0]["held"]["tokens"], &status["waiting"]),
        (&json!("13"), &json!([]))
    );
    assert_eq!(
        world
            .run_as(&mia, &format!("scan {pool}"))
            .await
            .expect("scans")
            .json["assets"][0]["balance"]["tokens"],
        "13"
    );
    assert_counterfeits_refused(world).await;
}

/// Checks that wallets refuse two pools of the genuine class: one has a verifier that accepts
/// anything, and the other has an address that does not match its `origin`.
async fn assert_counterfeits_refused(world: &WalletFixture) {
    let stub_verifier_class = world
        .network
        .declare(&artifact(
            "coordinator/pool/tests/contract/artifacts",
            "stand_in",
        ))
        .await;
    for (verifier, expected) in [
        (stub_verifier_class, "verified by class"),
        (
            Felt::from_hex_unchecked(VERIFIER_CLASS),
            "to have begun as a pool",
        ),
    ] {
        // The constructor takes the owner, screener, relayer, verifier class and salt. The `origin`
        // view reports these, and the salt here is not the one that the deployment uses.
        let arguments = vec![Felt::ONE, Felt::ZERO, Felt::ZERO, verifier, Felt::MAX];
        let counterfeit = world
            .network
            .deploy(Felt::from_hex_unchecked(POOL_CLASS), arguments)
            .await;
        assert_fails(
            world
                .run(&format!("pool status --pool {counterfeit:#x}"))
                .await,
            expected,
        );
    }
}
