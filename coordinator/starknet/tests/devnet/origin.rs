//! Tests the origin check, which decides from a contract's deployment whether to trust it.
//! Contracts that switched to an Obelysk class after deployment, or that only have the same entry
//! points, are not trusted. Real Obelysk contracts are trusted with any deployment salt.

use crate::commands::CliFixture;
use crate::fixture::{VerifierFixture, test_options};
use clap::Parser;
use obelysk_starknet::class::Artifact;
use obelysk_starknet::command::{SubmitArgs, submit};
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::origin::{Role, check, check_for_account};
use obelysk_starknet::release::{CONTRACTS, LIBRARIES, RECORDS, VERIFIER};
use obelysk_starknet::session::{Step, run};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt, declare};
use serde_json::json;
use std::path::{Path, PathBuf};

/// A salt that is too large for the origin check to guess.
const SALT: Felt = Felt::from_hex_unchecked("0x5a17c0ffee5a17c0ffee");
/// The universal deployer that starkli uses.
const OTHER_DEPLOYER: Felt =
    Felt::from_hex_unchecked("0x41a78e741e5af2fec34b695679bc6891742439f7afb8484ecd7766661ad02bf");
/// A contract from the pool's tests that writes arbitrary storage slots and then replaces its
/// class.
const IMPOSTOR_ARTIFACT: &str = "coordinator/pool/tests/contract/artifacts/actor";

#[derive(Parser)]
pub struct Submit {
    #[command(flatten)]
    pub args: SubmitArgs,
}

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

async fn declare_class(cli: &CliFixture, stem: &str) -> Felt {
    let [sierra, casm] =
        ["sierra", "casm"].map(|kind| repository_path(&format!("{stem}.{kind}.json")));
    let artifact = Artifact::read(&sierra, &casm).expect("compiled");
    let account = cli.node.account(0).await.expect("an account");
    declare::run(cli.node.chain(), &account, &artifact, &test_options())
        .await
        .expect("declares");
    artifact.hash()
}

/// Deploys `class` from the predeployed account with the index `account_index`. The fixture's own
/// account has index 0.
async fn deploy_class(cli: &CliFixture, account_index: usize, class: Felt) -> Felt {
    let deployment = Deployment {
        class,
        salt: SALT,
        arguments: Vec::new(),
    };
    let account = cli.node.account(account_index).await.expect("an account");
    let journal = cli.folder.path().join(format!("{class:#x}"));
    deploy::run(
        cli.node.chain(),
        &account,
        &deployment,
        test_options(),
        &journal,
    )
    .await
    .expect("deploys");
    deployment.address()
}

/// Sends a call and returns the data of its first event.
async fn send_call(cli: &CliFixture, to: Felt, name: &str, data: Vec<Felt>) -> Vec<Felt> {
    let steps = [Step::new(
        name.to_owned(),
        vec![Call::new(to, name, data).expect("ASCII")],
    )];
    let account = cli.node.account(1).await.expect("an account");
    let journal = cli.folder.path().join(name);
    run(cli.node.chain(), &account, &steps, test_options(), &journal)
        .await
        .expect("executed")
        .0
        .remove(0)
        .events
        .remove(0)
        .data
}

/// Makes the impostor contract write `slots` (key and value) to its storage and then switch to
/// `class`.
async fn replace_class(cli: &CliFixture, impostor: Felt, class: Felt, slots: &[[Felt; 2]]) {
    send_call(
        cli,
        impostor,
        "turn_into",
        [&[class, slots.len().into()], slots.as_flattened()].concat(),
    )
    .await;
    cli.node
        .chain()
        .expect_class(impostor, class)
        .await
        .expect("the contract now has the new class");
}

fn assert_untrusted<T: std::fmt::Debug>(result: &Result<T, ChainError>, expected_reason: &str) {
    assert!(
        matches!(result, Err(ChainError::Origin { reason, .. }) if reason.contains(expected_reason)),
        "{expected_reason}: {result:?}"
    );
}

#[test]
fn release_classes_cannot_replace_themselves() {
    // The name of a system call appears as a constant in the CASM.
    let uses_syscall = |stem: &str, name: &str| {
        let casm =
            std::fs::read_to_string(repository_path(&format!("{stem}.casm.json"))).expect("reads");
        casm.contains(&format!(
            "\"{:#x}\"",
            Felt::from_bytes_be_slice(name.as_bytes())
        ))
    };
    assert!(uses_syscall(IMPOSTOR_ARTIFACT, "ReplaceClass"));
    for contract in CONTRACTS.iter().chain(LIBRARIES) {
        let stem = format!("protocol/cairo/artifacts/{}", contract.stem);
        assert!(!uses_syscall(&stem, "ReplaceClass"), "{stem}");
        assert_eq!(
            uses_syscall(&stem, "LibraryCall"),
            *contract == VERIFIER,
            "{stem}"
        );
    }
    // The verifier's code contains its libraries' class hashes, and it has no constructor that
    // could be given others.
    let casm = std::fs::read_to_string(repository_path(
        "protocol/cairo/artifacts/obelysk.casm.json",
    ));
    let casm: serde_json::Value = serde_json::from_str(&casm.expect("reads")).expect("JSON");
    let bytecode = casm["bytecode"].as_array().expect("a list");
    for library in LIBRARIES {
        assert!(bytecode.contains(&format!("{:#x}", library.class).into()));
    }
    assert_eq!(
        casm["entry_points_by_type"]["CONSTRUCTOR"],
        serde_json::json!([])
    );
}

