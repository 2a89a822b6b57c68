//! Runs a local cluster: a coordinator in this process and nodes as child processes, connected by
//! QUIC on loopback.
//!
//! Each child's standard input is a pipe from this process. The child exits when the pipe closes,
//! however this process ends. If the model has a cache of matrix products, it is a socket instead,
//! on which the child uses that cache.

use crate::{Admissions, Coordinator, Handle, JobResult, LocalConfig, Progress, SuiteChecker};
use obelysk_model::infer::products::ProductCache;
use obelysk_node::group_job::GroupJobSpec;
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::{ModelFolder, Token, usage};
use obelysk_protocol::wire::Event;
use obelysk_runtime::cluster::blocking::Runtime;
use obelysk_runtime::error::{ClusterError, Error, RequestError};
use obelysk_runtime::host::Host;
use obelysk_runtime::models::home::HomeFolder;
use std::cell::RefCell;
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};

/// Time allowed for nodes to join. Starting and connecting normally takes far less.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for nodes to exit after the job.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Lease duration. On a small machine, a segment of a long text takes minutes and reports no
/// progress in between.
const LEASE_MS: u64 = 30 * 60 * 1000;
/// Pause before a retry. It is short, because local nodes recover immediately or not at all.
const RETRY_PAUSE_MS: u64 = 50;
/// Interval for checking that the node processes are still running while no events arrive.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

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

/// An in-process coordinator and the node processes that have joined it.
pub struct LocalCluster {
    runtime: Runtime,
    handle: Handle,
    children: RefCell<Vec<Child>>,
    product_servers: Vec<ProductServer>,
}

/// A thread that serves the cache of products to one child. Dropping it ends both.
struct ProductServer(Arc<UnixStream>);

impl ProductServer {
    /// Starts the thread, and makes its socket the standard input of `command`.
    fn start(cache: Arc<ProductCache>, command: &mut Command) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        let server = Self(Arc::new(ours));
        let own = Self(server.0.clone());
        std::thread::Builder::new().spawn(move || {
            if let Err(error) = cache.serve(&own.0) {
                tracing::debug!(%error, "a local node stopped using the cached products");
            }
            drop(own);
        })?;
        command
            .stdin(OwnedFd::from(theirs))
            .env(PRODUCTS_VARIABLE, "1");
        Ok(server)
    }
}

impl Drop for ProductServer {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl LocalCluster {
    /// Starts `nodes` processes of `program` for one model, and waits until they have joined. With
    /// `low_priority`, they run at a lower CPU priority.
    pub fn start(
        host: &dyn Host,
        program: &Path,
        home: &HomeFolder,
        model: &ModelFolder,
        nodes: u32,
        low_priority: bool,
    ) -> Result<Self, Error> {
        let mut config = LocalConfig {
            nodes,
            ..LocalConfig::default()
        };
        config.coordinator.lease_ms = LEASE_MS;
        config.coordinator.retry_pause_ms = RETRY_PAUSE_MS;
        let runtime = Runtime::new()?;
        let checker = SuiteChecker::new([model.registered.clone()]);
        let admissions = Arc::new(Admissions::in_memory().map_err(failure)?);
        let handle = runtime.block_on(Coordinator::start(
            config.coordinator.clone(),
            admissions,
            Arc::new(checker),
            None,
        ));
        let mut cluster = Self {
            runtime,
            handle: handle.map_err(failure)?,
            children: RefCell::default(),
            product_servers: Vec::new(),
        };
        let spinner = host.spinner("starting nodes");
        spinner.set_message(&format!("starting {nodes} nodes"));
        let joined = cluster.spawn_nodes(program, home, model, &config, low_priority);
        spinner.finish();
        match joined {
            Ok(()) => Ok(cluster),
            Err(error) => {
                cluster.stop();
                Err(error)
            }
        }
    }

    fn spawn_nodes(
        &mut self,
        program: &Path,
        home: &HomeFolder,
        model: &ModelFolder,
        config: &LocalConfig,
        low_priority: bool,
    ) -> Result<(), Error> {
        // A child belongs to the runtime it was started in.
        let _runtime_guard = self.runtime.enter();
        let token = self
            .handle
            .invite(JOIN_TIMEOUT * 2, config.nodes)
            .map_err(failure)?;
        for node_number in 1..=config.nodes {
            let mut command = node_command(
                program,
                home,
                model,
                &token,
                config,
                low_priority,
                node_number,
            );
            let cannot_start = |error: io::Error| {
                failure(format!(
                    "cannot start a node process: {error}; check the process limits and {}",
                    program.display()
                ))
            };
            let server = (model.products()).map(|cache| ProductServer::start(cache, &mut command));
            self.product_servers
                .extend(server.transpose().map_err(cannot_start)?);
            self.children
                .get_mut()
                .push(command.spawn().map_err(cannot_start)?);
        }
        self.runtime
            .block_on(wait_until_joined(&self.handle, self.children.get_mut()))
    }

    /// Proves one input.
    pub fn prove(&self, host: &dyn Host, spec: &JobSpec) -> Result<JobResult, Error> {
        self.prove_job(host, &spec.clone().into())
    }

