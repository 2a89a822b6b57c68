//! Tests payments from deposit to withdrawal, what an observer can learn from them, and which
//! payments are refused before a proof is generated.

use super::fault_proxy::FaultProxy;
use super::user::{self, assert_fails, take_messages};
use super::world::{TestWallet, WalletFixture, felt};
use obelysk_pool::Address;
use obelysk_starknet::Felt;
use obelysk_starknet::fee::{FRI_PER_STRK, parse_strk};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// An account that has never held any tokens.
const FRESH_ACCOUNT: &str = "0x7e5700000000000000000000000000000000000000000000000000000000001";
/// Offsets in a spend transaction's calldata, where the arguments of `spend` follow four felts for
/// the account.
const ROOT: usize = 4;
const LAST_BLOCK: usize = ROOT + 19;
const PROOF: usize = LAST_BLOCK + 2;

pub async fn transfers_between_two_wallets_leak_nothing_on_chain(world: &WalletFixture) {
    let alice = world.funded_wallet("alice", &["100"]).await;
    let bob = world.funded_wallet("bob", &[]).await;
    let deposited = world
        .run_as(&bob, "deposit --asset strk --amount 70 --account @account1")
        .await
        .expect("deposits");
    assert_eq!(
        (
            &deposited.json["amount"]["base_units"],
            &deposited.json["waiting"]
        ),
        (&json!("70000000000000000000"), &json!(false))
    );
    let relayer = world.start_relayer("--fee STRK=3").await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    let route = format!(
        "--asset STRK --relayer {} --max-fee 3 --rpc {}",
        relayer.url, node_proxy.url
    );
    let nonces = [world.nonce(0).await, world.nonce(1).await];
    let relayer_balance = world.fri_balance(world.network.accounts[2].address()).await;
    take_messages();
    let alice_to_bob = world
        .run_as(
            &alice,
            &format!("transfer --amount 30.25 --to {} {route}", bob.address),
        )
        .await
        .expect("pays")
        .json;
    assert!(take_messages().contains("30.25 STRK (30250000000000000000 base units)"));
    let info = world.run_offline("alice", "wallet info").await;
    let split_address = format!(
        "--to {:#x} --to-viewing-key {}",
        felt(&info["owner"]),
        info["public_viewing_key"].as_str().expect("text")
    );
    let bob_to_alice = world
        .run_as(
            &bob,
            &format!("transfer --amount 91.125 {split_address} {route}"),
        )
        .await
        .expect("pays with two notes")
        .json;
    assert_eq!(
        [world.balance(&alice).await, world.balance(&bob).await],
        ["157.875", "6.125"]
    );
    assert_eq!(
        [world.nonce(0).await, world.nonce(1).await],
        nonces,
        "the users' accounts must send nothing"
    );
    assert!(
        world.fri_balance(world.network.accounts[2].address()).await > relayer_balance,
        "the relayer must make a profit"
    );
    assert_no_leaks(
        world,
        [&alice_to_bob, &bob_to_alice],
        [&alice, &bob],
        &node_proxy,
    )
    .await;
    let check = format!(
        "pool check {} --to",
        alice_to_bob["opening"].as_str().expect("text")
    );
    let checked = world
        .run(&format!("{check} {}", bob.address))
        .await
        .expect("is there")
        .json;
    assert_eq!(
        (
            &checked["amount"]["tokens"],
            &checked["made"]["transaction"]
        ),
        (&json!("30.25"), &alice_to_bob["transaction"]["hash"])
    );
    assert_fails(
        world.run(&format!("{check} {}", alice.address)).await,
        "another wallet",
    );
    let withdrawal = world
        .run_as(
            &alice,
            &format!("withdraw --amount 100 --to {FRESH_ACCOUNT} {route}"),
        )
        .await
        .expect("withdraws")
        .json;
    assert!(
        withdrawal["warnings"].to_string().contains("equal amounts")
            && take_messages().contains("few to hide among"),
        "{withdrawal}"
    );
    assert_eq!(
        world.fri_balance(felt(&json!(FRESH_ACCOUNT))).await,
        100 * FRI_PER_STRK
    );
    let status = world.run("pool status").await.expect("answers").json;
    let strk = &status["assets"][0];
    assert_eq!(
        [
            &strk["held"]["tokens"],
            &strk["deposits"],
            &strk["depositors"],
            &status["spends"]
        ],
        [&json!("61"), &json!(2), &json!(2), &json!(3)]
    );
    assert_restores(world, &alice, &route).await;
}

