//! Follows a job from its admission to a contract that acts on its answer.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_starknet::Felt;
use obelysk_starknet::class::Artifact;
use obelysk_test_models::tiny::{self, Family, Options};
use obelysk_test_support::http::{MockServer, Response};
use serde_json::{Value, json};

use super::cluster::{Cluster, Machine, wait_until};
use crate::checkpoint_server::CheckpointServer;
use crate::compressing;
use crate::onchain::TestChain;

/// Eight tokens, so that the claim packs them into two felts.
const PROVE: &str = "prove --model tiny --ids 3,1,4,1,5,9 --max-tokens 2 --ignore-eos --out p.obk";

/// Returns a machine with the model `tiny`, which has more queries instead of slow grinding.
fn model_owner() -> Machine {
    let owner = Machine::new("auto", None);
    let options = Options {
        layers: 1,
        vocab: tiny::MIN_VOCAB,
        positions: 1024,
        ..Options::for_family(Family::Llama)
    };
    std::fs::create_dir_all(owner.path("checkpoint")).unwrap();
    tiny::write(Family::Llama, &owner.home.path("checkpoint"), 1, &options).unwrap();
    owner.home.write_short_texts("checkpoint");
    owner.run(
        "model register checkpoint --name tiny --suite poseidon252 --groups 1 --weights int16",
    );
    let file = "home/models/tiny/registered.obr";
    let mut registered = Registered::read(&owner.home.read(file)).unwrap();
    registered.security = SecurityParams {
        queries: registered.security.queries * 5 / 4,
        g_seed: 0,
        g_fold: 0,
        g_query: 0,
        ..SecurityParams::standard(1)
    }
    .joint();
    owner.home.write(file, &registered.write());
    owner
}

/// Waits until the only proof's submission is in this state, and returns its text.
pub fn wait_for_state(coordinator: &Machine, state: &str) -> String {
    wait_until(state, || {
        let query =
            |line: &str| serde_json::from_str::<Value>(&coordinator.try_run(line).stdout).ok();
        let jobs = query("job list")?;
        let job = jobs.as_array()?.iter().find(|it| it["kind"] == "prove")?;
        let job = query(&format!("job show {}", job["id"].as_str()?))?;
        let status = &job["on_chain"];
        assert_ne!(status["event"], "unverified", "{status}");
        (status["event"] == state).then(|| status["text"].as_str().unwrap().to_owned())
    })
}

/// A network that holds back the third transaction, and delivers it at the worst moment: after the
/// next leader has simulated the remaining steps, and before it signs one.
#[derive(Default)]
struct SlowNetwork {
    transactions: usize,
    held_request: Option<Vec<u8>>,
    is_cut: bool,
}

impl SlowNetwork {
    fn respond(&mut self, node: &str, body: &[u8]) -> Response {
        let forward = |body: &[u8]| {
            let agent = ureq::Agent::config_builder()
                .proxy(None)
                .build()
                .new_agent();
            let response = agent.post(node).content_type("application/json").send(body);
            response.unwrap().body_mut().read_to_vec().unwrap()
        };
        let request: Value = serde_json::from_slice(body).unwrap();
        if request["method"] == "starknet_addInvokeTransaction" {
            self.transactions += 1;
            if self.transactions == 3 {
                self.held_request = Some(body.to_vec());
                self.is_cut = true;
            }
        }
        if self.is_cut {
            return Response::new(503, "");
        }
        let response = forward(body);
        let is_simulated = request["method"] == "starknet_estimateFee"
            && serde_json::from_slice::<Value>(&response).unwrap()["result"]
                .as_array()
                .is_some_and(|fees| fees.len() > 1);
        if let Some(held) = self.held_request.take_if(|_| is_simulated) {
            forward(&held);
        }
        Response::new(200, response)
    }
}

fn set_gas_price(chain: &TestChain, fri: u64) {
    let prices = json!({ "l2_gas_price_fri": fri, "generate_block": true });
    chain
        .runtime
        .block_on(chain.devnet.request("devnet_setGasPrice", prices))
        .unwrap();
}

/// Three coordinators that submit their proofs through a [`SlowNetwork`].
struct SubmittingCluster<'a> {
    cluster: Cluster,
    chain: &'a TestChain,
    owner: &'a Machine,
    network: Arc<Mutex<SlowNetwork>>,
    _proxy: MockServer,
    /// The flags that name the network and the paying account.
    payment: String,
    sent_before: u64,
}

