//! Tests the `Answers` contract, its examples and their commands on a local Starknet node. Proving takes minutes, so
//! most tests record their verdicts in a stand-in verifier, under a key list with made-up roots.

mod contract;
mod proving;
mod resolver;
mod templates;
mod treasury;

use crate::compressing::{self, assert_fails};
use crate::journeys::cluster::Machine;
use crate::onchain::TestChain;
use obelysk_gates::compressed::{KeyList, Statement};
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::padded::Padded;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_starknet::Felt;
use obelysk_starknet::submit::ChainModel;
use serde_json::Value;

const ARTIFACTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../protocol/cairo/artifacts");
const TEST_ARTIFACTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/starknet/tests/artifacts");
/// The flags that name the toy model and its made-up list.
const MODEL: &str = "--model grouped --key-list list.obkl";

/// Returns the toy's ids of an ASCII text: six special tokens come before those of the bytes.
fn ids(text: &str) -> Vec<u32> {
    text.bytes().map(|byte| 6 + u32::from(byte)).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn registration(machine: &Machine) -> Registered {
    Registered::read(&machine.home.read("home/models/grouped/registered.obr")).unwrap()
}

/// Returns a machine with the toy model, and a list for it in which each class has another root.
fn machine_with_list() -> Machine {
    let machine = compressing::machine_with_key();
    let root = |class| Ok(blake3::hash(format!("{class:?}").as_bytes()).into());
    let list = KeyList::derive(&registration(&machine), 1024, root).unwrap();
    machine.home.write("list.obkl", &list.write());
    machine
}

/// A local node, and a machine with two of its accounts.
struct Network {
    machine: Machine,
    chain: TestChain,
    /// The flags that name the node.
    node: String,
    /// The flags of the account that deploys and posts, and its address.
    owner: String,
    owner_address: String,
    /// The flags of an account without any role.
    stranger: String,
}

impl Network {
    fn start(test: &str, machine: Machine) -> Option<Self> {
        let (chain, owner) = compressing::start_chain(test, &machine)?;
        chain.write_other_account_file(1, &machine.home.path("stranger.json"));
        Some(Self {
            node: format!("--network devnet --rpc {}", chain.devnet.url()),
            stranger: owner.replace("account.json", "stranger.json"),
            owner_address: format!("{:#x}", chain.account.address()),
            machine,
            chain,
            owner,
        })
    }

    /// Publishes the real verifier and `Answers`, and returns the report.
    fn publish(&self) -> Value {
        let line = format!(
            "chain publish --answers --artifacts {ARTIFACTS} {}",
            self.owner
        );
        self.machine.run(&line)
    }

    /// Declares a class, and returns its hash.
    fn declare(&self, folder: &str, name: &str) -> String {
        let files = format!("{folder}/{name}.sierra.json {folder}/{name}.casm.json");
        text(
            &self
                .machine
                .run(&format!("chain declare {files} {}", self.owner))["class"],
        )
    }

    /// Deploys a class, and returns the contract's address.
    fn deploy(&self, class: &str, arguments: &str) -> String {
        let line = format!("chain deploy {class} {arguments} {}", self.owner);
        text(&self.machine.run(&line)["contract"])
    }

    /// Runs `chain template`, and returns what it prints.
    fn template(&self, prompt: &str, flags: &str) -> String {
        let args = ["chain", "template", "--prompt", prompt].into_iter();
        let args = Vec::from_iter(args.chain(flags.split(' ')));
        self.machine.home.run(&args).expect(0).stdout
    }

    /// Runs a function with an account's flags.
    #[track_caller]
    fn invoke(&self, account: &str, call: &str) {
        self.machine.run(&format!("chain invoke {call} {account}"));
    }

    #[track_caller]
    fn assert_refused(&self, account: &str, call: &str, reason: &str) {
        assert_fails(
            &self.machine,
            &format!("chain invoke {call} {account}"),
            2,
            reason,
        );
    }

    #[track_caller]
    fn call(&self, call: &str) -> Vec<Felt> {
        let mut report = self
            .machine
            .run(&format!("chain call {call} {}", self.node));
        serde_json::from_value(report["result"].take()).unwrap()
    }
}

/// A network whose `Answers` contract believes a stand-in verifier.
struct StandIn {
    network: Network,
    verifier: String,
    answers: String,
    list: KeyList,
}

impl StandIn {
    fn start(test: &str) -> Option<Self> {
        let network = Network::start(test, machine_with_list())?;
        // Only the account that has deployed a verifier of no release trusts it, and this one asks.
        let class = network.declare(TEST_ARTIFACTS, "verdicts");
        let line = format!("chain deploy {class} {}", network.stranger);
        let verifier = text(&network.machine.run(&line)["contract"]);
        Some(Self {
            answers: network.deploy(&network.declare(ARTIFACTS, "answers"), &verifier),
            list: KeyList::read(&network.machine.home.read("list.obkl")).unwrap(),
            verifier,
            network,
        })
    }

    fn template(&self, prompt: &str, flags: &str) -> String {
        let flags = format!("{flags} {MODEL} --answers {}", self.answers);
        self.network.template(prompt, &flags)
    }

    fn register_list(&self) -> Value {
        let Network {
            machine, stranger, ..
        } = &self.network;
        machine.run(&format!(
            "chain register-list {MODEL} --answers {} {stranger}",
            self.answers
        ))
    }

    /// Records the key and the claim that `submit` would send for a padded proof of this answer.
    fn record(&self, prompt: &[u32], answer: &[u32], choices: &[Vec<u32>]) {
        let mut masks = vec![TokenMask::free(); answer.len()];
        for (position, allowed) in choices.iter().enumerate().filter(|(_, it)| !it.is_empty()) {
            masks[position] = allowed.iter().copied().collect();
        }
        let input = PublicInput {
            ids: [prompt, answer].concat(),
            sequences: vec![Sequence::greedy(prompt.len() as u32, answer.len() as u32)],
            output: match choices.is_empty() {
                true => Vec::new(),
                false => lists::encode(&[SequenceLists::masked(masks)]),
            },
        };
        let model = registration(&self.network.machine);
        let padded = Padded::new(&model.descriptor, &input).unwrap().input();
        let statement = Statement::blank(&model, &padded, model.default_mode() as u8).unwrap();
        let names = ChainModel::compressed(&statement, self.list.key(&statement).unwrap());
        let call = format!(
            "{} record {:#x} {:#x}",
            self.verifier,
            names.key(),
            names.claim()
        );
        self.network.invoke(&self.network.stranger, &call);
    }

    /// Records the toy's own answer, which `generate` gives, and returns it.
    fn record_true_answer(
        &self,
        prompt: &[u32],
        choices: &[Vec<u32>],
        max_tokens: u32,
    ) -> Vec<u32> {
        let machine = &self.network.machine;
        let lines = Vec::from_iter(choices.iter().map(|ids| format!("{ids:?}\n")));
        machine
            .home
            .write("choices.jsonl", lines.concat().as_bytes());
        let list = Vec::from_iter(prompt.iter().map(u32::to_string)).join(",");
        machine.run(&format!(
            "generate --model grouped --ids {list} --choices-file choices.jsonl --max-tokens {max_tokens} --ids-out ids.jsonl"
        ));
        let answer: Vec<u32> = serde_json::from_slice(&machine.home.read("ids.jsonl")).unwrap();
        self.record(prompt, &answer, choices);
        answer
    }
}
