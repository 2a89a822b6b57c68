//! Tests that a new node gets weights from other nodes, and from the leader if they fail.

use super::{Cluster, SETTINGS, register_source_with};
use crate::faults::wait_until;
use crate::nodes::{Running, token};
use crate::toy::TestHome;
use obelysk_test_models::tiny::{self, Family, Options};
use obelysk_test_support::free_address;
use std::fs::File;
use std::process::Stdio;

const PROVE: [&str; 5] = ["prove", "--ids", "5,6,7", "--max-tokens", "2"];

/// Returns a home whose folder `source` has two layers that are large enough to be worth another source.
pub fn home_with_large_layers() -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        layers: 2,
        width: 128,
        ffn: 512,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 3, &options).unwrap();
    home
}

impl Cluster {
    /// Adds a node that logs, and waits until its log has this text.
    fn add_node_until_logged(&mut self, options: &[&str], text: &str) {
        let home = TestHome::empty();
        let name = format!("node{}", self.nodes.len());
        let join = ["node", "join", "--threads", "1", "--name", &name];
        let mut command = home.command(&[&join, options].concat());
        command
            .env("OBELYSK_TOKEN", token(&self.coordinator_home))
            .env("OBELYSK_LOG", "info")
            .stdout(Stdio::null())
            .stderr(File::create(home.path("log")).unwrap());
        let node = Running::new(command.spawn().unwrap());
        wait_until(text, || {
            String::from_utf8_lossy(&home.read("log")).contains(text)
        });
        self.nodes.push((node, home));
    }
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn weights_come_from_a_node_that_shares_them_or_else_from_the_leader() {
    let registrar = register_source_with(home_with_large_layers(), &["--groups", "2"]);
    let shared = free_address().to_string();
    // Nothing listens there, as behind a firewall that rejects.
    let closed = free_address().to_string();
    for (advertised, outcome) in [
        (&shared, format!("downloaded weights source=\"{shared}\"")),
        (&closed, "asking the leader".to_owned()),
    ] {
        let mut cluster = Cluster::start(SETTINGS);
        cluster.push_model(&registrar);
        let sharing = ["--share-listen", &shared, "--share-advertise", advertised];
        cluster.add_node_until_logged(&sharing, "joined");
        cluster.prove_like(&registrar, &PROVE);
        cluster.add_node_until_logged(&[], &outcome);
        // The new node then proves alone, with what it was sent.
        cluster.nodes[0].0.signal("-TERM");
        assert_eq!(cluster.nodes[0].0.exit_code(), Some(0));
        cluster.prove_like(
            &registrar,
            &[&PROVE[..], &["--temperature", "1", "--seed", "1"]].concat(),
        );
    }
}
