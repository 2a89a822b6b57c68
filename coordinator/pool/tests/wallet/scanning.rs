//! Tests how a wallet's scan of the pool's events handles invalid memos, chain reorganisations, and
//! a Starknet node that omits or falsifies events. A memo carries a note encrypted for its owner;
//! an opening is the same note in plain text.

use super::fault_proxy::{Fault, FaultProxy};
use super::user::{assert_fails, take_messages};
use super::world::{WalletFixture, felt};
use crate::support::{STRK, call};
use obelysk_notes::{Digest, Domain, Note};
use obelysk_pool::{Address, memo};
use obelysk_starknet::Felt;
use obelysk_starknet::fee::FRI_PER_STRK;
use serde_json::{Value, json};

pub async fn garbage_memos_and_false_openings_give_no_notes(world: &WalletFixture) {
    let hana = world.funded_wallet("hana", &[]).await;
    let payer = world.funded_wallet("careless", &["5"]).await;
    let domain = Domain::new(world.network.chain().id(), world.pool);
    let to = hana.address.parse::<Address>().expect("an address");
    let note = Note {
        owner: to.owner,
        blinding: Digest::ZERO,
        asset: 1,
        value: FRI_PER_STRK,
    };
    let seal_memo = |claimed_note: Note| {
        memo::seal(
            &domain,
            &note.commitment(&domain).expect("fits"),
            &claimed_note,
            &to,
        )
        .expect("seals")
    };
    let memos = [
        [Felt::MAX; 4],
        [Felt::ZERO; 4],
        seal_memo(Note {
            value: 1_000 * FRI_PER_STRK,
            ..note
        }),
        seal_memo(Note { asset: 2, ..note }),
    ];
    let refund = world.network.accounts[0].address();
    let mut calls = vec![call(
        STRK,
        "approve",
        vec![world.pool, (4 * FRI_PER_STRK).into(), Felt::ZERO],
    )];
    calls.extend(memos.map(|memo| {
        call(
            world.pool,
            "deposit",
            [
                [Felt::ONE, note.value.into(), note.inner().felt(), refund],
                memo,
            ]
            .concat(),
        )
    }));
    world
        .network
        .send(0, calls)
        .await
        .expect("the pool does not validate memos");
    assert_eq!(world.balance(&hana).await, "");
    // The calls of a deposit can be sent from any account.
    let calls_report = world
        .run_as(
            &hana,
            &format!("deposit --asset STRK --amount 2 --calls --refund {refund:#x}"),
        )
        .await
        .expect("shows")
        .json;
    let parse_call = |json: &Value| {
        let data = json["calldata"]
            .as_array()
            .expect("a list")
            .iter()
            .map(felt)
            .collect();
        call(
            felt(&json["contract_address"]),
            json["entry_point"].as_str().expect("a name"),
            data,
        )
    };
    world
        .network
        .send(
            1,
            calls_report["calls"]
                .as_array()
                .expect("a list")
                .iter()
                .map(parse_call)
                .collect(),
        )
        .await
        .expect("deposits");
    // A note whose memo was encrypted to the wrong key can be recovered from its opening.
    let wrong_key_address = Address {
        viewing: payer
            .address
            .parse::<Address>()
            .expect("an address")
            .viewing,
        ..to
    };
    let deposit_report = world
        .run_as(
            &payer,
            &format!(
                "deposit --asset STRK --amount 3 --to {wrong_key_address} --account @account0"
            ),
        )
        .await
        .expect("deposits")
        .json;
    assert_eq!(
        [world.balance(&hana).await, world.balance(&payer).await],
        ["2", "5"]
    );
    let import = format!(
        "scan --opening {}",
        deposit_report["opening"].as_str().expect("text")
    );
    assert_fails(world.run_as(&payer, &import).await, "another wallet's note");
    assert_eq!(
        world
            .run_as(&hana, &import)
            .await
            .expect("imports the note")
            .json["found"],
        1
    );
    assert_eq!(world.balance(&hana).await, "5");
}

