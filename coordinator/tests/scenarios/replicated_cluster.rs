//! Runs a cluster with replicated coordinators for the scenarios. Each coordinator has its own
//! machine, the nodes use the following machines, and the client shares the last node's machine.

use crate::clocks::Clocks;
use crate::fleet::{Process, SETTINGS, TIMEOUT, prepare_folder, spawn_at};
use crate::lab::{Lab, Machine};
use obelysk_model::fetch::space::free;
use std::cell::Cell;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A running cluster with several coordinators.
pub struct ReplicatedCluster {
    // Field order matters: processes must be dropped before the machines and folders they run on.
    pub nodes: Vec<Process>,
    pub coordinators: Vec<Process>,
    /// Number of coordinator processes started so far, which gives each its own log file.
    start_count: usize,
    client_machine: Machine,
    /// Number of results accepted by all coordinators together when the last job was submitted.
    accepted_before_submit: usize,
    /// The text of every job.
    token_ids: String,
    pub lab: Lab,
    disks: Vec<Disk>,
    clocks: Option<Clocks>,
    folder: TempDir,
}

/// Extra simulated hardware that each coordinator gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Equipment {
    Nothing,
    /// Disks that can be filled.
    SmallDisks,
    /// Clocks that can be set.
    OwnClocks,
}

/// A small tmpfs that serves as one coordinator's disk.
struct Disk(PathBuf);

impl Disk {
    fn mount(mount_point: PathBuf) -> Self {
        std::fs::create_dir_all(&mount_point).expect("a folder");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=256m,mode=700", "none"])
            .arg(&mount_point)
            .status();
        assert!(
            mounted.is_ok_and(|status| status.success()),
            "namespaces are available, but mounting a tmpfs failed"
        );
        Self(mount_point)
    }

    /// Fills the disk, except for the space that the blob store reserves for the log. The
    /// coordinator may be writing concurrently.
    fn fill(&self) {
        let mut filling = std::fs::File::create(self.0.join("filling")).expect("a file");
        let chunk = vec![1; 1 << 20];
        loop {
            let bytes_to_write = free(&self.0)
                .expect("known")
                .saturating_sub(8 << 20)
                .min(1 << 20) as usize;
            match filling.write_all(&chunk[..bytes_to_write]) {
                Ok(()) if bytes_to_write > 0 => {}
                Ok(()) => return,
                Err(error) => {
                    return assert_eq!(error.kind(), std::io::ErrorKind::StorageFull, "{error}");
                }
            }
        }
    }

