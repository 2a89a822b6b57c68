//! Tracks the nodes' streams of tasks, and the jobs that are open in the scheduler.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use obelysk_coordinator_core::{JobId, TaskOffer, TaskSettings};
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::{Blob, Order, Task, TaskResult};
use obelysk_wire::BlobRef;
use tokio::sync::{Notify, Semaphore, mpsc};

use super::error::RequestError;
use super::opening::Opening;
use crate::accounts::{Counts, Owner};
use crate::commands::{Command, TaskCommand};

/// Runs a detached registration, as its command would.
pub trait Registrar: Send + Sync {
    /// Registers the model that `spec` describes on this coordinator, and presents `runner` there. This blocks.
    ///
    /// # Errors
    /// The cause and the remedy.
    fn register(&self, spec: &[u8], runner: Id<16>) -> Result<(), String>;
}

/// Number of stored specifications that are in memory at once.
const MAX_PLANNING: usize = 2;

/// The state of tasks that the scheduler shares with the streams of nodes and clients.
pub(crate) struct Tasks {
    streams: Mutex<BTreeMap<NodeKeyId, TaskStream>>,
    openings: Mutex<BTreeMap<JobId, Arc<Opening>>>,
    /// The number of the next stream or opening.
    next_number: AtomicU64,
    /// For each detached registration that this leader runs: the token of its runner.
    runners: Mutex<BTreeMap<JobId, Id<16>>>,
    pub(crate) registrar: OnceLock<Arc<dyn Registrar>>,
    /// The specifications of compressions that are being read or planned.
    pub(super) uploads: Counts<Owner>,
    /// Limits those that are planned from the store, as all are at once after a failover.
    pub(super) planning: Semaphore,
    /// Tells the supervisor that a job was accepted.
    pub(super) accepted: Notify,
    /// Serialises the changes to runs that depend on their earlier state.
    pub(super) runs_lock: tokio::sync::Mutex<()>,
}

/// A node's stream of tasks.
#[derive(Debug)]
pub(super) struct TaskStream {
    pub(super) offer: TaskOffer,
    /// Commands for the node, with their payloads.
    pub(super) orders: mpsc::Sender<(Order, Vec<u8>)>,
    pub(super) assignment: Option<Assignment>,
}

/// The task that a node is running.
#[derive(Debug, Clone)]
pub(crate) struct Assignment {
    pub(crate) job: JobId,
    pub(crate) epoch: u64,
    pub(crate) task: Task,
    pub(crate) started_at: Instant,
    /// Whether the node says that it began the task on an earlier connection.
    pub(crate) was_held: bool,
    /// The time that the node has reported with its outputs.
    pub(crate) spent: Option<Spent>,
    /// The outputs that the node has announced, and may therefore upload.
    pub(crate) outputs: Option<Vec<Blob>>,
}

/// Closes a job in the scheduler when it is dropped.
pub(super) struct OpeningGuard<'a> {
    tasks: &'a Tasks,
    opening: Arc<Opening>,
}

impl Deref for OpeningGuard<'_> {
    type Target = Opening;

    fn deref(&self) -> &Opening {
        &self.opening
    }
}

impl OpeningGuard<'_> {
    /// Returns whether the job has neither ended nor been opened again, and its term lasts.
    pub(super) fn is_current(&self) -> bool {
        let current = self.tasks.opening(self.job);
        current.is_some_and(|it| it.number == self.number) && !self.commands.is_closed()
    }
}

impl Drop for OpeningGuard<'_> {
    fn drop(&mut self) {
        self.tasks
            .openings()
            .retain(|_, it| it.number != self.number);
        self.close();
    }
}

impl Default for Tasks {
    fn default() -> Self {
        Self {
            streams: Mutex::default(),
            openings: Mutex::default(),
            next_number: AtomicU64::new(1),
            runners: Mutex::default(),
            registrar: OnceLock::new(),
            uploads: Counts::default(),
            planning: Semaphore::new(MAX_PLANNING),
            accepted: Notify::new(),
            runs_lock: tokio::sync::Mutex::default(),
        }
    }
}

impl Tasks {
    pub(super) fn streams(&self) -> MutexGuard<'_, BTreeMap<NodeKeyId, TaskStream>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn openings(&self) -> MutexGuard<'_, BTreeMap<JobId, Arc<Opening>>> {
        self.openings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn runners(&self) -> MutexGuard<'_, BTreeMap<JobId, Id<16>>> {
        self.runners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn opening(&self, job: JobId) -> Option<Arc<Opening>> {
        self.openings().get(&job).cloned()
    }

    /// Opens a job in the scheduler with these stored results, in place of any earlier opening.
    pub(super) async fn open(
        &self,
        commands: mpsc::Sender<Command>,
        job: JobId,
        settings: TaskSettings,
        results: Vec<TaskResult>,
    ) -> Result<OpeningGuard<'_>, RequestError> {
        let opening = {
            // Under this lock, the opening that stays has the highest number.
            let mut openings = self.openings();
            let opening = Arc::new(Opening {
                job,
                number: self.next_number(),
                commands,
                news: Mutex::default(),
            });
            if let Some(earlier) = openings.insert(job, opening.clone()) {
                earlier.news().is_displaced = true;
            }
            opening
        };
        let guard = OpeningGuard {
            tasks: self,
            opening,
        };
        let command = TaskCommand::Open {
            job,
            opening: guard.number,
            settings,
            results,
        };
        let sent = guard.commands.send(Command::Task(command)).await;
        sent.map_err(|_| RequestError::Stopping)?;
        Ok(guard)
    }

    /// Returns a node's current offer, if it has a stream.
    pub(crate) fn offer(&self, node: NodeKeyId) -> Option<TaskOffer> {
        Some(self.streams().get(&node)?.offer.clone())
    }

    /// Sends a node a task, and returns whether that stream exists and is idle. `access` is the data that the
    /// node needs to read the task's files, such as signed URLs.
    pub(crate) fn start(
        &self,
        node: NodeKeyId,
        stream: u64,
        assignment: Assignment,
        access: Vec<u8>,
    ) -> bool {
        let mut streams = self.streams();
        let is_idle = |it: &&mut TaskStream| it.offer.stream == stream && it.assignment.is_none();
        let Some(stream) = streams.get_mut(&node).filter(is_idle) else {
            return false;
        };
        let order = Order::Run(assignment.task.clone());
        let is_sent = stream.orders.try_send((order, access)).is_ok();
        stream.assignment = is_sent.then_some(assignment);
        is_sent
    }

    fn assignment(&self, node: NodeKeyId) -> Option<Assignment> {
        self.streams().get(&node)?.assignment.clone()
    }

    /// Returns whether a blob is an input of the node's task, so that the node may fetch it.
    pub(crate) fn is_input(&self, node: NodeKeyId, blob: BlobRef) -> bool {
        self.assignment(node)
            .is_some_and(|assignment| assignment.task.inputs.contains(&blob.into()))
    }

    /// Returns whether the node has announced a blob as an output of its task, so that it may
    /// upload it.
    pub(crate) fn is_output(&self, node: NodeKeyId, blob: BlobRef) -> bool {
        self.assignment(node)
            .and_then(|assignment| assignment.outputs)
            .is_some_and(|outputs| outputs.contains(&blob.into()))
    }
}
