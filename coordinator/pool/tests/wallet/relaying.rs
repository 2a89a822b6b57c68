//! Tests which spends a relayer (a service that submits shielded spends for a fee) refuses, and the
//! one kind of loss that it cannot prevent: paying for a transaction that a competing spend of the
//! same note makes revert.

use super::fault_proxy::{Fault, FaultProxy, post, send_raw};
use super::user::{self, assert_fails, take_messages};
use super::world::WalletFixture;
use obelysk_notes::{Context, Digest, Domain, Input, Note, Tree, Witness, owner};
use obelysk_starknet::Felt;
use obelysk_starknet::fee::FRI_PER_STRK;
use serde_json::{Value, json};

/// Offsets in the arguments of `spend`.
const ASSET_OFFSET: usize = 5;
/// Offset of the amount that leaves the pool, including the fee.
const PAYOUT_OFFSET: usize = 6;
const PAYEE_OFFSET: usize = 8;
const FEE_OFFSET: usize = 9;
const RELAYER_OFFSET: usize = 10;

/// Returns the calldata of a spend with a valid proof, for a note that exists in no pool.
fn spend_of_unknown_note(world: &WalletFixture, last_block: u64) -> Vec<Felt> {
    let domain = Domain::new(world.network.chain().id(), world.pool);
    let key = Digest::ZERO;
    let fee = 3 * FRI_PER_STRK;
    let mut tree = Tree::new();
    let note = Note {
        owner: owner(&key, &key),
        blinding: key,
        asset: 1,
        value: fee,
    };
    tree.append([note.commitment(&domain).expect("fits"), Digest::ZERO])
        .expect("room");
    let inputs = [
        Input {
            blinding: key,
            value: fee,
            path: tree.path(0).expect("a leaf"),
        },
        Input::dummy(key),
    ];
    let witness = Witness {
        spend_key: key,
        nullifier_key: key,
        inputs,
        outputs: [Note { value: 0, ..note }; 2],
    };
    let context = Context {
        fee,
        relayer: world.network.accounts[2].address(),
        last_block,
        ..Context::default()
    };
    let statement = witness
        .statement(
            domain,
            tree.root(),
            false,
            context.hash(world.network.chain().id(), world.pool),
        )
        .expect("is valid");
    statement.calldata(
        &context,
        &obelysk_spend_prover::prove(&statement, &witness, &[7; 32]).expect("proves"),
    )
}

async fn assert_relayer_refuses(url: &str, calldata: Value, expected: &str) {
    // `pool_carry` is the relayer's method for submitting a spend.
    let response =
        post(url, &json!({ "jsonrpc": "2.0", "id": 9, "method": "pool_carry", "params": { "calldata": calldata } })).await;
    assert!(
        response["error"]["message"]
            .as_str()
            .is_some_and(|message| message.contains(expected)),
        "{expected}: {response}"
    );
}

