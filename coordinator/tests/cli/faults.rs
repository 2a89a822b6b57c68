//! Injects network, disk and power faults into real processes with real proofs. The proof's bytes
//! must equal those of a fault-free run.

use crate::nodes::{Running, node};
use crate::toy::TestHome;
use obelysk_model::toy::{SMALL, Shape};
use obelysk_netem::{Faults, UdpRelay};
use std::fs::File;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout for each step, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const IDS: &str = "3,1,4,1,5,9,2,6";
/// Shorter timeouts than the defaults, so that lost peers are detected sooner.
const SETTINGS: &[u8] = b"idle_timeout_ms = 2000\naway_grace_ms = 5000\nretry_pause_ms = 50\n";

/// Launches a coordinator on the same port across restarts.
struct CoordinatorLauncher {
    listen: SocketAddr,
    /// Number of launches so far, which gives each process its own output files.
    launch_count: usize,
}

impl CoordinatorLauncher {
    fn new(sandbox: &TestHome) -> Self {
        sandbox.write("fast.toml", SETTINGS);
        let listen = obelysk_test_support::free_address();
        Self {
            listen,
            launch_count: 0,
        }
    }

    /// Starts the coordinator, and returns it with the address that it prints.
    #[track_caller]
    fn start(&mut self, sandbox: &TestHome) -> (Running, String) {
        self.launch_count += 1;
        let listen = self.listen.to_string();
        let args = [
            "coordinator",
            "serve",
            "--config",
            "fast.toml",
            "--listen",
            &listen,
            "--metrics-listen",
            "none",
            "--json",
        ];
        let out = format!("out.{}", self.launch_count);
        let log = self.log_file_name();
        let mut command = sandbox.command(&args);
        command.env("OBELYSK_LOG", "info");
        command
            .stdout(File::create(sandbox.path(&out)).expect("a file"))
            .stderr(File::create(sandbox.path(&log)).expect("a file"));
        let mut child = Running::new(command.spawn().expect("starts"));
        wait_until("the coordinator starts", || {
            assert!(child.is_running(), "{}", read_text(sandbox, &log));
            read_text(sandbox, &out).contains("\"address\"")
        });
        let ready: serde_json::Value = serde_json::from_slice(&sandbox.read(&out)).expect("JSON");
        (
            child,
            ready["address"].as_str().expect("an address").to_owned(),
        )
    }

    fn log_file_name(&self) -> String {
        format!("log.{}", self.launch_count)
    }

    /// Returns the number of results that the current coordinator process has accepted.
    fn accepted_count(&self, sandbox: &TestHome) -> usize {
        read_text(sandbox, &self.log_file_name())
            .lines()
            .filter(|line| line.contains("event=\"accepted\""))
            .count()
    }
}

fn read_text(sandbox: &TestHome, name: &str) -> String {
    String::from_utf8_lossy(&sandbox.read(name)).into_owned()
}

#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out waiting until: {description}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Creates a join token for `uses` nodes that connect to `address`.
fn create_token(sandbox: &TestHome, uses: &str, address: &str) -> String {
    let created = sandbox
        .run(&[
            "token",
            "create",
            "--json",
            "--uses",
            uses,
            "--address",
            address,
        ])
        .expect(0)
        .json();
    created["token"].as_str().expect("a token").to_owned()
}

fn spawn_client(sandbox: &TestHome, address: &str) -> Running {
    let mut client = sandbox.command(&[
        "prove",
        "--model",
        "toy",
        "--ids",
        IDS,
        "--out",
        "cluster.obk",
        "--coordinator",
        address,
    ]);
    Running::new(client.stdout(Stdio::null()).spawn().expect("starts"))
}

/// The nodes and the client connect through a relay that drops, duplicates, delays and reorders
/// many packets.
#[test]
#[ignore = "slow"]
fn packet_loss_duplication_and_reordering_do_not_change_the_proof() {
    let sandbox = TestHome::empty();
    // `row_log` is the log2 of the row length of the committed matrices. With this length a proof
    // takes thousands of packets. With the toy's default it would take ten times as many.
    sandbox.register_shaped_toy(
        "toy",
        5,
        Shape {
            layers: 4,
            row_log: 9,
            ..SMALL
        },
    );
    let local_proof = sandbox.prove(&["--ids", IDS], "alone.obk");
    let mut launcher = CoordinatorLauncher::new(&sandbox);
    let (_coordinator, address) = launcher.start(&sandbox);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("runtime");
    let delay = Duration::from_millis(5);
    let jitter = Duration::from_millis(8);
    // `lost` and `copied` are the packets dropped and duplicated per 10,000. A `rate` of 0 leaves
    // the bandwidth unlimited.
    let faults = Faults {
        seed: 6,
        delay,
        jitter,
        lost: 300,
        copied: 300,
        rate: 0,
    };
    let relay =
        runtime.block_on(async { UdpRelay::start(launcher.listen, faults).expect("starts") });
    let relay_address = relay.address().to_string();
    let token = create_token(&sandbox, "2", &relay_address);
    let mut nodes = [
        node(&sandbox, &token, &["--name", "a"]),
        node(&sandbox, &token, &["--name", "b"]),
    ];
    // The pin is the fingerprint of the cluster's certificate authority.
    let pin = address.split_once('#').expect("a pin").1;
    let mut client = spawn_client(&sandbox, &format!("{relay_address}#{pin}"));
    assert_eq!(client.exit_code(), Some(0));
    assert!(sandbox.read("cluster.obk") == local_proof, "same bytes");
    // `came` counts the packets received, and `overtook` those sent out of order.
    for direction in relay.tally() {
        assert!(
            direction.came > 100
                && direction.lost > 0
                && direction.copied > 0
                && direction.overtook > 10,
            "{direction:?}"
        );
    }
    assert!(nodes.iter_mut().all(Running::is_running));
    assert!(
        !read_text(&sandbox, &launcher.log_file_name()).contains("event=\"quarantined\""),
        "network faults must not get a node quarantined"
    );
}

