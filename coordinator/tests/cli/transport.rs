//! UDP and TCP from the command line: forcing one, the fallback port, and what `doctor` reports.

use crate::nodes::{coordinator_with, node, token};
use crate::toy::Place;
use serde_json::Value;

const IDS: &str = "3,1,4,1,5";

/// The outcomes of the doctor's checks whose names begin with `prefix`.
fn outcomes<'a>(report: &'a Value, prefix: &str) -> Vec<&'a str> {
    let checks = report["checks"].as_array().expect("checks").iter();
    let named = checks.filter(|check| check["name"].as_str().is_some_and(|name| name.starts_with(prefix)));
    named.map(|check| check["outcome"].as_str().expect("an outcome")).collect()
}

#[test]
fn a_cluster_on_tcp_gives_the_bytes_of_one_process() {
    let place = Place::with_toy();
    let alone = place.prove(&["--ids", IDS], "alone.obk");
    let (_coordinator, address) = coordinator_with(&place, &["--metrics-listen", "none", "--fallback-listen", "127.0.0.1:0"]);
    let made = place.run(&["token", "create", "--json", "--transport", "tcp"]).expect(0).json();
    let addresses = made["addresses"].as_array().expect("addresses");
    let (first, pin) = address.split_once('#').expect("a pin");
    assert!(addresses.len() == 2 && addresses[0] == first, "{made}");

    let report = place.run(&["node", "doctor", &token(&place), "--json"]).json();
    for prefix in ["reach ", "udp ", "tcp "] {
        assert_eq!(outcomes(&report, prefix), ["passed", "passed"], "{report}");
    }

    let _node = node(&place, made["token"].as_str().expect("a token"), &["--transport", "tcp"]);
    let fallback = format!("{}#{pin}", addresses[1].as_str().expect("an address"));
    assert!(place.prove(&["--ids", IDS, "--coordinator", &fallback, "--transport", "tcp"], "tcp.obk") == alone);
}

#[test]
fn a_fallback_port_that_is_taken_stops_the_coordinator() {
    let place = Place::with_toy();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let address = taken.local_addr().expect("bound").to_string();
    let refused = place.run(&["coordinator", "serve", "--listen", "127.0.0.1:0", "--fallback-listen", &address]).expect(3);
    assert!(refused.stderr.contains(&format!("TCP {address}")), "{}", refused.stderr);
}

#[test]
fn an_unknown_transport_is_refused_with_the_choices() {
    let place = Place::empty();
    let by_flag = place.run(&["token", "list", "--transport", "quic"]).expect(2);
    assert!(by_flag.stderr.contains("auto, udp or tcp"), "{}", by_flag.stderr);
    let by_variable =
        crate::toy::Ran::from(place.command(&["token", "list"]).env("OBELYSK_TRANSPORT", "x").output().expect("runs"));
    assert!(by_variable.expect(2).stderr.contains("OBELYSK_TRANSPORT: `x` is not a transport"));
}