pub async fn a_relayer_sends_only_valid_spends_that_pay_its_fee(world: &WalletFixture) {
    let dry_run_relayer = async |fees: &str| {
        world
            .run_as_account(2, &format!("pool relay --dry-run {fees}"))
            .await
    };
    assert_fails(dry_run_relayer("--fee TEST=1").await, "--max-fee");
    assert_fails(dry_run_relayer("--fee STRK=0").await, "more than 0");
    assert_eq!(
        dry_run_relayer("--fee TEST=1.5 --max-fee 9")
            .await
            .expect("dry run succeeds")
            .json["fees"],
        json!([{ "asset": 2, "base_units": "1500000" }])
    );
    let relayer = world.start_relayer("--fee STRK=3").await;
    let nonce = world.nonce(2).await;
    let block = world.block().await;
    let url = relayer.url.as_str();
    let valid_calldata = spend_of_unknown_note(world, block + 100);
    let altered_calldata = |index: usize, delta: i8| {
        json!(
            [
                &valid_calldata[..index],
                &[valid_calldata[index] + Felt::from(delta)],
                &valid_calldata[index + 1..]
            ]
            .concat()
        )
    };
    assert_relayer_refuses(url, json!(valid_calldata), "pool: unknown root").await;
    assert_relayer_refuses(
        url,
        json!(spend_of_unknown_note(world, block + 29)),
        "less than 30 more blocks",
    )
    .await;
    for (index, delta, expected) in [
        (FEE_OFFSET, -1, "not pay"),
        (PAYOUT_OFFSET, -1, "not pay"),
        (RELAYER_OFFSET, 1, "not pay"),
        (ASSET_OFFSET, 1, "no fees"),
        (PAYEE_OFFSET, 1, "the proof is invalid"),
    ] {
        assert_relayer_refuses(url, altered_calldata(index, delta), expected).await;
    }
    assert_relayer_refuses(
        url,
        altered_calldata(valid_calldata.len() - 1, 1),
        "the proof is invalid",
    )
    .await;
    assert_relayer_refuses(
        url,
        json!(valid_calldata[..valid_calldata.len() - 1]),
        "not a valid argument list",
    )
    .await;
    for calldata in [
        json!(vec!["0x1"; 5_000]),
        json!(["zz"]),
        json!([format!("0x{}", "f".repeat(70))]),
        json!("0x1"),
    ] {
        assert_relayer_refuses(url, calldata, "calldata is a list").await;
    }
    let chunked = format!(
        "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n40000\r\n{}",
        " ".repeat(0x40000)
    );
    let requests = [
        ("GET / HTTP/1.1\r\n\r\n", "405"),
        (
            "POST / HTTP/1.1\r\ncontent-length: 999999999\r\n\r\n",
            "413",
        ),
        (&chunked, "413"),
        ("POST / HTTP/1.1\r\ncontent-length: 3\r\n\r\n[[[", "400"),
    ];
    for (request, status) in requests {
        let response = send_raw(url, request.as_bytes()).await;
        // The response may be lost if the server closes the connection with unread bytes.
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}"))
                || response.is_empty() && request == chunked,
            "{status}: {response}"
        );
    }
    assert_eq!(
        post(url, &json!({ "method": "starknet_addInvokeTransaction" })).await["error"]["code"],
        -32_601
    );
    let dora = world.funded_wallet("dora", &["50"]).await;
    let cheap_relayer = world.start_relayer("--fee STRK=0.01").await;
    let pay = format!(
        "transfer --asset STRK --amount 10 --to {} --max-fee 3 --relayer",
        dora.address
    );
    assert!(
        assert_fails(
            world
                .run_as(&dora, &format!("{pay} {}", cheap_relayer.url))
                .await,
            "more than its fee"
        )
        .is_network()
    );
    assert_eq!(
        world.nonce(2).await,
        nonce,
        "the relayer must not have sent anything"
    );
    let relay_proxy = FaultProxy::new(url).await;
    world
        .run_as(&dora, &format!("{pay} {}", relay_proxy.url))
        .await
        .expect("another relayer sends it");
    assert_relayer_refuses(
        url,
        relay_proxy.requests("carry")[0]["calldata"].clone(),
        "pool: note is spent",
    )
    .await;
    assert_eq!(
        (world.nonce(2).await, world.balance(&dora).await.as_str()),
        (nonce + Felt::ONE, "47")
    );
}

pub async fn a_double_spend_race_is_bounded_by_the_loss_limit(world: &WalletFixture) {
    let emil = world.funded_wallet("emil", &["50"]).await;
    let payee = world.funded_wallet("payee", &[]).await;
    let laptop = world.create_wallet("laptop", &user::phrase("emil"));
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    let relayer = world
        .start_relayer(&format!(
            "--fee STRK=3 --max-loss 0.001 --rpc {}",
            node_proxy.url
        ))
        .await;
    let pay = |amount: u32, route: &str| {
        format!(
            "transfer --asset STRK --amount {amount} --to {} {route}",
            payee.address
        )
    };
    let relayed_payment = pay(10, &format!("--max-fee 3 --relayer {}", relayer.url));
    let direct_options = "--direct --account @account0";
    node_proxy.inject("starknet_addInvokeTransaction", 0, Fault::Hold);
    let competing_spend = async {
        node_proxy.wait_for_intercept().await;
        assert_fails(world.run_as(&emil, "scan").await, "another process");
        world
            .run_as(&laptop, &pay(20, direct_options))
            .await
            .expect("wins the race");
        node_proxy.release();
    };
    take_messages();
    let (outcome, ()) = tokio::join!(world.run_as(&emil, &relayed_payment), competing_spend);
    assert_fails(outcome, "--remake");
    assert_fails(
        world
            .run_as(&emil, &format!("{relayed_payment} --remake"))
            .await,
        "has reached its operator's loss limit",
    );
    assert!(
        take_messages().contains("this attempt has failed")
            && node_proxy.requests("addInvoke").len() == 1
    );
    world
        .run_as(&emil, &pay(10, &format!("{direct_options} --remake")))
        .await
        .expect("spends the change of the competing payment");
    assert_eq!(
        [
            world.balance(&emil).await,
            world.balance(&laptop).await,
            world.balance(&payee).await
        ],
        ["20", "20", "30"]
    );
}

