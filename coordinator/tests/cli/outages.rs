//! Tests how clients, nodes and `serve` behave when a coordinator or an engine is gone or has moved.

use crate::endpoint::Server;
use crate::engine_server::Dialect;
use crate::nodes::{coordinator, node, token};
use crate::replication::wait_until;
use crate::toy::TestHome;
use crate::upstream::{InexactEngine, decoder_home};
use obelysk_net::identity::Credential;
use obelysk_net::service::Dialer;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

/// Waits until a node is connected, and returns its id.
pub fn connected_node(home: &TestHome) -> String {
    wait_until("a node is connected", || {
        let nodes = home.run(&["node", "list", "--json"]).expect(0).json();
        let node = nodes
            .as_array()?
            .iter()
            .find(|node| node["state"] == "here")?;
        node["id"].as_str().map(str::to_owned)
    })
}

#[tokio::test]
async fn silent_coordinators_cost_no_time() {
    let home = TestHome::empty();
    let _coordinator = coordinator(&home);
    let silent = [(); 6].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let file = "home/coordinator/admin.toml";
    let fastest_status = || {
        let timed = |_| {
            let started = Instant::now();
            home.run(&["status"]).expect(0);
            started.elapsed()
        };
        (0..5).map(timed).min().unwrap()
    };
    let healthy = fastest_status();
    let mut admin = Credential::from_text(&String::from_utf8_lossy(&home.read(file))).unwrap();
    for socket in &silent {
        admin
            .addresses
            .insert(0, socket.local_addr().unwrap().to_string());
    }
    home.write(file, admin.to_text().unwrap().as_bytes());
    // Load may slow down one sample, but waiting for a silent address would slow down all.
    wait_until("status is about as fast as before", || {
        (fastest_status() < 2 * healthy + Duration::from_millis(400)).then_some(())
    });
    let started = Instant::now();
    let dialer = Dialer::new(admin.coordinator_addresses().unwrap(), None);
    for call in ["first", "second"] {
        let started = Instant::now();
        dialer.clone().connect().await.unwrap();
        println!("{call} call: {:?}", started.elapsed());
    }
    assert!(started.elapsed() < Duration::from_secs(5));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_clients_leader_queries_are_not_rate_limited() {
    let home = TestHome::empty();
    let _coordinator = coordinator(&home);
    let file = home.read("home/coordinator/admin.toml");
    let admin = Credential::from_text(&String::from_utf8_lossy(&file)).unwrap();
    let mut dialer = Dialer::new(
        admin.coordinator_addresses().unwrap(),
        Some(admin.client_identity()),
    );
    // An address may make 128 connections that never authenticate, and 16 more each second.
    for _ in 0..250 {
        dialer.connect().await.unwrap();
    }
}

#[test]
fn a_new_token_leads_a_node_to_a_moved_coordinator_but_does_not_undo_an_eviction() {
    let home = TestHome::empty();
    let first = coordinator(&home);
    let worker = node(&home, &token(&home), &[]);
    let id = connected_node(&home);
    drop((worker, first));

    let _moved = coordinator(&home);
    let new_token = token(&home);
    let mut worker = node(&home, &new_token, &[]);
    assert_eq!(connected_node(&home), id);
    home.run(&["node", "evict", &id]).expect(0);
    assert_eq!(worker.exit_code(), Some(3));
    assert_eq!(node(&home, &new_token, &[]).exit_code(), Some(3));
}

/// Only the 16 newest keys are valid, so a new one at each start would revoke an operator's copy.
#[test]
fn a_restart_issues_a_new_admin_key_only_if_the_file_is_unusable() {
    let home = TestHome::empty();
    let file = "home/coordinator/admin.toml";
    let key_after_start = || {
        let _coordinator = coordinator(&home);
        home.run(&["status"]).expect(0);
        Credential::from_text(&String::from_utf8_lossy(&home.read(file)))
            .unwrap()
            .id()
    };
    let first = key_after_start();
    assert_eq!(key_after_start(), first);
    home.write(file, b"damaged");
    assert_ne!(key_after_start(), first);
}

#[track_caller]
fn wait_for_health(server: &Server, status: u16) -> serde_json::Value {
    assert_eq!(server.get("/live", &[]).status, 200);
    wait_until("the health changes", || {
        let response = server.get("/health", &[]);
        (response.status == status).then(|| response.json()["error"]["code"].clone())
    })
}

#[test]
#[ignore = "slow"]
fn health_follows_the_cluster_even_without_nodes() {
    let home = decoder_home();
    let (leader, address) = coordinator(&home);
    home.run(&["model", "push", "tiny"]).expect(0);
    let server = Server::start(
        &home,
        &["--coordinator", &address, "--generate-on", "cluster"],
    );
    wait_for_health(&server, 200);
    leader.signal("-STOP");
    assert_eq!(wait_for_health(&server, 503), "cluster_unavailable");
    leader.signal("-CONT");
    wait_for_health(&server, 200);
}

#[test]
fn health_follows_the_upstream_engine() {
    let home = decoder_home();
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let server = Server::start(&home, &["--upstream", &upstream.engine.url()]);
    wait_for_health(&server, 200);
    drop(upstream);
    assert_eq!(wait_for_health(&server, 503), "upstream_unavailable");
}
