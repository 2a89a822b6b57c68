//! The node's side of the task service (see [`obelysk_net::service::tasks`]), through which a
//! cluster registers a model or compresses a proof: each task is one step of hashing, quantising,
//! committing or proving. The node runs one task at a time, concurrently with its other work.
//!
//! The nodes of one process share its threads, its downloaded tensors and its budget of memory and
//! disk. They all report that budget, and the coordinator starts as many tasks as fit it.
//!
//! A computation outlives the connection. Its outputs stay on disk until the next task, so a
//! coordinator that restarts loses nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use obelysk_model::fetch::space;
use obelysk_net::service::task_jobs::{NODE_SERVICE, Spent};
use obelysk_net::service::tasks::{
    Blob, Cause, MAX_ACCESS_BYTES, Order, Report, Resources, TASK_EPOCH, Task, TaskFailure, TaskId,
};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::usage::CpuTimer;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{mpsc, oneshot, watch};

use super::services::Activity;
use crate::config::NodeSettings;
use crate::registration::source_cache::{SourceCache, tree_bytes};
use crate::registration::{Executor, release_memory};
use obelysk_net::error::TransportError;
use obelysk_net::identity::{IdentityStore, NodeKeyId};
use obelysk_net::transport::{
    BlobSource as _, CompleteBlob, FileSource, PartialBlobs, fetch_part, offer,
};
use obelysk_net::watch::WatchExt as _;
use obelysk_runtime::machine::MemoryBudget;
use obelysk_runtime::register::encoder::Encoder;

/// Interval at which an idle node reports its resources.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a running task marks the node as active.
const ACTIVITY_INTERVAL: Duration = Duration::from_millis(500);
/// Pause before a stream that broke is opened again.
const REOPEN_PAUSE: Duration = Duration::from_secs(2);
/// Time for which a node waits for each node before it in its process to join.
const FIRST_NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Downloaded tensors and other files are removed after this long without a task.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// The folder for all tasks of a process, in the state folder of its first node.
const TASKS_FOLDER: &str = "tasks";
/// Subfolders for the last task's inputs and outputs (named by digest), for its temporary files,
/// and for the tensor cache.
const BLOBS_FOLDER: &str = "blobs";
const SCRATCH_FOLDER: &str = "scratch";
const TENSORS_FOLDER: &str = "tensors";

/// The state that the runners of one process share.
struct Machine {
    folder: PathBuf,
    nodes: u32,
    sources: Arc<SourceCache>,
    /// The node that stands for the machine in a vote: the first one that has joined.
    first_node: watch::Sender<Option<NodeKeyId>>,
    /// The time at which any of the nodes last had a task.
    activity: Activity,
}

impl Machine {
    /// Returns the machine whose tasks use this folder. The first call removes the files left by an
    /// earlier process.
    fn in_folder(folder: PathBuf, nodes: u32) -> Arc<Self> {
        static MACHINES: Mutex<BTreeMap<PathBuf, Weak<Machine>>> = Mutex::new(BTreeMap::new());
        let mut machines = MACHINES.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(machine) = machines.get(&folder).and_then(Weak::upgrade) {
            return machine;
        }
        let _ = std::fs::remove_dir_all(&folder);
        let machine = Arc::new(Self {
            sources: Arc::new(SourceCache::new(folder.join(TENSORS_FOLDER), nodes)),
            folder: folder.clone(),
            nodes,
            first_node: watch::Sender::new(None),
            activity: Activity::new(),
        });
        machines.retain(|_, machine| machine.strong_count() > 0);
        machines.insert(folder, Arc::downgrade(&machine));
        machine
    }

    /// Lets this node stand for the machine, unless another does.
    fn elect(&self, node: NodeKeyId) {
        self.first_node
            .send_modify(|first| *first = first.or(Some(node)));
    }
}

/// Runs one node's tasks in a dedicated folder.
pub(super) struct TaskRunner {
    folder: PathBuf,
    machine: Arc<Machine>,
    /// The number of nodes before this one in its process.
    position: u32,
    encoder: Encoder<'static>,
    /// Locked for as long as a task is computed.
    workspace: Arc<tokio::sync::Mutex<Workspace>>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Workspace {
    /// Created for the first task, and dropped after [`MAX_IDLE`].
    executor: Option<Executor>,
    /// The last task that succeeded, and its result.
    last_result: Option<(TaskId, Computed)>,
}

/// A task's outputs, and the time that they took.
#[derive(Clone)]
struct Computed {
    outputs: Vec<FileSource>,
    spent: Spent,
}

/// The sending half of the stream of tasks.
struct Reports {
    stream: SendStream,
}

impl Reports {
    async fn send(&mut self, report: &Report) -> Result<(), ServiceError> {
        service::send(&mut self.stream, report, &[]).await
    }