/// Returns the public data of a transaction: its sender, its calldata, and the keys and data of its
/// events.
async fn public_data(world: &WalletFixture, hash: &Value) -> (Felt, Vec<Felt>, Vec<Felt>) {
    let felts = |list: &Value| {
        list.as_array()
            .into_iter()
            .flatten()
            .map(felt)
            .collect::<Vec<_>>()
    };
    let sent = world
        .rpc(
            "starknet_getTransactionByHash",
            json!({ "transaction_hash": hash }),
        )
        .await;
    let events = world
        .network
        .chain()
        .receipt(felt(hash))
        .await
        .expect("answers")
        .expect("landed")
        .events;
    (
        felt(&sent["sender_address"]),
        felts(&sent["calldata"]),
        events
            .into_iter()
            .flat_map(|e| [e.keys, e.data].concat())
            .collect(),
    )
}

/// Asserts that the public data around two proofs leaks nothing. The zero-knowledge property of the
/// proofs themselves is tested separately.
async fn assert_no_leaks(
    world: &WalletFixture,
    payments: [&Value; 2],
    people: [&TestWallet; 2],
    node_proxy: &FaultProxy,
) {
    let [first, second] = [
        public_data(world, &payments[0]["transaction"]["hash"]).await,
        public_data(world, &payments[1]["transaction"]["hash"]).await,
    ];
    let relayer = world.network.accounts[2].address();
    assert_eq!([first.0, second.0], [relayer; 2]);
    // Alice spent one note and Bob spent two, with different values. The transactions may differ
    // only in the root and the expiry block, which all wallets choose alike, and in random-looking
    // felts.
    let looks_random = |felt: &Felt| felt.bits() > 200;
    for index in (ROOT + 1..LAST_BLOCK).filter(|index| first.1[*index] != second.1[*index]) {
        assert!(
            looks_random(&first.1[index]) && looks_random(&second.1[index]),
            "felt {index}"
        );
    }
    let same: Vec<Felt> = (ROOT..LAST_BLOCK)
        .filter(|index| first.1[*index] == second.1[*index])
        .map(|index| first.1[index])
        .collect();
    let fee = Felt::from(3 * FRI_PER_STRK);
    assert_eq!(
        same,
        [Felt::ONE, fee, Felt::ZERO, Felt::ZERO, fee, relayer],
        "asset, amount leaving the pool, last, payee, fee, relayer"
    );
    assert_eq!(first.2.len(), second.2.len());
    let mut secrets: Vec<Vec<u8>> = Vec::new();
    let mut earlier = BTreeSet::new();
    for person in people {
        let address: Address = person.address.parse().expect("an address");
        secrets.extend([
            address.owner.felt().to_bytes_be()[1..17].to_vec(),
            address.viewing[..16].to_vec(),
            address.viewing[16..].to_vec(),
        ]);
        let deposit = &world.run_offline(&person.name, "wallet info").await["pools"][0]["notes"][0];
        let (account, calldata, events) = public_data(world, &deposit["made"]["transaction"]).await;
        secrets.push(account.to_bytes_be().to_vec());
        earlier.extend([calldata, events].concat());
    }
    let values = ["100", "70", "30.25", "66.75", "91.125", "6.125"]
        .map(|tokens| parse_strk(tokens).expect("STRK"));
    secrets.extend(values.iter().flat_map(|value| {
        [
            value.to_be_bytes()[7..].to_vec(),
            value.to_le_bytes()[..9].to_vec(),
        ]
    }));
    let node_requests = json!(node_proxy.requests("")).to_string();
    for ((_, calldata, events), payment) in [&first, &second].into_iter().zip(payments) {
        let bytes: Vec<u8> = calldata
            .iter()
            .chain(events)
            .flat_map(|felt| felt.to_bytes_be())
            .collect();
        let joined: Vec<u8> = calldata
            .iter()
            .flat_map(|felt| felt.to_bytes_be()[1..].to_vec())
            .collect();
        assert!(secrets.iter().all(|part| {
            [&bytes, &joined]
                .iter()
                .all(|all| !all.windows(part.len()).any(|window| window == part))
        }));
        let random_felts: Vec<&Felt> = calldata[ROOT + 1..]
            .iter()
            .filter(|felt| looks_random(felt) && **felt != relayer)
            .collect();
        assert!(
            random_felts.len() > 1_000 && random_felts.iter().all(|felt| !earlier.contains(felt)),
            "no felt may link to a deposit or to the other spend"
        );
        let identifiers = calldata[ROOT + 1..ROOT + 5]
            .iter()
            .chain(&calldata[PROOF..PROOF + 1])
            .copied()
            .chain([felt(&payment["transaction"]["hash"])]);
        assert!(
            identifiers
                .into_iter()
                .all(|felt| !node_requests.contains(&format!("{felt:#x}"))),
            "a wallet sent an identifier of its spend to the node"
        );
        earlier.extend(calldata.iter().chain(events).copied());
    }
}

