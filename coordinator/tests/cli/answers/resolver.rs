//! Tests the resolver example against chosen ids, answers of another length, and replays.

use super::{ARTIFACTS, MODEL, StandIn, ids};
use crate::chain_policy::post;
use crate::compressing::assert_fails;
use obelysk_starknet::Felt;
use obelysk_starknet::chain::STRK;
use obelysk_test_support::http::{MockServer, Response};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};

/// Returns the toy's chat about a report, from its template's definition.
fn prompt(report: &str) -> Vec<u32> {
    let message = ids(&format!("\nReport:\n{report}\nWon?"));
    [&[0, 2][..], &message, &[5], &ids("\n"), &[3], &ids("\n")].concat()
}

/// Starts a proxy of a node that changes the felts of a contract's question, at once or after it has been read.
fn change_question(
    node: &str,
    contract: &str,
    is_later: bool,
    change: fn(&mut Value),
) -> MockServer {
    let (node, contract) = (node.to_owned(), contract.to_owned());
    let is_due = AtomicBool::new(!is_later);
    MockServer::start(move |request| {
        let call: Value = serde_json::from_slice(&request.body).unwrap();
        let mut answer = post(&node, &request.body);
        let is_question = call["params"]["request"]["contract_address"] == contract;
        if is_question && is_due.swap(true, Ordering::Relaxed) {
            change(&mut answer["result"]);
        }
        Response::new(200, answer.to_string())
    })
}

#[test]
#[ignore = "slow"]
fn the_resolver_decides_each_case_once_from_the_reporters_ids() {
    let Some(chain) = StandIn::start("the_resolver_decides_each_case_once") else {
        return;
    };
    let network = &chain.network;
    let (machine, owner, stranger) = (&network.machine, &network.owner, &network.stranger);
    let template = chain.template("Report:\n{report}\nWon?", "--chat --choices Yes,No,Unclear");
    let class = network.declare(ARTIFACTS, "resolver");
    let resolver = network.deploy(&class, &format!("{template} {}", network.owner_address));
    let report = |id: u32, evidence: &[u32]| format!("{resolver} report {id} {evidence:?}");
    let answer = |id: u32, answer: &[u32]| format!("{resolver} answer {id} {answer:?}");
    let outcome = |id: u32| network.call(&format!("{resolver} outcome {id}"));
    let ask = |id: u32| format!("chain ask {resolver} {id} {MODEL} {stranger}");
    let choices = [ids("YNU")];

    // Only the reporter chooses ids, once, and none that could end the message or that the model lacks.
    network.assert_refused(stranger, &report(1, &ids("2:0")), "not the reporter");
    for id in [0, 5, 262] {
        network.assert_refused(owner, &report(1, &[40, id]), "not an ordinary token");
    }
    let room = 127 - prompt("").len();
    network.assert_refused(owner, &report(1, &vec![40; room + 1]), "too long");
    assert_fails(machine, &ask(1), 2, "no evidence");
    network.invoke(owner, &report(1, &ids("0:0")));
    network.assert_refused(owner, &report(1, &ids("2:0")), "already reported");

    // The first to ask registers the list, which must be the contract's.
    let mut other_list = chain.list.write();
    *other_list.last_mut().unwrap() ^= 1;
    machine.home.write("other.obkl", &other_list);
    assert_fails(
        machine,
        &ask(1).replace("list.obkl", "other.obkl"),
        2,
        "has the model key",
    );
    let token = chain.record_true_answer(&prompt("0:0"), &choices, 1);
    assert_eq!(
        machine.run(&format!("{} --dry-run", ask(1)))["answer_ids"],
        json!(token)
    );

    // Nothing is paid on the word of an unknown contract, or for a question that has changed.
    let before = network.chain.transactions_sent();
    assert_fails(
        machine,
        &ask(1).replace(stranger, owner),
        2,
        "of no release",
    );
    let with_node = |url: String| ask(1).replace(network.chain.devnet.url(), &url);
    let node = network.chain.devnet.url();
    let proxy = change_question(node, &resolver, false, |felts| felts[0] = json!(STRK));
    assert_fails(
        machine,
        &with_node(proxy.url().to_string()),
        2,
        "not this release's Answers",
    );
    let proxy = change_question(node, &resolver, true, |felts| felts[3] = json!("0x28"));
    assert_fails(
        machine,
        &with_node(proxy.url().to_string()),
        2,
        "question has changed",
    );
    assert_eq!(network.chain.transactions_sent(), before);
    assert_eq!(outcome(1), [Felt::ZERO]);
    let asked = machine.run(&ask(1));
    assert_eq!(asked["prompt_ids"], json!(prompt("0:0")));
    assert_eq!(asked["registration"]["sent"], true);
    let index = choices[0].iter().position(|&id| id == token[0]).unwrap();
    assert_eq!(outcome(1), [Felt::from(index + 1)]);

    // A verdict decides neither its own case again, nor another.
    network.assert_refused(stranger, &answer(1, &token), "already decided");
    let long = "x".repeat(room);
    network.invoke(owner, &report(2, &ids(&long)));
    network.assert_refused(stranger, &answer(2, &token), "not proved");

    // True proofs about other ids, other choices and other lengths do not count.
    chain.record(&prompt(&long.replacen('x', "X", 1)), &ids("Y"), &choices);
    chain.record(&prompt(&long), &ids("Y"), &[ids("Y")]);
    network.assert_refused(stranger, &answer(2, &ids("Y")), "not proved");
    network.invoke(owner, &report(3, &ids("1:1")));
    chain.record(&prompt("1:1"), &ids("No"), &choices);
    for other_length in ["", "No"] {
        network.assert_refused(
            stranger,
            &answer(3, &ids(other_length)),
            "not the whole answer",
        );
    }

    // Later askers read the list from the chain.
    chain.record_true_answer(&prompt(&long), &choices, 1);
    let asked = machine.run(&ask(2).replace("list.obkl", "missing.obkl"));
    assert_eq!(asked["registration"]["sent"], false);
    assert_ne!(outcome(2), [Felt::ZERO]);
    chain.record(&prompt("1:1"), &ids("U"), &choices);
    network.invoke(stranger, &answer(3, &ids("U")));
    assert_eq!(outcome(3), [Felt::THREE]);
}