    fn empty(&self) {
        let _ = std::fs::remove_file(self.0.join("filling"));
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

const fn coordinator_machine(coordinator: usize) -> Machine {
    Machine(coordinator as u32 + 1)
}

fn service_address(coordinator: usize) -> String {
    format!("{}:7450", Lab::address(coordinator_machine(coordinator)))
}

impl ReplicatedCluster {
    /// Starts the coordinators and nodes and waits until all are connected. Prints a skip notice
    /// and returns `None` if the lab cannot be set up.
    #[track_caller]
    pub fn start(coordinators: usize, nodes: usize) -> Option<Self> {
        Self::start_with_equipment(coordinators, nodes, Equipment::Nothing)
    }

    /// Like `start`, but gives each coordinator the specified equipment.
    #[track_caller]
    pub fn start_with_equipment(
        coordinators: usize,
        nodes: usize,
        equipment: Equipment,
    ) -> Option<Self> {
        let machines = (coordinators + nodes) as u32;
        let lab = Lab::create(machines)?;
        let folder = prepare_folder(SETTINGS);
        let disks = (0..coordinators).filter(|_| equipment == Equipment::SmallDisks);
        let disks = disks
            .map(|coordinator| Disk::mount(folder.path().join(format!("c{coordinator}"))))
            .collect();
        let clocks = if equipment == Equipment::OwnClocks {
            Some(Clocks::new(folder.path())?)
        } else {
            None
        };
        let mut cluster = Self {
            nodes: Vec::new(),
            coordinators: Vec::new(),
            start_count: 0,
            client_machine: Machine(machines),
            accepted_before_submit: 0,
            token_ids: crate::fleet::TOKEN_IDS.to_owned(),
            lab,
            disks,
            clocks,
            folder,
        };
        for coordinator in 0..coordinators {
            let admin = ["--admin", "c0/admin.toml"];
            let (subcommand, extra_args): (_, &[&str]) = if coordinator == 0 {
                ("serve", &[])
            } else {
                ("join", &admin)
            };
            let process = cluster.spawn_coordinator(coordinator, subcommand, extra_args);
            cluster.coordinators.push(process);
        }
        cluster.wait_until("all coordinators are voters", |cluster| {
            cluster
                .members()
                .iter()
                .filter(|member| member["votes"] == true && member["live"] == true)
                .count()
                == coordinators
        });
        let token =
            cluster.admin_command(&["cluster", "token", "create", "--uses", &nodes.to_string()]);
        let token = token["token"].as_str().expect("a token").to_owned();
        for node in 0..nodes {
            let name = format!("node-{node}");
            let args = ["node", "join", "--threads", "1", "--name", &name];
            let machine = Machine((coordinators + node) as u32 + 1);
            let mut process = spawn_at(
                &cluster.lab,
                machine,
                &cluster.folder,
                &name,
                &args,
                &[("OBELYSK_TOKEN", (&token).into())],
            );
            process.wait_for(&["joined"]);
            cluster.nodes.push(process);
        }
        Some(cluster)
    }

    fn spawn_coordinator(
        &mut self,
        coordinator: usize,
        subcommand: &str,
        extra_args: &[&str],
    ) -> Process {
        self.start_count += 1;
        let host = Lab::address(coordinator_machine(coordinator));
        let state = format!("c{coordinator}");
        let listen = service_address(coordinator);
        let peers = format!("{host}:7452");
        let name = format!("{state}.{}", self.start_count);
        let common = [
            "--config",
            "coordinator.toml",
            "--json",
            "--state",
            &state,
            "--listen",
            &listen,
            "--peer-listen",
            &peers,
        ];
        let args = [&["coordinator", subcommand], &common[..], extra_args].concat();
        let clock = self
            .clocks
            .as_ref()
            .map(|clocks| clocks.environment(&state));
        let mut process = spawn_at(
            &self.lab,
            coordinator_machine(coordinator),
            &self.folder,
            &name,
            &args,
            clock.as_ref().map_or(&[], |variables| &variables[..]),
        );
        process.wait_for(&["\"address\""]);
        process
    }

    /// Restarts a coordinator after it was killed or stopped.
    pub fn restart(&mut self, coordinator: usize) {
        // A signal returns before its process has exited, which takes seconds on a busy disk.
        self.coordinators[coordinator].kill();
        self.coordinators[coordinator] = self.spawn_coordinator(coordinator, "serve", &[]);
    }

    /// Fills a coordinator's disk, or frees the space again.
    pub fn set_disk_full(&self, coordinator: usize, full: bool) {
        if full {
            self.disks[coordinator].fill()
        } else {
            self.disks[coordinator].empty()
        }
    }

    /// Sets a coordinator's clock `ahead` seconds ahead of the real time.
    pub fn set_clock(&self, coordinator: usize, ahead: i64) {
        self.clocks
            .as_ref()
            .expect("the cluster was started with `Equipment::OwnClocks`")
            .set(&format!("c{coordinator}"), ahead);
    }

    /// Counts the occurrences of `text` in the logs of all coordinators.
    pub fn count_in_logs(&self, text: &str) -> usize {
        self.coordinators
            .iter()
            .map(|coordinator| coordinator.log().matches(text).count())
            .sum()
    }

    /// Connects or disconnects a coordinator's network link.
    pub fn set_coordinator_link(&self, coordinator: usize, plugged: bool) {
        self.lab.set_link(coordinator_machine(coordinator), plugged);
    }

    /// Closes a coordinator's port for nodes and clients, as a firewall would. Raft still works.
    pub fn close_service_port(&self, coordinator: usize) {
        let machine = coordinator_machine(coordinator);
        self.lab.refuse_traffic(machine, &["sport", "7450"]);
    }

    /// Returns the problems that `status` lists.
    pub fn problems(&self) -> String {
        self.admin_command(&["cluster", "status"])["problems"].to_string()
    }

    /// Connects or disconnects a node's network link.
    pub fn set_node_link(&self, node: usize, plugged: bool) {
        self.lab.set_link(
            Machine((self.coordinators.len() + node) as u32 + 1),
            plugged,
        );
    }

    /// Returns the number of nodes connected to the leader.
    pub fn connected_nodes(&self) -> usize {
        self.admin_command(&["node", "list"])
            .as_array()
            .map_or(0, |nodes| {
                nodes.iter().filter(|node| node["state"] == "here").count()
            })
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.lab.command(self.client_machine, crate::fleet::PROGRAM);
        command
            .current_dir(self.folder.path())
            .args(["--home", "home"])
            .args(args)
            .stdin(Stdio::null());
        command
    }

    fn admin_command(&self, args: &[&str]) -> serde_json::Value {
        // Every coordinator's admin file lists the addresses of all coordinators.
        let admin = ["--admin", "c1/admin.toml", "--json"];
        let admin = if self.coordinators.len() > 1 {
            admin
        } else {
            ["--admin", "c0/admin.toml", "--json"]
        };
        let out = self
            .command(&[args, &admin].concat())
            .output()
            .expect("runs");
        serde_json::from_slice(&out.stdout).unwrap_or_default()
    }

    fn members(&self) -> Vec<serde_json::Value> {
        self.admin_command(&["coordinator", "members"])["members"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    }

    #[track_caller]
    pub fn wait_until(&self, description: &str, condition: impl Fn(&Self) -> bool) {
        let started = Instant::now();
        while !condition(self) {
            let logs: String = self.coordinators.iter().map(Process::log).collect();
            assert!(
                started.elapsed() < TIMEOUT,
                "timed out waiting until {description}\n{logs}"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn current_leader(&self) -> Option<usize> {
        let members = self.members();
        let leader = members.iter().find(|member| member["leads"] == true)?["service"].as_str()?;
        (0..self.coordinators.len()).find(|coordinator| service_address(*coordinator) == leader)
    }

    /// Waits until there is a leader, and returns its index.
    #[track_caller]
    pub fn leader(&self) -> usize {
        let leader = Cell::new(None);
        self.wait_until("there is a leader", |cluster| {
            leader.set(cluster.current_leader());
            leader.get().is_some()
        });
        leader.get().expect("a leader was found")
    }

    /// Waits until a coordinator other than `former` is the leader, and returns how long that took.
    /// It watches the logs, because a query would dial the dead coordinator and take seconds.
    #[track_caller]
    pub fn wait_for_new_leader(&self, former: usize) -> Duration {
        let terms_led = |coordinator: usize| {
            self.coordinators[coordinator]
                .log()
                .matches("leading term=")
                .count()
        };
        let before: Vec<usize> = (0..self.coordinators.len()).map(terms_led).collect();
        let started = Instant::now();
        let has_new_term = |(coordinator, before): (usize, &usize)| {
            coordinator != former && terms_led(coordinator) > *before
        };
        self.wait_until("a new leader is elected", |cluster| {
            // The new leader may have been elected before the logs were first read.
            let is_overdue = started.elapsed() > Duration::from_secs(6);
            before.iter().enumerate().any(has_new_term)
                || (is_overdue
                    && cluster
                        .current_leader()
                        .is_some_and(|coordinator| coordinator != former))
        });
        started.elapsed()
    }

    /// Returns the bytes of the proof made without a cluster.
    #[track_caller]
    pub fn prove_locally(&self) -> Vec<u8> {
        let out = self
            .command(&[
                "prove",
                "--model",
                "toy",
                "--ids",
                &self.token_ids,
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

    /// Gives later jobs another text. A leader that hands over just after delivering a proof may not have
    /// recorded that, and its successor would answer the same submission without proving it again.
    pub fn change_text(&mut self) {
        let (first, rest) = self.token_ids.split_once(',').expect("several ids");
        self.token_ids = format!("{rest},{first}");
    }

    /// Submits the same job as `prove_locally` to the first coordinator's address, regardless of
    /// which coordinator is the leader.
    pub fn submit(&mut self) -> Child {
        self.accepted_before_submit = self.total_accepted();
        let log = self.coordinators.iter().find_map(|coordinator| {
            coordinator
                .log()
                .lines()
                .find(|line| line.contains("\"address\""))
                .map(str::to_owned)
        });
        let output: serde_json::Value = serde_json::from_str(&log.expect("a line")).expect("JSON");
        let address = output["address"].as_str().expect("an address").to_owned();
        let args = [
            "prove",
            "--model",
            "toy",
            "--ids",
            &self.token_ids,
            "--out",
            "several.obk",
            "--coordinator",
            &address,
            "--client",
            "c0/admin.toml",
        ];
        self.command(&args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("starts")
    }

    /// Waits for a submitted job and returns its proof.
    #[track_caller]
    pub fn wait_for_proof(&self, client: Child) -> Vec<u8> {
        let Output { status, stderr, .. } = client.wait_with_output().expect("ends");
        let logs: String = self.coordinators.iter().map(Process::log).collect();
        assert!(
            status.success(),
            "{}\ncoordinators:\n{logs}",
            String::from_utf8_lossy(&stderr)
        );
        std::fs::read(self.folder.path().join("several.obk")).expect("a proof")
    }

    /// Returns the job and item of every result that this coordinator's current process has logged
    /// as accepted.
    pub fn accepted_by(&self, coordinator: usize) -> Vec<String> {
        let field = |line: &str, name: &str| {
            line.split(name)
                .nth(1)
                .and_then(|rest| rest.split([' ', ':']).next().map(str::to_owned))
        };
        let log = self.coordinators[coordinator].log();
        let accepted_lines = log
            .lines()
            .filter(|line| line.contains("event=\"accepted\""));
        accepted_lines
            .filter_map(|line| {
                Some(format!(
                    "{} {}",
                    field(line, " job=")?,
                    field(line, " work=")?
                ))
            })
            .collect()
    }

    fn total_accepted(&self) -> usize {
        (0..self.coordinators.len())
            .map(|coordinator| self.accepted_by(coordinator).len())
            .sum()
    }

    /// Waits until `wanted` results of the last job have been accepted.
    #[track_caller]
    pub fn wait_for_accepted(&self, wanted: usize) {
        self.wait_until("results are accepted", |cluster| {
            cluster.total_accepted() >= cluster.accepted_before_submit + wanted
        });
    }
}