async fn assert_restores(world: &WalletFixture, alice: &TestWallet, route: &str) {
    let original = world.run_as(alice, "scan").await.expect("scans").json;
    user::write_secret(
        &world.path("words"),
        world.run_offline("alice", "wallet phrase").await["phrase"]
            .as_str()
            .expect("text"),
    );
    assert_eq!(
        world
            .run_offline("restored", "wallet restore --from @words")
            .await["address"],
        alice.address.as_str()
    );
    let found = world
        .run_as(
            &TestWallet {
                name: "restored".to_owned(),
                address: String::new(),
            },
            "scan",
        )
        .await
        .expect("scans")
        .json;
    assert_eq!(
        (
            &found["notes"],
            &found["found"],
            &found["assets"][0]["balance"]["tokens"]
        ),
        (&original["notes"], &json!(4), &json!("54.875"))
    );
    assert_eq!(
        (
            &found["payments"],
            original["payments"].as_array().map(Vec::len)
        ),
        (&json!([]), Some(3))
    );
    let key = async |kind: &str| {
        world
            .run_offline("alice", &format!("wallet info --viewing-key {kind}"))
            .await["viewing_key"]
            .clone()
    };
    let full = world.create_wallet("auditor", key("full").await.as_str().expect("text"));
    assert_eq!(
        world.run_as(&full, "scan").await.expect("scans").json["notes"],
        original["notes"]
    );
    assert_fails(
        world
            .run_as(
                &full,
                &format!("withdraw --amount 1 --to {FRESH_ACCOUNT} {route}"),
            )
            .await,
        "viewing key only",
    );
    let incoming = world.create_wallet("till", key("incoming").await.as_str().expect("text"));
    let received = &world.run_as(&incoming, "scan").await.expect("scans").json["assets"][0];
    assert_eq!(
        (&received["received"]["tokens"], &received["balance"]),
        (&json!("312.75"), &Value::Null)
    );
}

