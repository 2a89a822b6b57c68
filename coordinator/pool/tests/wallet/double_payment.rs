//! Tests dishonest or lagging Starknet nodes that make a payment appear to have failed. No payment
//! may be made twice unless the user explicitly allows it.

use super::fault_proxy::{Fault, FaultProxy, post};
use super::user::assert_fails;
use super::world::WalletFixture;
use obelysk_starknet::events::EmittedEvent;
use serde_json::{Value, json};
use std::sync::Mutex;

/// Offsets in the arguments of `spend`, which start with the same fields as the `Spent` event.
const NULLIFIER_OFFSET: usize = 1;
const COMMITMENT_OFFSET: usize = 3;
/// Offset of the flag that marks a spend as appending no leaves.
const LAST_FLAG_OFFSET: usize = 7;
const PROOF_OFFSET: usize = 20;

static FAKE_EVENT: Mutex<Value> = Mutex::new(Value::Null);

/// Makes the node report a fake spend that consumes the notes of the last spend sent to the relayer
/// and appends no leaves.
async fn inject_fake_spend(
    world: &WalletFixture,
    relay_proxy: &FaultProxy,
    node_proxy: &FaultProxy,
) {
    // "carry" matches `pool_carry`, the relayer's method for submitting a spend.
    let mut data = relay_proxy.requests("carry").last().expect("a spend")["calldata"]
        .as_array()
        .expect("a list")[..PROOF_OFFSET]
        .to_vec();
    data.swap(COMMITMENT_OFFSET, COMMITMENT_OFFSET + 1);
    data[LAST_FLAG_OFFSET] = json!("0x1");
    data.push(json!("0x0"));
    world.rpc("devnet_createBlock", json!({})).await;
    let head = world.network.chain().head().await.expect("a block");
    *FAKE_EVENT.lock().expect("lock") = json!({
        "block_number": head.number, "block_hash": head.hash, "transaction_hash": "0x1",
        "keys": [EmittedEvent::key("Spent").expect("a name")], "data": data,
    });
    let append_fake_event = |response: &mut Value| {
        let fake_event = Some(FAKE_EVENT.lock().expect("lock").take()).filter(Value::is_object);
        response["result"]["events"]
            .as_array_mut()
            .expect("a list")
            .extend(fake_event);
    };
    node_proxy.inject("starknet_getEvents", 0, Fault::Edit(append_fake_event));
}

pub async fn a_fake_spend_event_does_not_trigger_a_proof_with_other_notes(world: &WalletFixture) {
    let olga = world.funded_wallet("olga", &["30", "30", "30"]).await;
    let payee = world.funded_wallet("florist", &[]).await;
    let relayer = world.start_relayer("--fee STRK=3").await;
    let relay_proxy = FaultProxy::new(&relayer.url).await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    let pay = format!(
        "transfer --asset STRK --amount 10 --to {} --max-fee 9 --relayer {} --rpc {}",
        payee.address, relay_proxy.url, node_proxy.url
    );
    // `--remake` allows exactly one more proof, however many failures the node reports.
    for (line, proofs) in [(pay.clone(), 1), (format!("{pay} --remake"), 2)] {
        relay_proxy.inject("pool_carry", 0, Fault::Refuse);
        assert_fails(
            relay_proxy
                .while_held(
                    world.run_as(&olga, &line),
                    inject_fake_spend(world, &relay_proxy, &node_proxy),
                )
                .await,
            "both could be paid",
        );
        for repeated in [pay.clone(), format!("{pay} --dry-run")] {
            assert_fails(world.run_as(&olga, &repeated).await, "--remake");
        }
        assert_eq!(relay_proxy.requests("carry").len(), proofs);
    }
    let withheld_spend_response = post(
        &relayer.url,
        &json!({ "method": "pool_carry", "params": relay_proxy.requests("carry")[0] }),
    )
    .await;
    assert!(
        withheld_spend_response["result"].is_object(),
        "{withheld_spend_response}"
    );
    assert_eq!(
        world
            .run_as(&olga, "scan --from-start")
            .await
            .expect("scans")
            .json["payments"][3]["state"],
        "made"
    );
    assert_eq!(
        world.run_as(&olga, &pay).await.expect("finds it").json["sent"],
        false
    );
    assert_eq!(
        [world.balance(&olga).await, world.balance(&payee).await],
        ["77", "10"]
    );
}