impl<'a> SubmittingCluster<'a> {
    fn start(chain: &'a TestChain, owner: &'a Machine) -> Self {
        chain.write_account_file(&owner.home.path("account.json"));
        let network = Arc::new(Mutex::new(SlowNetwork::default()));
        let proxy = MockServer::start({
            let network = network.clone();
            let node = chain.devnet.url().to_owned();
            move |request| network.lock().unwrap().respond(&node, &request.body)
        });
        let payment = format!(
            "--network devnet --account {} --rpc {} --max-fee 100",
            owner.path("account.json"),
            proxy.url()
        );
        let flags = format!("--submit --contract {:#x} {payment}", chain.contract);
        let mut cluster = Cluster::start(3, "auto", &flags);
        cluster.add_nodes(1, None);
        Self {
            cluster,
            chain,
            owner,
            network,
            _proxy: proxy,
            payment,
            sent_before: chain.transactions_sent(),
        }
    }

    fn transactions_sent(&self) -> u64 {
        self.chain.transactions_sent() - self.sent_before
    }

    /// Runs a `prove` command on the cluster, and returns its result.
    fn prove(&self, command: &str) -> Value {
        let flags = self.cluster.client_flags(self.owner);
        let line = format!("{command} --for starknet {flags}");
        let output = self.owner.try_run(&line).expect(0);
        assert!(
            output.stderr.contains("will be submitted to contract"),
            "{}",
            output.stderr
        );
        output.json()
    }

    /// Kills the leader while a transaction is on its way, and checks that the next one finishes the
    /// submission for the estimated gas, without paying twice.
    fn assert_outlives_leader(&mut self, proved: &Value) {
        wait_until("a transaction is on its way", || {
            self.network.lock().unwrap().is_cut.then_some(())
        });
        self.cluster.kill_leader();
        self.network.lock().unwrap().is_cut = false;
        let survivor = &self.cluster.coordinators[0];
        let result = wait_for_state(survivor, "verified");
        println!("{result}; estimate: {}", proved["starknet"]);

        // The result counts the successful transactions of both leaders. One more registered the model.
        let figure = |unit| -> u64 {
            result
                .split(", ")
                .find_map(|part| part.strip_suffix(unit))
                .unwrap()
                .parse()
                .unwrap()
        };
        assert_eq!(self.transactions_sent(), figure(" transactions") + 1);
        let gas = figure(" L2 gas");
        assert!(proved["starknet"]["l2_gas"].as_u64().unwrap().abs_diff(gas) * 100 <= gas * 15);
        let paid = result.split(", ").find_map(|it| it.strip_suffix(" STRK"));
        let bill = survivor.run("client usage")[0].take();
        let [billed, paid] =
            [bill["fee_strk"].as_str(), paid].map(|it| it.unwrap().parse::<f64>().unwrap());
        assert!(
            bill["name"] == "buyer" && (billed - paid).abs() < 2e-9,
            "{bill}"
        );
        assert_eq!(
            survivor.run("top --count 1")["submissions"][0]["text"],
            result
        );
    }
}

#[test]
#[ignore = "long: Poseidon hashes slowly"]
fn a_submission_outlives_its_leader_and_a_contract_acts_on_the_answer() {
    let folder = tempfile::tempdir().unwrap();
    let Some(chain) = TestChain::new("a_submission_outlives_its_leader", folder.path()) else {
        return;
    };
    let owner = model_owner();
    let mut submitter = SubmittingCluster::start(&chain, &owner);
    owner.run(&format!("model push tiny {}", submitter.cluster.admin));

    set_gas_price(&chain, 1_000_000_000_000_000);
    let proved = submitter.prove(PROVE);
    let reason = wait_for_state(&submitter.cluster.coordinators[0], "delayed");
    assert!(reason.contains("the spending limit stopped it"), "{reason}");
    assert_eq!(submitter.transactions_sent(), 0);

    set_gas_price(&chain, 1_000_000_000);
    submitter.assert_outlives_leader(&proved);
    drop(submitter.cluster);
    check_example_contract(&chain, &owner, &submitter.payment, "tiny", &proved, 2);
}

pub fn published_checkpoint() -> Option<PathBuf> {
    let published = std::env::var_os("OBELYSK_PUBLISHED");
    let checkpoint = published.map(|folder| Path::new(&folder).join("smollm2"));
    let checkpoint = checkpoint.filter(|folder| folder.is_dir());
    if checkpoint.is_none() {
        eprintln!("SKIPPED: set OBELYSK_PUBLISHED to a folder that contains smollm2");
    }
    checkpoint
}

