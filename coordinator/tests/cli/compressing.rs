//! Tests `compress`, and the commands that take its result. The quick tests use stored proofs, and
//! the long ones must give the same bytes.

use crate::journeys::cluster::{Cluster, Machine, wait_until};
use crate::onchain::TestChain;
use crate::toy::folder_contents;
use obelysk_net::identity::{Credential, Id};
use obelysk_net::service;
use obelysk_net::service::task_jobs::NODE_SERVICE;
use obelysk_net::service::tasks::{Blob, Order, Report, Resources};
use obelysk_net::transport::{connect, read_message, write_message};
use obelysk_wire::{BlobRef, Message, NodeHello};
use serde_json::{Value, json};
use std::fs;
use std::time::Duration;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden");
/// Gives the original of `compressed-1/grouped.obk`.
pub const PROVE: &str =
    "prove --model grouped --ids 3,1,4,1,5,9 --max-tokens 2 --ignore-eos --out p.obk";

/// With [`PROVE`], gives the original of `compressed-1/sampled.obk`.
pub const SAMPLING: &str = "--temperature 0.7 --seed 7";

pub fn stored(name: &str) -> Vec<u8> {
    fs::read(format!("{GOLDEN}/compressed-1/{name}")).unwrap()
}

fn stored_key(name: &str) -> String {
    String::from_utf8(stored(&format!("{name}.key")))
        .unwrap()
        .trim()
        .to_owned()
}

fn copy_folder(from: &str, machine: &Machine, to: &str) {
    fs::create_dir_all(machine.path(to)).unwrap();
    for (name, bytes) in folder_contents(format!("{GOLDEN}/{from}").as_ref()) {
        machine.home.write(&format!("{to}/{name}"), &bytes);
    }
}

/// Returns a machine with the model `grouped`, and its compressed proof `small.obk`.
pub fn machine() -> Machine {
    let machine = Machine::new("auto", None);
    copy_folder(
        "c9cbc35e/home/models/grouped",
        &machine,
        "home/models/grouped",
    );
    machine.home.write("small.obk", &stored("grouped.obk"));
    machine
}

/// Returns a machine that has also cached the key of that proof.
pub fn machine_with_key() -> Machine {
    let machine = machine();
    cache_key(&machine);
    machine
}

pub fn cache_key(machine: &Machine) {
    copy_folder("compressed-1/keys", machine, "home/cache/keys");
}

/// Caches the wrap of `small.obk`, as an earlier `submit` would have.
pub fn cache_wrap(machine: &Machine) {
    let proof = stored("grouped.obk");
    let file = [
        &(proof.len() as u32).to_le_bytes()[..],
        &proof,
        &stored("grouped.wrap"),
    ]
    .concat();
    fs::create_dir_all(machine.path("home/cache/wraps")).unwrap();
    machine
        .home
        .write(&format!("home/cache/wraps/{}", blake3::hash(&proof)), &file);
}

#[track_caller]
pub fn assert_fails(machine: &Machine, line: &str, code: i32, cause: &str) {
    let output = machine.try_run(line).expect(code);
    let text = output.stdout + &output.stderr;
    assert!(text.contains(cause), "{line}: {text}");
}

#[test]
#[ignore = "slow"]
fn verify_derives_the_key_and_gives_the_verdict_of_the_original() {
    let machine = machine_with_key();
    let cache = machine.home.path("home/cache/keys");
    let expected = folder_contents(&cache);
    let (name, mut damaged) = expected[0].clone();
    damaged[30] ^= 1;
    fs::write(cache.join(name), damaged).unwrap();

    let verdict = machine.run("verify small.obk --model grouped");
    assert_eq!(
        verdict["key"],
        stored_key("grouped"),
        "other gates need a new DERIVATION"
    );
    assert_eq!(folder_contents(&cache), expected);
    machine.run(PROVE);
    let original = machine.run("verify p.obk --model grouped");
    for field in [
        "accepted",
        "model_id",
        "mode",
        "ids",
        "sequences",
        "texts",
        "warnings",
    ] {
        assert_eq!(verdict[field], original[field], "{field}");
    }
    assert_eq!(original["key"], Value::Null);

    let on_chain = machine.run("chain key small.obk --model grouped");
    assert_eq!(on_chain["key"], verdict["key"]);
    assert_eq!(machine.run("chain key p.obk --model grouped"), on_chain);
    let of_lengths =
        machine.run("chain key --model grouped --prompt-tokens 6 --completion-tokens 2");
    assert_eq!(of_lengths["key"], verdict["key"]);
}

