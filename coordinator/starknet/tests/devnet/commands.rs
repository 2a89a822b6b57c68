//! Tests the `obelysk chain` commands against a local Starknet node, starting from command-line
//! arguments.

use crate::fixture::{Fixture, deployment, test_options};
use crate::proxy::Proxy;
use clap::Parser;
use obelysk_starknet::ChainError;
use obelysk_starknet::command::{ChainCommand, Report, run};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::release::{ACCOUNT, Publication, RECORDS};
use obelysk_starknet::session::{Options, Session};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: ChainCommand,
}

/// A fresh local node and an account file for one of its accounts.
pub struct CliFixture {
    pub node: Devnet,
    pub folder: tempfile::TempDir,
    pub account_file: PathBuf,
}

impl CliFixture {
    async fn new(test: &str) -> Option<Self> {
        Some(Self::with_node(Devnet::for_test(test, &[]).await?).await)
    }

    pub async fn with_node(node: Devnet) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let accounts = node
            .request("devnet_getPredeployedAccounts", serde_json::json!({}))
            .await
            .expect("accounts");
        let account = folder.path().join("account.json");
        let mut file = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&account)
            .expect("opens");
        let text = serde_json::json!({ "address": accounts[0]["address"], "private_key": accounts[0]["private_key"] });
        write!(file, "{text}").expect("writes");
        Self {
            node,
            folder,
            account_file: account,
        }
    }

    /// Runs a command line, adding `--rpc` and `--network`, and also `--account` if `with_account`
    /// is set. `STEPS` in `args` stands for the path of the compiled test contract, without its
    /// extension.
    pub async fn run(&self, args: &str, with_account: bool) -> Result<Report, ChainError> {
        let artifacts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/artifacts/steps");
        let args = args.replace("STEPS", &artifacts.display().to_string());
        let mut argv: Vec<String> = ["obelysk"]
            .into_iter()
            .chain(args.split_whitespace())
            .map(str::to_owned)
            .collect();
        argv.extend(["--rpc".to_owned(), self.node.url().to_owned()]);
        if !argv.contains(&"--network".to_owned()) {
            argv.extend(["--network".to_owned(), "devnet".to_owned()]);
        }
        if with_account {
            argv.extend([
                "--account".to_owned(),
                self.account_file.display().to_string(),
            ]);
        }
        run(
            &Cli::try_parse_from(argv).expect("parses").command,
            None,
            self.folder.path(),
        )
        .await
    }
}

#[tokio::test]
async fn an_account_is_created_funded_deployed_and_imported() {
    let Some(cli) = CliFixture::new("an_account_is_created_funded_deployed_and_imported").await
    else {
        return;
    };
    let file = cli.folder.path().join("mine.json");
    let folder = cli.folder.path();
    let create = async || {
        let args = ["obelysk", "account", "create", file.to_str().expect("text")];
        run(
            &Cli::try_parse_from(args).expect("parses").command,
            None,
            folder,
        )
        .await
    };
    let created = create().await.expect("a key");
    let key = std::fs::read_to_string(&file).expect("a file");
    assert!(
        matches!(create().await, Err(ChainError::Write { .. }))
            && std::fs::read_to_string(&file).expect("a file") == key
    );
    let address = created.json["address"]
        .as_str()
        .expect("an address")
        .to_owned();
    let deploy = format!("account deploy --account {}", file.display());
    let unfunded_error = cli
        .run(&deploy, false)
        .await
        .expect_err("no STRK")
        .to_string();
    assert!(unfunded_error.contains("STRK"), "{unfunded_error}");
    let mint = serde_json::json!({ "address": address, "amount": 10_u64.pow(19), "unit": "FRI" });
    cli.node.request("devnet_mint", mint).await.expect("STRK");
    let dry_run = cli
        .run(&format!("{deploy} --dry-run"), false)
        .await
        .expect("estimates");
    assert!(
        dry_run.text.contains("would be deployed; nothing was sent"),
        "{}",
        dry_run.text
    );
    let deployed = cli.run(&deploy, false).await.expect("deploys");
    assert!(
        deployed.json["sent"] == true && deployed.text.contains("is deployed: transaction 0x"),
        "{}",
        deployed.text
    );
    assert_eq!(
        cli.run(&deploy, false).await.expect("is there").json["sent"],
        false
    );
    // The deployed account can now sign its own transactions.
    cli.run(
        &format!(
            "declare STEPS.sierra.json STEPS.casm.json --account {}",
            file.display()
        ),
        false,
    )
    .await
    .expect("declares");
    // An account created by another tool is not mistaken for an account of this class.
    let other_class_error = cli
        .run("account deploy", true)
        .await
        .expect_err("another class or salt")
        .to_string();
    assert!(other_class_error.contains("--class"), "{other_class_error}");
    check_import(&cli, serde_json::from_str(&key).expect("JSON")).await;
}

