//! Runs a local cluster: a coordinator in this process and nodes as child processes, connected by
//! QUIC on loopback.
//!
//! Each child's standard input is a pipe from this process. The child exits when the pipe closes,
//! however this process ends.

use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::job_progress::JobBar;
use crate::cli::common::output::Out;
use anyhow::anyhow;
use obelysk_coordinator::{
    Admissions, Coordinator, Handle, JobResult, LocalConfig, Progress, SuiteChecker,
};
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::{ModelFolder, Token, usage};
use obelysk_runtime::proving::prove::{self, ProofWithCost};
use obelysk_sdk::{Job, Mode, Proof};
use std::cell::RefCell;
use std::pin::Pin;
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
/// Time for which a command that has ended waits for its blocking tasks.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A tokio runtime for one command. It is `None` only while it is dropped.
pub struct Runtime(Option<tokio::runtime::Runtime>);

impl Drop for Runtime {
    /// Bounds the shutdown, or one stuck task would make the process ignore every stop signal.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

impl Runtime {
    fn inner(&self) -> &tokio::runtime::Runtime {
        self.0.as_ref().expect("the runtime is not being dropped")
    }

    /// Runs `work` to completion. The future is boxed, because tokio's scheduler would otherwise be
    /// monomorphised for each command.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let work: Pin<Box<dyn Future<Output = T> + '_>> = Box::pin(work);
        self.inner().block_on(work)
    }

    /// Enters the runtime's context, so that this thread can spawn tasks and processes on it.
    pub fn enter(&self) -> tokio::runtime::EnterGuard<'_> {
        self.inner().enter()
    }
}

/// Creates a multi-threaded runtime.
pub fn runtime() -> Result<Runtime, Failure> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map(|runtime| Runtime(Some(runtime)))
        .code(Code::Internal)
}

/// Proves on `nodes` child processes.
pub fn prove(out: &Out, home: &Home, job: Job<'_>, nodes: u32) -> Result<Proof, Failure> {
    job.run_on_nodes(|model, spec| {
        let cpu_before = usage::cpu_time();
        let cluster = LocalCluster::start(out, home, model, nodes, false)?;
        let result = cluster.prove(out, spec);
        cluster.stop();
        let mut proved = ProofWithCost::from(result?);
        proved.core_seconds += (usage::cpu_time() - cpu_before).as_secs_f64();
        Ok(proved)
    })
}

/// An in-process coordinator and the node processes that have joined it.
pub struct LocalCluster {
    runtime: Runtime,
    handle: Handle,
    children: RefCell<Vec<Child>>,
}

impl LocalCluster {
    /// Starts `nodes` child processes that serve one model, and waits until they have joined. With
    /// `low_priority`, they run at a lower CPU priority.
    pub fn start(
        out: &Out,
        home: &Home,
        model: &ModelFolder,
        nodes: u32,
        low_priority: bool,
    ) -> Result<Self, Failure> {
        let mut config = LocalConfig {
            nodes,
            ..LocalConfig::default()
        };
        config.coordinator.lease_ms = LEASE_MS;
        config.coordinator.retry_pause_ms = RETRY_PAUSE_MS;
        let runtime = runtime()?;
        let checker = SuiteChecker::new([model.registered.clone()]);
        let admissions = Arc::new(Admissions::in_memory()?);
        let handle = runtime.block_on(Coordinator::start(
            config.coordinator.clone(),
            admissions,
            Arc::new(checker),
            None,
        ));
        let mut cluster = Self {
            runtime,
            handle: handle.code(Code::Cluster)?,
            children: RefCell::default(),
        };
        let spinner = out.spinner(format!("starting {nodes} nodes"));
        let joined = cluster.spawn_nodes(home, model, &config, low_priority);
        spinner.finish_and_clear();
        match joined {
            Ok(()) => Ok(cluster),
            Err(failure) => {
                cluster.stop();
                Err(failure)
            }
        }
    }

    fn spawn_nodes(
        &mut self,
        home: &Home,
        model: &ModelFolder,
        config: &LocalConfig,
        low_priority: bool,
    ) -> Result<(), Failure> {
        // A child belongs to the runtime it was started in.
        let _runtime_guard = self.runtime.enter();
        let token = self
            .handle
            .invite(JOIN_TIMEOUT * 2, config.nodes)
            .code(Code::Cluster)?;
        for node_number in 1..=config.nodes {
            self.children.get_mut().push(spawn_node(
                home,
                model,
                &token,
                config,
                low_priority,
                node_number,
            )?);
        }
        self.runtime
            .block_on(wait_until_joined(&self.handle, self.children.get_mut()))
    }

