//! Runs the coordinator and the nodes of `bench machine`, as a user would start them.

use super::MachineArgs;
use super::trial::ClientSettings;
use crate::cli::cluster::admin_client::admin_file;
use crate::cli::cluster::node::join_token::TOKEN_VARIABLE;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::tools::bench::process::{self, Process};
use anyhow::anyhow;
use obelysk_net::service::devices::DeviceReport;
use obelysk_runtime::models::model_folder::ModelFolder;
use std::fs::File;
use std::path::{Path, PathBuf};

/// The most lines of the log in a report. The first warnings name the cause, and the last the end.
const MAX_LOG_LINES: usize = 200;

/// A coordinator on loopback, and one process with a node for each GPU.
pub(crate) struct LocalMachine {
    // The nodes end first, or they would log that the coordinator is lost.
    nodes: Process,
    coordinator: Process,
    address: String,
    work_dir: PathBuf,
}

impl LocalMachine {
    /// Starts both. The nodes use the kernels that are cached in `home`, and store nothing else there.
    pub(crate) fn start(
        home: &Home,
        args: &MachineArgs,
        gpus: usize,
        model: &ModelFolder,
        work_dir: &Path,
    ) -> Result<Self, Failure> {
        let coordinator_home = work_dir.join("coordinator");
        let registration = work_dir.join("registration");
        process::copy_registration(model, &registration)?;
        let mut options = File::options();
        let log = options
            .create(true)
            .append(true)
            .open(work_dir.join("log"))?;
        let mut serve = process::coordinator_command(&coordinator_home, None, Some(&registration))?;
        let mut coordinator = Process::start("coordinator", serve.stderr(log.try_clone()?))?;
        let address = coordinator.read_text("address")?;
        let token = process::create_token(&coordinator_home, gpus.max(1) as u32)?;
        let mut join = process::command(home.root(), None)?;
        join.args(["node", "join", "--name", "node", "--give-up-after", "60"]);
        join.args(["--device", &args.device]);
        // Work that the CPU took over would be mistaken for a GPU's.
        join.args((gpus > 0).then_some("--gpu-only"));
        join.arg("--state").arg(work_dir.join("node"));
        join.arg("--model").arg(&model.path);
        Ok(Self {
            nodes: Process::start("node", join.env(TOKEN_VARIABLE, token).stderr(log))?,
            coordinator,
            address,
            work_dir: work_dir.to_owned(),
        })
    }

    pub(crate) fn client(&self) -> ClientSettings {
        ClientSettings {
            home: self.work_dir.join("client"),
            address: self.address.clone(),
            credential: admin_file(&self.work_dir.join("coordinator").join("coordinator")),
            registration: self.work_dir.join("registration"),
        }
    }

    /// Fails if a process has ended.
    pub(crate) fn require_running(&mut self) -> Result<(), Failure> {
        let name = match (self.nodes.sample_usage(), self.coordinator.sample_usage()) {
            (true, true) => return Ok(()),
            (_, false) => "coordinator",
            (false, _) => "node",
        };
        let last_line = self.log().pop().unwrap_or_default();
        Err(anyhow!("the {name} has ended: {last_line}")).code(Code::Cluster)
    }

    /// Returns what `node list` says of the way in which the nodes generate and prove.
    pub(crate) fn devices(&self) -> Vec<String> {
        let list = || {
            let mut list = process::command(&self.work_dir.join("coordinator"), None)?;
            Process::start("administrator", list.args(["node", "list"]))?.read_result()
        };
        let nodes = list().unwrap_or_default();
        let reports = (nodes.as_array().into_iter().flatten())
            .filter_map(|node| serde_json::from_value(node["devices"].clone()).ok());
        // The nodes that only lend their GPUs say nothing of their own.
        let own_clauses = |mut report: DeviceReport| {
            report.generating_node = None;
            report.clauses()
        };
        reports.flat_map(own_clauses).collect()
    }

    /// Returns the warnings and errors of both processes.
    pub(crate) fn log(&self) -> Vec<String> {
        let bytes = std::fs::read(self.work_dir.join("log")).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        if let Some(excess) = lines.len().checked_sub(MAX_LOG_LINES) {
            lines.drain(MAX_LOG_LINES / 2..MAX_LOG_LINES / 2 + excess);
        }
        lines
    }
}
