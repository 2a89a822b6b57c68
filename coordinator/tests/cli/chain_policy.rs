//! Tests what the chain's commands tell those who rely on a verdict, and how `submit` meets fees and other senders.

use crate::compressing::{
    PROVE, SAMPLING, assert_fails, cache_wrap, machine_with_key, publish, start_chain, stored,
};
use crate::seeds::golden_path;
use crate::toy::TestHome;
use obelysk_starknet::chain::STRK;
use obelysk_test_support::http::{MockServer, Response};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

#[test]
fn a_key_comes_with_what_it_fixes_and_never_with_the_provers_seed() {
    let machine = machine_with_key();
    let names = machine.run("chain key small.obk --model grouped --strict");
    assert_eq!(names["sequences"], json!([[6, 2]]));
    assert_eq!(names["warning_codes"], json!([]));
    let args = ["chain", "key", "small.obk", "--model", "grouped"];
    let printed = machine.home.run(&args).expect(0);
    assert_eq!(printed.stdout.lines().count(), 2, "scripts read the key");
    assert!(
        printed
            .stderr
            .contains("prompt of 6 tokens and an answer of 2, greedy")
    );

    machine.home.write("sampled.obk", &stored("sampled.obk"));
    for command in ["key", "wait --network devnet --rpc http://127.0.0.1:1"] {
        for (arguments, cause) in [
            ("sampled.obk", "try seeds"),
            ("sampled.obk --temperature 0.7 --seed 8", "--seed 7"),
            (&format!("small.obk {SAMPLING}"), "is greedy"),
        ] {
            let line = format!("chain {command} {arguments} --model grouped");
            assert_fails(&machine, &line, 1, cause);
        }
    }
    let classifier = golden_path("classifier-1");
    let line = format!(
        "chain key --model {} --prompt-tokens 10 --strict",
        classifier.display()
    );
    assert_fails(&machine, &line, 1, "several answers");
    assert_fails(
        &machine,
        "verify small.obk --model grouped --key 1",
        2,
        "chain key",
    );

    let passes = golden_path("reference-1/passes");
    let line = format!(
        "chain cost --model {} --prompt-tokens 3500 --max-tokens 1",
        passes.display()
    );
    assert_fails(&machine, &line, 2, "at most 3200");
}

pub fn post(url: &str, body: &[u8]) -> Value {
    let agent = ureq::Agent::config_builder()
        .proxy(None)
        .build()
        .new_agent();
    let response = agent.post(url).content_type("application/json").send(body);
    serde_json::from_slice(&response.unwrap().body_mut().read_to_vec().unwrap()).unwrap()
}

#[test]
#[ignore = "long: one of several tests of paying on a local node"]
fn submit_checks_its_limit_before_the_wrap_and_follows_the_price_and_the_nonce() {
    let machine = machine_with_key();
    let Some((chain, payment)) = start_chain("submit_checks_its_limit", &machine) else {
        return;
    };
    let published = publish(&machine, &payment);
    assert_eq!(published.get("answers"), None, "only --answers pays for it");
    let submit = |limit: &str, url: &str| {
        let payment = payment.replace(chain.devnet.url(), url);
        let payment = payment.replace("--max-fee 100", &format!("--max-fee {limit}"));
        format!("submit small.obk --model grouped {payment}")
    };
    let node = chain.devnet.url().to_owned();
    assert_fails(&machine, &submit("0.01", &node), 2, "--max-fee");
    assert!(!machine.home.path("home/cache/wraps").exists());

    // The first nonce is stale, and gas becomes five times as dear before the second transaction.
    let (nonces, transactions) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let url = node.clone();
    let proxy = MockServer::start(move |request| {
        let call: Value = serde_json::from_slice(&request.body).unwrap();
        let count = |counter: &AtomicUsize| counter.fetch_add(1, Ordering::Relaxed);
        if call["method"] == "starknet_addInvokeTransaction" && count(&transactions) == 1 {
            let params = json!({ "l2_gas_price_fri": 40_000_000_000_u64, "generate_block": true });
            let rise = json!({ "jsonrpc": "2.0", "id": 1, "method": "devnet_setGasPrice", "params": params });
            post(&url, rise.to_string().as_bytes());
        }
        let mut answer = post(&url, &request.body);
        if call["method"] == "starknet_getNonce" && count(&nonces) == 0 {
            answer["result"] = json!("0x0");
        }
        Response::new(200, answer.to_string())
    });
    cache_wrap(&machine);
    let before = chain.transactions_sent();
    let output = machine
        .try_run(&submit("100", &proxy.url().to_string()))
        .expect(0);
    assert!(
        output.stderr.contains("gas has risen to 40000000000 fri"),
        "{}",
        output.stderr
    );
    assert_eq!(chain.transactions_sent(), before + 3);

    // A verified claim needs neither a wrap nor a fee.
    std::fs::remove_dir_all(machine.home.path("home/cache/wraps")).unwrap();
    let names = machine.run("chain key small.obk --model grouped");
    machine.run(PROVE);
    for limit in ["0.01", "100"] {
        let line = submit(limit, &node);
        for line in [line.replace("small.obk", "p.obk"), line] {
            assert_eq!(machine.run(&line)["claim"], names["claim"]);
        }
    }
    assert_eq!(chain.transactions_sent(), before + 3);
    assert!(!machine.home.path("home/cache/wraps").exists());
}

#[test]
#[ignore = "slow"]
fn a_rising_price_gives_a_node_no_further_nonce() {
    let machine = machine_with_key();
    let Some((chain, payment)) = start_chain("a_rising_price_gives_no_nonce", &machine) else {
        return;
    };
    let transfer = |recipient| format!("chain invoke {STRK:#x} transfer {recipient} 1 0 {payment}");
    let (node, other_transfer) = (chain.devnet.url().to_owned(), transfer("0xb"));
    let nonces = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&nonces);
    // The node refuses each new nonce for its price, and another sender then takes it.
    let proxy = MockServer::start(move |request| {
        let call: Value = serde_json::from_slice(&request.body).unwrap();
        if call["method"] == "starknet_addInvokeTransaction" {
            let nonce = call["params"]["invoke_transaction"]["nonce"]
                .as_str()
                .unwrap();
            let mut seen = seen.lock().unwrap();
            let is_new = !seen.iter().any(|earlier| earlier == nonce);
            seen.push(nonce.to_owned());
            if is_new {
                let args = Vec::from_iter(other_transfer.split(' '));
                TestHome::empty().run(&args).expect(0);
                let price = 8_000_000_000 * 2_u64.pow(seen.len() as u32 + 1);
                let params = json!({ "l2_gas_price_fri": price, "generate_block": true });
                let rise = json!({ "jsonrpc": "2.0", "id": 1, "method": "devnet_setGasPrice", "params": params });
                post(&node, rise.to_string().as_bytes());
                let error = json!({ "code": 53, "message": "the price is too low" });
                let refusal = json!({ "jsonrpc": "2.0", "id": call["id"], "error": error });
                return Response::new(200, refusal.to_string());
            }
        }
        Response::new(200, post(&node, &request.body).to_string())
    });
    let line = transfer("0xa").replace(chain.devnet.url(), &proxy.url().to_string());
    assert_fails(&machine, &line, 3, "4 times");
    let nonces = nonces.lock().unwrap();
    let signatures = nonces.chunk_by(String::eq).map(<[_]>::len);
    assert_eq!(Vec::from_iter(signatures), [2; 4], "{nonces:?}");
}