    /// Proves one input.
    pub fn prove(&self, out: &Out, spec: &JobSpec) -> Result<JobResult, Failure> {
        let mut bar = None;
        self.prove_with_progress(spec, |segments, event| {
            let node = event.node.as_deref().unwrap_or_default();
            let bar = bar.get_or_insert_with(|| JobBar::new(out, segments));
            bar.update(
                event.phase,
                event.done,
                event.total,
                &format!("{node} {}", event.text),
                !event.text.is_empty(),
            );
        })
    }

    /// Proves one input, and calls `on_progress` with the number of segments for every progress
    /// event.
    pub fn prove_with_progress(
        &self,
        spec: &JobSpec,
        mut on_progress: impl FnMut(usize, &Progress),
    ) -> Result<JobResult, Failure> {
        let Self {
            runtime,
            handle,
            children,
        } = self;
        runtime.block_on(async {
            let mut job = handle.submit(spec.encode(), spec.model).await?;
            let segments = job.segments() as usize;
            loop {
                tokio::select! {
                    event = job.next() => match event {
                        Some(event) => on_progress(segments, &event),
                        None => return job.result().await.code(Code::Cluster),
                    },
                    // The coordinator would wait for new nodes, but none will be started.
                    () = tokio::time::sleep(LIVENESS_INTERVAL) => if children.borrow_mut().iter_mut().all(|child| !matches!(child.try_wait(), Ok(None))) {
                        return Err(anyhow!("all node processes have ended; the machine may be short of memory")).code(Code::Cluster);
                    },
                }
            }
        })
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
            for child in self.children.get_mut() {
                // A child that outlives the timeout is killed on drop.
                let _ = tokio::time::timeout(LEAVE_TIMEOUT, child.wait()).await;
            }
        });
    }
}

fn spawn_node(
    home: &Home,
    model: &ModelFolder,
    token: &Token,
    config: &LocalConfig,
    low_priority: bool,
    node_number: u32,
) -> Result<Child, Failure> {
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
    // Run the same binary, even if its file has since been replaced by another release.
    let mut command = match cfg!(target_os = "linux") {
        true => Command::new("/proc/self/exe"),
        false => Command::new(std::env::current_exe()?),
    };
    command.arg0("obelysk");
    command
        .arg("--home")
        .arg(home.root())
        .args(["node", "join", "--tied"]);
    command.env_remove(crate::cli::serving::upstream::KEY_VARIABLE);
    // Pass the token in the environment, because arguments are visible to all users.
    command.env(
        super::node::join_token::TOKEN_VARIABLE,
        token.to_line().as_str(),
    );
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
    if std::env::var_os(crate::cli::LOG_VARIABLE).is_none() {
        command.env(crate::cli::LOG_VARIABLE, "error");
    }
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true);
    command
        .spawn()
        .map_err(|e| anyhow!("cannot start a node process: {e}; check the process limits"))
        .code(Code::Cluster)
}

async fn wait_until_joined(handle: &Handle, children: &mut [Child]) -> Result<(), Failure> {
    let started = Instant::now();
    let pause = Duration::from_millis(50);
    loop {
        if handle.wait_for_nodes(children.len(), pause).await.is_ok() {
            return Ok(());
        }
        for (i, child) in children.iter_mut().enumerate() {
            if let Some(status) = child.try_wait()? {
                return Err(anyhow!(
                    "node {} ended before it joined ({status}); its message is above",
                    i + 1
                ))
                .code(Code::Cluster);
            }
        }
        if started.elapsed() > JOIN_TIMEOUT {
            return handle
                .wait_for_nodes(children.len(), pause)
                .await
                .code(Code::Cluster);
        }
    }
}

/// Counts a proof with hidden weights, and adds its permit to the job. Other models need no permit.
pub fn permit(model: &ModelFolder, spec: &mut JobSpec) -> Result<(), Failure> {
    check_provable_on_nodes(model)?;
    Ok(prove::attach_permit(model, spec, None)?)
}

/// Refuses a model that nodes cannot prove in any mode.
pub fn check_provable_on_nodes(model: &ModelFolder) -> Result<(), Failure> {
    Ok(prove::check_nodes_can_prove(
        &model.registered,
        Mode::Forked,
    )?)
}