#[test]
fn a_trusted_key_replaces_the_derivation_and_no_other_check() {
    let machine = machine();
    let key = stored_key("grouped");
    let verify = format!("verify small.obk --model grouped --key {key}");
    assert_eq!(machine.run(&verify)["key"], key);
    assert_eq!(machine.run("inspect small.obk --model grouped")["key"], key);
    assert_fails(&machine, &format!("{verify} --prompt hello"), 1, "prompt");
    assert_fails(&machine, &format!("{verify} --temperature 1"), 1, "greedy");
    assert_fails(
        &machine,
        "verify small.obk --model grouped --key 0x1",
        1,
        "key",
    );
    assert_fails(
        &machine,
        "verify small.obk --model grouped --key 1",
        2,
        "hexadecimal",
    );

    machine.home.write("pair.obk", &stored("classifier.obk"));
    let key = stored_key("classifier");
    let model = format!("--model {GOLDEN}/classifier-1");
    let verdict = machine.run(&format!("verify pair.obk {model} --key {key}"));
    let original = machine.run(&format!("verify {GOLDEN}/classifier-1/proof.obk {model}"));
    assert!(verdict["classification"].is_object());
    assert_eq!(verdict["classification"], original["classification"]);
    assert_fails(
        &machine,
        &format!("verify {GOLDEN}/classifier-1/proof.obk {model} --key {key}"),
        1,
        "not compressed",
    );
    assert_fails(
        &machine,
        &format!("verify pair.obk --model grouped --key {key}"),
        1,
        "model id",
    );

    let mut damaged = stored("grouped.obk");
    *damaged.last_mut().unwrap() ^= 1;
    machine.home.write("small.obk", &damaged);
    assert_fails(&machine, "verify small.obk --model grouped", 1, "opening");
    assert!(!machine.home.path("home/cache/keys").exists());
}

#[test]
fn a_sampled_answer_passes_only_with_its_seed_and_never_under_a_greedy_key() {
    let machine = machine();
    machine.home.write("sampled.obk", &stored("sampled.obk"));
    let verify = |name: &str| {
        format!(
            "verify sampled.obk --model grouped --key {}",
            stored_key(name)
        )
    };
    let verdict = machine.run(&format!("{} {SAMPLING}", verify("sampled")));
    assert_eq!(verdict["accepted"], true);
    assert_fails(&machine, &verify("sampled"), 1, "was sampled");
    let other_seed = format!("{} --temperature 0.7 --seed 8", verify("sampled"));
    assert_fails(&machine, &other_seed, 1, "another temperature or seed");
    assert_fails(
        &machine,
        &format!("{} --sampled", verify("grouped")),
        1,
        "key",
    );
}

#[test]
#[ignore = "long: derives and proves a tree of three steps"]
fn a_cluster_compresses_a_sampled_answer_to_the_stored_bytes() {
    let machine = machine();
    let lengths = "--prompt-tokens 6 --completion-tokens 2";
    let names = machine.run(&format!("chain key --model grouped {lengths} {SAMPLING}"));
    assert_eq!(names["key"], stored_key("sampled"));
    machine.run(&format!("{PROVE} {SAMPLING}"));
    let mut cluster = Cluster::start(1, "auto", "");
    cluster.add_nodes(1, None);
    machine.run(&format!(
        "compress p.obk --model grouped --out c.obk --coordinator {} {}",
        cluster.address, cluster.admin
    ));
    assert!(machine.home.read("c.obk") == stored("sampled.obk"));
}