pub async fn a_spend_is_rechecked_after_its_transaction_was_rejected(world: &WalletFixture) {
    let sven = world.funded_wallet("sven", &["50"]).await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    let options = format!("--fee STRK=3 --rpc {}", node_proxy.url);
    let pay = async |url: &str| {
        world
            .run_as(
                &sven,
                &format!(
                    "transfer --asset STRK --amount 10 --to {} --max-fee 3 --relayer {url}",
                    sven.address
                ),
            )
            .await
    };
    // The relayer requests the head twice: first for admission, then before sending. A spend is
    // valid for 600 blocks, so adding 580 leaves fewer than the 30 that a relayer requires.
    let advance_head = |response: &mut Value| {
        response["result"]["block_number"] = json!(
            response["result"]["block_number"]
                .as_u64()
                .expect("a number")
                + 580
        )
    };
    let relayer = world.start_relayer(&options).await;
    node_proxy.inject("starknet_addInvokeTransaction", 0, Fault::Refuse);
    assert_fails(
        node_proxy.while_held(pay(&relayer.url), async {}).await,
        "trouble with its node",
    );
    node_proxy.inject("starknet_blockHashAndNumber", 1, Fault::Edit(advance_head));
    assert_fails(pay(&relayer.url).await, "less than 30 more blocks");
    assert_eq!(node_proxy.requests("addInvoke").len(), 1);
    // A pending transaction is sent again even if the spend is about to expire.
    node_proxy.inject("starknet_addInvokeTransaction", 0, Fault::Hold);
    node_proxy.crash(pay(&relayer.url)).await;
    drop(relayer);
    let relayer = world.start_relayer(&options).await;
    node_proxy.inject("starknet_blockHashAndNumber", 1, Fault::Edit(advance_head));
    pay(&relayer.url).await.expect("is relayed");
    assert_eq!(world.balance(&sven).await, "47");
}

pub async fn replayed_spends_are_neither_queued_nor_simulated(world: &WalletFixture) {
    let tina = world.funded_wallet("tina", &["50"]).await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    let relayer = world
        .start_relayer(&format!("--fee STRK=3 --rpc {}", node_proxy.url))
        .await;
    let relay_proxy = FaultProxy::new(&relayer.url).await;
    let unknown_root = json!(spend_of_unknown_note(world, world.block().await + 100));
    assert_relayer_refuses(&relayer.url, unknown_root.clone(), "unknown root").await;
    assert!(node_proxy.requests("estimateFee").is_empty());
    let pay = format!(
        "transfer --asset STRK --amount 10 --to {} --max-fee 3 --relayer {}",
        tina.address, relay_proxy.url
    );
    node_proxy.inject("starknet_addInvokeTransaction", 0, Fault::Hold);
    let replay = async {
        let request_count = node_proxy.requests("").len();
        // Send more replays than the queue can hold while the relayer is busy sending.
        for _ in 0..13 {
            assert_relayer_refuses(
                &relayer.url,
                relay_proxy.requests("carry")[0]["calldata"].clone(),
                "is already queued",
            )
            .await;
        }
        assert_eq!(node_proxy.requests("").len(), request_count);
        assert_relayer_refuses(&relayer.url, unknown_root, "unknown root").await;
    };
    node_proxy
        .while_held(world.run_as(&tina, &pay), replay)
        .await
        .expect("is relayed");
    let simulations = node_proxy.requests("estimateFee").len();
    assert_relayer_refuses(
        &relayer.url,
        relay_proxy.requests("carry")[0]["calldata"].clone(),
        "note is spent",
    )
    .await;
    assert_eq!(node_proxy.requests("estimateFee").len(), simulations);
}
