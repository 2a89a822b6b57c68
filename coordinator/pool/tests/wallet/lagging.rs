//! Tests an RPC provider that routes some requests to a node that is one block behind. The proxy
//! makes the local node look like a public network to the wallet.

use super::fault_proxy::{Fault, FaultProxy};
use super::user::{self, assert_fails};
use super::world::WalletFixture;
use serde_json::{Value, json};

const GET_HEAD_METHOD: &str = "starknet_blockHashAndNumber";
const GET_BLOCK_METHOD: &str = "starknet_getBlockWithTxHashes";

fn report_block_not_found(response: &mut Value) {
    *response =
        json!({ "jsonrpc": "2.0", "id": 1, "error": { "code": 24, "message": "Block not found" } });
}

fn remove_block_hash(response: &mut Value) {
    response["result"]
        .as_object_mut()
        .expect("a block")
        .remove("block_hash");
}

/// Lowers the head by two blocks. The wallet is one block behind the real head, so the result is
/// one block behind the wallet.
fn report_older_head(response: &mut Value) {
    response["result"]["block_number"] = json!(
        response["result"]["block_number"]
            .as_u64()
            .expect("a number")
            - 2
    );
}

pub async fn a_lagging_node_is_awaited_and_causes_no_rewind(world: &WalletFixture) {
    let xena = world.funded_wallet("xena", &["4"]).await;
    let public_network_proxy = FaultProxy::new(world.network.node.url()).await;
    public_network_proxy.inject("devnet_getConfig", 0, Fault::Edit(report_block_not_found));
    let node_proxy = FaultProxy::new(&public_network_proxy.url).await;
    let node_flags = format!(
        "--network sepolia --rpc {} --pool {:#x}",
        node_proxy.url, world.pool
    );
    let scan = format!(
        "scan --wallet @{} --wallet-password-file @password {node_flags}",
        xena.name
    );
    let folder = world.network.folder.path();
    user::run(folder, &scan).await.expect("scans");
    // Opening the pool takes two calls before its state at the head is requested. Blocks are
    // requested twice: first the wallet's latest block, then the head.
    for (method, skip, fault) in [
        (GET_HEAD_METHOD, 0, Fault::EditOnce(report_older_head)),
        ("starknet_call", 2, Fault::EditOnce(report_block_not_found)),
        (GET_BLOCK_METHOD, 0, Fault::EditOnce(report_block_not_found)),
        (GET_BLOCK_METHOD, 0, Fault::EditOnce(remove_block_hash)),
        (
            "starknet_getEvents",
            0,
            Fault::EditOnce(report_block_not_found),
        ),
        (GET_BLOCK_METHOD, 1, Fault::EditOnce(report_block_not_found)),
    ] {
        world.rpc("devnet_createBlock", json!({})).await;
        node_proxy.inject(method, skip, fault);
        let scan_report = user::run(folder, &scan)
            .await
            .unwrap_or_else(|error| panic!("{method}: {error}"))
            .json;
        let actual = [
            &scan_report["dropped_blocks"],
            &scan_report["block"],
            &scan_report["assets"][0]["balance"]["tokens"],
        ];
        assert_eq!(
            actual,
            [&json!(false), &json!(world.block().await), &json!("4")],
            "{method}"
        );
        assert!(node_proxy.has_triggered(), "{method} was not requested");
    }
    node_proxy.inject(
        "starknet_getEvents",
        0,
        Fault::EditOnce(report_block_not_found),
    );
    user::run(folder, &format!("pool status {node_flags}"))
        .await
        .expect("waits too");
    assert!(
        node_proxy
            .requests("getEvents")
            .iter()
            .all(|params| params["filter"]["to_block"]["block_hash"].is_string())
    );

    let original_wallet_bytes = std::fs::read(world.path(&xena.name)).expect("a wallet");
    node_proxy.inject(GET_HEAD_METHOD, 0, Fault::Edit(report_older_head));
    assert!(assert_fails(user::run(folder, &scan).await, "behind the wallet's block").is_network());
    assert!(
        std::fs::read(world.path(&xena.name)).expect("a wallet") == original_wallet_bytes,
        "a node that stays behind must not change the wallet"
    );
}
