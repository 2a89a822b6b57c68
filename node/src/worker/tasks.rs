//! The node's side of the task service (see [`obelysk_net::service::tasks`]), through which a
//! cluster registers a model: each task is one step of hashing, quantising or committing to its
//! weights. The node runs one task at a time, concurrently with its other work.
//!
//! A computation outlives the connection. Its outputs stay on disk until the next task, so a
//! coordinator that restarts loses nothing.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_model::fetch::space;
use obelysk_net::service::tasks::{
    Blob, Cause, MAX_ACCESS_BYTES, Order, Report, Resources, SERVICE, TASK_EPOCH, Task,
    TaskFailure, TaskId,
};
use obelysk_net::service::{self, ServiceError};
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{mpsc, oneshot};

use super::services::Activity;
use crate::Encoder;
use crate::config::NodeSettings;
use crate::error::TransportError;
use crate::identity::IdentityStore;
use crate::machine::MemoryBudget;
use crate::registration::{Executor, release_memory};
use crate::transport::{
    BlobSource as _, CompleteBlob, FileSource, PartialBlobs, fetch_part, offer,
};

/// Interval at which an idle node reports its resources.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a running task marks the node as active.
const ACTIVITY_INTERVAL: Duration = Duration::from_millis(500);
/// Pause before a stream that broke is opened again.
const REOPEN_PAUSE: Duration = Duration::from_secs(2);
/// Downloaded tensors and other files are removed after this long without a task.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// Subfolders for the last task's inputs and outputs (named by digest), for its temporary files,
/// and for the tensor cache.
const BLOBS_FOLDER: &str = "blobs";
const SCRATCH_FOLDER: &str = "scratch";
const TENSORS_FOLDER: &str = "tensors";

