//! Tests that nodes and clients leave a leader that has fallen silent, and no other, without
//! waiting for the idle timeout, and that a leader without a majority turns them away.

use super::{Replica, start_group, wait_for_group, wait_until};
use crate::nodes::Running;
use crate::toy::TestHome;
use obelysk_net::CoordinatorAddress;
use obelysk_net::identity::{Credential, send_request, unix_now};
use obelysk_net::service::{self, Dialer, jobs};
use obelysk_net::transport::quinn::ConnectionError;
use obelysk_netem::{Faults, UdpRelay};
use obelysk_wire::{Message, PeersGet};
use std::fs::File;
use std::time::Duration;

const ADMIN: &str = "c0/admin.toml";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_silent_leader_is_left_only_when_another_one_leads() {
    let home = TestHome::with_toy();
    let mut replicas = ["c0", "c1", "c2"].map(|name| Replica {
        settings: "",
        ..Replica::new(name)
    });
    let mut running = start_group(&home, &mut replicas);
    let token = home.run(&["token", "create", "--json", "--admin", ADMIN]);
    let mut node = home.command(&["node", "join", "--threads", "1"]);
    node.env(
        "OBELYSK_TOKEN",
        token.expect(0).json()["token"].as_str().unwrap(),
    )
    .env("OBELYSK_LOG", "info")
    .stderr(File::create(home.path("node.log")).unwrap());
    let _node = Running::new(node.spawn().unwrap());
    let node_log = || String::from_utf8_lossy(&home.read("node.log")).into_owned();
    wait_until("the node has joined", || {
        node_log().contains(" joined").then_some(())
    });

    let leader = wait_for_group(&home, ADMIN, 3);
    let relay = UdpRelay::start(leader.parse().unwrap(), Faults::default()).unwrap();
    let admin = Credential::from_text(&String::from_utf8_lossy(&home.read(ADMIN))).unwrap();
    let address = CoordinatorAddress::from_host_port(&relay.address().to_string(), admin.pin);
    let mut dialer = Dialer::new(address, Some(admin.client_identity()));
    let contact = dialer.connect().await.unwrap();
    let _watch = contact.watch();
    let request = Message::PeersGet(PeersGet { unix_s: unix_now() });
    send_request(&contact.connection, &request).await.unwrap();

    // The link fails for a while, and the same leader answers at its other address.
    relay.set_black_hole(true);
    tokio::time::sleep(Duration::from_secs(3)).await;
    relay.set_black_hole(false);
    send_request(&contact.connection, &request).await.unwrap();

    let is_leader = |replica: &Replica| replica.service_address == leader;
    running[replicas.iter().position(is_leader).unwrap()].kill();
    assert_eq!(
        contact.connection.closed().await,
        ConnectionError::LocallyClosed
    );
    wait_until("the node has joined the new leader", || {
        let log = node_log();
        assert!(!log.contains("timed out"), "{log}");
        let (_, later) = log.split_once("another one leads")?;
        later.contains(" joined").then_some(())
    });
    let measurements: Vec<String> = replicas
        .iter()
        .filter_map(|replica| {
            let log = replica.log(&home);
            let (_, result) = log.split_once("calibration=Some")?;
            result.lines().next().map(str::to_owned)
        })
        .collect();
    assert!(
        measurements.len() >= 2 && measurements.iter().all(|result| *result == measurements[0]),
        "the new leader uses its predecessor's calibration: {measurements:?}"
    );
}

/// It cannot tell silent followers from ones that have elected a successor and moved on.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_leader_takes_clients_only_while_a_majority_confirms_it() {
    let home = TestHome::empty();
    let mut replicas = ["c0", "c1", "c2"].map(|name| Replica {
        settings: "",
        ..Replica::new(name)
    });
    let running = start_group(&home, &mut replicas);
    let admin = Credential::from_text(&String::from_utf8_lossy(&home.read(ADMIN))).unwrap();
    let address = CoordinatorAddress::from_host_port(&replicas[0].service_address, admin.pin);
    let mut dialer = Dialer::new(address, Some(admin.client_identity()));
    let contact = dialer.connect().await.unwrap();
    let port = format!(":{}", contact.address.port);
    let signal_followers = |signal| {
        for (replica, process) in replicas.iter().zip(&running) {
            if !replica.service_address.ends_with(&port) {
                process.signal(signal);
            }
        }
    };

    signal_followers("-STOP");
    // The last confirmation expires, but the leader does not step down yet.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let refusal = service::open(&contact.connection, jobs::SERVICE)
        .await
        .unwrap_err();
    assert!(refusal.is_temporary(), "{refusal}");
    assert!(refusal.to_string().contains("does not lead"), "{refusal}");

    signal_followers("-CONT");
    wait_until("the cluster answers again", || {
        (home.run(&["job", "list", "--admin", ADMIN]).code == Some(0)).then_some(())
    });
}
