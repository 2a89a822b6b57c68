//! Runs a local cluster: a coordinator in this process and nodes as child processes, connected by
//! QUIC on loopback.
//!
//! On the CPU, each process is one node, and only proves. On GPUs, one process has a node for each, and
//! also generates. It is started again if it ends, because only a new process can use a GPU that has failed.
//!
//! Each child's standard input is a pipe from this process. The child exits when the pipe closes,
//! however this process ends. If the model has a cache of matrix products, it is a socket instead,
//! on which the child uses that cache.

mod process;

use crate::core::DEFAULT_PRIORITY;
use crate::{
    Admissions, Coordinator, CoordinatorError, Handle, JobResult, LocalConfig, SuiteChecker,
};
use obelysk_net::service::Dialer;
use obelysk_net::submit::SubmitError;
use obelysk_net::usage;
use obelysk_net::watch::WatchExt as _;
use obelysk_runtime::cluster::blocking::Runtime;
use obelysk_runtime::error::{ClusterError, Error, RequestError};
use obelysk_runtime::host::Host;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::nodes::Nodes;
use obelysk_wire::Event;
pub use process::GpuOptions;
use process::{Launcher, NodeKind, NodeProcess, ProductServer};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Time allowed for nodes to join. It covers testing and measuring eight GPUs on a busy machine.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval for checking that the processes are still running while they join.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time allowed for nodes to exit after the job.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Lease duration. On a small machine, a segment of a long text takes minutes and reports no
/// progress in between.
const LEASE_MS: u64 = 30 * 60 * 1000;
/// Pause before a retry. It is short, because local nodes recover immediately or not at all.
const RETRY_PAUSE_MS: u64 = 50;
/// Time for which a disconnected node keeps its work. On loopback, it has ended unless it is back at once.
const AWAY_GRACE_MS: u64 = 2000;

/// Environment variable with a node's join token.
pub const TOKEN_VARIABLE: &str = "OBELYSK_TOKEN";
/// Environment variable with the log filter, for example `debug` or `obelysk_node=trace`.
pub const LOG_VARIABLE: &str = "OBELYSK_LOG";
/// Environment variable with the API key of a server's upstream, which nodes must not inherit.
pub const UPSTREAM_KEY_VARIABLE: &str = "OBELYSK_UPSTREAM_KEY";
/// Environment variable that tells a node that its standard input serves its parent's matrix products.
pub const PRODUCTS_VARIABLE: &str = "OBELYSK_PARENT_PRODUCTS";

fn failure(cause: impl std::fmt::Display) -> Error {
    ClusterError::LocalNodes(cause.to_string()).into()
}

fn job_failure(reason: String) -> Error {
    ClusterError::Submit(SubmitError::Job(reason)).into()
}

/// An in-process coordinator and the node processes that have joined it. Dropping it stops both, and
/// must not happen in an async task.
pub struct LocalCluster {
    /// It is `None` only while the cluster stops.
    handle: Option<Handle>,
    /// The ids of the processes that were started first.
    process_ids: Vec<u32>,
    /// The task that owns each process.
    supervisors: JoinSet<()>,
    /// Each of those tasks holds a sender, so the channel closes when no node remains.
    has_nodes: watch::Receiver<()>,
    is_stopping: watch::Sender<bool>,
    product_servers: Vec<ProductServer>,
    runtime: Runtime,
}

impl LocalCluster {
    /// Starts `nodes` processes of `program` that prove one model on the CPU, and waits until they have
    /// joined. With `low_priority`, they run at a lower CPU priority.
    pub fn start(
        host: &dyn Host,
        program: &Path,
        home: &HomeFolder,
        model: &ModelFolder,
        nodes: u32,
        low_priority: bool,
    ) -> Result<Self, Error> {
        let kind = |number| NodeKind::Cpu {
            number,
            count: nodes,
            low_priority,
        };
        let kinds = (1..=nodes).map(kind).collect();
        Self::start_processes(host, program, home, std::slice::from_ref(model), kinds)
    }

    /// Starts a node on each GPU, and waits until all have joined. They generate for the holder of
    /// [`Self::dialer`], and prove.
    pub fn start_on_gpus(
        host: &dyn Host,
        program: &Path,
        home: &HomeFolder,
        models: &[ModelFolder],
        options: GpuOptions,
    ) -> Result<Self, Error> {
        let kinds = vec![NodeKind::Gpus(options)];
        let cluster = Self::start_processes(host, program, home, models, kinds)?;
        cluster.handle().generate_with_hidden_weights();
        Ok(cluster)
    }

