//! Runs a cluster of real `obelysk` processes for the scenarios: a coordinator and a client on
//! machine 1, and nodes on the following machines. The machines are network namespaces of a `Lab`.

use crate::lab::{Lab, Machine};
use obelysk_model::toy::{Shape, model_with_shape};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::registration::register_groups;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The machine that runs the coordinator and the client.
pub const COORDINATOR: Machine = Machine(1);
/// Longer than any scenario takes on a slow machine.
pub const TIMEOUT: Duration = Duration::from_secs(240);
pub const PROGRAM: &str = env!("CARGO_BIN_EXE_obelysk");
/// Token ids of the input that every scenario proves.
pub const TOKEN_IDS: &str = "3,1,4,1,5,9,2,6";
/// Short timeouts, so that a fault is detected within a test. A node counts as lost after
/// `idle_timeout_ms` plus `away_grace_ms`.
pub const SETTINGS: &str =
    "lease_ms = 5000\naway_grace_ms = 1500\nidle_timeout_ms = 2000\nretry_pause_ms = 50\n";
/// Enough layer groups for every node to have several.
const LAYERS: usize = 8;
/// The toy model's dimensions. `tile_logs` and `row_log` are log2 of a tile's two sides and of a
/// committed row's length.
const SHAPE: Shape = Shape {
    vocab: 10,
    positions: 8,
    heads: 3,
    head_dim: 4,
    ffn: 20,
    layers: LAYERS,
    tile_logs: (2, 2),
    row_log: 6,
};