pub async fn invalid_payments_are_refused_before_proving(world: &WalletFixture) {
    let carol = world.funded_wallet("carol", &["20"]).await;
    let relayer = world.start_relayer("--fee STRK=3").await;
    let node_proxy = FaultProxy::new(world.network.node.url()).await;
    let relay_proxy = FaultProxy::new(&relayer.url).await;
    let block = world.block().await;
    let relayed = format!("--relayer {}", relay_proxy.url);
    let pay = async |rest: &str| {
        world
            .run_as(
                &carol,
                &format!(
                    "withdraw --rpc {} --to {FRESH_ACCOUNT} --asset {rest}",
                    node_proxy.url
                ),
            )
            .await
    };
    let refusals = [
        (
            "STRK --amount 1 --account @account0".to_owned(),
            "--relayer URL, or --direct",
        ),
        (
            format!("STRK --amount 10 {relayed}"),
            "more than a hundredth",
        ),
        (
            format!("STRK --amount 10 {relayed} --max-fee 2.9"),
            "the relayer asks 3 STRK, the bound is 2.9",
        ),
        (
            format!("STRK --amount 17.1 {relayed} --max-fee 3"),
            "can pay 17 STRK at most",
        ),
        (format!("TEST --amount 1 {relayed}"), "takes no TEST"),
        (format!("TEST --amount 0.0000001 {relayed}"), "6 decimals"),
        (
            format!("ETH --amount 1 {relayed}"),
            "it has STRK (asset 1), TEST (asset 2)",
        ),
        (
            "STRK --amount 1 --direct --account @account0 --max-fee 0.1".to_owned(),
            "raise --max-fee",
        ),
        (
            format!("STRK --amount 1 {relayed} --pool {:#x}", world.token),
            "another or an older contract",
        ),
        (
            format!("STRK --amount 1 {relayed} --pool 0x2a"),
            "there is no pool",
        ),
    ];
    for (rest, expected) in refusals {
        assert!(
            !assert_fails(pay(&rest).await, expected).is_network(),
            "{rest}"
        );
    }
    let planned = pay(&format!(
        "STRK --amount all {relayed} --max-fee 3 --dry-run"
    ))
    .await
    .expect("plans")
    .json;
    assert_eq!(
        [
            &planned["amount"]["tokens"],
            &planned["fee"]["tokens"],
            &planned["sent"]
        ],
        [&json!("17"), &json!("3"), &json!(false)]
    );
    let planned = pay("STRK --amount 5 --direct --account @account0 --dry-run")
        .await
        .expect("plans");
    assert!(
        planned.json["fee_strk"].is_string()
            && planned.text.contains("everybody sees that account"),
        "{}",
        planned.text
    );
    assert!(
        node_proxy.requests("estimateFee").is_empty() && relay_proxy.requests("carry").is_empty(),
        "no proof may be disclosed, because anyone who sees one can submit it"
    );
    let deposit = async |rest: &str| {
        world
            .run_as(
                &carol,
                &format!("deposit --account @account1 --asset {rest}"),
            )
            .await
    };
    assert_eq!(
        deposit("STRK --amount 1 --dry-run")
            .await
            .expect("simulates")
            .json["transactions"][0]["rehearsed"],
        true
    );
    assert_fails(
        deposit("STRK --amount 1 --max-fee 0.0001").await,
        "raise --max-fee",
    );
    assert_fails(
        deposit("STRK --amount 0.4").await,
        "minimum deposit is 0.5 STRK",
    );
    assert_fails(deposit("STRK --amount 100000").await, "below its cap");
    assert_fails(deposit("TEST --amount 1").await, "has 0 TEST");
    assert_eq!(
        (world.block().await, world.balance(&carol).await.as_str()),
        (block, "20")
    );
    // A note from the latest block is not yet covered by the root that other wallets use.
    let too_recent = "STRK --amount all --direct --account @account0 --confirmations 2";
    assert!(assert_fails(pay(too_recent).await, "younger than the root").is_network());
    let root = world.run("pool status").await.expect("answers").json["root"].clone();
    world.funded_wallet("later", &["1", "1"]).await;
    let paid = pay(too_recent).await.expect("pays").json;
    assert_eq!(
        (
            public_data(world, &paid["transaction"]["hash"]).await.1[ROOT],
            world.balance(&carol).await.as_str()
        ),
        (felt(&root), "0")
    );
    let gas = [&paid["transaction"], &planned.json["transactions"][0]]
        .map(|transaction| transaction["l2_gas"].as_u64().expect("gas"));
    assert!(
        gas[0] <= gas[1] && gas[1] <= gas[0] / 4 * 5,
        "the gas estimate is inaccurate: {gas:?}"
    );
}
