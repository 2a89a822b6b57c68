//! Tests that followers verify for a busy leader, and send weights to new nodes.

use super::{Replica, start_group, wait_until};
use crate::generation::weight_sources::home_with_large_layers;
use crate::nodes::Running;
use crate::toy::TestHome;
use obelysk_test_support::free_address;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;

const ADMIN: &str = "c0/admin.toml";
const CLIENTS: usize = 6;

/// Returns the number of checks that a coordinator has made for a leader.
fn checks_for_leader(replica: &Replica) -> usize {
    let mut stream = TcpStream::connect(&replica.metrics_address).unwrap();
    write!(stream, "GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics).unwrap();
    let count = |line: &str| {
        line.split_once("_count{step=\"for_leader\"} ")?
            .1
            .parse()
            .ok()
    };
    metrics.lines().find_map(count).unwrap_or(0)
}

#[test]
#[ignore = "long: proves several times with three coordinators"]
fn followers_verify_and_send_weights_without_changing_a_proof() {
    let home = home_with_large_layers();
    home.write_short_texts("source");
    let register = [
        "model", "register", "source", "--name", "toy", "--groups", "2",
    ];
    home.run(&register).expect(0);
    let text = ["--ids", "5,6,7", "--max-tokens", "2"];
    let expected = home.prove(&text, "alone.obk");
    let mut replicas = ["c0", "c1", "c2"].map(|name| Replica {
        // A leader with one thread is busy as soon as it has one check.
        settings: "check_threads = 1\n",
        metrics_address: free_address().to_string(),
        ..Replica::new(name)
    });
    let _coordinators = start_group(&home, &mut replicas);
    home.run(&["model", "push", "toy", "--admin", ADMIN])
        .expect(0);
    let token = home.run(&["token", "create", "--uses", "2", "--json", "--admin", ADMIN]);
    let token = token.expect(0).json();
    let machine = TestHome::empty();
    let _nodes = ["a", "b"].map(|name| {
        let mut join = machine.command(&["node", "join", "--threads", "1", "--name", name]);
        join.env("OBELYSK_TOKEN", token["token"].as_str().unwrap())
            .env("OBELYSK_LOG", "info")
            .stdout(Stdio::null())
            .stderr(File::create(machine.path(name)).unwrap());
        Running::new(join.spawn().unwrap())
    });

    let address = replicas[0].address(&home);
    let cluster = [
        "--coordinator",
        &address,
        "--client",
        ADMIN,
        "--generate-on",
        "client",
    ];
    let args = [&text[..], &cluster].concat();
    wait_until("a follower has made a check", || {
        std::thread::scope(|scope| {
            for client in 0..CLIENTS {
                let (home, args, expected) = (&home, &args, &expected);
                scope.spawn(move || {
                    assert!(home.prove(args, &format!("{client}.obk")) == *expected)
                });
            }
        });
        replicas[1..].iter().find(|it| checks_for_leader(it) > 0)
    });
    let logs = String::from_utf8([machine.read("a"), machine.read("b")].concat()).unwrap();
    let has_sent = |it: &Replica| {
        logs.contains(&format!(
            "downloaded weights source=\"{}",
            it.service_address
        ))
    };
    assert!(replicas[1..].iter().any(has_sent), "{logs}");
}