/// A child process that is killed when dropped.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Sends SIGKILL, and waits until the process has exited and released its folder and ports.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends a signal, for example `-STOP`.
    pub fn signal(&self, name: &str) {
        let id = self.child.id().to_string();
        assert!(
            Command::new("kill")
                .args([name, &id])
                .status()
                .expect("kill runs")
                .success()
        );
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("waits").is_none()
    }

    /// Sends SIGTERM, waits for the process to exit, and returns how long that took.
    #[track_caller]
    pub fn stop(&mut self) -> Duration {
        let started = Instant::now();
        self.signal("-TERM");
        while self.is_running() {
            assert!(
                started.elapsed() < TIMEOUT,
                "does not stop:\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        started.elapsed()
    }

    /// Returns the process's output so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).expect("a log")).into_owned()
    }

    /// Waits until one line of the output contains all of `words`.
    #[track_caller]
    pub fn wait_for(&mut self, words: &[&str]) {
        let started = Instant::now();
        while !self
            .log()
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word)))
        {
            assert!(
                started.elapsed() < TIMEOUT && self.is_running(),
                "never wrote {words:?}:\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A running cluster.
pub struct Fleet {
    // Field order matters: processes must be dropped before the machines and folders they run on.
    pub nodes: Vec<Process>,
    pub coordinator: Process,
    address: String,
    pub lab: Lab,
    folder: TempDir,
}

/// Returns the machine of the node with this zero-based index.
pub const fn machine(node: usize) -> Machine {
    Machine(node as u32 + 2)
}

impl Fleet {
    /// Starts a coordinator and nodes and waits until all are connected. Prints a skip notice and
    /// returns `None` if the lab cannot be set up.
    #[track_caller]
    pub fn start(nodes: usize) -> Option<Self> {
        let lab = Lab::create(nodes as u32 + 1)?;
        let folder = prepare_folder(SETTINGS);
        let host = Lab::address(COORDINATOR);
        let listen = format!("{host}:7450");
        let serve = [
            "coordinator",
            "serve",
            "--config",
            "coordinator.toml",
            "--json",
            "--listen",
            &listen,
            "--advertise",
            &host,
        ];
        let mut coordinator = spawn_at(&lab, COORDINATOR, &folder, "coordinator", &serve, &[]);
        coordinator.wait_for(&["\"address\""]);
        let line = coordinator
            .log()
            .lines()
            .find(|line| line.contains("\"address\""))
            .expect("a line")
            .to_owned();
        let output: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        let address = output["address"].as_str().expect("an address").to_owned();
        let mut fleet = Self {
            nodes: Vec::new(),
            coordinator,
            address,
            lab,
            folder,
        };
        let token = fleet.create_join_token(nodes);
        for node in 0..nodes {
            let name = format!("node-{node}");
            let args = ["node", "join", "--threads", "1", "--name", &name];
            fleet.nodes.push(spawn_at(
                &fleet.lab,
                machine(node),
                &fleet.folder,
                &name,
                &args,
                &[("OBELYSK_TOKEN", (&token).into())],
            ));
            fleet.coordinator.wait_for(&["joined", &name]);
        }
        Some(fleet)
    }

    fn create_join_token(&self, uses: usize) -> String {
        let created = self
            .on_coordinator(&[
                "cluster",
                "token",
                "create",
                "--json",
                "--uses",
                &uses.to_string(),
            ])
            .output()
            .expect("runs");
        let created: serde_json::Value = serde_json::from_slice(&created.stdout).expect("JSON");
        created["token"].as_str().expect("a token").to_owned()
    }

    fn on_coordinator(&self, args: &[&str]) -> Command {
        let mut command = self.lab.command(COORDINATOR, PROGRAM);
        command
            .current_dir(self.folder.path())
            .args(["--home", "home"])
            .args(args)
            .stdin(Stdio::null());
        command
    }

    /// Returns the bytes of the proof made without a cluster.
    #[track_caller]
    pub fn prove_locally(&self) -> Vec<u8> {
        let out = self
            .on_coordinator(&[
                "prove",
                "--model",
                "toy",
                "--ids",
                TOKEN_IDS,
                "--out",
                "alone.obk",
            ])
            .output()
            .expect("runs");
        assert!(
            out.status.success(),
            "{}",
            String::from_utf8_lossy(&out.stderr)
        );
        std::fs::read(self.folder.path().join("alone.obk")).expect("a proof")
    }

    /// Submits the same job as `prove_locally` to the cluster, without waiting.
    /// [`Fleet::wait_for_proof`] returns the result.
    pub fn submit(&self) -> Child {
        let args = [
            "prove",
            "--model",
            "toy",
            "--ids",
            TOKEN_IDS,
            "--out",
            "cluster.obk",
            "--coordinator",
            &self.address,
        ];
        self.on_coordinator(&args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("starts")
    }

    /// Waits for a submitted job and returns its proof.
    #[track_caller]
    pub fn wait_for_proof(&self, client: Child) -> Vec<u8> {
        let Output { status, stderr, .. } = client.wait_with_output().expect("ends");
        let log = self.coordinator.log();
        assert!(
            status.success(),
            "{}\ncoordinator:\n{log}",
            String::from_utf8_lossy(&stderr)
        );
        std::fs::read(self.folder.path().join("cluster.obk")).expect("a proof")
    }

    /// Asserts that the job is still running, so that the injected fault affects it.
    #[track_caller]
    pub fn assert_still_running(client: &mut Child) {
        assert!(
            client.try_wait().expect("waits").is_none(),
            "the job ended before the fault: give it more groups"
        );
    }

    /// Submits the job, and waits until one more result of this kind has been accepted.
    #[track_caller]
    pub fn submit_and_await_phase(&self, kind: &str) -> Child {
        let before = self.count_log_lines(&["\"accepted\"", kind]);
        let client = self.submit();
        self.wait_for_log_lines(before + 1, &["\"accepted\"", kind]);
        client
    }

    /// Waits until the coordinator's log has `wanted` lines that contain all of `words`.
    #[track_caller]
    pub fn wait_for_log_lines(&self, wanted: usize, words: &[&str]) {
        let started = Instant::now();
        while self.count_log_lines(words) < wanted {
            assert!(
                started.elapsed() < TIMEOUT,
                "fewer than {wanted} lines with {words:?}:\n{}",
                self.coordinator.log()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Counts the lines of the coordinator's log that contain all of `words`.
    pub fn count_log_lines(&self, words: &[&str]) -> usize {
        self.coordinator
            .log()
            .lines()
            .filter(|line| words.iter().all(|word| line.contains(word)))
            .count()
    }
}

/// Creates a temporary folder with a registered model and the coordinator's settings.
pub fn prepare_folder(settings: &str) -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    let model_folder = folder.path().join("home/models/toy");
    let model = model_with_shape(5, SHAPE);
    model.save(&model_folder, None).expect("saved");
    let backend = NodeBackend::default();
    let security = SecurityParams::standard(2);
    // The embedding and each layer have a group. The head has no weights, so it joins the last one.
    let groups = Groups::from_sizes([1; LAYERS].into_iter().chain([2])).expect("groups");
    let registered = register_groups::<NodeSuite, _>(
        &backend,
        &model,
        &groups,
        security,
        [7; 32],
        &model_folder,
        &|_| (),
    );
    std::fs::write(
        model_folder.join("registered.obr"),
        registered.expect("registers").write(),
    )
    .expect("written");
    std::fs::write(folder.path().join("coordinator.toml"), settings).expect("written");
    folder
}

/// Starts the binary on a machine and writes its output to a log file.
pub fn spawn_at(
    lab: &Lab,
    machine: Machine,
    folder: &TempDir,
    name: &str,
    args: &[&str],
    environment: &[(&str, PathBuf)],
) -> Process {
    let log = folder.path().join(format!("{name}.log"));
    let file = File::create(&log).expect("a log");
    let mut command = lab.command(machine, PROGRAM);
    command
        .current_dir(folder.path())
        .args(["--home", "home"])
        .args(args)
        .env("OBELYSK_LOG", "info")
        .stdin(Stdio::null());
    command.envs(environment.iter().map(|(name, value)| (name, value)));
    let child = command
        .stdout(file.try_clone().expect("the same log"))
        .stderr(file)
        .spawn()
        .expect("starts");
    Process { child, log }
}
