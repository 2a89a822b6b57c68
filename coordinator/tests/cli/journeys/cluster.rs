//! Runs command lines and clusters for the journeys. Each machine has a home folder of its own, so
//! that no process finds a model that it would have had to download.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

use obelysk_test_driver::StandIn;
use obelysk_test_support::{free_address, quick_or_long};
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster_register::isolate_environment;
use crate::nodes::Running;
use crate::toy::{RunOutput, TestHome};

/// Upper bound for any wait, even on a busy machine. Long tests prove published models.
fn timeout() -> Duration {
    Duration::from_secs(quick_or_long(300, 1800))
}

/// Polls until `poll` returns a value.
#[track_caller]
pub fn wait_until<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(started.elapsed() < timeout(), "timed out: {description}");
        std::thread::sleep((started.elapsed() / 8).max(Duration::from_millis(5)));
    }
}

/// A home folder, and the environment of the commands that run there.
pub struct Machine {
    /// The machine's server process, if it has one.
    pub process: Option<Running>,
    pub home: TestHome,
    pub transport: &'static str,
    /// Further variables of its commands.
    pub environment: Vec<(&'static str, String)>,
    /// The stand-in GPU's environment, and the folder of its libraries.
    gpu: Option<(Command, TempDir)>,
}

impl Machine {
    pub fn new(transport: &'static str, gpu: Option<&StandIn>) -> Self {
        let home = TestHome::empty();
        let gpu = gpu.map(|gpu| {
            home.share_kernel_cache();
            let mut environment = home.command(&[]);
            let libraries = gpu.prepare(&mut environment);
            (environment, libraries)
        });
        Self {
            process: None,
            home,
            transport,
            environment: Vec::new(),
            gpu,
        }
    }

    /// Returns the flags that select this machine's GPU, with no fallback to the CPU.
    pub fn device_flags(&self) -> &'static str {
        if self.gpu.is_some() {
            "--device cuda:0 --gpu-only"
        } else {
            ""
        }
    }

    pub fn path(&self, name: &str) -> String {
        self.home.path(name).display().to_string()
    }

    /// Builds a command that prints JSON. Its arguments are separated by spaces.
    pub fn command(&self, line: &str) -> Command {
        let args: Vec<&str> = line.split_whitespace().chain(["--json"]).collect();
        let mut command = isolate_environment(self.home.command(&args));
        command.env("OBELYSK_TRANSPORT", self.transport);
        command.envs(self.environment.clone());
        if let Some((environment, _)) = &self.gpu {
            command.envs(
                environment
                    .get_envs()
                    .filter_map(|(name, value)| Some((name, value?))),
            );
        }
        command
    }

    fn spawn(&self, line: &str, name: &str) -> Running {
        let file = |extension| File::create(self.path(&format!("{name}.{extension}"))).unwrap();
        Running::new(
            self.command(line)
                .stdout(file("out"))
                .stderr(file("log"))
                .spawn()
                .unwrap(),
        )
    }

    fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(&self.home.read(name)).into_owned()
    }

    /// Runs a command to its end. A hang fails the test.
    #[track_caller]
    pub fn try_run(&self, line: &str) -> RunOutput {
        let started = Instant::now();
        let mut process = self.spawn(line, "command");
        wait_until(line, || (!process.is_running()).then_some(()));
        println!("{:.1?}: obelysk {line}", started.elapsed());
        RunOutput {
            code: process.exit_code(),
            stdout: self.text("command.out"),
            stderr: self.text("command.log"),
        }
    }

    /// Runs a command that must succeed, and returns its result.
    #[track_caller]
    pub fn run(&self, line: &str) -> Value {
        self.try_run(line).expect(0).json()
    }

    /// Starts the machine's server process.
    pub fn start(&mut self, line: &str) {
        self.process = Some(self.spawn(line, "server"));
    }

    /// Waits for the first result that the server process prints.
    #[track_caller]
    pub fn started(&mut self) -> Value {
        wait_until("the server starts", || {
            assert!(self.process.as_mut().unwrap().is_running());
            serde_json::from_str(self.text("server.out").lines().next()?).ok()
        })
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() && self.process.is_some() {
            let log = self.text("server.log");
            let lines: Vec<&str> = log.lines().collect();
            println!("{}\n", lines[lines.len().saturating_sub(12)..].join("\n"));
        }
    }
}

pub struct Cluster {
    pub nodes: Vec<Machine>,
    pub coordinators: Vec<Machine>,
    /// The address of the last coordinator, which is a follower if there are several.
    pub address: String,
    /// The flag that passes the administrator's credentials.
    pub admin: String,
}

impl Cluster {
    /// Starts coordinators with these flags, and waits until all of them vote.
    pub fn start(count: usize, transport: &'static str, flags: &str) -> Self {
        let mut coordinators: Vec<_> = (0..count).map(|_| Machine::new(transport, None)).collect();
        let admin = format!(
            "--admin {}",
            coordinators[0].path("home/coordinator/admin.toml")
        );
        let mut address = String::new();
        for (index, machine) in coordinators.iter_mut().enumerate() {
            let command = match (count, index) {
                (1, _) => "serve".to_owned(),
                (_, 0) => format!("serve --peer-listen {}", free_address()),
                _ => format!("join {admin} --peer-listen {}", free_address()),
            };
            let listen = free_address().to_string();
            machine.start(&format!(
                "coordinator {command} --listen {listen} --metrics-listen none {flags}"
            ));
            address = machine.started()["address"].as_str().unwrap().to_owned();
            let probe = format!("coordinator alive --ready --at {listen}");
            wait_until(&probe, || {
                (machine.try_run(&probe).code == Some(0)).then_some(())
            });
        }
        Self {
            nodes: Vec::new(),
            coordinators,
            address,
            admin,
        }
    }

    /// Runs an administrative command.
    #[track_caller]
    pub fn run(&self, line: &str) -> Value {
        self.coordinators[0].run(&format!("{line} {}", self.admin))
    }

    /// Kills the coordinator that leads.
    pub fn kill_leader(&mut self) {
        let members = self.run("coordinator members");
        let mut members = members["members"].as_array().unwrap().iter();
        let leader = members.find(|member| member["leads"] == true).unwrap();
        let is_leader = |machine: &mut Machine| machine.started()["coordinator"] == leader["id"];
        let index = self.coordinators.iter_mut().position(is_leader).unwrap();
        let mut machine = self.coordinators.remove(index);
        machine.process.as_mut().unwrap().kill();
    }

    /// Starts nodes, and waits until they have joined.
    pub fn add_nodes(&mut self, count: usize, gpu: Option<&StandIn>) {
        let token = self.run(&format!("token create --uses {count}"));
        let token = token["token"].as_str().unwrap();
        for _ in 0..count {
            let mut node = Machine::new(self.coordinators[0].transport, gpu);
            node.start(&format!(
                "node join {token} --name n{} {}",
                self.nodes.len(),
                node.device_flags()
            ));
            self.nodes.push(node);
        }
        wait_until("the nodes join", || {
            (self.run("status")["nodes"]["here"] == self.nodes.len()).then_some(())
        });
    }

    /// Issues a client's credentials, and returns the flags with which it uses the cluster.
    pub fn client_flags(&self, client: &Machine) -> String {
        let file = client.path("client.toml");
        self.run(&format!("client create buyer --out {file}"));
        format!("--coordinator {} --client {file}", self.address)
    }
}
