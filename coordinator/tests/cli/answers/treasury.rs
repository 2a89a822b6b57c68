//! Tests the treasury example against chosen ids, shortened answers, and replays.

use super::{ARTIFACTS, MODEL, StandIn, ids};
use obelysk_starknet::Felt;
use obelysk_starknet::chain::STRK;
use obelysk_test_models::tiny::EOS;
use serde_json::json;

const UNIT: u128 = 10_u128.pow(18);

fn prompt(id: u32, balance: u32, request: &str) -> Vec<u32> {
    [vec![0], ids(&format!("#{id} with {balance}: {request}\n"))].concat()
}

fn ended(text: &str) -> Vec<u32> {
    [ids(text), vec![EOS]].concat()
}

#[test]
#[ignore = "slow"]
fn the_treasury_pays_once_for_a_whole_answer_and_within_its_limits() {
    let Some(chain) = StandIn::start("the_treasury_pays_once_for_a_whole_answer") else {
        return;
    };
    let network = &chain.network;
    let (owner, stranger) = (&network.owner, &network.stranger);
    chain.register_list();
    let template = chain.template("#{#id} with {#balance}: {request}\n", "--choices ann,bob");
    let class = network.declare(ARTIFACTS, "treasury");
    let arguments = format!("{template} {} {STRK:#x} 200 0xa 0xb", network.owner_address);
    let treasury = network.deploy(&class, &arguments);
    let donate = |amount: u128| {
        network.invoke(
            stranger,
            &format!("{STRK:#x} transfer {treasury} {} 0", amount * UNIT),
        )
    };
    let balances = || {
        [0xa, 0xb].map(|account| {
            let balance = network.chain.devnet.chain().balance(Felt::from(account));
            network.chain.runtime.block_on(balance).unwrap() / UNIT
        })
    };
    let request = |text: &[u32]| format!("{treasury} request {text:?}");
    let answer = |id: u32, answer: &[u32]| format!("{treasury} answer {id} {answer:?}");
    let digits = ids("0123456789");
    let choices = [ids("ab"), ids(" "), digits.clone(), digits.clone(), digits];
    let bring = |id: u32, balance: u32, whole: &[u32]| {
        chain.record(&prompt(id, balance, "pay"), whole, &choices);
        network.invoke(stranger, &answer(id, whole));
    };
    donate(1000);

    // Only the proposer chooses ids, and a donation does not change the prompt.
    network.assert_refused(stranger, &request(&ids("pay")), "not the proposer");
    network.assert_refused(owner, &request(&[40, 5]), "not an ordinary token");
    network.invoke(owner, &request(&ids("pay")));
    donate(1);
    let whole = ended("b 125 if");
    chain.record(&prompt(1, 1001, "pay"), &whole, &choices);
    network.assert_refused(stranger, &answer(1, &whole), "not proved");

    // Each beginning of an answer has a true proof, as has its continuation past the end.
    for other in [
        ids("b 125"),
        ids("b 125 if"),
        [whole.clone(), ended("x")].concat(),
    ] {
        chain.record(&prompt(1, 1000, "pay"), &other, &choices);
        network.assert_refused(stranger, &answer(1, &other), "not the whole answer");
    }
    chain.record(&prompt(1, 1000, "pay"), &ids("b 12"), &choices[..4]);
    network.assert_refused(stranger, &answer(1, &ids("b 12")), "not the whole answer");
    bring(1, 1000, &whole);
    assert_eq!(balances(), [0, 125]);

    // The verdict pays neither again, nor for the same request with the same balance.
    network.assert_refused(stranger, &answer(1, &whole), "no open request");
    donate(124);
    network.invoke(owner, &request(&ids("pay")));
    network.assert_refused(stranger, &answer(1, &whole), "no open request");
    network.assert_refused(stranger, &answer(2, &whole), "not proved");

    // An amount above the limit closes the request without a payment. An answer of full length needs no end.
    bring(2, 1000, &ended("a 201"));
    network.invoke(owner, &request(&ids("pay")));
    bring(3, 1000, &ids(&format!("{:32}", "a 200")));
    assert_eq!(balances(), [200, 125]);

    network.invoke(owner, &request(&ids("pay")));
    let own = chain.record_true_answer(&prompt(4, 800, "pay"), &choices, 32);
    let asked = network
        .machine
        .run(&format!("chain ask {treasury} 4 {MODEL} {stranger}"));
    assert_eq!(asked["answer_ids"], json!(own));
    network.assert_refused(stranger, &answer(4, &own), "no open request");

    // A donation after the request does not cover an amount that the balance did not.
    let empty = network.deploy(&class, &format!("{arguments} --salt 1"));
    network.invoke(owner, &format!("{empty} request {:?}", ids("pay")));
    let donation = format!("{STRK:#x} transfer {empty} {} 0", 125 * UNIT);
    network.invoke(stranger, &donation);
    chain.record(&prompt(1, 0, "pay"), &whole, &choices);
    let before = balances();
    network.invoke(stranger, &format!("{empty} answer 1 {whole:?}"));
    assert_eq!(balances(), before);
}