    fn start_processes(
        host: &dyn Host,
        program: &Path,
        home: &HomeFolder,
        models: &[ModelFolder],
        kinds: Vec<NodeKind>,
    ) -> Result<Self, Error> {
        let mut config = LocalConfig::default().coordinator;
        config.lease_ms = LEASE_MS;
        config.retry_pause_ms = RETRY_PAUSE_MS;
        config.away_grace_ms = AWAY_GRACE_MS;
        let runtime = Runtime::new()?;
        let checker = SuiteChecker::new(models.iter().map(|model| model.registered.clone()));
        let admissions = Arc::new(Admissions::in_memory().map_err(failure)?);
        let started = Coordinator::start(config, admissions.clone(), Arc::new(checker), None);
        let handle = runtime.block_on(started).map_err(failure)?;
        let launcher = Launcher {
            program: program.to_owned(),
            home: home.root().to_owned(),
            models: models.to_vec(),
            admissions,
            addresses: handle.addresses().to_vec(),
        };
        let (has_node, has_nodes) = watch::channel(());
        let mut cluster = Self {
            handle: Some(handle),
            process_ids: Vec::new(),
            supervisors: JoinSet::new(),
            has_nodes,
            is_stopping: watch::Sender::new(false),
            product_servers: Vec::new(),
            runtime,
        };
        let spinner = host.spinner("starting nodes");
        let joined = cluster.runtime.block_on(async {
            let launch = |kind| launcher.launch(kind, &mut cluster.product_servers);
            let processes: Result<Vec<_>, _> = kinds.into_iter().map(launch).collect();
            let mut processes = processes?;
            if let Some(handle) = &cluster.handle {
                wait_until_joined(handle, &mut processes).await?;
            }
            for process in processes {
                cluster.process_ids.extend(process.id());
                let supervise =
                    process.supervise(launcher.clone(), cluster.is_stopping.subscribe());
                let has_node = has_node.clone();
                cluster.supervisors.spawn(async move {
                    supervise.await;
                    drop(has_node);
                });
            }
            Ok(())
        });
        spinner.finish();
        joined.map(|()| cluster)
    }

    fn handle(&self) -> &Handle {
        self.handle.as_ref().expect("the cluster is not stopping")
    }

    /// Returns a dialer with which this process generates and scores. Its texts count as those of the
    /// jobs, so a proof can start from their hidden states.
    pub fn dialer(&self) -> Result<Dialer, Error> {
        let handle = self.handle();
        let admin = handle.admissions().own_admin(handle.addresses().to_vec());
        let admin = admin.map_err(failure)?;
        let addresses = admin.coordinator_addresses().map_err(failure)?;
        Ok(Dialer::new(addresses, Some(admin.client_identity())))
    }

    /// Completes when all node processes have ended, and none will be started.
    pub async fn ended(&self) {
        let _ = self.has_nodes.clone().wait_until(|()| false).await;
    }

    /// Proves one input. The coordinator has verified the result.
    pub fn prove(&self, host: &dyn Host, spec: &JobSpec) -> Result<JobResult, Error> {
        self.run_job(host, spec, DEFAULT_PRIORITY)
    }

    fn run_job(&self, host: &dyn Host, spec: &JobSpec, priority: u8) -> Result<JobResult, Error> {
        self.runtime.block_on(async {
            let submitted = (self.handle()).submit_at(spec.encode(), spec.model, priority);
            let mut job = (submitted.await)
                .map_err(|refusal| RequestError::RefusedByNodes(refusal.to_string()))?;
            let mut watcher = host.watch_job(job.groups() as usize);
            loop {
                let progress = tokio::select! {
                    progress = job.next() => progress,
                    // The coordinator would wait for new nodes, but none will be started.
                    () = self.ended() => {
                        let reason = "all node processes have ended; the machine may be short of memory";
                        return Err(job_failure(reason.to_owned()));
                    }
                };
                let Some(progress) = progress else { break };
                watcher(&Event {
                    job: job.id(),
                    phase: progress.phase.to_owned(),
                    done: progress.done,
                    total: progress.total,
                    node: 0,
                    text: match progress.node {
                        Some(node) if !progress.text.is_empty() => {
                            format!("{node} {}", progress.text)
                        }
                        _ => progress.text,
                    },
                });
            }
            job.result().await.map_err(|error| match error {
                CoordinatorError::Job(reason) => job_failure(reason),
                error => failure(error),
            })
        })
    }

    /// Returns the CPU time used so far by the nodes that are still running.
    pub fn nodes_cpu_time(&self) -> Duration {
        let ids = self.process_ids.iter().copied();
        ids.map(usage::cpu_time_of).sum()
    }
}

impl Nodes for LocalCluster {
    fn link_memory(&self, model: &ModelFolder) -> Result<u64, Error> {
        (self.runtime.block_on(self.handle().link_memory(model.id))).map_err(failure)
    }

    fn run(
        &self,
        host: &dyn Host,
        _: &ModelFolder,
        job: &JobSpec,
        priority: u8,
    ) -> Result<JobResult, Error> {
        self.run_job(host, job, priority)
    }
}

impl Drop for LocalCluster {
    /// Shuts down the coordinator and waits for the nodes to exit.
    fn drop(&mut self) {
        self.is_stopping.send_replace(true);
        self.runtime.block_on(async {
            if let Some(handle) = self.handle.take() {
                handle.shutdown().await;
            }
            self.product_servers.clear();
            let all_ended = async { while self.supervisors.join_next().await.is_some() {} };
            let _ = tokio::time::timeout(LEAVE_TIMEOUT, all_ended).await;
            // This kills the processes that have outlived the timeout.
            self.supervisors.shutdown().await;
        });
    }
}

async fn wait_until_joined(handle: &Handle, processes: &mut [NodeProcess]) -> Result<(), Error> {
    let started = Instant::now();
    let nodes = processes.iter().map(NodeProcess::nodes).sum();
    loop {
        let joined = handle.wait_for_nodes(nodes, JOIN_POLL_INTERVAL).await;
        if joined.is_ok() || started.elapsed() > JOIN_TIMEOUT {
            return joined.map_err(failure);
        }
        for (number, process) in (1..).zip(processes.iter_mut()) {
            if let Some(status) = process.exit_status()? {
                return Err(failure(format!(
                    "node {number} ended before it joined ({status}); its message is above"
                )));
            }
        }
    }
}
