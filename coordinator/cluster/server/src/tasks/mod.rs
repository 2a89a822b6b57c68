//! Implements the task service (see [`obelysk_net::service::tasks`]), which relays tasks from
//! administrators to nodes and stores the results. A task is one step of a run, which is a model
//! registration distributed over the nodes.
//!
//! The service neither chooses nodes nor compares results. A task continues when its administrator
//! disconnects, and its result is stored.

mod admin;
mod error;
mod journal;
mod worker;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use obelysk_net::error::TransportError;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::tasks::{Blob, Event, Order, Resources, Task};
use obelysk_net::transport::answer_fetch;
use obelysk_net::transport::quinn::SendStream;
use obelysk_protocol::wire::{BlobFetch, BlobRef};
use tokio::sync::{broadcast, mpsc, watch};

use super::Shared;
use super::session::refuse;
pub(super) use admin::serve as serve_admin;
pub(super) use journal::referenced_outputs;
pub(super) use worker::serve as serve_node;

/// Number of events by which an administrator may lag: one per node at the maximum fleet size.
/// Beyond that, it must open its run again.
const MAX_EVENTS: usize = super::MAX_NODES;
/// Number of nodes without which a run cannot start: two must agree on each result.
const MIN_NODES: usize = 2;

/// The nodes that accept tasks, and their current assignments.
#[derive(Debug)]
pub(super) struct Tasks {
    workers: Mutex<BTreeMap<NodeKeyId, WorkerState>>,
    /// Events with the name of their run. They are sent under the lock of `workers`, so that a
    /// status shows a consistent snapshot of both.
    events: broadcast::Sender<(String, Event)>,
    /// Wakes administrators when a worker joins, leaves or finishes a task.
    changed: watch::Sender<()>,
    /// Serialises updates of the journal.
    journal_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct WorkerState {
    name: String,
    resources: Resources,
    /// Commands for the node, with their payloads. The channel's identity also distinguishes this
    /// stream from a later stream of the same node.
    orders: mpsc::Sender<(Order, Vec<u8>)>,
    assignment: Option<Assignment>,
}

#[derive(Debug, Clone)]
struct Assignment {
    run_name: String,
    task: Task,
    /// The outputs that the node has announced, and may therefore upload.
    outputs: Option<Vec<Blob>>,
}

impl Default for Tasks {
    fn default() -> Self {
        Self {
            workers: Mutex::default(),
            events: broadcast::Sender::new(MAX_EVENTS),
            changed: watch::Sender::new(()),
            journal_lock: tokio::sync::Mutex::default(),
        }
    }
}

impl Tasks {
    fn workers(&self) -> MutexGuard<'_, BTreeMap<NodeKeyId, WorkerState>> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the autoscaling demand: the nodes that have a task, and enough for any open run.
    pub(super) fn nodes_needed(&self) -> u32 {
        let busy = self
            .workers()
            .values()
            .filter(|worker| worker.assignment.is_some())
            .count();
        // Each open run subscribes to the events.
        let minimum = if self.events.receiver_count() > 0 {
            MIN_NODES
        } else {
            0
        };
        u32::try_from(busy.max(minimum)).unwrap_or(u32::MAX)
    }

    fn assignment(&self, node: NodeKeyId) -> Option<Assignment> {
        self.workers().get(&node)?.assignment.clone()
    }

    /// Returns whether a blob is an input of the node's task, so that the node may fetch it.
    pub(super) fn is_input(&self, node: NodeKeyId, blob: BlobRef) -> bool {
        self.assignment(node)
            .is_some_and(|assignment| assignment.task.inputs.contains(&blob.into()))
    }

    /// Returns whether the node has announced a blob as an output of its task, so that it may
    /// upload it.
    pub(super) fn is_output(&self, node: NodeKeyId, blob: BlobRef) -> bool {
        self.assignment(node)
            .and_then(|assignment| assignment.outputs)
            .is_some_and(|outputs| outputs.contains(&blob.into()))
    }
}

/// Sends a task's input to a node.
pub(super) async fn send_input(
    shared: &Shared,
    fetch: &BlobFetch,
    send: &mut SendStream,
) -> Result<(), TransportError> {
    match shared.blobs.source(fetch.blob).await {
        Ok(source) => answer_fetch(send, &*source, fetch).await?,
        Err(error) => return refuse(send, true, &error.to_string()).await,
    }
    let _ = send.finish();
    Ok(())
}
