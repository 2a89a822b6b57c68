//! Tests the TCP fallback on machines without UDP, as some cloud providers rent them: one drops UDP
//! silently, one rejects it with an error, and one can reach only TCP port 443.

use crate::fleet::{COORDINATOR, PROGRAM, Process, TOKEN_IDS, prepare_folder, spawn_at};
use crate::lab::{Lab, Machine};
use serde_json::Value;
use std::process::{Output, Stdio};
use tempfile::TempDir;

const DROPS_UDP: Machine = Machine(2);
const REFUSES_UDP: Machine = Machine(3);
const ONLY_443: Machine = Machine(4);
const FALLBACK_NOTICE: &str = "UDP does not get through; using TCP";

fn run(lab: &Lab, machine: Machine, folder: &TempDir, args: &[&str]) -> Output {
    let mut command = lab.command(machine, PROGRAM);
    command
        .current_dir(folder.path())
        .args(["--home", "home"])
        .args(args)
        .stdin(Stdio::null());
    command.env_remove("OBELYSK_LOG").output().expect("runs")
}

#[track_caller]
fn assert_success(output: Output) -> Output {
    let text = [&output.stdout, &output.stderr]
        .map(|bytes| String::from_utf8_lossy(bytes))
        .concat();
    assert!(output.status.success(), "{text}");
    output
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Starts the coordinator, and returns it with the address that it prints.
fn start_coordinator(lab: &Lab, folder: &TempDir, name: &str) -> (Process, String) {
    let host = Lab::address(COORDINATOR);
    let ports = [
        "--listen",
        "0.0.0.0:7450",
        "--fallback-listen",
        "0.0.0.0:443",
        "--advertise",
        &host,
    ];
    let args = [&["coordinator", "serve", "--json"], &ports[..]].concat();
    let mut process = spawn_at(lab, COORDINATOR, folder, name, &args, &[]);
    process.wait_for(&["\"address\""]);
    let log = process.log();
    let printed: Value = serde_json::from_str(
        log.lines()
            .find(|line| line.contains("\"address\""))
            .expect("a line"),
    )
    .expect("JSON");
    (
        process,
        printed["address"].as_str().expect("an address").to_owned(),
    )
}

#[test]
#[ignore = "slow: needs root and network namespaces"]
fn machines_without_udp_join_and_submit_over_tcp() {
    let Some(lab) = Lab::create(4) else { return };
    lab.drop_udp(DROPS_UDP);
    lab.refuse_traffic(REFUSES_UDP, &["ipproto", "udp"]);
    lab.drop_udp(ONLY_443);
    lab.refuse_traffic(ONLY_443, &["ipproto", "tcp", "dport", "7450"]);
    let folder = prepare_folder("");
    let prove = ["prove", "--model", "toy", "--ids", TOKEN_IDS, "--out"];
    assert_success(run(
        &lab,
        COORDINATOR,
        &folder,
        &[&prove[..], &["alone.obk"]].concat(),
    ));
    let (mut first_coordinator, address) = start_coordinator(&lab, &folder, "first");

    let created = assert_success(run(
        &lab,
        REFUSES_UDP,
        &folder,
        &["cluster", "token", "create", "--json", "--uses", "3"],
    ));
    assert!(
        String::from_utf8_lossy(&created.stderr).contains(FALLBACK_NOTICE),
        "the admin command must report the fallback"
    );
    let token = json(&created)["token"]
        .as_str()
        .expect("a token")
        .to_owned();
    let machines = [DROPS_UDP, REFUSES_UDP, ONLY_443];
    let mut nodes = machines.map(|machine| {
        let name = format!("node-{}", machine.0);
        let args = ["node", "join", "--threads", "1", "--name", &name];
        spawn_at(
            &lab,
            machine,
            &folder,
            &name,
            &args,
            &[("OBELYSK_TOKEN", (&token).into())],
        )
    });

    let spare_token = json(&assert_success(run(
        &lab,
        COORDINATOR,
        &folder,
        &["cluster", "token", "create", "--json"],
    )));
    let report = json(&run(
        &lab,
        DROPS_UDP,
        &folder,
        &[
            "node",
            "doctor",
            spare_token["token"].as_str().expect("a token"),
            "--json",
        ],
    ));
    let outcome = |name: String| {
        let found = report["checks"]
            .as_array()
            .expect("checks")
            .iter()
            .find(|check| check["name"] == name);
        found.map(|check| check["outcome"].clone())
    };
    for (check, expected) in [("reach", "passed"), ("udp", "warned"), ("tcp", "passed")] {
        assert_eq!(
            outcome(format!("{check} {}:7450", Lab::address(COORDINATOR))),
            Some(expected.into()),
            "{report}"
        );
    }
    assert_eq!(
        outcome("admission".to_owned()),
        Some("passed".into()),
        "{report}"
    );

    for (machine, node) in machines.iter().zip(&mut nodes) {
        // The coordinator sees each node's own address.
        first_coordinator.wait_for(&["joined", &format!("remote={}:", Lab::address(*machine))]);
        node.wait_for(&[FALLBACK_NOTICE]);
    }
    nodes[2].wait_for(&["joined", ":443#"]);

    // The nodes find a restarted coordinator again, without announcing the fallback a second time.
    drop(first_coordinator);
    let (mut restarted_coordinator, _) = start_coordinator(&lab, &folder, "second");
    for machine in machines {
        restarted_coordinator.wait_for(&["joined", &format!("remote={}:", Lab::address(machine))]);
    }
    let client = assert_success(run(
        &lab,
        DROPS_UDP,
        &folder,
        &[&prove[..], &["cluster.obk", "--coordinator", &address]].concat(),
    ));
    assert!(
        String::from_utf8_lossy(&client.stderr).contains(FALLBACK_NOTICE),
        "the client must report the fallback"
    );
    let proof = |name: &str| std::fs::read(folder.path().join(name)).expect("a proof");
    assert!(
        proof("cluster.obk") == proof("alone.obk"),
        "the cluster proof differs from the local proof"
    );
    for node in &nodes {
        assert_eq!(
            node.log().matches(FALLBACK_NOTICE).count(),
            1,
            "{}",
            node.log()
        );
    }
}