#[test]
#[ignore = "long: registers SmolLM2 with Poseidon, and verifies its proof on chain"]
fn a_contract_acts_on_a_chat_answer_of_a_published_model() {
    const ANSWER_TOKENS: usize = 25;
    let Some(checkpoint) = published_checkpoint() else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let Some(chain) = TestChain::new("a_contract_acts_on_a_chat_answer", folder.path()) else {
        return;
    };
    set_gas_price(&chain, 1_000_000_000);
    let client = Machine::new("auto", None);
    let mut submitter = SubmittingCluster::start(&chain, &client);
    let server = CheckpointServer::start(&checkpoint);
    submitter.cluster.run(&format!(
        "model register {}/folder --name chat --for starknet --trust-nodes --coordinator {}",
        server.url(),
        submitter.cluster.address
    ));

    client
        .home
        .write("question.txt", b"Which planet is known as the red planet?");
    let proved = submitter.prove(&format!(
        "prove --model chat --chat --batch question.txt --max-tokens {ANSWER_TOKENS} \
         --ignore-eos --out p.obk"
    ));
    let answer = proved["texts"][0]["completion"].as_str().unwrap();
    assert!(answer.contains("Mars"), "{answer}");
    submitter.assert_outlives_leader(&proved);
    assert_eq!(proved["starknet"]["tokens"], 64);
    // The first transaction registers the model.
    assert!(submitter.transactions_sent() <= 1 + 16);
    let model = proved["model_folder"].as_str().unwrap();
    drop(submitter.cluster);
    check_example_contract(
        &chain,
        &client,
        &submitter.payment,
        model,
        &proved,
        ANSWER_TOKENS,
    );
}

/// Has three coordinators prove, compress and submit an answer of a default registration, while a node and
/// the leader are killed.
fn check_compressed_submission(owner: &Machine, model: &str, prove: &str, answer_tokens: usize) {
    let Some((mut chain, payment)) = compressing::start_chain("a compressed submission", owner)
    else {
        return;
    };
    let verifier = &compressing::publish(owner, &payment)["compressed"]["address"];
    chain.contract = Felt::from_hex(verifier.as_str().unwrap()).unwrap();
    let sent_before = chain.transactions_sent();
    // The fee is about 4.2 STRK, so this limit admits it only with these margins.
    let fees = payment.replace(
        "--max-fee 100",
        "--max-fee 7 --gas-margin 10 --price-margin 10",
    );
    let flags = format!("--submit --submit-compressed {fees}");
    let mut cluster = Cluster::start(3, "auto", &flags);
    cluster.add_nodes(2, None);
    owner.run(&format!("model push {model} {}", cluster.admin));
    let proved = owner.run(&format!("{prove} {}", cluster.client_flags(owner)));

    compressing::kill_a_compressing_node(&mut cluster);
    cluster.kill_leader();
    let result = wait_for_state(&cluster.coordinators[0], "verified");
    println!("{result}");
    assert_eq!(chain.transactions_sent(), sent_before + 3);
    let bill = cluster.coordinators[0].run("client usage");
    let [bill] = bill.as_array().unwrap().as_slice() else {
        panic!("only the buyer pays: {bill}");
    };
    assert!(
        bill["compressed_jobs"] == 1 && bill["fee_strk"] != "0",
        "{bill}"
    );
    drop(cluster);
    check_example_contract(&chain, owner, &payment, model, &proved, answer_tokens);
}

#[test]
#[ignore = "long: proves a tree of three steps, and its wrap"]
fn a_default_registration_reaches_a_contract_that_acts() {
    check_compressed_submission(&compressing::machine(), "grouped", compressing::PROVE, 2);
}

#[test]
#[ignore = "long: registers SmolLM2, and compresses its proof"]
fn a_compressed_chat_answer_of_a_published_model_reaches_a_contract_that_acts() {
    check_compressed_chat_answer("");
}

/// The noise makes the head's group too large for one step, so it is divided into sections.
#[test]
#[ignore = "long: registers SmolLM2, and compresses its proof"]
fn a_sampled_chat_answer_of_a_published_model_reaches_a_contract_that_acts() {
    check_compressed_chat_answer(compressing::SAMPLING);
}

