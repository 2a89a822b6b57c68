//! Tests `chain ask` and `Answers` with the real verifier.

use super::{ARTIFACTS, MODEL, Network, ids, machine_with_list, text};
use crate::compressing::{self, PROVE, assert_fails, cache_wrap, stored};
use crate::journeys::cluster::{Cluster, Machine};
use crate::journeys::submission::{published_checkpoint, wait_for_state};
use obelysk_gates::circuit::words_of;
use obelysk_gates::compressed::{CompressedProof, DERIVATION};
use obelysk_protocol::verifier::bytes::put_count;
use obelysk_runtime::compression::plan::plan;
use obelysk_starknet::Felt;
use obelysk_starknet::sender::Sender;
use obelysk_starknet::session::{Options, Step};
use obelysk_starknet::transaction::Call;
use serde_json::Value;

/// Sends the transactions of `submit --calldata` from the third account, as a wallet would.
fn send_as_a_wallet(network: &Network, file: &Value) {
    let Network { chain, machine, .. } = network;
    let sender = Sender {
        chain: chain.devnet.chain().clone(),
        account: chain.runtime.block_on(chain.devnet.account(2)).unwrap(),
        home: machine.home.path("wallet"),
    };
    let call = |call: &Value| {
        let contract = Felt::from_hex(&text(&call["contract_address"])).unwrap();
        let data = serde_json::from_value(call["calldata"].clone()).unwrap();
        Call::new(contract, &text(&call["entry_point"]), data).unwrap()
    };
    for transaction in file["transactions"].as_array().unwrap() {
        let calls = transaction["calls"].as_array().unwrap().iter().map(call);
        let step = Step::new("a wallet's transaction", calls.collect());
        chain
            .runtime
            .block_on(sender.send(&step, Options::default()))
            .unwrap();
    }
}

#[test]
#[ignore = "long: one of several tests of paying on a local node"]
fn nothing_is_wrapped_without_funds_and_any_wallet_can_pay() {
    let Some(network) = Network::start("nothing_is_wrapped_without_funds", machine_with_list())
    else {
        return;
    };
    let (machine, owner) = (&network.machine, &network.owner);
    let answers = text(&network.publish()["answers"]["address"]);
    let poor = owner.replace("--max-fee 100", "--max-fee 1");

    // `ask` stops before it registers or proves.
    let template = network.template("{report}?", &format!("--choices Yes,No {MODEL}"));
    let class = network.declare(ARTIFACTS, "resolver");
    let resolver = network.deploy(&class, &format!("{template} {}", network.owner_address));
    network.invoke(owner, &format!("{resolver} report 1 {:?}", ids("2:0")));
    let before = network.chain.transactions_sent();
    let ask = format!("chain ask {resolver} 1 {MODEL} {poor}");
    let dry_run = format!("{ask} --dry-run");
    for line in [&ask, &dry_run] {
        assert_fails(machine, line, 2, "--max-fee");
    }
    let forecast = machine.run(&format!("chain ask {resolver} 1 {MODEL} {owner} --dry-run"));
    assert!(forecast["submission_l2_gas"].as_u64() > Some(500_000_000));

    // A kept proof shows that its submission may be partly paid, so only the other steps count.
    let [key, claim] = ["key", "claim"].map(|name| text(&forecast[name]));
    machine
        .home
        .write(&format!("home/chain/ask-{key}-{claim}.obk"), &[]);
    machine.run(&dry_run);
    let poorer = dry_run.replace("--max-fee 1", "--max-fee 0.01");
    assert_fails(machine, &poorer, 2, "--max-fee");
    assert_eq!(network.chain.transactions_sent(), before);

    // So does a coordinator, which bills no team for compressing.
    let mut cluster = Cluster::start(1, "auto", &format!("--submit --submit-compressed {poor}"));
    cluster.add_nodes(1, None);
    let coordinator = &cluster.coordinators[0];
    compressing::cache_key(coordinator);
    machine.run(&format!("model push grouped {}", cluster.admin));
    machine.run(&format!("{PROVE} {}", cluster.client_flags(machine)));
    let reason = wait_for_state(coordinator, "delayed");
    assert!(reason.contains("the spending limit stopped it"), "{reason}");

    cache_wrap(machine);
    assert_fails(
        machine,
        "submit small.obk --model grouped --calldata small.obk",
        2,
        "another file",
    );
    assert_fails(machine, "submit small.obk --model grouped", 2, "--network");
    let report = machine.run("submit small.obk --model grouped --calldata calls.json");
    assert_eq!(report["transactions"], 3);
    send_as_a_wallet(
        &network,
        &serde_json::from_slice(&machine.home.read("calls.json")).unwrap(),
    );
    wait_for_state(coordinator, "verified");
    assert_eq!(coordinator.run("job list").as_array().unwrap().len(), 1);

    // The stored proof is not padded, but a list of its context and its root gives its key too.
    let file = stored("grouped.obk");
    let proof = CompressedProof::read(&file).unwrap();
    // The root follows the magic, the format and the derivation.
    let root = file[12..].first_chunk().unwrap();
    let list = [
        &proof.statement().context()[..12],
        &[64, 8],
        &words_of(root),
    ]
    .concat();
    let register = format!("{answers} register {list:?}");
    let key = network.call(&register)[0];
    network.invoke(owner, &register);
    for (prompt_tokens, expected) in [(6, Felt::ONE), (7, Felt::ZERO)] {
        let (prompt, answer) = proof.statement().header().ids.split_at(prompt_tokens);
        let call = format!("{answers} has_answer {key:#x} {prompt:?} {answer:?} []");
        assert_eq!(network.call(&call), [expected]);
    }
}