/// Imports the account on the same node from a world-readable file, as sncast writes it. The import
/// succeeds only with the account's own key.
async fn check_import(cli: &CliFixture, account: serde_json::Value) {
    let [sncast_file, imported_file] =
        ["sncast.json", "imported.json"].map(|name| cli.folder.path().join(name));
    let wrong_key_account =
        serde_json::json!({ "address": account["address"], "private_key": "0x5" });
    std::fs::write(
        &sncast_file,
        serde_json::json!({ "alpha-sepolia": { "a": account, "b": wrong_key_account } })
            .to_string(),
    )
    .expect("written");
    let import = |name: &str| {
        format!(
            "account import {} --account {} --account-name {name}",
            imported_file.display(),
            sncast_file.display()
        )
    };
    let rejected = cli.run(&import("b"), false).await;
    assert!(
        matches!(rejected, Err(ChainError::Signer { .. })) && !imported_file.exists(),
        "{rejected:?}"
    );
    let report = cli.run(&import("a"), false).await.expect("imports");
    assert!(
        report.json["address"] == account["address"]
            && report.text.contains("a third to a half more"),
        "{}",
        report.text
    );
    assert!(matches!(
        cli.run(&import("a"), false).await,
        Err(ChainError::Write { .. })
    ));
    let deploy = format!(
        "deploy {:#x} 0x1 --tip 7 --price-margin 5 --account {}",
        deployment().class,
        imported_file.display()
    );
    assert_eq!(
        cli.run(&deploy, false).await.expect("signs").json["sent"],
        true
    );
}

/// Uses only the small contracts, because the node takes many seconds to compile the verifier.
#[tokio::test]
async fn contracts_are_published_once_at_the_estimated_cost() {
    let Some(cli) = CliFixture::new("contracts_are_published_once_at_the_estimated_cost").await
    else {
        return;
    };
    let chain = cli.node.chain();
    let account = cli.node.account(0).await.expect("an account");
    let home = cli.folder.path();
    let artifacts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../protocol/cairo/artifacts");
    let plan = async || {
        Publication::plan(chain, &account, &[RECORDS, ACCOUNT], &artifacts)
            .await
            .expect("estimates")
    };
    // The first of two nodes denies access.
    let denying_proxy = Proxy::new(cli.node.url()).await;
    denying_proxy.intercept(|_| Some("403 Forbidden"));
    let args = [
        "obelysk",
        "cost",
        "--network",
        "devnet",
        "--rpc",
        &format!("{},{}", denying_proxy.url, cli.node.url()),
    ];
    let cost = Cli::try_parse_from(args).expect("parses").command;
    let gas_to_publish = async || {
        run(&cost, None, home).await.expect("answers").json["publish"]["l2_gas"]
            .as_u64()
            .expect("gas")
    };
    let first_plan = plan().await;
    let gas_before = gas_to_publish().await;
    let worst_case_fee: u128 = first_plan.estimates().iter().map(|e| e.worst).sum();
    let with_max_fee = |limit| Options {
        max_fee: Some(limit),
        ..test_options()
    };
    assert!(matches!(
        first_plan
            .send(chain, &account, with_max_fee(worst_case_fee - 1), home)
            .await,
        Err(ChainError::FeeAboveBound { .. })
    ));
    assert_eq!(gas_to_publish().await, gas_before);
    let sent = first_plan
        .send(chain, &account, with_max_fee(worst_case_fee), home)
        .await
        .expect("sends");
    assert_eq!(
        sent.iter().map(|(label, _)| *label).collect::<Vec<_>>(),
        ["declaring records", "deploying records"]
    );
    let used_gas = sent.iter().map(|(_, landed)| landed.l2_gas).sum::<u64>();
    let estimated_gas = gas_before - gas_to_publish().await;
    assert!(
        (used_gas..used_gas * 6 / 5).contains(&estimated_gas),
        "{used_gas} used, {estimated_gas} estimated"
    );
    assert!(plan().await.estimates().is_empty());
}

