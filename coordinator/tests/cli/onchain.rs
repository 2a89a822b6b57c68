//! Tests `coordinator serve --submit` against a Starknet devnet. The contract verifies a job's
//! proof even if the coordinator is killed during submission, no transaction is sent twice, and the
//! client does not wait for the submission.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_runtime::NodeBackend;
use obelysk_shard::registration::register;
use obelysk_starknet::class::Artifact;
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::session::Options;
use obelysk_starknet::submit::Submission;
use obelysk_starknet::{Account, Felt, declare};
use obelysk_test_models::toy::{self, DecoderToy};
use serde_json::{Value, json};

use crate::nodes::{coordinator_with, node, token};
use crate::toy::TestHome;

/// Timeout far above the time that a submission takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);

/// A Starknet devnet with the verifier contract deployed.
pub struct TestChain {
    pub runtime: tokio::runtime::Runtime,
    pub devnet: Devnet,
    pub account: Account,
    pub contract: Felt,
}

impl TestChain {
    /// Starts a node for a test that publishes its own contracts.
    pub fn without_contract(test: &str) -> Option<Self> {
        let runtime = tokio::runtime::Runtime::new().expect("starts");
        let devnet = runtime.block_on(Devnet::for_test(test, &[]))?;
        Some(Self {
            account: runtime.block_on(devnet.account(0)).expect("an account"),
            contract: Felt::ZERO,
            runtime,
            devnet,
        })
    }

    pub fn new(test: &str, folder: &Path) -> Option<Self> {
        let empty = Self::without_contract(test)?;
        let artifacts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../protocol/cairo/artifacts");
        let compiled = Artifact::read(
            &artifacts.join("obelysk.sierra.json"),
            &artifacts.join("obelysk.casm.json"),
        );
        let artifact = compiled.expect("compiled");
        let deployment = Deployment {
            class: artifact.hash(),
            salt: Felt::ZERO,
            arguments: Vec::new(),
        };
        empty.runtime.block_on(async {
            let (chain, account) = (empty.devnet.chain(), &empty.account);
            let options = Options::default();
            declare::run(chain, account, &artifact, &options)
                .await
                .expect("declares");
            deploy::run(
                chain,
                account,
                &deployment,
                options,
                &folder.join("deploy.journal"),
            )
            .await
            .expect("deploys");
        });
        Some(Self {
            contract: deployment.address(),
            ..empty
        })
    }

    /// Returns the number of transactions that the account has sent.
    pub fn transactions_sent(&self) -> u64 {
        let nonce = self
            .runtime
            .block_on(self.devnet.chain().nonce(self.account.address()))
            .expect("answers");
        u64::try_from(nonce).expect("small")
    }

    pub fn write_account_file(&self, path: &Path) {
        self.write_other_account_file(0, path);
    }

    /// Writes the file of one of the node's three accounts.
    pub fn write_other_account_file(&self, index: usize, path: &Path) {
        let accounts = self
            .runtime
            .block_on(
                self.devnet
                    .request("devnet_getPredeployedAccounts", json!({})),
            )
            .expect("accounts");
        let mut file = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .expect("opens");
        let text = json!({ "address": accounts[index]["address"], "private_key": accounts[index]["private_key"] });
        write!(file, "{text}").expect("writes");
    }
}

/// Registers a decoder for on-chain verification, with a commitment row length at which every call
/// fits in a transaction. It uses as many queries as fit, so that little security has to come from
/// grinding (proof of work), which is slow.
fn register_decoder(sandbox: &TestHome, manifest: [u8; 32]) -> Registered {
    let folder = sandbox.path("home/models/chain");
    let mut model = toy::decoder(&DecoderToy {
        layers: 1,
        ..DecoderToy::default()
    });
    // This is the log2 of the row length of the committed matrices.
    toy::decoder_mut(&mut model).row_log = 12;
    model.save(&folder, None).expect("saved");
    // The `g_` fields are the bits of grinding before the seed, the folding challenges and the
    // queries.
    let security = SecurityParams {
        queries: 125,
        g_seed: 0,
        g_fold: 0,
        g_query: 12,
        ..SecurityParams::standard(1)
    };
    let registered = register::<Poseidon252, _>(
        &NodeBackend::default(),
        &model,
        security,
        manifest,
        &folder,
        &|_| (),
    );
    let registered = registered.expect("registers");
    std::fs::write(folder.join("registered.obr"), registered.write()).expect("written");
    registered
}

