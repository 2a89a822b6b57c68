//! Tests commands that are repeated after their payment was made, and amounts that a payer has
//! tagged with recognisable digits.

use super::user::{assert_fails, take_messages};
use super::world::{WalletFixture, felt};
use obelysk_pool::command::{Confirm, Outcome};
use obelysk_starknet::fee::FRI_PER_STRK;
use serde_json::json;

const ALWAYS_DECLINE: Option<Confirm> = Some(|_| false);
const ALWAYS_CONFIRM: Option<Confirm> = Some(|_| true);

pub async fn a_payment_whose_report_was_lost_is_not_repeated(world: &WalletFixture) {
    let uma = world.funded_wallet("uma", &["50"]).await;
    let payee = world.funded_wallet("plumber", &[]).await;
    let transfer = format!(
        "transfer --asset STRK --amount 10 --to {} --direct --account @account0",
        payee.address
    );
    let lost_report = world
        .execute(&uma, &transfer, None)
        .await
        .expect("pays")
        .report()
        .json
        .clone();
    let repeated = world.run_as(&uma, &transfer).await.expect("finds it").json;
    assert_eq!(
        (&repeated["sent"], &repeated["transaction"]["hash"]),
        (&json!(false), &lost_report["transaction"]["hash"])
    );
    assert_fails(
        world
            .execute(&uma, &transfer, ALWAYS_DECLINE)
            .await
            .and_then(Outcome::acknowledge),
        "an equal payment was made recently",
    );
    assert_eq!(world.balance(&payee).await, "10");

    std::fs::write(
        world.path("rent.csv"),
        "action,asset,amount,to\ndeposit,STRK,1,\n",
    )
    .expect("written");
    world
        .run_as(&uma, "batch @rent.csv --account @account0")
        .await
        .expect("pays");
    let again = "batch @rent.csv --account @account0 --again";
    assert_eq!(
        world
            .execute(&uma, again, ALWAYS_DECLINE)
            .await
            .expect("pays without a prompt")
            .report()
            .json["sent"],
        true
    );
    assert_eq!(
        world.run_as(&uma, again).await.expect("finds it").json["sent"],
        false
    );
    std::fs::copy(world.path("rent.csv"), world.path("rent(1).csv")).expect("copied");
    let renamed = "batch @rent(1).csv --account @account0";
    assert_fails(world.run_as(&uma, renamed).await, "add --again");
    assert_eq!(world.balance(&uma).await, "42");
}

pub async fn an_id_is_paid_once_and_duplicates_need_confirmation(world: &WalletFixture) {
    let vera = world.funded_wallet("vera", &[]).await;
    let deposit = async |arguments: &str, confirm| {
        let line = format!("deposit --asset STRK --account @account0 --amount {arguments}");
        world
            .execute(&vera, &line, confirm)
            .await
            .and_then(Outcome::acknowledge)
    };
    for (arguments, expect_sent) in [
        ("2 --id a", true),
        ("2 --id a", false),
        ("2 --id b", true),
        ("2.0 --id a", false),
    ] {
        assert_eq!(
            deposit(arguments, ALWAYS_DECLINE)
                .await
                .expect("does not prompt")
                .json["sent"],
            expect_sent,
            "{arguments}"
        );
    }
    assert_fails(
        deposit("3 --id a", None).await,
        "--id a was used for another deposit",
    );
    assert_fails(
        deposit("2", ALWAYS_DECLINE).await,
        "an equal payment was made recently",
    );
    // Nobody can be asked in a script.
    assert_fails(deposit("2", None).await, "give it an --id of its own");
    assert!(
        deposit("2 --dry-run", ALWAYS_DECLINE)
            .await
            .expect("does not prompt")
            .text
            .contains("an equal deposit was made in block")
    );
    assert_eq!(world.balance(&vera).await, "4");
    let paid = deposit("2", ALWAYS_CONFIRM).await.expect("pays").json;
    assert!(
        paid["sent"] == true && paid["warnings"].to_string().contains("an equal deposit"),
        "{paid}"
    );
    assert_eq!(world.balance(&vera).await, "6");
}

pub async fn a_payer_cannot_trace_a_tagged_amount_to_a_withdrawal(world: &WalletFixture) {
    let wanda = world.funded_wallet("wanda", &["20.5"]).await;
    let tagger = world.funded_wallet("marker", &["9"]).await;
    let direct_options = "--asset STRK --direct --account @account0";
    let account = format!("0x7e57{}2", "0".repeat(58));
    for amount in ["0.000000000000031337", "2.0042"] {
        world
            .run_as(
                &tagger,
                &format!(
                    "transfer --amount {amount} --to {} {direct_options}",
                    wanda.address
                ),
            )
            .await
            .expect("pays");
    }
    let exact_withdrawal = world
        .run_as(
            &wanda,
            &format!(
                "withdraw --amount 22.504200000000031337 --to {account} {direct_options} --dry-run"
            ),
        )
        .await;
    assert!(
        exact_withdrawal
            .expect("plans")
            .text
            .contains("resembles a payment of 0.000000000000031337 STRK")
    );
    let exact_line =
        format!("withdraw --amount all --exact --to {account} {direct_options} --dry-run");
    let planned = world
        .execute(&wanda, &exact_line, None)
        .await
        .expect("plans");
    assert_eq!(
        planned.report().json["amount"]["tokens"],
        "22.504200000000031337"
    );
    take_messages();
    let withdrawal = world
        .run_as(
            &wanda,
            &format!("withdraw --amount all --to {account} {direct_options}"),
        )
        .await
        .expect("withdraws")
        .json;
    assert_eq!(
        (
            world.fri_balance(felt(&json!(account))).await,
            &withdrawal["merges"]
        ),
        (225 * FRI_PER_STRK / 10, &json!(0))
    );
    assert!(take_messages().contains("`all` leaves 0.004200000000031337 STRK in the wallet"));
    let remaining_asset = &world.run_as(&wanda, "scan").await.expect("scans").json["assets"][0];
    assert_eq!(
        (
            &remaining_asset["balance"]["tokens"],
            &remaining_asset["notes"]
        ),
        (&json!("0.004200000000031337"), &json!(2))
    );
}