/// A team could otherwise have honest nodes fail.
#[test]
fn a_cluster_refuses_to_wrap_an_invalid_proof() {
    let mut proof = stored("grouped.obk");
    let plan_wrap = |proof: &[u8]| {
        let mut spec = DERIVATION.to_le_bytes().to_vec();
        for part in [b"wrap/1", proof] {
            put_count(&mut spec, part.len());
            spec.extend(part);
        }
        plan(&spec).map(|plan| plan.is_wrap)
    };
    assert_eq!(plan_wrap(&proof), Ok(true));
    *proof.last_mut().unwrap() ^= 1;
    assert!(plan_wrap(&proof).is_err());
}

/// Deploys the resolver, and then has a team's cluster answer it about each report. Returns what `ask` printed.
fn resolve_on_a_cluster(
    machine: Machine,
    model: &str,
    list_tokens: u32,
    reports: &[&str],
) -> Option<Vec<Value>> {
    let network = Network::start("resolve_on_a_cluster", machine)?;
    let (machine, owner) = (&network.machine, &network.owner);
    network.publish();
    let flags = format!("--model {model} --max-tokens {list_tokens}");
    let prompt = "Report:\n{report}\nDid the home team win?";
    let template = network.template(prompt, &format!("--chat --choices Yes,No {flags}"));
    let class = network.declare(ARTIFACTS, "resolver");
    let resolver = network.deploy(&class, &format!("{template} {}", network.owner_address));

    let mut cluster = Cluster::start(1, "auto", "");
    cluster.add_nodes(1, None);
    machine.run(&format!("model push {model} {}", cluster.admin));
    let team = cluster.client_flags(machine);
    let mut results = Vec::new();
    for (id, report) in reports.iter().enumerate() {
        let evidence = machine
            .home
            .run(&["tokenize", "--model", model, "--evidence", report]);
        network.invoke(
            owner,
            &format!("{resolver} report {id} {}", evidence.expect(0).stdout),
        );
        let before = network.chain.transactions_sent();
        let asked = machine.run(&format!("chain ask {resolver} {id} {flags} {team} {owner}"));
        println!("{asked}");
        // The proof takes three transactions and the answer one. The list is registered once.
        assert_eq!(
            network.chain.transactions_sent() - before,
            4 + u64::from(id == 0)
        );

        let prompt = prompt.replace("{report}", report);
        let generate =
            "generate --chat --choices Yes,No --max-tokens 1 --ids-out ids.jsonl --model";
        let args = Vec::from_iter(generate.split(' ').chain([model, "--prompt", &prompt]));
        machine.home.run(&args).expect(0);
        let expected: Value = serde_json::from_slice(&machine.home.read("ids.jsonl")).unwrap();
        assert_eq!(asked["answer_ids"], expected);
        let outcome = if text(&asked["answer"]).starts_with('Y') {
            1
        } else {
            2
        };
        assert_eq!(
            network.call(&format!("{resolver} outcome {id}")),
            [Felt::from(outcome)]
        );
        results.push(asked);
    }
    let jobs = machine.run(&format!("job list {team}"));
    for kind in ["prove", "compress", "wrap"] {
        let count = jobs
            .as_array()
            .unwrap()
            .iter()
            .filter(|job| job["kind"] == kind);
        assert_eq!(count.count(), reports.len(), "{kind}: {jobs}");
    }
    Some(results)
}

#[test]
#[ignore = "long: derives a key list, and proves a tree of three steps and its wrap"]
fn a_teams_cluster_answers_the_resolver() {
    resolve_on_a_cluster(compressing::machine(), "grouped", 64, &["2:0"]);
}

#[test]
#[ignore = "long: registers SmolLM2, and compresses and wraps three of its proofs"]
fn the_resolver_decides_a_published_models_answers_about_reports_of_three_classes() {
    let Some(checkpoint) = published_checkpoint() else {
        return;
    };
    let machine = Machine::new("auto", None);
    machine.run(&format!(
        "model register {} --name chat --test-text sample",
        checkpoint.display()
    ));
    let play = "The visitors pressed hard, but the keeper saved every shot. ";
    let reports =
        [0, 4, 9].map(|count| format!("{}The home team won by two goals.", play.repeat(count)));
    let Some(results) = resolve_on_a_cluster(
        machine,
        "chat",
        192,
        &reports.each_ref().map(String::as_str),
    ) else {
        return;
    };
    let classes = results
        .iter()
        .map(|asked| asked["prompt_ids"].as_array().unwrap().len().div_ceil(64));
    assert_eq!(Vec::from_iter(classes), [1, 2, 3]);
}
