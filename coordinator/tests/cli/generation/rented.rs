//! Tests what rented machines differ in: preemption notices, erased disks, mapped ports, volumes that
//! ignore file modes, and links of unknown speed.

use super::{Cluster, SETTINGS, registrar_home};
use crate::faults::wait_until;
use crate::metadata_service::MetadataService;
use crate::nodes::{Running, coordinator_command, node, token};
use crate::toy::TestHome;
use obelysk_netem::{Faults, TcpRelay};
use serde_json::Value;
use std::process::{Command, Stdio};

impl Cluster {
    #[track_caller]
    fn wait_for_nodes(&self, count: usize) {
        self.wait_for_status("the nodes have joined", |it| it["nodes"]["here"] == count);
    }

    fn node_ids(&self) -> Vec<Value> {
        let nodes = self.admin_json("node list");
        let nodes = nodes.as_array().unwrap().iter();
        nodes.map(|node| node["id"].clone()).collect()
    }
}

#[test]
fn a_node_drains_on_its_clouds_notice_and_asks_only_if_told_to() {
    let mut cluster = Cluster::start(SETTINGS);
    let clouds = ["aws", "gcp", "azure", ""];
    let services = clouds.map(|_| MetadataService::start());
    for (cloud, service) in clouds.iter().zip(&services) {
        let home = TestHome::empty();
        home.write("node.toml", service.settings(cloud).as_bytes());
        cluster.add_node_with(home, &["--config", "node.toml"]);
    }
    let (unused, asked) = services.split_last().unwrap();
    // An address without a cloud is refused.
    assert_eq!(cluster.nodes.pop().unwrap().0.exit_code(), Some(2));
    cluster.wait_for_nodes(3);
    wait_until("each service is asked", || {
        asked.iter().all(|it| it.quiet_answers() > 0)
    });
    assert!(cluster.nodes.iter_mut().all(|(node, _)| node.is_running()));
    asked.iter().for_each(MetadataService::preempt_next_machine);
    for (node, _) in &mut cluster.nodes {
        assert_eq!(node.exit_code(), Some(0), "drained");
    }
    assert_eq!(unused.quiet_answers(), 0);
}

#[test]
#[ignore = "slow"]
fn a_machine_with_an_erased_disk_returns_as_the_same_node_unless_it_was_evicted() {
    let cluster = Cluster::start(SETTINGS);
    let single_use = token(&cluster.coordinator_home);
    let start = |name: &str| {
        let disk = TestHome::empty();
        let options = ["--identity-from-token", "--name", name];
        (node(&disk, &single_use, &options), disk)
    };
    let mut ids = Vec::new();
    for _ in 0..2 {
        let (mut node, _disk) = start("pod");
        cluster.wait_for_nodes(1);
        ids.push(cluster.node_ids());
        node.signal("-TERM");
        assert_eq!(node.exit_code(), Some(0));
        cluster.wait_for_nodes(0);
    }
    assert!(ids[0].len() == 1 && ids[0] == ids[1], "{ids:?}");
    assert_eq!(
        start("other").0.exit_code(),
        Some(3),
        "the token is used up"
    );
    cluster.admin_json(&format!("node evict {}", ids[0][0].as_str().unwrap()));
    assert_eq!(start("pod").0.exit_code(), Some(3));

    let unnamed = ["node", "join", "--identity-from-token", &single_use];
    let refusal = TestHome::empty().run(&unnamed).expect(2).stderr;
    assert!(refusal.contains("--name"), "{refusal}");
}

#[test]
fn the_doctor_measures_the_link_and_says_when_the_model_arrives() {
    let cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar_home());
    let home = TestHome::empty();
    let single_use = token(&cluster.coordinator_home);
    let mut doctor = home.command(&["node", "doctor"]);
    let output = doctor.env("OBELYSK_TOKEN", &single_use).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    for part in [
        "Mbit/s from the coordinator",
        "model tiny",
        "arrive in about",
    ] {
        assert!(text.contains(part), "{text}");
    }
    // Measuring has not used the token.
    let _node = node(&home, &single_use, &[]);
    cluster.wait_for_nodes(1);
}

#[test]
fn nodes_and_clients_get_the_mapped_port_that_is_advertised() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let inside = obelysk_test_support::free_address();
    // Like a rented container's, the mapping carries only TCP.
    let mapping = runtime
        .block_on(TcpRelay::start(inside, Faults::default()))
        .unwrap();
    let outside = mapping.address().to_string();
    let home = TestHome::empty();
    let options = ["--advertise", &outside, "--metrics-listen", "none"];
    let mut serve = coordinator_command(&home, &inside.to_string(), &options);
    let out = std::fs::File::create(home.path("out")).unwrap();
    let _coordinator = Running::new(serve.stdout(out).stderr(Stdio::null()).spawn().unwrap());
    let text = |file| String::from_utf8(home.read(file)).unwrap();
    wait_until("the coordinator serves", || {
        text("out").contains(&format!("{outside}#"))
    });
    home.run(&["client", "create", "team", "--out", "team.toml"])
        .expect(0);
    assert!(text("team.toml").contains(&outside));
    let machine = TestHome::empty();
    let _node = node(&machine, &token(&home), &[]);
    wait_until("the node joins", || {
        home.run(&["status", "--json"]).expect(0).json()["nodes"]["here"] == 1
    });
}

/// A folder that reports every file as open to all, until it is dropped.
struct VolumeWithoutModes(TestHome);

impl VolumeWithoutModes {
    fn mount() -> Option<Self> {
        let home = TestHome::empty();
        let folders = ["disk", "home"].map(|name| home.path(name));
        folders
            .iter()
            .for_each(|it| std::fs::create_dir(it).unwrap());
        let mut bindfs = Command::new("bindfs");
        let mounted = bindfs
            .args(["--chmod-ignore", "--perms=a+rwD"])
            .args(folders)
            .status();
        mounted.is_ok_and(|it| it.success()).then_some(Self(home))
    }
}

impl Drop for VolumeWithoutModes {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("-l")
            .arg(self.0.path("home"))
            .status();
    }
}

#[test]
#[ignore = "long: needs root and bindfs"]
fn a_node_restarts_on_a_volume_that_ignores_modes() {
    let Some(volume) = VolumeWithoutModes::mount() else {
        println!("SKIPPED, bindfs cannot mount a volume");
        return;
    };
    let cluster = Cluster::start(SETTINGS);
    let single_use = token(&cluster.coordinator_home);
    let doctor = volume.0.run(&["node", "doctor"]).stdout;
    assert!(doctor.contains("ignores file modes"), "{doctor}");
    for _ in 0..2 {
        let mut node = node(&volume.0, &single_use, &[]);
        cluster.wait_for_nodes(1);
        node.signal("-TERM");
        assert_eq!(node.exit_code(), Some(0));
        cluster.wait_for_nodes(0);
    }
}