fn check_compressed_chat_answer(sampling: &str) {
    let Some(checkpoint) = published_checkpoint() else {
        return;
    };
    let owner = Machine::new("auto", None);
    owner.run(&format!(
        "model register {} --name chat --test-text sample",
        checkpoint.display()
    ));
    owner
        .home
        .write("question.txt", b"Which planet is known as the red planet?");
    let prove =
        "prove --model chat --chat --batch question.txt --max-tokens 25 --ignore-eos --out p.obk";
    check_compressed_submission(&owner, "chat", &format!("{prove} {sampling}"), 25);
}

/// Writes a list as a contract takes it: its length, and then its elements.
fn list_argument(list: &[u64]) -> String {
    let elements = Vec::from_iter(list.iter().map(u64::to_string));
    format!("{} {}", list.len(), elements.join(" "))
}

fn check_example_contract(
    chain: &TestChain,
    owner: &Machine,
    payment: &str,
    model: &str,
    proved: &Value,
    answer_tokens: usize,
) {
    let ids: Vec<u64> = serde_json::from_value(proved["ids"].clone()).unwrap();
    let (prompt, answer) = ids.split_at(ids.len() - answer_tokens);
    let artifacts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../protocol/cairo/artifacts");
    let [sierra, casm] = ["example.sierra.json", "example.casm.json"].map(|name| {
        std::fs::copy(artifacts.join(name), owner.path(name)).unwrap();
        artifacts.join(name)
    });
    owner.run(&format!(
        "chain declare example.sierra.json example.casm.json {payment}"
    ));
    let class = Artifact::read(&sierra, &casm).unwrap().hash();
    let felt = |value: &Value| Felt::from_hex(value.as_str().unwrap()).unwrap();
    let is_sampled = proved["sampling"][0]["seed"].is_number();
    let sampling = if is_sampled {
        compressing::SAMPLING
    } else {
        ""
    };
    let key = felt(&owner.run(&format!("chain key p.obk --model {model} {sampling}"))["key"]);
    let key_of_lengths = |prompt: usize, answer: usize| {
        let lengths = format!("--prompt-tokens {prompt} --completion-tokens {answer} {sampling}");
        felt(&owner.run(&format!("chain key --model {model} {lengths}"))["key"])
    };
    assert_eq!(key_of_lengths(prompt.len(), answer.len()), key);
    assert_ne!(key_of_lengths(prompt.len() + 1, answer.len() - 1), key);
    let deploy = |key: Felt, token: u64| {
        let arguments = format!(
            "{:#x} {key:#x} {token} {}",
            chain.contract,
            list_argument(prompt)
        );
        felt(&owner.run(&format!("chain deploy {class:#x} {arguments} {payment}"))["contract"])
    };
    let node = format!("--network devnet --rpc {}", chain.devnet.url());
    let wait = format!(
        "chain wait p.obk --model {model} {sampling} --contract {:#x} {node}",
        chain.contract
    );
    assert_eq!(felt(&owner.run(&wait)["key"]), key);
    let outcome = |contract: Felt| {
        felt(&owner.run(&format!("chain call {contract:#x} outcome {node}"))["result"][0])
    };
    let invocation = |contract: Felt, prompt: &[u64], answer: &[u64]| {
        let [prompt, answer] = [prompt, answer].map(list_argument);
        format!("chain invoke {contract:#x} decide {prompt} {answer} {payment}")
    };
    let decide = |contract: Felt, prompt: &[u64], answer: &[u64], expected: &str| {
        let output = owner.try_run(&invocation(contract, prompt, answer));
        if ["approved", "rejected"].contains(&expected) {
            assert_eq!(output.expect(0).json()["sent"], true);
            let expected = Felt::from_bytes_be_slice(expected.as_bytes());
            assert_eq!(outcome(contract), expected);
        } else {
            let message = output.expect(2).stderr;
            assert!(
                message.contains(&format!("would fail: {expected}")),
                "{message}"
            );
        }
    };
    let contract = deploy(key, answer[0]);
    let dry_run = owner.run(&format!(
        "{} --dry-run",
        invocation(contract, prompt, answer)
    ));
    assert_eq!(dry_run["sent"], false);
    assert_eq!(outcome(contract), Felt::ZERO);
    for (command, options) in [("call", &node[..]), ("invoke", payment)] {
        for (contract, cause) in [
            (contract, "decide, outcome"),
            (contract + Felt::ONE, "there is no contract at"),
        ] {
            let line = format!("chain {command} {contract:#x} decision {options}");
            let message = owner.try_run(&line).expect(2).stderr;
            assert!(message.contains(cause), "{message}");
        }
    }
    let mut other_answer = answer.to_vec();
    other_answer[1] += 1;
    decide(contract, prompt, &other_answer, "not verified");
    // These ids have the verified claim, but move a token of the prompt into the answer.
    let (shorter, longer) = ids.split_at(prompt.len() - 1);
    decide(contract, shorter, longer, "another prompt");
    decide(contract, prompt, answer, "approved");
    decide(contract, prompt, answer, "already decided");
    decide(deploy(key, answer[0] + 1), prompt, answer, "rejected");
    decide(
        deploy(key + Felt::ONE, answer[0]),
        prompt,
        answer,
        "not verified",
    );
}