    /// Like [`Self::prove`], also for a link of a continued proof.
    #[doc(hidden)]
    pub fn prove_job(&self, host: &dyn Host, job: &GroupJobSpec) -> Result<JobResult, Error> {
        let mut watcher = None;
        self.prove_job_with_progress(job, |segments, progress| {
            let text = match &progress.node {
                Some(node) if !progress.text.is_empty() => format!("{node} {}", progress.text),
                _ => progress.text.clone(),
            };
            let watcher = watcher.get_or_insert_with(|| host.watch_job(segments));
            watcher(&Event {
                job: [0; 32],
                phase: progress.phase.to_owned(),
                done: progress.done,
                total: progress.total,
                node: 0,
                text,
            });
        })
    }

    /// Proves one input, and calls `on_progress` with the number of segments for every progress
    /// event.
    pub fn prove_with_progress(
        &self,
        spec: &JobSpec,
        on_progress: impl FnMut(usize, &Progress),
    ) -> Result<JobResult, Error> {
        self.prove_job_with_progress(&spec.clone().into(), on_progress)
    }

    /// Like [`Self::prove_with_progress`], also for a link of a continued proof.
    #[doc(hidden)]
    pub fn prove_job_with_progress(
        &self,
        spec: &GroupJobSpec,
        mut on_progress: impl FnMut(usize, &Progress),
    ) -> Result<JobResult, Error> {
        let Self {
            runtime,
            handle,
            children,
            ..
        } = self;
        runtime.block_on(async {
            let mut job = handle.submit(spec.encode(), spec.own.model).await.map_err(|refusal| RequestError::RefusedByNodes(refusal.to_string()))?;
            let segments = job.segments() as usize;
            loop {
                tokio::select! {
                    event = job.next() => match event {
                        Some(event) => on_progress(segments, &event),
                        None => return job.result().await.map_err(failure),
                    },
                    // The coordinator would wait for new nodes, but none will be started.
                    () = tokio::time::sleep(LIVENESS_INTERVAL) => if children.borrow_mut().iter_mut().all(|child| !matches!(child.try_wait(), Ok(None))) {
                        return Err(failure("all node processes have ended; the machine may be short of memory"));
                    },
                }
            }
        })
    }

    /// Returns the memory to which the links of a model's continued proofs are cut.
    #[doc(hidden)]
    pub fn link_memory(&self, model: [u8; 32]) -> Result<u64, Error> {
        (self.runtime.block_on(self.handle.link_memory(model))).map_err(failure)
    }

    /// Returns the CPU time used so far by the nodes that are still running.
    pub fn nodes_cpu_time(&self) -> Duration {
        self.children
            .borrow()
            .iter()
            .filter_map(Child::id)
            .map(usage::cpu_time_of)
            .sum()
    }

    /// Shuts down the coordinator and waits for the nodes to exit.
    pub fn stop(mut self) {
        self.runtime.block_on(async {
            self.handle.shutdown().await;
            self.product_servers.clear();
            for child in self.children.get_mut() {
                // A child that outlives the timeout is killed on drop.
                let _ = tokio::time::timeout(LEAVE_TIMEOUT, child.wait()).await;
            }
        });
    }
}

fn node_command(
    program: &Path,
    home: &HomeFolder,
    model: &ModelFolder,
    token: &Token,
    config: &LocalConfig,
    low_priority: bool,
    node_number: u32,
) -> Command {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let cores_per_node = u32::try_from(cores)
        .unwrap_or(u32::MAX)
        .div_ceil(config.nodes.max(1))
        .max(1);
    let threads = if config.threads_per_node == 0 {
        cores_per_node
    } else {
        config.threads_per_node
    };
    let mut command = Command::new(program);
    command.arg0("obelysk");
    command
        .arg("--home")
        .arg(home.root())
        .args(["node", "join", "--tied"]);
    command.env_remove(UPSTREAM_KEY_VARIABLE);
    // Pass the token in the environment, because arguments are visible to all users.
    command.env(TOKEN_VARIABLE, token.to_line().as_str());
    command.args([
        "--name",
        &format!("local-{node_number}"),
        "--threads",
        &threads.to_string(),
    ]);
    command.args(["--share-memory", &config.nodes.max(1).to_string()]);
    command
        .arg("--model")
        .arg(&model.path)
        .args(low_priority.then_some("--gentle"));
    if std::env::var_os(LOG_VARIABLE).is_none() {
        command.env(LOG_VARIABLE, "error");
    }
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true);
    command
}

async fn wait_until_joined(handle: &Handle, children: &mut [Child]) -> Result<(), Error> {
    let started = Instant::now();
    let pause = Duration::from_millis(50);
    loop {
        if handle.wait_for_nodes(children.len(), pause).await.is_ok() {
            return Ok(());
        }
        for (i, child) in children.iter_mut().enumerate() {
            if let Some(status) = child.try_wait()? {
                return Err(failure(format!(
                    "node {} ended before it joined ({status}); its message is above",
                    i + 1
                )));
            }
        }
        if started.elapsed() > JOIN_TIMEOUT {
            return handle
                .wait_for_nodes(children.len(), pause)
                .await
                .map_err(failure);
        }
    }
}