pub async fn an_expired_batch_line_is_retried_with_the_same_note(world: &WalletFixture) {
    let paul = world.funded_wallet("paul", &["30"]).await;
    let relayer = world.start_relayer("--fee STRK=3").await;
    let relay_proxy = FaultProxy::new(&relayer.url).await;
    std::fs::write(
        world.path("late.csv"),
        format!(
            "action,asset,amount,to\ntransfer,STRK,10,{}\n",
            paul.address
        ),
    )
    .expect("written");
    let batch = format!("batch @late.csv --max-fee 3 --relayer {}", relay_proxy.url);
    relay_proxy.inject("pool_carry", 0, Fault::Hold);
    relay_proxy.crash(world.run_as(&paul, &batch)).await;
    // A new payment would select this smaller note.
    world
        .run_as(
            &paul,
            "deposit --asset STRK --amount 15 --account @account0",
        )
        .await
        .expect("deposits");
    // A spend is valid for 600 blocks, and counts as expired ("void") 10 blocks later.
    for _ in 0..611 {
        world.rpc("devnet_createBlock", json!({})).await;
    }
    assert_eq!(
        world.run_as(&paul, "scan").await.expect("scans").json["payments"][1]["state"],
        "void"
    );
    world.run_as(&paul, &batch).await.expect("pays");
    let relayed = relay_proxy.requests("carry");
    assert_eq!(
        relayed[0]["calldata"][NULLIFIER_OFFSET],
        relayed[1]["calldata"][NULLIFIER_OFFSET]
    );
}

pub async fn a_dropped_or_pending_deposit_is_not_repeated(world: &WalletFixture) {
    let rita = world.funded_wallet("rita", &[]).await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    std::fs::write(
        world.path("funds.csv"),
        "action,asset,amount,to\ndeposit,STRK,7,\n",
    )
    .expect("written");
    let fork_block = world.block().await;
    let batch = "batch @funds.csv --account @account0";
    world.run_as(&rita, batch).await.expect("deposits");
    // To the wallet, this looks like a lagging node.
    world
        .rpc(
            "devnet_abortBlocks",
            json!({ "starting_block_id": { "block_number": fork_block + 1 } }),
        )
        .await;
    assert_fails(
        world.run_as(&rita, batch).await,
        "this node does not show it",
    );
    assert_eq!(world.block().await, fork_block);
    world
        .run_as(&rita, &format!("{batch} --remake"))
        .await
        .expect("deposits");
    let deposit = |account_options: &str| {
        format!(
            "deposit --asset STRK --amount 2 --rpc {} --account {account_options}",
            node_proxy.url
        )
    };
    node_proxy.inject("starknet_addInvokeTransaction", 0, Fault::Hold);
    node_proxy
        .crash(world.run_as(&rita, &deposit("@account0")))
        .await;
    assert_fails(
        world.run_as(&rita, &deposit("@account1")).await,
        "repeat the command with that account",
    );
    assert_eq!(node_proxy.requests("addInvoke").len(), 1);
    world
        .run_as(&rita, &deposit("@account1 --remake"))
        .await
        .expect("deposits");
    // A deposit that fails before it is signed does not block later attempts.
    let second_proxy = FaultProxy::new(world.network.node.url()).await;
    second_proxy.inject("starknet_estimateFee", 1, Fault::Refuse);
    let line = deposit("@account0").replace(&node_proxy.url, &second_proxy.url);
    assert_fails(
        second_proxy
            .while_held(world.repeat_as(&rita, &line), async {})
            .await,
        "not today",
    );
    world
        .repeat_as(&rita, &deposit("@account1"))
        .await
        .expect("deposits");
    assert_eq!(world.balance(&rita).await, "11");
}