#[test]
#[ignore = "slow"]
fn lengths_that_no_proof_can_have_get_no_key() {
    let owner = model_owner();
    for (options, cause) in [
        ("", "PROOF"),
        ("p.obk --prompt-tokens 6", "cannot be used with"),
        ("--prompt-tokens 6", "give --completion-tokens"),
        ("--prompt-tokens 0 --completion-tokens 2", "--prompt-tokens"),
        ("--prompt-tokens 1024 --completion-tokens 2", "have no key"),
        (
            "--prompt-tokens 4294967295 --completion-tokens 4294967295",
            "have no key",
        ),
    ] {
        let output = owner.try_run(format!("chain key --model tiny {options}").trim());
        let message = output.expect(2).stderr;
        assert!(message.contains(cause), "{options}: {message}");
    }
}

#[test]
#[ignore = "slow"]
fn a_job_that_cannot_be_submitted_is_refused_or_announced_before_it_is_proved() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut owner = model_owner();
    owner.home.register_toy("toy", 1);
    owner
        .home
        .write("account.json", br#"{"address":"0x5","private_key":"0x7"}"#);
    std::fs::set_permissions(
        owner.path("account.json"),
        std::fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    let node = MockServer::start(|_| Response::new(503, ""));
    owner.start(&format!(
        "coordinator serve --listen 127.0.0.1:0 --metrics-listen 127.0.0.1:0 --submit --contract \
         0x5 --network sepolia --rpc {} --account account.json --max-fee 0.01",
        node.url()
    ));
    let started = owner.started();
    let remote = format!("--coordinator {}", started["address"].as_str().unwrap());
    let assert_refused = |line: String, code, reason: &str| {
        let output = owner.try_run(&line).expect(code);
        let text = output.stdout + &output.stderr;
        assert!(
            text.contains("could not be submitted") && text.contains(reason),
            "{text}"
        );
    };
    assert_refused(
        format!("{PROVE} --temperature 1 --for starknet"),
        2,
        "is sampled",
    );
    assert_refused(
        format!("{PROVE} {remote} --for starknet"),
        3,
        "spending limit is 0.01",
    );
    let other_suite = "prove --model toy --out p.obk --ids 3,1,4";
    assert_refused(format!("{other_suite} --for starknet"), 2, "poseidon252");
    assert_eq!(owner.run("job list"), json!([]));

    let _worker = crate::nodes::node(&owner.home, &crate::nodes::token(&owner.home), &[]);
    let notes = owner
        .try_run(&format!("{other_suite} {remote}"))
        .expect(0)
        .stderr;
    assert!(notes.contains("will not be submitted"), "{notes}");
    let agent = ureq::Agent::config_builder()
        .proxy(None)
        .build()
        .new_agent();
    wait_until("the metric counts the job", || {
        let mut response = agent
            .get(started["metrics"].as_str().unwrap())
            .call()
            .unwrap();
        let metrics = response.body_mut().read_to_string().unwrap();
        metrics
            .contains("obelysk_submission_jobs{state=\"skipped\"} 1")
            .then_some(())
    });
    let job = owner.run("job list")[0]["id"].clone();
    let job = owner.run(&format!("job show {}", job.as_str().unwrap()));
    assert_eq!(job["submission"]["state"], "skipped");
    assert!(node.requests().is_empty());
    let notes = owner
        .try_run(&format!("{PROVE} {remote} --temperature 1"))
        .expect(0)
        .stderr;
    assert!(
        notes.contains("cannot be submitted") && notes.contains("is sampled"),
        "{notes}"
    );
}