    async fn send_outputs(&mut self, computed: &Computed) -> Result<(), ServiceError> {
        let blobs = computed.outputs.iter().map(|file| file.blob().into());
        let payload = serde_json::to_vec(&computed.spent).unwrap_or_default();
        service::send(&mut self.stream, &Report::Made(blobs.collect()), &payload).await
    }
}

#[derive(Default)]
struct Progress {
    /// The task that was started and not yet delivered.
    current_task: Option<TaskId>,
    last_active: Option<Instant>,
    /// The node's key, once it has one.
    identity: Option<NodeKeyId>,
}

impl TaskRunner {
    /// Creates the runner of a node that has a state folder.
    pub(super) fn for_node(
        config: &NodeSettings,
        store: &IdentityStore,
        encoder: Encoder<'static>,
    ) -> Option<Arc<Self>> {
        let own_folder = store.sibling_path(TASKS_FOLDER)?;
        let state = own_folder.parent()?;
        // The state folders of the other GPUs are `cards/N` inside that of the first.
        let cards = state
            .parent()
            .filter(|parent| config.sharers > 1 && parent.ends_with("cards"));
        let first_state = cards.and_then(Path::parent).unwrap_or(state);
        let machine = Machine::in_folder(first_state.join(TASKS_FOLDER), config.sharers);
        let subfolder = cards.and(state.file_name()).unwrap_or_default();
        let number = subfolder.to_str().and_then(|name| name.parse().ok());
        Some(Arc::new(Self {
            folder: machine.folder.join(subfolder),
            machine,
            position: number.map_or(0, |number: u32| number.saturating_sub(1)),
            encoder,
            workspace: Arc::default(),
            progress: Mutex::default(),
        }))
    }

    /// Records the identity under which the node has joined.
    pub(super) fn set_identity(&self, node: NodeKeyId) {
        self.progress().identity = Some(node);
        if self.position == 0 {
            self.machine.elect(node);
        }
    }

