//! Starts the node processes of a local cluster, and replaces the one on GPUs when it ends.

use super::{
    JOIN_TIMEOUT, LOG_VARIABLE, PRODUCTS_VARIABLE, TOKEN_VARIABLE, UPSTREAM_KEY_VARIABLE, failure,
};
use crate::Admissions;
use obelysk_model::infer::products::ProductCache;
use obelysk_net::backoff::Backoff;
use obelysk_net::watch::WatchExt as _;
use obelysk_runtime::error::Error;
use obelysk_runtime::models::model_folder::ModelFolder;
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};
use tokio::sync::watch;

/// The exit code of `node join` if it cannot open its GPUs.
const CANNOT_START: i32 = 2;
/// The pauses before a process is started again.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// After a process has run for this long, the pause is short again.
const STABLE_TIME: Duration = Duration::from_secs(600);

/// The GPUs of a local cluster.
#[derive(Clone, Debug)]
pub struct GpuOptions {
    /// Their indices.
    pub indices: Vec<usize>,
    /// Whether their failure is an error, instead of a reason to go on with the CPU.
    pub gpu_only: bool,
    /// Whether they get jobs. If not, generation may take all their memory.
    pub proves: bool,
}

/// What a process runs.
#[derive(Clone, Debug)]
pub(super) enum NodeKind {
    /// One of `count` nodes that share the CPU and the memory.
    Cpu {
        number: u32,
        count: u32,
        low_priority: bool,
    },
    /// A node on each GPU.
    Gpus(GpuOptions),
    /// A node on the CPU, in place of GPUs that can no longer be opened.
    Fallback,
}

/// Starts processes that join one coordinator.
#[derive(Clone)]
pub(super) struct Launcher {
    pub program: PathBuf,
    pub home: PathBuf,
    pub models: Vec<ModelFolder>,
    pub admissions: Arc<Admissions>,
    pub addresses: Vec<String>,
}

impl Launcher {
    /// Starts a process. If it uses this process's products, their server is added to `servers`. Must be
    /// called within the runtime that is to own it.
    pub(super) fn launch(
        &self,
        kind: NodeKind,
        servers: &mut Vec<ProductServer>,
    ) -> Result<NodeProcess, Error> {
        let ttl_s = 2 * JOIN_TIMEOUT.as_secs();
        let token = self.admissions.invite(ttl_s, 1, self.addresses.clone());
        let mut command = self.command(&kind);
        // Pass the token in the environment, because arguments are visible to all users.
        command.env(TOKEN_VARIABLE, token.map_err(failure)?.to_line().as_str());
        let cannot_start = |error: io::Error| {
            failure(format!(
                "cannot start a node process: {error}; check the process limits and {}",
                self.program.display()
            ))
        };
        if let (NodeKind::Cpu { .. }, [model]) = (&kind, &self.models[..])
            && let Some(cache) = model.products()
        {
            servers.push(ProductServer::start(cache, &mut command).map_err(cannot_start)?);
        }
        let child = command.spawn().map_err(cannot_start)?;
        Ok(NodeProcess { kind, child })
    }

    fn command(&self, kind: &NodeKind) -> Command {
        let mut command = Command::new(&self.program);
        command.arg0("obelysk").arg("--home").arg(&self.home);
        command.args(["node", "join", "--tied"]);
        for model in &self.models {
            command.arg("--model").arg(&model.path);
        }
        match *kind {
            NodeKind::Cpu {
                number,
                count,
                low_priority,
            } => {
                let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
                let threads = cores.div_ceil(count as usize);
                command.args(["--device", "cpu", "--name", &format!("local-{number}")]);
                command.args(["--threads", &threads.to_string()]);
                command.args(["--share-memory", &count.to_string()]);
                command.args(low_priority.then_some("--gentle"));
            }
            NodeKind::Gpus(ref options) => {
                let indices: Vec<_> = options.indices.iter().map(usize::to_string).collect();
                let device = format!("cuda:{}", indices.join(","));
                command.args(["--device", &device, "--name", "gpu"]);
                command.args(options.gpu_only.then_some("--gpu-only"));
                command.args((!options.proves).then_some("--without-proving"));
            }
            NodeKind::Fallback => _ = command.args(["--device", "cpu", "--name", "cpu"]),
        }
        let generates = !matches!(kind, NodeKind::Cpu { .. });
        if generates {
            // Ctrl-C must not reach it, because the parent lets its running answers finish.
            command.process_group(0);
        }
        if std::env::var_os(LOG_VARIABLE).is_none() {
            // A warning says when the CPU takes over from a GPU.
            let filter = generates.then_some("warn,quinn=error,rustls=error");
            command.env(LOG_VARIABLE, filter.unwrap_or("error"));
        }
        command.env_remove(UPSTREAM_KEY_VARIABLE);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        command
    }
}

/// A running child. Dropping it kills the process.
pub(super) struct NodeProcess {
    kind: NodeKind,
    child: Child,
}

impl NodeProcess {
    pub(crate) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    pub(crate) fn nodes(&self) -> usize {
        match &self.kind {
            NodeKind::Gpus(options) => options.indices.len(),
            NodeKind::Cpu { .. } | NodeKind::Fallback => 1,
        }
    }

    pub(super) fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Completes when the process has ended, and no other takes its place. The coordinator gives a
    /// successor the answers and jobs that were in progress.
    pub(super) async fn supervise(
        mut self,
        launcher: Launcher,
        mut is_stopping: watch::Receiver<bool>,
    ) {
        let mut backoff = RESTART_BACKOFF;
        loop {
            let started = Instant::now();
            // Waiting would close the pipe, and so end the process.
            let _pipe = self.child.stdin.take();
            let Ok(status) = self.child.wait().await else {
                return;
            };
            if is_stopping.get() {
                return;
            }
            let Some(kind) = self.kind.successor(status) else {
                return;
            };
            if started.elapsed() > STABLE_TIME {
                backoff.reset();
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.next_delay()) => {}
                _ = is_stopping.wait_until(|is_stopping| *is_stopping) => return,
            }
            match launcher.launch(kind, &mut Vec::new()) {
                Ok(process) => self = process,
                Err(error) => return tracing::error!("{error}"),
            }
        }
    }
}

impl NodeKind {
    /// Returns what replaces a process that has ended by itself, and logs why.
    fn successor(&self, status: ExitStatus) -> Option<Self> {
        let can_start = status.code() != Some(CANNOT_START);
        match self {
            Self::Gpus(_) | Self::Fallback if can_start => {
                tracing::warn!(%status, "the nodes' process has ended, and is started again");
                Some(self.clone())
            }
            Self::Gpus(options) if !options.gpu_only => {
                tracing::error!("the GPUs cannot be opened again, so the CPU generates and proves");
                Some(Self::Fallback)
            }
            _ => None,
        }
    }
}

/// A thread that serves the cache of products to one child. Dropping it ends both.
pub(super) struct ProductServer(Arc<UnixStream>);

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
