//! Runs set-up commands twice, as scripts do. The journeys repeat `model push` and registration by
//! a cluster, and the tests of Starknet repeat the commands that pay.

use super::cluster::{Cluster, Machine, wait_until};
use super::steps::write_checkpoint;
use crate::checkpoint_server::CheckpointServer;
use crate::toy::RunOutput;

#[test]
fn a_model_command_finds_its_own_output_and_refuses_any_other() {
    let machine = Machine::new("auto", None);
    write_checkpoint(&machine, false);
    let hub = CheckpointServer::start(&machine.home.path("checkpoint"));
    let run = |line: &str| {
        RunOutput::from(
            machine
                .command(line)
                .env("HF_ENDPOINT", hub.url())
                .output()
                .unwrap(),
        )
    };
    for line in [
        "model fetch hf:org/tiny",
        "model fetch hf:org/tiny --out download",
        "model fetch checkpoint --out copy",
        "model quantise checkpoint --out integer",
        "model register checkpoint --name tiny",
    ] {
        let first = run(line).expect(0).json();
        let downloaded = hub.behaviour().weight_bytes_sent;
        assert_eq!(run(line).expect(0).json(), first, "{line}");
        assert_eq!(hub.behaviour().weight_bytes_sent, downloaded, "{line}");
    }

    machine.home.write("download/config.json", b"{}");
    write_checkpoint(&machine, true);
    for (line, reason) in [
        (
            "model fetch hf:org/other --out download",
            "fetched from hf:org/tiny",
        ),
        (
            "model fetch hf:org/tiny --out download",
            "config.json has changed",
        ),
        ("model fetch hf:org/tiny --out home", "not a fetched model"),
        (
            "model fetch checkpoint --out copy",
            "differs from the source",
        ),
        (
            "model quantise checkpoint --out copy",
            "not a quantised model",
        ),
        ("model quantise checkpoint --out integer", "another model"),
    ] {
        let message = run(line).expect(2).stderr;
        assert!(message.contains(reason), "{line}: {message}");
    }
}

#[test]
#[ignore = "slow"]
fn a_repeated_command_never_overwrites_a_secret() {
    let cluster = Cluster::start(1, "auto", "");
    let machine = &cluster.coordinators[0];
    write_checkpoint(machine, false);
    for (line, file) in [
        ("admin create second.toml", "second.toml"),
        ("client create alice --out alice.toml", "alice.toml"),
        ("chain account create account.json", "account.json"),
        (
            "model register checkpoint --name mine --hidden",
            "home/models/mine/weights.secret",
        ),
    ] {
        machine.run(line);
        let secret = machine.home.read(file);
        let message = machine.try_run(line).expect(2).stderr;
        assert!(
            message.contains("exists") || message.contains("already"),
            "{line}: {message}"
        );
        assert!(machine.home.read(file) == secret, "{line}");
    }
    for line in ["key create alice", "relay key create alice"] {
        machine.run(line);
        let message = machine.try_run(line).expect(2).stderr;
        assert!(message.contains("no other key has"), "{line}: {message}");
    }
    assert_ne!(
        machine.run("token create")["token"],
        machine.run("token create")["token"]
    );
}

#[test]
#[ignore = "slow"]
fn a_node_joins_again_with_its_spent_token() {
    let cluster = Cluster::start(1, "auto", "");
    let token = cluster.run("token create");
    let mut node = Machine::new("auto", None);
    for _ in 0..2 {
        node.start(&format!("node join {}", token["token"].as_str().unwrap()));
        let wait_for_nodes = |count: u32| {
            wait_until("the node", || {
                (cluster.run("status")["nodes"]["here"] == count).then_some(())
            })
        };
        wait_for_nodes(1);
        let process = node.process.as_mut().unwrap();
        process.signal("-TERM");
        assert_eq!(process.exit_code(), Some(0));
        wait_for_nodes(0);
    }
    assert_eq!(cluster.run("node list").as_array().unwrap().len(), 1);
}