/// Returns the on-chain status of the only job's proof.
fn on_chain_status(sandbox: &TestHome) -> Value {
    let jobs = sandbox.run(&["job", "list", "--json"]);
    let Ok(jobs) = serde_json::from_str::<Value>(&jobs.stdout) else {
        return Value::Null;
    };
    let Some(id) = jobs[0]["id"].as_str() else {
        return Value::Null;
    };
    let shown = sandbox.run(&["job", "show", id, "--json"]);
    serde_json::from_str::<Value>(&shown.stdout).map_or(Value::Null, |job| job["on_chain"].clone())
}

#[track_caller]
fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out waiting until: {description}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "long: a journey kills the leader of three coordinators"]
fn a_proof_is_verified_on_chain_despite_a_coordinator_crash() {
    let sandbox = TestHome::empty();
    let test = "a_proof_is_verified_on_chain_despite_a_coordinator_crash";
    let Some(test_chain) = TestChain::new(test, &sandbox.path("")) else {
        return;
    };
    let model = register_decoder(&sandbox, [7; 32]);
    test_chain.write_account_file(&sandbox.path("account.json"));
    let contract = format!("{:#x}", test_chain.contract);
    let account = sandbox.path("account.json").display().to_string();
    let payment_args = [
        "--contract",
        &contract,
        "--network",
        "devnet",
        "--rpc",
        test_chain.devnet.url(),
        "--account",
        &account,
    ];
    let submit_args = [&["--submit", "--max-fee", "1000"], &payment_args[..]].concat();
    let transactions_before = test_chain.transactions_sent();

    let (mut first_coordinator, address) = coordinator_with(&sandbox, &submit_args);
    let worker = node(&sandbox, &token(&sandbox), &[]);
    let prove = [
        "prove",
        "--model",
        "chain",
        "--ids",
        "3,1",
        "--max-tokens",
        "2",
        "--mode",
        "2",
        "--out",
        "p.obk",
    ];
    sandbox
        .run(&[&prove[..], &["--coordinator", &address]].concat())
        .expect(0);
    assert!(
        test_chain.transactions_sent() <= transactions_before + 2,
        "the client must get its proof before the submission finishes"
    );
    let submission = Submission::new(
        &model,
        &sandbox.read("p.obk"),
        test_chain.contract,
        test_chain.account.address(),
        Felt::ZERO,
    );
    let steps = submission.expect("is ready").steps.len() as u64;
    // One additional transaction registers the model for this input shape.
    wait_until("some transactions are sent", || {
        test_chain.transactions_sent() >= transactions_before + 2
    });
    first_coordinator.kill();
    drop((first_coordinator, worker));

    let (_second, _) = coordinator_with(&sandbox, &submit_args);
    // The nonce is far cheaper to poll than the job's status, which takes two commands.
    wait_until("all transactions are sent", || {
        test_chain.transactions_sent() > transactions_before + steps
    });
    wait_until("the contract verifies the proof", || {
        on_chain_status(&sandbox)["event"] == "verified"
    });
    let status = on_chain_status(&sandbox);
    assert!(
        status["text"]
            .as_str()
            .is_some_and(|text| text.contains("verified") && text.contains("key 0x")),
        "{status}"
    );
    assert_eq!(
        test_chain.transactions_sent(),
        transactions_before + 1 + steps,
        "each transaction once"
    );
    let again = sandbox
        .run(&[&["submit", "p.obk", "--model", "chain"], &payment_args[..]].concat())
        .expect(0);
    assert!(
        again.stdout.contains("verified")
            && test_chain.transactions_sent() == transactions_before + 1 + steps,
        "{}",
        again.stdout
    );
}

