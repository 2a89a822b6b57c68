//! Tests the UDP and TCP transports through the CLI: forcing a transport, the fallback port, and
//! the report of `doctor`.

use crate::nodes::{coordinator_with, node, token};
use crate::toy::TestHome;
use serde_json::Value;

const TOKEN_IDS: &str = "3,1,4,1,5";

/// Returns the outcomes of the `doctor` checks whose names begin with `prefix`.
fn outcomes<'a>(report: &'a Value, prefix: &str) -> Vec<&'a str> {
    let checks = report["checks"].as_array().expect("checks").iter();
    let named = checks.filter(|check| {
        check["name"]
            .as_str()
            .is_some_and(|name| name.starts_with(prefix))
    });
    named
        .map(|check| check["outcome"].as_str().expect("an outcome"))
        .collect()
}

#[test]
#[ignore = "slow"]
fn a_cluster_over_tcp_matches_the_single_process_proof() {
    let home = TestHome::with_toy();
    let local_proof = home.prove(&["--ids", TOKEN_IDS], "alone.obk");
    let (_coordinator, address) = coordinator_with(
        &home,
        &[
            "--metrics-listen",
            "none",
            "--fallback-listen",
            "127.0.0.1:0",
        ],
    );
    let created = home
        .run(&["token", "create", "--json", "--transport", "tcp"])
        .expect(0)
        .json();
    let addresses = created["addresses"].as_array().expect("addresses");
    // The pin, after the `#`, is the fingerprint by which peers authenticate the coordinator.
    let (first_address, pin) = address.split_once('#').expect("a pin");
    assert!(
        addresses.len() == 2 && addresses[0] == first_address,
        "{created}"
    );

    let report = home
        .run(&["node", "doctor", &token(&home), "--json"])
        .json();
    for prefix in ["reach ", "udp ", "tcp "] {
        assert_eq!(outcomes(&report, prefix), ["passed", "passed"], "{report}");
    }

    let _node = node(
        &home,
        created["token"].as_str().expect("a token"),
        &["--transport", "tcp"],
    );
    let fallback = format!("{}#{pin}", addresses[1].as_str().expect("an address"));
    assert!(
        home.prove(
            &[
                "--ids",
                TOKEN_IDS,
                "--coordinator",
                &fallback,
                "--transport",
                "tcp"
            ],
            "tcp.obk"
        ) == local_proof
    );
}

#[test]
fn a_fallback_port_that_is_taken_stops_the_coordinator() {
    let home = TestHome::with_toy();
    let occupying_listener = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let address = occupying_listener.local_addr().expect("bound").to_string();
    let refused = home
        .run(&[
            "coordinator",
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--fallback-listen",
            &address,
        ])
        .expect(3);
    assert!(
        refused.stderr.contains(&format!("TCP {address}")),
        "{}",
        refused.stderr
    );
}

#[test]
fn an_unknown_transport_is_refused_with_the_choices() {
    let home = TestHome::empty();
    let by_flag = home
        .run(&["token", "list", "--transport", "quic"])
        .expect(2);
    assert!(
        by_flag.stderr.contains("auto, udp or tcp"),
        "{}",
        by_flag.stderr
    );
    let by_variable = crate::toy::RunOutput::from(
        home.command(&["token", "list"])
            .env("OBELYSK_TRANSPORT", "x")
            .output()
            .expect("runs"),
    );
    assert!(
        by_variable
            .expect(2)
            .stderr
            .contains("OBELYSK_TRANSPORT: `x` is not a transport")
    );
}