/// Runs tasks in a dedicated folder.
pub(super) struct TaskRunner {
    folder: PathBuf,
    encoder: Encoder<'static>,
    /// Locked for as long as a task is computed.
    workspace: Arc<tokio::sync::Mutex<Workspace>>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Workspace {
    /// Created for the first task, and dropped after [`MAX_IDLE`].
    executor: Option<Executor>,
    /// The last task that succeeded, and its outputs.
    last_result: Option<(TaskId, Vec<FileSource>)>,
}

#[derive(Default)]
struct Progress {
    /// The task that was started and not yet delivered.
    current_task: Option<TaskId>,
    last_active: Option<Instant>,
}

impl TaskRunner {
    /// Creates the runner of a node that has a state folder, and removes the files left by an
    /// earlier process. On a machine with several GPUs only the first node gets a runner, because
    /// nodes of one machine must not confirm each other's results.
    pub(super) fn for_node(
        config: &NodeSettings,
        store: &IdentityStore,
        encoder: Encoder<'static>,
    ) -> Option<Arc<Self>> {
        let folder = store.sibling_path("tasks")?;
        // The state folders of the other GPUs are `cards/N` inside that of the first.
        if config.sharers > 1
            && folder
                .ancestors()
                .nth(2)
                .is_some_and(|parent| parent.ends_with("cards"))
        {
            return None;
        }
        let _ = std::fs::remove_dir_all(&folder);
        Some(Arc::new(Self {
            folder,
            encoder,
            workspace: Arc::default(),
            progress: Mutex::default(),
        }))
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
            }
            tokio::time::sleep(ACTIVITY_INTERVAL).await;
        }
    }

    /// Accepts tasks for as long as the connection lasts, if the coordinator has this service.
    pub(super) async fn serve(self: Arc<Self>, connection: Connection) {
        while connection.close_reason().is_none() {
            match self.serve_stream(&connection).await {
                Err(ServiceError::Unsupported(_)) => return,
                Err(error) => tracing::debug!(%error, "the stream of tasks ended"),
                Ok(()) => {}
            }
            tokio::time::sleep(REOPEN_PAUSE).await;
        }
    }

    async fn serve_stream(self: &Arc<Self>, connection: &Connection) -> Result<(), ServiceError> {
        let (mut send, recv) = service::open(connection, SERVICE).await?;
        let (order_sender, mut orders) = mpsc::channel(1);
        let work = async {
            loop {
                service::send(&mut send, &Report::Ready(self.resources()), &[]).await?;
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
        let free = self
            .folder
            .parent()
            .and_then(|state| space::free(state).ok())
            .unwrap_or(0);
        // Files of earlier tasks count as free space, because the next task can replace them.
        let reclaimable: u64 = [BLOBS_FOLDER, TENSORS_FOLDER]
            .into_iter()
            .map(|name| folder_bytes(&self.folder.join(name)))
            .sum();
        let disk_bytes = free
            .saturating_add(reclaimable)
            .saturating_sub(space::RESERVE_BYTES);
        // A process has only one runner, which may use the memory of all its nodes.
        let memory_bytes = MemoryBudget::of_node(1).total_bytes() as u64;
        Resources {
            memory_bytes,
            disk_bytes,
            holds: self.progress().current_task,
        }
    }

    /// Removes all files and cached data once no task has run for [`MAX_IDLE`].
    fn clean_up_if_idle(&self) {
        let Ok(mut workspace) = self.workspace.try_lock() else {
            return;
        };
        let mut progress = self.progress();
        if progress
            .last_active
            .is_some_and(|at| at.elapsed() > MAX_IDLE)
            && workspace.executor.is_some()
        {
            *workspace = Workspace::default();
            progress.current_task = None;
            let _ = std::fs::remove_dir_all(&self.folder);
        }
    }

    /// Computes a task, uploads its outputs, and reports the outcome. `access_data`, such as signed
    /// URLs, lets the task download its source files.
    async fn run(
        self: &Arc<Self>,
        connection: &Connection,
        send: &mut SendStream,
        orders: &mut mpsc::Receiver<(Order, Vec<u8>)>,
        task: Task,
        access_data: Vec<u8>,
    ) -> Result<(), ServiceError> {
        let id = task.id();
        self.progress().current_task = Some(id);
        let mut outcome = self.compute(connection, task, access_data).await;
        if let Ok(outputs) = &outcome {
            let _workspace_guard = self.workspace.lock().await;
            service::send(
                send,
                &Report::Made(outputs.iter().map(|file| file.blob().into()).collect()),
                &[],
            )
            .await?;
            let Some((Order::Upload, _)) = orders.recv().await else {
                return Err(ServiceError::Invalid(
                    "the order to upload was expected".to_owned(),
                ));
            };
            if let Err(error) = upload(connection, outputs).await {
                outcome = Err(TaskFailure::new(
                    Cause::Node,
                    format!("the coordinator did not accept its result: {error}"),
                ));
            }
        }
        self.progress().last_active = Some(Instant::now());
        if let Err(failure) = &outcome {
            tracing::warn!(task = %id, reason = failure.reason, "a registration task failed");
        }
        service::send(
            send,
            &outcome.map_or_else(Report::Failed, |_| Report::Uploaded),
            &[],
        )
        .await?;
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
    ) -> Result<Vec<FileSource>, TaskFailure> {
        let id = task.id();
        let mut workspace = self.workspace.clone().lock_owned().await;
        if let Some((_, outputs)) = workspace
            .last_result
            .as_ref()
            .filter(|(finished, _)| *finished == id)
        {
            return Ok(outputs.clone());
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
                let scratch = runner.folder.join(SCRATCH_FOLDER);
                let executor = workspace.executor.get_or_insert_with(|| {
                    Executor::new(runner.folder.join(TENSORS_FOLDER), runner.encoder.clone())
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
                workspace.last_result = outputs.as_ref().ok().map(|outputs| (id, outputs.clone()));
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

fn folder_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.metadata().ok())
        .map(|file| file.len())
        .sum()
}

fn disk_error(path: &Path, cause: &std::io::Error) -> TransportError {
    TransportError::Disk {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}