#[tokio::test]
async fn records_origin_is_checked_with_and_without_an_archive_node() {
    for archive_capacity in ["full", "none"] {
        let Some(node) = Devnet::for_test(
            "records_origin_is_checked_with_and_without_an_archive_node",
            &["--state-archive-capacity", archive_capacity],
        )
        .await
        else {
            return;
        };
        let cli = CliFixture::with_node(node).await;
        let chain = cli.node.chain();
        let class = declare_class(&cli, "protocol/cairo/artifacts/records").await;
        let salted_contract = deploy_class(&cli, 1, class).await;
        let impostor = deploy_class(&cli, 1, declare_class(&cli, IMPOSTOR_ARTIFACT).await).await;
        // Deploy with the deployer's address mixed into the contract address, as other tools do.
        let deployer_bound_contract = send_call(
            &cli,
            OTHER_DEPLOYER,
            "deployContract",
            vec![class, SALT, Felt::ONE, Felt::ZERO],
        )
        .await[0];
        let [other_account, deployer] = [cli.node.account(0).await, cli.node.account(1).await]
            .map(|a| a.expect("an account").address());
        assert_untrusted(
            &check(chain, impostor, Role::Records, Some(other_account)).await,
            "of no release",
        );
        check(chain, impostor, Role::Records, Some(deployer))
            .await
            .expect("the deployer may trust its own contract");
        assert_untrusted(
            &check(chain, salted_contract, Role::Verifier, None).await,
            "of no release",
        );
        // The node's predeployed accounts have no deployment event, just like contracts whose block
        // a node has pruned.
        let account = cli.node.account(0).await.expect("an account");
        let home = cli.folder.path();
        assert_untrusted(
            &check_for_account(chain, deployer, Role::Records, &account, home).await,
            "not known to have deployed it",
        );
        std::fs::create_dir_all(home.join("chain")).expect("a folder");
        for address in [deployer, impostor] {
            std::fs::write(
                home.join(format!(
                    "chain/deploy-{:#x}-{address:#x}-{other_account:#x}.journal",
                    chain.id()
                )),
                "",
            )
            .expect("writes");
        }
        check_for_account(chain, deployer, Role::Records, &account, home)
            .await
            .expect("the account's own journal is trusted");
        replace_class(&cli, impostor, RECORDS.class, &[]).await;
        assert_untrusted(
            &check_for_account(chain, impostor, Role::Records, &account, home).await,
            "began as class",
        );
        assert_untrusted(
            &check(chain, impostor, Role::Records, Some(deployer)).await,
            "began as class",
        );
        for (contract, role) in [
            (salted_contract, json!("records")),
            (deployer_bound_contract, json!("records")),
            (impostor, json!(null)),
        ] {
            let status = cli
                .run(&format!("status --contract {contract:#x}"), false)
                .await
                .expect("answers");
            assert_eq!(status.json["contract"]["role"], role, "{}", status.text);
            let recorded = cli
                .run(
                    &format!(
                        "record {} --contract {contract:#x}",
                        repository_path("LICENSE").display()
                    ),
                    true,
                )
                .await;
            if role.is_null() {
                assert_untrusted(&recorded, "began as class");
            } else {
                assert_eq!(recorded.expect("records").json["sent"], true);
            }
        }
    }
}

/// Returns all storage writes that transactions have made to the contract.
async fn storage_writes(node: &Devnet, contract: Felt) -> Vec<[Felt; 2]> {
    let felt =
        |value: &serde_json::Value| Felt::from_hex(value.as_str().expect("text")).expect("a felt");
    let mut slots = Vec::new();
    for block in 1..=node.chain().block().await.expect("a number") {
        let update = node
            .request(
                "starknet_getStateUpdate",
                json!({ "block_id": { "block_number": block } }),
            )
            .await
            .expect("known");
        let written = update["state_diff"]["storage_diffs"]
            .as_array()
            .expect("a list")
            .iter();
        for entries in written
            .filter(|diff| felt(&diff["address"]) == contract)
            .map(|diff| &diff["storage_entries"])
        {
            slots.extend(
                entries
                    .as_array()
                    .expect("a list")
                    .iter()
                    .map(|entry| [felt(&entry["key"]), felt(&entry["value"])]),
            );
        }
    }
    slots
}

/// Runs on a node whose verifier has accepted the proof. A contract that copies the verifier's
/// storage and class reports the model and the verdict without having seen either, and must not be
/// trusted.
pub async fn check_verifier_copy_is_not_trusted(verifier: VerifierFixture) {
    let chain_model = verifier.submission(Felt::ZERO).model;
    let slots = storage_writes(&verifier.node, verifier.contract).await;
    let cli = CliFixture::with_node(verifier.node).await;
    let chain = cli.node.chain();
    let copy = deploy_class(&cli, 1, declare_class(&cli, IMPOSTOR_ARTIFACT).await).await;
    replace_class(&cli, copy, VERIFIER.class, &slots).await;
    assert!(
        chain_model
            .is_registered(chain, copy)
            .await
            .expect("answers")
            && chain_model.is_verified(chain, copy).await.expect("answers")
    );
    let submit_to = async |contract: Felt| {
        let line = format!(
            "submit p.obk --model m --network devnet --contract {contract:#x} --rpc {} --account",
            cli.node.url()
        );
        let args = Submit::parse_from(line.split(' ').chain(cli.account_file.to_str())).args;
        submit(&args, (&verifier.model, &verifier.proof), cli.folder.path()).await
    };
    assert_untrusted(&submit_to(copy).await, "began as class");
    let fresh_verifier_result = submit_to(deploy_class(&cli, 1, VERIFIER.class).await).await;
    assert!(
        matches!(fresh_verifier_result, Err(ChainError::NotRegistered(_))),
        "a fresh verifier is trusted, but has no registered model: {fresh_verifier_result:?}"
    );
}