/// Checks that a class, as the node returns it, gets the same hash on another node.
async fn check_fetched_class(cli: &CliFixture, class: &str) {
    let request = serde_json::json!({ "block_id": "latest", "class_hash": class });
    let fetched = cli.node.request("starknet_getClass", request).await;
    let file = cli.folder.path().join("fetched.json");
    std::fs::write(&file, fetched.expect("a class").to_string()).expect("writes");
    let other = CliFixture::new("fetched_class").await.expect("a node");
    let declare = format!("declare {} STEPS.casm.json", file.display());
    let declared = other.run(&declare, true).await.expect("declares");
    assert_eq!(declared.json["class"], class);
    assert_eq!(declared.json["sent"], true);
}

#[tokio::test]
async fn a_contract_is_declared_deployed_and_inspected() {
    let Some(cli) = CliFixture::new("a_contract_is_declared_deployed_and_inspected").await else {
        return;
    };
    let declare = "declare STEPS.sierra.json STEPS.casm.json";
    let dry_run = cli
        .run(&format!("{declare} --dry-run"), true)
        .await
        .expect("estimates");
    assert!(
        dry_run.text.contains("would be declared; nothing was sent"),
        "{}",
        dry_run.text
    );
    assert!(
        dry_run.json["transactions"][0]["l2_gas"]
            .as_u64()
            .is_some_and(|gas| gas > 0)
    );
    assert!(matches!(
        cli.run(&format!("{declare} --max-fee 0.000001"), true)
            .await,
        Err(ChainError::FeeAboveBound { .. })
    ));
    let class = format!("{:#x}", deployment().class);
    let deploy = format!("deploy {class} 0x746573742 --salt 5");
    assert!(matches!(
        cli.run(&deploy, true).await,
        Err(ChainError::NotDeclared(_))
    ));

    let declared = cli.run(declare, true).await.expect("declares");
    assert_eq!(declared.json["class"], class);
    assert_eq!(declared.json["sent"], true);
    check_fetched_class(&cli, &class).await;
    let second_report = cli.run(declare, true).await.expect("is declared");
    assert!(
        second_report
            .text
            .ends_with("is declared already; nothing was sent"),
        "{}",
        second_report.text
    );

    for (arguments, advice) in [("", "argument is missing"), (" 1 2", "give fewer")] {
        let refusal = cli.run(&format!("deploy {class}{arguments}"), true).await;
        let message = refusal.expect_err("one argument is needed").to_string();
        assert!(message.contains(advice), "{message}");
    }
    let dry_run = cli
        .run(&format!("{deploy} --dry-run"), true)
        .await
        .expect("estimates");
    assert_eq!(dry_run.json["transactions"][0]["felts"], 9);
    let deployed = cli.run(&deploy, true).await.expect("deploys");
    let address = format!("{:#x}", deployment().address());
    assert_eq!(deployed.json["contract"], address);
    assert!(
        deployed.text.contains("is deployed: transaction 0x"),
        "{}",
        deployed.text
    );
    assert_eq!(
        cli.run(&deploy, true).await.expect("is there").json["sent"],
        false
    );

    let status = cli
        .run(&format!("status --contract {address}"), false)
        .await
        .expect("answers");
    assert_eq!(status.json["contract"]["class"], class);
    assert!(
        status.text.contains("SN_SEPOLIA (local node)")
            && status.text.contains("open, step, close, refuse, executed"),
        "{}",
        status.text
    );
    let missing = cli.run("status --contract 0x5", false).await;
    assert!(matches!(missing, Err(ChainError::NoContract { .. })));
    assert!(matches!(
        cli.run("status --network sepolia", false).await,
        Err(ChainError::Network { .. })
    ));
    check_record(&cli, &address).await;
}