    /// Returns the node that stands for this one's machine, unless that is this node.
    fn first_node(&self) -> Option<NodeKeyId> {
        let identity = self.progress().identity;
        let first_node = self.machine.first_node.subscribe().get();
        first_node.filter(|first| Some(*first) != identity)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the node as active during a task, so that it does not exit as idle.
    pub(super) async fn report_activity(self: Arc<Self>, activity: Activity) {
        loop {
            let just_finished = self
                .progress()
                .last_active
                .is_some_and(|at| at.elapsed() < 2 * ACTIVITY_INTERVAL);
            if just_finished || self.workspace.try_lock().is_err() {
                activity.touch();
                self.machine.activity.touch();
            }
            tokio::time::sleep(ACTIVITY_INTERVAL).await;
        }
    }

    /// Waits until a node stands for the machine. If those before this one are banned or cannot
    /// enrol, it does so itself. The same node thus does after a restart, as stored results require.
    async fn wait_for_first_node(&self, timeout_per_node: Duration) {
        let mut first_node = self.machine.first_node.subscribe();
        let elected = first_node.wait_until(Option::is_some);
        let _ = tokio::time::timeout(timeout_per_node * self.position, elected).await;
        let identity = self.progress().identity;
        identity
            .into_iter()
            .for_each(|node| self.machine.elect(node));
    }

    /// Accepts tasks for as long as the connection lasts.
    pub(super) async fn serve(self: Arc<Self>, connection: Connection) {
        self.wait_for_first_node(FIRST_NODE_TIMEOUT).await;
        while connection.close_reason().is_none() {
            if let Err(error) = self.serve_stream(&connection).await {
                tracing::debug!(%error, "the stream of tasks ended");
            }
            tokio::time::sleep(REOPEN_PAUSE).await;
        }
    }

    async fn serve_stream(self: &Arc<Self>, connection: &Connection) -> Result<(), ServiceError> {
        let (stream, recv) = service::open(connection, NODE_SERVICE).await?;
        let mut send = Reports { stream };
        let (order_sender, mut orders) = mpsc::channel(1);
        let work = async {
            loop {
                send.send(&Report::Ready(self.resources())).await?;
                match tokio::time::timeout(REPORT_INTERVAL, orders.recv()).await {
                    Ok(Some((Order::Run(task), access_data))) => {
                        self.run(connection, &mut send, &mut orders, task, access_data)
                            .await?
                    }
                    Ok(_) => return Err(ServiceError::Invalid("a task was expected".to_owned())),
                    Err(_) => self.clean_up_if_idle(),
                }
            }
        };
        tokio::select! {
            ended = read_orders(recv, order_sender) => ended,
            ended = work => ended,
        }
    }

    /// Returns the memory and disk space that this node offers for tasks.
    fn resources(&self) -> Resources {
        let folder = &self.machine.folder;
        let free = folder.parent().and_then(|state| space::free(state).ok());
        // The files of tasks count as free space, because it is the budget for all of them.
        let disk_bytes = free
            .unwrap_or(0)
            .saturating_add(tree_bytes(folder))
            .saturating_sub(space::RESERVE_BYTES);
        let first_node = self.first_node();
        Resources {
            memory_bytes: MemoryBudget::of_node(1).total_bytes() as u64,
            disk_bytes,
            holds: self.progress().current_task,
            first_node,
        }
    }

    /// Removes all files and cached data once no node of the process has had a task for
    /// [`MAX_IDLE`].
    fn clean_up_if_idle(&self) {
        let Ok(mut workspace) = self.workspace.try_lock() else {
            return;
        };
        if workspace.executor.is_some() && self.machine.activity.latest().elapsed() > MAX_IDLE {
            *workspace = Workspace::default();
            self.progress().current_task = None;
            self.remove_files();
            self.machine.sources.clear();
        }
    }

    fn remove_files(&self) {
        for name in [BLOBS_FOLDER, SCRATCH_FOLDER] {
            let _ = std::fs::remove_dir_all(self.folder.join(name));
        }
    }

    /// Computes a task, uploads its outputs, and reports the outcome. `access_data`, such as signed
    /// URLs, lets the task download its source files.
    async fn run(
        self: &Arc<Self>,
        connection: &Connection,
        send: &mut Reports,
        orders: &mut mpsc::Receiver<(Order, Vec<u8>)>,
        task: Task,
        access_data: Vec<u8>,
    ) -> Result<(), ServiceError> {
        let id = task.id();
        self.progress().current_task = Some(id);
        let mut outcome = self.compute(connection, task, access_data).await;
        if let Ok(computed) = &outcome {
            let _workspace_guard = self.workspace.lock().await;
            send.send_outputs(computed).await?;
            let Some((Order::Upload, _)) = orders.recv().await else {
                return Err(ServiceError::Invalid(
                    "the order to upload was expected".to_owned(),
                ));
            };
            if let Err(error) = upload(connection, &computed.outputs).await {
                outcome = Err(TaskFailure::new(
                    Cause::Node,
                    format!("the coordinator did not accept its result: {error}"),
                ));
            }
        }
        self.progress().last_active = Some(Instant::now());
        // Only running tasks count against the disk that the process's nodes share.
        if self.machine.nodes > 1 && outcome.is_ok() {
            let mut workspace = self.workspace.lock().await;
            workspace.last_result = None;
            self.remove_files();
        }
        if let Err(failure) = &outcome {
            tracing::warn!(task = %id, reason = failure.reason, "a task failed");
        }
        let report = outcome.map_or_else(Report::Failed, |_| Report::Uploaded);
        send.send(&report).await?;
        self.progress().current_task = None;
        Ok(())
    }

    /// Fetches a task's inputs and computes its outputs. A repeat of the last successful task
    /// returns the stored outputs.
    async fn compute(
        self: &Arc<Self>,
        connection: &Connection,
        task: Task,
        access_data: Vec<u8>,
    ) -> Result<Computed, TaskFailure> {
        let id = task.id();
        let mut workspace = self.workspace.clone().lock_owned().await;
        if let Some((_, computed)) = workspace
            .last_result
            .as_ref()
            .filter(|(finished, _)| *finished == id)
        {
            return Ok(computed.clone());
        }
        workspace.last_result = None;
        let inputs = self
            .fetch_inputs(connection, &task.inputs)
            .await
            .map_err(|error| TaskFailure::new(Cause::Node, error))?;
        let runner = self.clone();
        let (outcome_sender, outcome) = oneshot::channel();
        // Use a dedicated thread, because at shutdown the process would wait for the runtime's
        // blocking threads.
        let spawned = std::thread::Builder::new()
            .name("task".to_owned())
            .spawn(move || {
                let (started, cpu_timer) = (Instant::now(), CpuTimer::begin());
                let scratch = runner.folder.join(SCRATCH_FOLDER);
                let executor = workspace.executor.get_or_insert_with(|| {
                    Executor::new(runner.machine.sources.clone(), runner.encoder.clone())
                });
                let outputs = executor
                    .execute(&task.spec, &inputs, &access_data, &scratch)
                    .and_then(|paths| {
                        let stored: Result<Vec<_>, _> = paths
                            .into_iter()
                            .map(|path| runner.store_output(path))
                            .collect();
                        stored.map_err(|error| TaskFailure::new(Cause::Node, error))
                    });
                release_memory();
                let _ = std::fs::remove_dir_all(&scratch);
                let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
                let spent = Spent {
                    cpu_us: micros(cpu_timer.spent()),
                    gpu_us: micros(started.elapsed()) * u64::from(runner.encoder.has_gpu()),
                };
                let outputs = outputs.map(|outputs| Computed { outputs, spent });
                workspace.last_result = outputs.as_ref().ok().map(|it| (id, it.clone()));
                runner.progress().last_active = Some(Instant::now());
                drop(workspace);
                // The receiver is gone if the connection was lost in the meantime.
                let _ = outcome_sender.send(outputs);
            });
        spawned.map_err(|error| {
            TaskFailure::new(Cause::Node, format!("it cannot start a thread: {error}"))
        })?;
        outcome.await.unwrap_or_else(|_| {
            Err(TaskFailure::new(
                Cause::Node,
                "the task panicked; report this with the node's log",
            ))
        })
    }

    fn path_of(&self, blob: Blob) -> PathBuf {
        self.folder.join(BLOBS_FOLDER).join(blob.digest.to_string())
    }

    /// Downloads each missing input to a file, and removes all other files of earlier tasks.
    async fn fetch_inputs(
        &self,
        connection: &Connection,
        inputs: &[Blob],
    ) -> Result<Vec<PathBuf>, TransportError> {
        let paths: Vec<PathBuf> = inputs.iter().map(|&blob| self.path_of(blob)).collect();
        let _ = std::fs::remove_dir_all(self.folder.join(SCRATCH_FOLDER));
        for folder in [BLOBS_FOLDER, SCRATCH_FOLDER].map(|name| self.folder.join(name)) {
            std::fs::create_dir_all(&folder).map_err(|error| disk_error(&folder, &error))?;
        }
        let existing_files = std::fs::read_dir(self.folder.join(BLOBS_FOLDER))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        existing_files
            .filter(|path| !paths.contains(path))
            .for_each(|path| drop(std::fs::remove_file(path)));
        // The limit of 0 bytes means that an interrupted download is not kept on disk.
        let partial_downloads = Arc::new(PartialBlobs::open(
            &self.folder.join(SCRATCH_FOLDER).join("parts"),
            0,
        )?);
        for (&blob, path) in inputs.iter().zip(&paths) {
            if std::fs::metadata(path).is_ok_and(|file| file.len() == blob.length) {
                continue;
            }
            let download =
                fetch_part(connection, &partial_downloads, blob.into(), blob.length).await?;
            let path = path.clone();
            let stored = tokio::task::spawn_blocking(move || match download {
                CompleteBlob::File(file) => file.persist(&path),
                CompleteBlob::Memory(bytes) => {
                    std::fs::write(&path, bytes).map_err(|error| disk_error(&path, &error))
                }
            });
            stored
                .await
                .map_err(|error| TransportError::Lost(error.to_string()))??;
        }
        Ok(paths)
    }

    /// Moves an output into the blob folder, where the next task can use it as an input.
    fn store_output(&self, path: PathBuf) -> Result<FileSource, TransportError> {
        let mut file = FileSource::open(path)?;
        let blob_path = self.path_of(file.blob().into());
        std::fs::rename(&file.path, &blob_path).map_err(|error| disk_error(&blob_path, &error))?;
        file.path = blob_path;
        Ok(file)
    }
}

/// Forwards orders to a channel. Reading a frame is not cancel-safe, so it is kept separate from
/// the timeouts.
async fn read_orders(
    mut recv: RecvStream,
    orders: mpsc::Sender<(Order, Vec<u8>)>,
) -> Result<(), ServiceError> {
    while let Some(order) = service::receive(&mut recv, MAX_ACCESS_BYTES).await? {
        if orders.send(order).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn upload(connection: &Connection, outputs: &[FileSource]) -> Result<(), TransportError> {
    for file in outputs.iter().filter(|file| file.blob().length > 0) {
        offer(connection, TASK_EPOCH, file).await?;
    }
    Ok(())
}

fn disk_error(path: &Path, cause: &std::io::Error) -> TransportError {
    TransportError::Disk {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_net::identity::Id;

    #[tokio::test]
    async fn a_later_node_stands_for_the_machine_if_the_first_does_not_join() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = NodeSettings {
            sharers: 3,
            ..NodeSettings::new("box")
        };
        let runners = ["", "cards/2", "cards/3"].map(|state| {
            let store = IdentityStore::folder(&folder.path().join(state)).expect("created");
            TaskRunner::for_node(&config, &store, Encoder::default()).expect("it has a folder")
        });
        let keys = [1, 2, 3].map(|byte| Id([byte; 32]));
        for position in [1, 2, 0] {
            runners[position].set_identity(keys[position]);
            runners[position].wait_for_first_node(Duration::ZERO).await;
        }
        let first_nodes = runners.map(|runner| runner.resources().first_node);
        assert_eq!(first_nodes, [Some(keys[1]), None, Some(keys[1])]);
    }
}
