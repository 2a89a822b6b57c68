//! Tests wallets end to end by running the CLI commands in this process, with real proofs.

mod batches;
mod crashes;
mod double_payment;
mod fault_proxy;
mod files;
mod lagging;
mod payments;
mod relaying;
mod repeats;
mod roles;
mod scanning;
mod user;
mod world;

use obelysk_test_support::sample;
use std::pin::Pin;
use std::rc::Rc;
use tokio::task::LocalSet;
use world::WalletFixture;

type Scenario = fn(Rc<WalletFixture>) -> Pin<Box<dyn Future<Output = ()>>>;

macro_rules! scenarios {
    ($($scene:path),* $(,)?) => { [$((stringify!($scene), (|world| Box::pin(async move { $scene(&world).await })) as Scenario)),*] };
}

/// Runs the scenarios in sequence on one node, because declaring the contract classes is the
/// slowest step. Each scenario has its own wallets.
///
/// `OBELYSK_SCENES` selects scenarios by a comma-separated list of substrings of their names.
/// Without it, a sample runs, and all of them in `.ci/long`.
#[tokio::test]
#[ignore = "slow"]
async fn wallets_on_a_local_node() {
    let scenarios = scenarios![
        payments::transfers_between_two_wallets_leak_nothing_on_chain,
        payments::invalid_payments_are_refused_before_proving,
        relaying::a_relayer_sends_only_valid_spends_that_pay_its_fee,
        relaying::a_double_spend_race_is_bounded_by_the_loss_limit,
        crashes::a_crash_between_proof_and_receipt_pays_once,
        crashes::a_relayer_that_withholds_a_spend_cannot_cause_a_double_payment,
        scanning::garbage_memos_and_false_openings_give_no_notes,
        scanning::a_reorganisation_rewinds_the_wallet_and_allows_a_retry,
        scanning::a_node_that_omits_events_is_detected,
        batches::an_interrupted_batch_pays_each_line_once,
        scanning::scanning_from_the_start_repairs_falsified_memos,
        double_payment::a_fake_spend_event_does_not_trigger_a_proof_with_other_notes,
        double_payment::a_dropped_or_pending_deposit_is_not_repeated,
        relaying::a_spend_is_rechecked_after_its_transaction_was_rejected,
        relaying::replayed_spends_are_neither_queued_nor_simulated,
        repeats::a_payment_whose_report_was_lost_is_not_repeated,
        repeats::an_id_is_paid_once_and_duplicates_need_confirmation,
        repeats::a_payer_cannot_trace_a_tagged_amount_to_a_withdrawal,
        lagging::a_lagging_node_is_awaited_and_causes_no_rewind,
        roles::owner_screener_and_depositor_permissions_are_enforced,
        double_payment::an_expired_batch_line_is_retried_with_the_same_note,
    ];
    let scenarios = match std::env::var("OBELYSK_SCENES") {
        Ok(filter) => scenarios
            .into_iter()
            .filter(|(name, _)| filter.split(',').any(|part| name.contains(part)))
            .collect(),
        Err(_) => sample(7, scenarios),
    };
    assert!(!scenarios.is_empty(), "OBELYSK_SCENES matches no scenario");
    let run_all = async {
        let Some(world) = WalletFixture::new("wallets_on_a_local_node")
            .await
            .map(Rc::new)
        else {
            return;
        };
        let mut failed = Vec::new();
        for (name, scenario) in scenarios {
            failed.extend(
                tokio::task::spawn_local(scenario(world.clone()))
                    .await
                    .err()
                    .map(|_| name),
            );
        }
        assert!(failed.is_empty(), "{failed:#?}");
    };
    LocalSet::new().run_until(run_all).await;
}
