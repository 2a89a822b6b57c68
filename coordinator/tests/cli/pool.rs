//! Tests the shielded pool commands through the real binary. `coordinator/pool/tests`
//! tests them against a Starknet node.

use crate::toy::{RunOutput, TestHome, assert_has_keys};
use serde_json::Value;

#[test]
fn a_wallet_is_made_and_opened_and_the_main_network_is_refused() {
    let sandbox = TestHome::empty();
    let run = |password: &str, line: &str| {
        let args: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        let output = sandbox
            .command(&args)
            .env("OBELYSK_WALLET_PASSWORD", password)
            .output()
            .expect("runs");
        (
            output.status.code(),
            serde_json::from_slice::<Value>(&output.stdout).expect("JSON"),
        )
    };
    let (code, wallet) = run("correct horse", "wallet create");
    assert_has_keys(
        &wallet,
        &[
            "file",
            "keys",
            "address",
            "owner",
            "public_viewing_key",
            "phrase",
        ],
    );
    assert!(code == Some(0) && sandbox.path("home/wallet.obw").is_file());
    let stored = sandbox.read("home/wallet.obw");
    for password in ["correct horse", "battery staple"] {
        let (code, repeated) = run(password, "wallet create");
        assert!(
            code == Some(2) && repeated["phrase"].is_null(),
            "{repeated}"
        );
        assert!(sandbox.read("home/wallet.obw") == stored);
    }
    assert_eq!(
        run("correct horse", "wallet info").1["address"],
        wallet["address"]
    );
    assert_eq!(
        run("correct horse", "pool wallet info"),
        run("correct horse", "wallet info")
    );
    let mainnet = "deposit --asset STRK --amount 1 --network mainnet --rpc none";
    for (line, expected) in [
        ("wallet info", "the password is wrong"),
        (mainnet, "no outsider has reviewed"),
    ] {
        let (code, result) = run("battery staple", line);
        assert!(
            code == Some(2)
                && result["error"]
                    .as_str()
                    .is_some_and(|text| text.contains(expected)),
            "{result}"
        );
    }
}

#[test]
fn a_result_that_cannot_be_written_is_an_error_and_payments_take_an_id() {
    let sandbox = TestHome::empty();
    let mut create = sandbox.command(&["wallet", "create"]);
    create
        .env("OBELYSK_WALLET_PASSWORD", "correct horse")
        .stdout(std::fs::File::create("/dev/full").expect("opens"));
    let full_disk_output = RunOutput::from(create.output().expect("runs")).expect(2);
    assert!(
        full_disk_output
            .stderr
            .contains("its result cannot be written"),
        "{}",
        full_disk_output.stderr
    );
    for (command, takes_id) in [
        ("deposit", true),
        ("transfer", true),
        ("withdraw", true),
        ("batch", false),
        ("scan", false),
    ] {
        assert_eq!(
            sandbox
                .run(&["pool", command, "--help"])
                .expect(0)
                .stdout
                .contains("--id <KEY>"),
            takes_id,
            "{command}"
        );
    }
}

#[test]
fn the_shell_pipelines_spellings_work() {
    let sandbox = TestHome::empty();
    let run = |line: &str, code: i32| {
        let mut command = sandbox.command(&line.split(' ').collect::<Vec<_>>());
        command
            .env("OBELYSK_WALLET_PASSWORD", "correct horse")
            .env("VM31_POOL_ADDRESS", "nowhere");
        RunOutput::from(command.output().expect("runs")).expect(code)
    };
    let address =
        |line| serde_json::from_str::<Value>(&run(line, 0).stdout).expect("JSON")["address"].take();
    let created = address("wallet --create --json");
    assert!(created.is_string() && created == address("--json wallet --info"));
    let status = run("pool-status --network devnet --rpc none", 2);
    assert!(
        status.stderr.contains("VM31_POOL_ADDRESS: "),
        "{}",
        status.stderr
    );
    // Each command parses its own options, and then refuses the network.
    for command in [
        "deposit --asset STRK --amount 1",
        "transfer --asset STRK --amount 1 --to obk1",
        "withdraw --asset STRK --amount 1 --to 0x1",
        "scan --from-start",
    ] {
        let line = format!("{command} --network mainnet --rpc none");
        let refusal = run(&line, 2).stderr;
        assert!(refusal.contains("no outsider has reviewed"), "{refusal}");
        assert_eq!(refusal, run(&format!("pool {line}"), 2).stderr);
    }
    assert!(!run("--help", 0).stdout.contains("pool-status"));
}