pub async fn a_reorganisation_rewinds_the_wallet_and_allows_a_retry(world: &WalletFixture) {
    let ivan = world.funded_wallet("ivan", &["30"]).await;
    let payee = world.funded_wallet("tailor", &[]).await;
    let fork_block = world.block().await;
    let pay = format!(
        "transfer --asset STRK --amount 10 --to {} --direct --account @account0",
        payee.address
    );
    world
        .run_as(
            &ivan,
            "deposit --asset STRK --amount 99 --account @account0",
        )
        .await
        .expect("deposits");
    let opening = world.run_as(&ivan, &pay).await.expect("pays").json["opening"].clone();
    assert_eq!(
        [world.balance(&ivan).await, world.balance(&payee).await],
        ["119", "10"]
    );
    world
        .rpc(
            "devnet_abortBlocks",
            json!({ "starting_block_id": { "block_number": fork_block + 1 } }),
        )
        .await;
    take_messages();
    let scan_report = world.run_as(&ivan, "scan").await.expect("scans");
    assert_eq!(
        (
            &scan_report.json["dropped_blocks"],
            &scan_report.json["assets"][0]["balance"]["tokens"]
        ),
        (&json!(true), &json!("30"))
    );
    assert!(
        take_messages().contains(&format!("no longer has block {}", fork_block + 1)),
        "the scan must not rewind further"
    );
    assert!(
        scan_report.text.contains("is not made") && scan_report.text.contains("may come again"),
        "{}",
        scan_report.text
    );
    // Create different blocks with the same numbers, hashes and leaf count, and no blocks after
    // them.
    world.funded_wallet("stranger", &["1", "2"]).await;
    assert_eq!(world.balance(&payee).await, "");
    assert!(take_messages().contains("the local node's chain has changed"));
    assert_fails(
        world
            .run(&format!("pool check {}", opening.as_str().expect("text")))
            .await,
        "no note with this opening",
    );
    assert_eq!(
        world
            .run_as(&ivan, &pay)
            .await
            .expect("pays under another root")
            .json["sent"],
        true
    );
    assert_eq!(
        [world.balance(&ivan).await, world.balance(&payee).await],
        ["20", "10"]
    );
}

pub async fn a_node_that_omits_events_is_detected(world: &WalletFixture) {
    let jana = world.funded_wallet("jana", &["4"]).await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    world.funded_wallet("after", &["1"]).await;
    let falsifications: [fn(&mut Value); 4] = [
        |response| response["result"]["events"] = json!([]),
        |response| {
            drop(
                response["result"]["events"]
                    .as_array_mut()
                    .expect("a list")
                    .pop(),
            )
        },
        |response| {
            let events = response["result"]["events"].as_array_mut().expect("a list");
            // An `Admitted` event has three felts, of which the last is the note's commitment.
            let admitted = events
                .iter_mut()
                .rfind(|event| event["data"].as_array().is_some_and(|data| data.len() == 3));
            admitted.expect("one is admitted")["data"][2] = json!("0x5");
        },
        |response| {
            response["result"]["events"]
                .as_array_mut()
                .expect("a list")
                .last_mut()
                .expect("one")["data"] = json!([])
        },
    ];
    let original_wallet_bytes = std::fs::read(world.path("jana")).expect("a wallet");
    for falsify in falsifications {
        node_proxy.inject("starknet_getEvents", 0, Fault::Edit(falsify));
        assert!(
            assert_fails(
                world
                    .run_as(&jana, &format!("scan --rpc {}", node_proxy.url))
                    .await,
                "inconsistent data"
            )
            .is_network()
        );
    }
    assert!(
        std::fs::read(world.path("jana")).expect("a wallet") == original_wallet_bytes,
        "a failed scan must not change the wallet"
    );
    let proxy = FaultProxy::new(world.network.node.url()).await;
    let request_count = node_proxy.requests("").len();
    world
        .run_as(
            &jana,
            &format!("scan --rpc {} --proxy {}", node_proxy.url, proxy.url),
        )
        .await
        .expect("scans");
    assert_eq!(
        (
            node_proxy.requests("").len(),
            proxy.requests("getEvents").len()
        ),
        (request_count, 1),
        "all requests must go through the proxy"
    );
    assert_fails(
        world
            .run_as(
                &jana,
                &format!("scan --proxy {}", proxy.url.replace("http", "socks5")),
            )
            .await,
        "socks5h",
    );
}

pub async fn scanning_from_the_start_repairs_falsified_memos(world: &WalletFixture) {
    let nora = world.funded_wallet("nora", &["4"]).await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    let copy = world.create_wallet("misled", &super::user::phrase(&nora.name));
    let change_memos = |response: &mut Value| {
        let deposited =
            json!(obelysk_starknet::events::EmittedEvent::key("Deposited").expect("a name"));
        for event in response["result"]["events"]
            .as_array_mut()
            .expect("a list")
            .iter_mut()
            .filter(|event| event["keys"][0] == deposited)
        {
            *event["data"]
                .as_array_mut()
                .and_then(|data| data.last_mut())
                .expect("a memo") = json!("0x5");
        }
    };
    node_proxy.inject("starknet_getEvents", 0, Fault::Edit(change_memos));
    world
        .run_as(&copy, &format!("scan --rpc {}", node_proxy.url))
        .await
        .expect("cannot detect falsified memos");
    assert_eq!(
        world.balance(&copy).await,
        "",
        "switching nodes does not repair the ledger"
    );
    assert_eq!(
        world
            .run_as(&copy, "scan --from-start")
            .await
            .expect("scans")
            .json["found"],
        1
    );
    assert_eq!(world.balance(&copy).await, "4");
}