/// Tests `chain record` on the same node: the file's hash is emitted in an event exactly once, and
/// a contract without the `record` entry point is not called.
async fn check_record(cli: &CliFixture, other_contract: &str) {
    let artifacts =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../protocol/cairo/artifacts/records");
    let declare = format!("declare {0}.sierra.json {0}.casm.json", artifacts.display());
    let class = cli.run(&declare, true).await.expect("declares").json["class"].clone();
    let deployed = cli
        .run(
            &format!("deploy {}", class.as_str().expect("a class")),
            true,
        )
        .await
        .expect("deploys");
    let contract = deployed.json["contract"]
        .as_str()
        .expect("an address")
        .to_owned();
    let file = cli.folder.path().join("checkpoint");
    let record = |extra_args: &str| {
        format!(
            "record {} --contract {contract}{extra_args}",
            file.display()
        )
    };
    let missing_file_error = cli
        .run(&record(""), true)
        .await
        .expect_err("no file")
        .to_string();
    assert!(
        missing_file_error.contains("cannot read") && missing_file_error.contains("checkpoint"),
        "{missing_file_error}"
    );
    std::fs::write(&file, "abc").expect("written");
    // FIPS 180-2, appendix B.1.
    let hash = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    let dry_run = cli
        .run(&record(" --dry-run"), true)
        .await
        .expect("estimates");
    assert!(
        dry_run.text.contains(&format!(
            "sha256 {hash} would be recorded; nothing was sent"
        )),
        "{}",
        dry_run.text
    );
    assert!(matches!(
        cli.run(&record(" --max-fee 0.000001"), true).await,
        Err(ChainError::FeeAboveBound { .. })
    ));
    let first_report = cli.run(&record(""), true).await.expect("records").json;
    assert_eq!(
        (&first_report["sent"], &first_report["sha256"]),
        (&true.into(), &hash.into())
    );
    let second_report = cli.run(&record(""), true).await.expect("is recorded");
    assert_eq!(
        (
            &second_report.json["sent"],
            &second_report.json["transaction"]
        ),
        (&false.into(), &first_report["transaction"])
    );
    assert!(
        second_report.text.ends_with("nothing was sent"),
        "{}",
        second_report.text
    );
    std::fs::write(&file, "abd").expect("written");
    assert_eq!(
        cli.run(&record(""), true).await.expect("records").json["sent"],
        true
    );
    let wrong_contract_result = cli
        .run(
            &format!("record {} --contract {other_contract}", file.display()),
            true,
        )
        .await;
    assert!(
        matches!(wrong_contract_result, Err(ChainError::NoEntryPoint { .. })),
        "{wrong_contract_result:?}"
    );
}

#[test]
fn invalid_arguments_are_rejected() {
    let node = ["--network", "devnet"];
    let invalid_arguments: [&[&str]; 5] = [
        &["deploy", "0xzz"],
        &[
            "deploy",
            "0x800000000000011000000000000000000000000000000000000000000000002",
        ],
        &["deploy", "0x1", "--max-fee", "1e3"],
        &["declare", "a", "b", "--account-name", "x"],
        &["status", "--contract", "here"],
    ];
    for args in invalid_arguments {
        let argv = ["obelysk"].iter().chain(args).chain(&node);
        assert!(Cli::try_parse_from(argv).is_err(), "{args:?}");
    }
    assert!(
        Cli::try_parse_from([
            "obelysk",
            "deploy",
            "42",
            "0x0",
            "0x0a",
            "7",
            "--network",
            "devnet"
        ])
        .is_ok()
    );
    assert!(
        Cli::try_parse_from(["obelysk", "status"]).is_err(),
        "no network is assumed"
    );
}

/// A restarted chain has the same addresses and classes as before, but a journal from the old chain
/// must not count for the new one.
#[tokio::test]
async fn a_journal_from_a_reset_chain_is_not_trusted() {
    let Some(old_chain_fixture) =
        Fixture::new("a_journal_from_a_reset_chain_is_not_trusted", &[]).await
    else {
        return;
    };
    let Some(cli) = CliFixture::new("a_journal_from_a_reset_chain_is_not_trusted").await else {
        return;
    };
    cli.run("declare STEPS.sierra.json STEPS.casm.json", true)
        .await
        .expect("declares");
    let steps = &old_chain_fixture.steps()[..1];
    let journal = old_chain_fixture.journal();
    let session = |chain| {
        Session::open(
            chain,
            &old_chain_fixture.account,
            steps,
            test_options(),
            &journal,
        )
        .expect("opens")
    };
    session(old_chain_fixture.chain())
        .run()
        .await
        .expect("runs");
    let result = session(cli.node.chain()).run().await;
    assert!(
        result
            .as_ref()
            .is_err_and(|e| e.to_string().contains("not on this chain")),
        "{result:?}"
    );

    // On a local node, the command moves the stale journal aside automatically.
    let deploy = format!("deploy {:#x} 0x746573742 --salt 5", deployment().class);
    assert_eq!(
        cli.run(&deploy, true).await.expect("deploys").json["sent"],
        true
    );
    let mut reset_chain_cli = CliFixture::new("a_journal_from_a_reset_chain_is_not_trusted")
        .await
        .expect("a node");
    reset_chain_cli.account_file = cli.account_file;
    reset_chain_cli.folder = cli.folder;
    reset_chain_cli
        .run("declare STEPS.sierra.json STEPS.casm.json", true)
        .await
        .expect("declares");
    assert_eq!(
        reset_chain_cli
            .run(&deploy, true)
            .await
            .expect("deploys")
            .json["sent"],
        true
    );
}
