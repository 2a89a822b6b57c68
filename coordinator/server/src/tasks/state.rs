//! Tracks the nodes that accept tasks, their assignments, and the graphs of this leader's jobs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use obelysk_coordinator_core::JobId;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::{Blob, Order, Resources, Task, TaskId, Worker};
use obelysk_wire::BlobRef;
use tokio::sync::{mpsc, watch};

use super::graph::Graph;
use crate::accounts::{Counts, Owner};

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

/// The nodes that accept tasks, and their current assignments.
pub(crate) struct Tasks {
    workers: Mutex<BTreeMap<NodeKeyId, WorkerState>>,
    /// The graphs, by the name of their run. They are locked after `workers`, and before any one of them.
    graphs: Mutex<BTreeMap<String, SharedGraph>>,
    /// For each detached registration that this leader runs: the token of its runner.
    runners: Mutex<BTreeMap<JobId, Id<16>>>,
    pub(crate) registrar: OnceLock<Arc<dyn Registrar>>,
    /// The specifications of compressions that are being read or planned.
    pub(super) uploads: Counts<Owner>,
    /// Limits those that are planned from the store, as all are at once after a failover.
    pub(super) planning: tokio::sync::Semaphore,
    /// Announces that a worker has joined, left or finished a task, or that a job has changed.
    pub(super) changed: watch::Sender<()>,
    /// Serialises updates of the journal.
    pub(super) journal_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Clone)]
pub(super) struct WorkerState {
    pub(super) name: String,
    pub(super) resources: Resources,
    /// Commands for the node, with their payloads. The channel's identity also distinguishes this
    /// stream from a later stream of the same node.
    pub(super) orders: mpsc::Sender<(Order, Vec<u8>)>,
    pub(super) assignment: Option<Assignment>,
}

impl WorkerState {
    /// Sends the node a task, and returns whether it was idle and connected. `access` is the data that it needs
    /// to read the task's files, such as signed URLs.
    pub(super) fn start(
        &mut self,
        run_name: &str,
        job: JobId,
        task: Task,
        access: Vec<u8>,
    ) -> bool {
        if self.assignment.is_some()
            || self
                .orders
                .try_send((Order::Run(task.clone()), access))
                .is_err()
        {
            return false;
        }
        let id = task.id();
        self.assignment = Some(Assignment {
            run_name: run_name.to_owned(),
            job,
            task,
            id,
            started_at: Instant::now(),
            was_held: self.resources.holds.take() == Some(id),
            outputs: None,
            spent: None,
        });
        true
    }

    pub(super) fn describe(&self, node: NodeKeyId) -> Worker {
        Worker {
            node,
            name: self.name.clone(),
            resources: self.resources,
            running: self.assignment.as_ref().map(|it| it.id),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct SharedGraph(Arc<Mutex<Graph>>);

impl SharedGraph {
    pub(super) fn lock(&self) -> MutexGuard<'_, Graph> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// A graph whose tasks are assigned until this is dropped, or it is removed.
pub(super) struct RunningGraph<'a> {
    tasks: &'a Tasks,
    run_name: String,
    pub(super) graph: SharedGraph,
}

impl RunningGraph<'_> {
    pub(super) fn is_running(&self) -> bool {
        (self.tasks.graph(&self.run_name)).is_some_and(|it| it.is(&self.graph))
    }
}

impl Drop for RunningGraph<'_> {
    fn drop(&mut self) {
        let mut graphs = self.tasks.graphs();
        if graphs
            .get(&self.run_name)
            .is_some_and(|it| it.is(&self.graph))
        {
            graphs.remove(&self.run_name);
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Assignment {
    pub(super) run_name: String,
    pub(super) job: JobId,
    pub(super) task: Task,
    pub(super) id: TaskId,
    pub(super) started_at: Instant,
    /// Whether the node says that it began the task on an earlier connection.
    pub(super) was_held: bool,
    /// The time that the node has reported with its outputs.
    pub(super) spent: Option<Spent>,
    /// The outputs that the node has announced, and may therefore upload.
    pub(super) outputs: Option<Vec<Blob>>,
}

impl Default for Tasks {
    fn default() -> Self {
        Self {
            workers: Mutex::default(),
            graphs: Mutex::default(),
            runners: Mutex::default(),
            registrar: OnceLock::new(),
            uploads: Counts::default(),
            planning: tokio::sync::Semaphore::new(MAX_PLANNING),
            changed: watch::Sender::new(()),
            journal_lock: tokio::sync::Mutex::default(),
        }
    }
}

impl Tasks {
    pub(super) fn workers(&self) -> MutexGuard<'_, BTreeMap<NodeKeyId, WorkerState>> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn graphs(&self) -> MutexGuard<'_, BTreeMap<String, SharedGraph>> {
        self.graphs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn runners(&self) -> MutexGuard<'_, BTreeMap<JobId, Id<16>>> {
        self.runners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn graph(&self, run_name: &str) -> Option<SharedGraph> {
        self.graphs().get(run_name).cloned()
    }

    /// Runs a graph, in place of any other of this run.
    pub(super) fn start(&self, run_name: &str, graph: Graph) -> RunningGraph<'_> {
        let graph = SharedGraph(Arc::new(Mutex::new(graph)));
        let earlier = self.graphs().insert(run_name.to_owned(), graph.clone());
        if let Some(earlier) = earlier {
            earlier.lock().is_displaced = true;
        }
        self.changed.send_replace(());
        RunningGraph {
            tasks: self,
            run_name: run_name.to_owned(),
            graph,
        }
    }

    /// Returns the autoscaling demand: enough nodes to finish the queued tasks within `target`, but no more
    /// than could work on them now.
    pub(crate) fn nodes_needed(&self, target: Duration) -> u32 {
        let workers = self.workers();
        let graphs = self.graphs();
        let (mut time, mut useful, mut minimum) = (Duration::ZERO, 0, 0);
        for demand in graphs.values().filter_map(|graph| graph.lock().demand()) {
            time = time.saturating_add(demand.time);
            useful += demand.useful_nodes;
            minimum = minimum.max(demand.min_nodes);
        }
        let queued = (time.div_duration_f64(target).ceil() as usize).min(useful);
        // A node that is released in the middle of a task wastes it.
        let busy = workers
            .values()
            .filter(|it| it.assignment.is_some())
            .count();
        u32::try_from(queued.max(minimum).max(busy)).unwrap_or(u32::MAX)
    }

    pub(super) fn assignment(&self, node: NodeKeyId) -> Option<Assignment> {
        self.workers().get(&node)?.assignment.clone()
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