#[test]
fn what_cannot_be_compressed_is_refused_before_any_work() {
    let machine = machine();
    machine.run(PROVE);
    let mut damaged = machine.home.read("p.obk");
    *damaged.last_mut().unwrap() ^= 1;
    machine.home.write("damaged.obk", &damaged);
    let of = |folder: &str, proof: &str| {
        format!("{GOLDEN}/{folder}/{proof} --model {GOLDEN}/{folder} --out c.obk")
    };
    for (arguments, code, cause) in [
        ("damaged.obk --model grouped --out c.obk", 1, "opening"),
        (
            "small.obk --model grouped --out c.obk",
            2,
            "compressed already",
        ),
        ("p.obk --model grouped --out p.obk", 2, "of PROOF"),
        (
            "p.obk --model grouped --out missing/c.obk",
            2,
            "missing/c.obk",
        ),
        (
            "p.obk --model grouped --out c.obk --device cuda:all",
            2,
            "one GPU",
        ),
        (
            "p.obk --model grouped --out c.obk --device cuda:99",
            2,
            "--device",
        ),
        (&of("reference-2/lists", "format-2.obk"), 2, "token lists"),
        (&of("hidden-groups-1", "proof.obk"), 2, "public weights"),
    ] {
        assert_fails(&machine, &format!("compress {arguments}"), code, cause);
    }
    assert!(!machine.home.path("c.obk").exists());
    let long = "chain key --model grouped --prompt-tokens 4096 --completion-tokens 2";
    assert_fails(&machine, long, 2, "more than 4,096 tokens");
    let unseeded =
        "chain key --model grouped --prompt-tokens 6 --completion-tokens 2 --temperature 1";
    assert_fails(&machine, unseeded, 2, "--seed");
    assert_fails(
        &machine,
        "coordinator serve --listen 127.0.0.1:0 --submit-compressed",
        2,
        "needs --submit",
    );
}

/// Starts a local node without contracts, and returns the flags that name it and an account.
pub fn start_chain(test: &str, machine: &Machine) -> Option<(TestChain, String)> {
    let chain = TestChain::without_contract(test)?;
    chain.write_account_file(&machine.home.path("account.json"));
    let account = machine.path("account.json");
    let payment = format!(
        "--network devnet --rpc {} --account {account} --max-fee 100",
        chain.devnet.url()
    );
    Some((chain, payment))
}

pub fn publish(machine: &Machine, payment: &str) -> Value {
    let artifacts = concat!(env!("CARGO_MANIFEST_DIR"), "/../protocol/cairo/artifacts");
    machine.run(&format!(
        "chain publish --compressed --artifacts {artifacts} {payment}"
    ))
}

#[test]
#[ignore = "slow"]
fn a_compressed_proof_is_submitted_once_in_three_transactions() {
    let machine = machine_with_key();
    let Some((chain, payment)) = start_chain("a_compressed_proof_is_submitted_once", &machine)
    else {
        return;
    };
    let submit = format!("submit small.obk --model grouped {payment}");
    assert_fails(&machine, &submit, 2, "chain publish --compressed");
    let verifier = publish(&machine, &payment)["compressed"]["address"].clone();
    let node = format!("--network devnet --rpc {}", chain.devnet.url());
    let wait = format!("chain wait small.obk --model grouped {node}");
    assert_fails(
        &machine,
        &format!("{wait} --timeout 1s"),
        5,
        "not verified yet",
    );
    cache_wrap(&machine);
    let before = chain.transactions_sent();
    let report = machine.run(&submit);
    machine.run(&submit);
    assert_eq!(chain.transactions_sent(), before + 3, "{report}");

    let names = machine.run(&wait);
    assert_eq!(names["key"], stored_key("grouped"));
    let [verifier, key, claim] =
        [&verifier, &names["key"], &names["claim"]].map(|it| it.as_str().unwrap());
    let answer = machine.run(&format!(
        "chain call {verifier} is_verified {key} {claim} {node}"
    ));
    assert_eq!(answer["result"], json!(["0x1"]));
}

#[test]
#[ignore = "long: derives a key, and proves a wrap"]
fn a_compressed_sampled_answer_is_submitted_and_wrapped_once() {
    let machine = machine();
    let Some((chain, payment)) = start_chain("a_compressed_sampled_answer_is_submitted", &machine)
    else {
        return;
    };
    publish(&machine, &payment);
    let proof = stored("sampled.obk");
    machine.home.write("sampled.obk", &proof);
    let cached = machine.path(&format!("home/cache/wraps/{}", blake3::hash(&proof)));
    let before = chain.transactions_sent();
    let [first, second] = [(); 2].map(|()| {
        machine.run(&format!("submit sampled.obk --model grouped {payment}"));
        fs::metadata(&cached).unwrap().modified().unwrap()
    });
    assert_eq!(first, second);
    assert_eq!(chain.transactions_sent(), before + 3);
}