/// The coordinator and all nodes are killed together during a job and then restarted, while the
/// client waits.
#[test]
#[ignore = "long: one of several faults during a proof"]
fn a_cluster_wide_power_loss_does_not_change_the_proof() {
    let sandbox = TestHome::empty();
    sandbox.register_layered_toy("toy", 5, 8);
    let local_proof = sandbox.prove(&["--ids", IDS], "alone.obk");
    let mut launcher = CoordinatorLauncher::new(&sandbox);
    let (mut coordinator, address) = launcher.start(&sandbox);
    let token = create_token(&sandbox, "2", &launcher.listen.to_string());
    let start_nodes = || ["a", "b"].map(|name| node(&sandbox, &token, &["--name", name]));
    let mut nodes = start_nodes();
    let mut client = spawn_client(&sandbox, &address);
    wait_until("some results are accepted", || {
        launcher.accepted_count(&sandbox) >= 6
    });
    nodes.iter_mut().for_each(Running::kill);
    coordinator.kill();
    drop((coordinator, nodes));
    assert!(client.is_running(), "the job must still be running");
    let accepted_before_crash = launcher.accepted_count(&sandbox);
    let (_coordinator, new_address) = launcher.start(&sandbox);
    assert_eq!(new_address, address, "the same cluster");
    let mut nodes = start_nodes();
    assert_eq!(client.exit_code(), Some(0));
    assert!(sandbox.read("cluster.obk") == local_proof, "same bytes");
    // Eight groups with three kinds of work give 24 results. A few may have been committed but not
    // yet logged before the kill.
    let total = accepted_before_crash + launcher.accepted_count(&sandbox);
    assert!(
        (20..=24).contains(&total),
        "{total} accepted, {accepted_before_crash} of them before: something was done twice"
    );
    assert!(
        nodes.iter_mut().all(Running::is_running),
        "members need no new token"
    );
}

/// Returns whether this process can mount a tmpfs in a private mount namespace.
fn can_mount() -> bool {
    let mount_status = Command::new("unshare")
        .args(["-m", "mount", "-t", "tmpfs", "tmpfs", "/mnt"])
        .stderr(Stdio::null())
        .status();
    let is_mounted = mount_status.is_ok_and(|status| status.success());
    if !is_mounted {
        eprintln!(
            "SKIPPED: mounting a private disk needs root and util-linux, and one of them is \
             missing"
        );
    }
    is_mounted
}

/// A node whose disk is too small for a model logs the problem and stays in the cluster, while
/// other nodes do the work. Given enough space, it fetches the model too.
#[test]
#[ignore = "slow"]
fn a_node_that_runs_out_of_disk_while_fetching_reports_it_and_keeps_running() {
    if !can_mount() {
        return;
    }
    let sandbox = TestHome::with_toy();
    let local_proof = sandbox.prove(&["--ids", "3,1,4"], "alone.obk");
    let mut launcher = CoordinatorLauncher::new(&sandbox);
    let (_coordinator, address) = launcher.start(&sandbox);
    sandbox.run(&["model", "push", "toy"]).expect(0);
    let token = create_token(&sandbox, "2", &launcher.listen.to_string());
    let small_disk_home = TestHome::empty();
    let models = small_disk_home.path("home/nodes/small/models");
    std::fs::create_dir_all(&models).expect("a folder");
    let script = "mount -t tmpfs -o size=16k tmpfs \"$0\" && exec \"$@\"";
    let mut command = Command::new("unshare");
    command
        .args(["-m", "sh", "-c", script])
        .arg(&models)
        .arg(env!("CARGO_BIN_EXE_obelysk"))
        .arg("--home")
        .arg(small_disk_home.path("home"));
    command
        .args(["node", "join", "--name", "small", "--threads", "1"])
        .env("OBELYSK_TOKEN", &token)
        .env("OBELYSK_LOG", "info");
    let log = File::create(small_disk_home.path("log")).expect("a file");
    let mut full_disk_node = Running::new(
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("starts"),
    );
    wait_until("the node reports the full disk", || {
        read_text(&small_disk_home, "log").contains("its disk is full")
    });
    let _other = node(&sandbox, &token, &["--name", "other"]);
    sandbox.prove(
        &["--ids", "3,1,4", "--coordinator", &address],
        "cluster.obk",
    );
    assert!(sandbox.read("cluster.obk") == local_proof, "same bytes");
    assert!(
        full_disk_node.is_running(),
        "{}",
        read_text(&small_disk_home, "log")
    );
    full_disk_node.signal("-TERM");
    assert_eq!(full_disk_node.exit_code(), Some(0), "drained");
    // The small tmpfs disappeared with the process, and the underlying folder has enough space.
    let _restarted = node(&small_disk_home, &token, &["--name", "small"]);
    let has_fetched_model = || {
        std::fs::read_dir(&models)
            .expect("there")
            .flatten()
            .any(|e| e.path().join(".files").exists())
    };
    wait_until("the node fetches the model", has_fetched_model);
}