/// Writes a tokenizer with the words `w0` to `w20` and a manifest that lists it. Returns the
/// manifest's digest.
fn write_tokenizer(sandbox: &TestHome) -> [u8; 32] {
    let vocabulary: serde_json::Map<String, Value> =
        (0..21).map(|id| (format!("w{id}"), json!(id))).collect();
    let tokenizer = json!({
        "version": "1.0", "truncation": null, "padding": null, "added_tokens": [], "normalizer": null,
        "pre_tokenizer": { "type": "WhitespaceSplit" }, "post_processor": null, "decoder": null,
        "model": { "type": "WordLevel", "vocab": vocabulary, "unk_token": "w0" },
    })
    .to_string();
    let listed = json!({ "name": "tokenizer.json", "bytes": tokenizer.len(), "blake3": blake3::hash(tokenizer.as_bytes()).to_hex().as_str() });
    let manifest =
        json!({ "format": 2, "files": [listed], "quantisation": null, "fidelity": null })
            .to_string();
    std::fs::create_dir_all(sandbox.path("home/models/chain")).expect("made");
    sandbox.write("home/models/chain/tokenizer.json", tokenizer.as_bytes());
    sandbox.write("home/models/chain/manifest.json", manifest.as_bytes());
    blake3::hash(manifest.as_bytes()).into()
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn a_run_ends_at_the_contract_and_sends_nothing_twice() {
    let sandbox = TestHome::empty();
    let Some(test_chain) = TestChain::new(
        "a_run_ends_at_the_contract_and_sends_nothing_twice",
        &sandbox.path(""),
    ) else {
        return;
    };
    register_decoder(&sandbox, write_tokenizer(&sandbox));
    test_chain.write_account_file(&sandbox.path("account.json"));
    let contract = format!("{:#x}", test_chain.contract);
    let run_args = [
        "run",
        "--json",
        "--model",
        "chain",
        "--prompt",
        "w3 w1",
        "--max-tokens",
        "2",
        "--out",
        "r",
        "--submit",
    ];
    let payment_args = [
        "--contract",
        &contract,
        "--network",
        "devnet",
        "--rpc",
        test_chain.devnet.url(),
        "--account",
        "account.json",
    ];
    let run =
        |extra_args: &[&str]| sandbox.run(&[&run_args[..], &payment_args, extra_args].concat());
    let summary = |stdout: &str| -> Value {
        serde_json::from_str(stdout.lines().last().expect("a line")).expect("JSON")
    };
    let transactions_before = test_chain.transactions_sent();
    let dry_run = run(&["--dry-run"]).expect(0);
    assert_eq!(
        (
            &summary(&dry_run.stdout)["submitted"],
            test_chain.transactions_sent()
        ),
        (&json!(false), transactions_before)
    );
    assert!(dry_run.stdout.contains("worst_strk"), "{}", dry_run.stdout);
    let worst_case = |stdout: &str| -> f64 {
        let (_, rest) = stdout.split_once(r#""worst_strk":""#).expect(stdout);
        rest.split('"').next().unwrap().parse().unwrap()
    };
    let tight = run(&["--dry-run", "--gas-margin", "0", "--price-margin", "0"]).expect(0);
    assert!(2.5 * worst_case(&tight.stdout) < worst_case(&dry_run.stdout));
    let sent = run(&["--max-fee", "1000"]).expect(0);
    assert_eq!(summary(&sent.stdout)["submitted"], true, "{}", sent.stdout);
    let receipt: Value =
        serde_json::from_slice(&sandbox.read("r/verify_receipt.json")).expect("JSON");
    let submission_transactions = receipt["tx_hashes"].as_array().map_or(0, Vec::len) as u64;
    // One additional transaction registers the model.
    assert_eq!(
        (&receipt["accepted_onchain"], test_chain.transactions_sent()),
        (
            &json!(true),
            transactions_before + 1 + submission_transactions
        ),
        "{receipt}"
    );
    run(&["--max-fee", "1000"]).expect(0);
    run(&["--max-fee", "1000", "--resume-from", "submit"]).expect(0);
    assert_eq!(
        test_chain.transactions_sent(),
        transactions_before + 1 + submission_transactions
    );
}

#[test]
fn invalid_submit_settings_are_reported_at_startup() {
    let sandbox = TestHome::with_toy();
    let serve = [
        "coordinator",
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--submit",
    ];
    for (extra_args, reason) in [
        (&["--contract", "0x5"][..], "--network"),
        (&["--network", "devnet"], "OBELYSK_RPC"),
        (
            &[
                "--contract",
                "here",
                "--network",
                "devnet",
                "--rpc",
                "http://127.0.0.1:1",
            ],
            "felt",
        ),
        (
            &[
                "--contract",
                "0x5",
                "--network",
                "devnet",
                "--rpc",
                "http://127.0.0.1:1",
            ],
            "account",
        ),
    ] {
        let refused = sandbox.run(&[&serve[..], extra_args].concat()).expect(2);
        assert!(
            refused.stderr.contains(reason),
            "{reason}: {}",
            refused.stderr
        );
    }
}