#[test]
#[ignore = "long: proves a tree of three steps"]
fn compressing_gives_the_stored_bytes() {
    let machine = machine();
    let folder = format!("{GOLDEN}/classifier-1");
    let result = machine.run(&format!(
        "compress {folder}/proof.obk --model {folder} --out c.obk"
    ));
    assert_eq!(result["key"], stored_key("classifier"));
    assert!(machine.home.read("c.obk") == stored("classifier.obk"));
}

#[test]
#[ignore = "long: proves a tree of three steps"]
fn a_cluster_gives_the_same_bytes_although_a_node_is_killed() {
    let machine = machine_with_key();
    machine.run(PROVE);
    let mut cluster = Cluster::start(1, "auto", "");
    cluster.add_nodes(2, None);
    let line = format!(
        "compress p.obk --model grouped --out c.obk --coordinator {} {}",
        cluster.address, cluster.admin
    );
    std::thread::scope(|scope| {
        scope.spawn(|| kill_a_compressing_node(&mut cluster));
        machine.run(&line);
    });
    assert!(machine.home.read("c.obk") == stored("grouped.obk"));
}

/// Waits until a node has begun a step, and kills it.
pub fn kill_a_compressing_node(cluster: &mut Cluster) {
    let is_compressing = |node: &Machine| {
        String::from_utf8_lossy(&node.home.read("server.log")).contains("compressing a proof")
    };
    let index = wait_until("a node compresses", || {
        cluster.nodes.iter().position(is_compressing)
    });
    cluster.nodes.remove(index).process.as_mut().unwrap().kill();
}

/// Joins in the name of a stopped node, and for some seconds answers each task with an empty output that has this digest.
async fn send_empty_result(cluster: &Cluster, index: usize, digest: [u8; 32]) {
    let name = format!("n{index}");
    let identity = cluster.nodes[index]
        .home
        .read(&format!("home/nodes/{name}/identity.toml"));
    let identity = Credential::from_text(&String::from_utf8_lossy(&identity))
        .unwrap()
        .client_identity();
    let (_endpoint, connection) = connect(&cluster.address.parse().unwrap(), Some(&identity))
        .await
        .unwrap();
    let (mut control, mut incoming) = connection.open_bi().await.unwrap();
    let hello = NodeHello {
        name,
        identity: [index as u8; 32],
        cores: 1,
        memory_bytes: 1 << 40,
        free_bytes: 1 << 40,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        models: Vec::new(),
        held: Vec::new(),
    };
    write_message(&mut control, &Message::NodeHello(hello))
        .await
        .unwrap();
    let answer = read_message(&mut incoming).await.unwrap();
    assert!(matches!(answer, Some(Message::Welcome(_))), "{answer:?}");

    let (mut send, mut recv) = service::open(&connection, NODE_SERVICE).await.unwrap();
    let resources = Resources {
        memory_bytes: 1 << 40,
        disk_bytes: 1 << 40,
        ..Resources::default()
    };
    service::send(&mut send, &Report::Ready(resources), &[])
        .await
        .unwrap();
    let output = Blob {
        digest: Id(digest),
        length: 0,
    };
    let answers = async {
        while let Ok(Some((order, _))) = service::receive(&mut recv, 1 << 10).await {
            let report = match order {
                Order::Run(_) => Report::Made(vec![output]),
                Order::Upload => Report::Uploaded,
            };
            service::send(&mut send, &report, &[]).await.unwrap();
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(8), answers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for two nodes in turn"]
async fn a_node_with_a_false_result_is_named() {
    let mut machine = machine_with_key();
    machine.run(PROVE);
    let mut cluster = Cluster::start(1, "auto", "");
    cluster.add_nodes(2, None);
    for node in &mut cluster.nodes {
        node.process.as_mut().unwrap().kill();
    }
    machine.start(&format!(
        "compress p.obk --model grouped --out c.obk --coordinator {} {}",
        cluster.address, cluster.admin
    ));
    send_empty_result(&cluster, 0, BlobRef::of(&[]).digest).await;
    send_empty_result(&cluster, 1, [7; 32]).await;

    for (node, fault) in [
        ("node n0", "gave a wrong result when compressing group"),
        ("node n1", "announced outputs"),
    ] {
        wait_until(fault, || {
            assert!(machine.process.as_mut().unwrap().is_running());
            let notes = String::from_utf8_lossy(&machine.home.read("server.log")).into_owned();
            notes
                .lines()
                .any(|line| line.contains(node) && line.contains(fault))
                .then_some(())
        });
    }
    assert!(!machine.home.path("c.obk").exists());
}
