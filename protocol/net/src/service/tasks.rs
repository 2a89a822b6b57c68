//! The task service runs deterministic tasks on nodes, in order to register a model or to compress a proof.
//! All tasks for one model or proof form a run. The coordinator stores each node's result.
//!
//! A task is a specification and input blobs, from which a node computes output blobs. A node keeps one
//! stream open, on which it sends [`Report`]s and receives [`Order`]s.
//!
//! Clients use [`super::task_jobs`], which also has the name of this service.

use obelysk_wire::BlobRef;
use serde::{Deserialize, Serialize};

use crate::identity::{Id, NodeKeyId};

/// Maximum size of a blob sent inside a frame. Published tokenizers reach 40 MiB.
pub const MAX_PAYLOAD_BYTES: u64 = 256 << 20;
/// Maximum size of a task's access data: a signed URL of 2 KiB for each of several hundred files.
pub const MAX_ACCESS_BYTES: u64 = 4 << 20;
/// Maximum number of inputs of a task. Hashing a joint tree's leaves takes one per segment.
pub const MAX_INPUTS: usize = 4096;
/// Maximum number of outputs of a task. Encoding a segment for a joint tree has the most, 17.
pub const MAX_OUTPUTS: usize = 32;

/// The epoch (lease number) under which a node uploads task outputs, which are no group's results.
pub const TASK_EPOCH: u64 = 0;

/// The digest of a [`Task`].
pub type TaskId = Id<32>;

/// A [`BlobRef`] as JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Blob {
    /// BLAKE3 of the blob's bytes.
    pub digest: Id<32>,
    /// Length in bytes.
    pub length: u64,
}

impl From<BlobRef> for Blob {
    fn from(blob: BlobRef) -> Self {
        Self {
            digest: Id(blob.digest),
            length: blob.length,
        }
    }
}

impl From<Blob> for BlobRef {
    fn from(blob: Blob) -> Self {
        Self {
            digest: blob.digest.0,
            length: blob.length,
        }
    }
}

/// Work whose outputs depend on nothing but these fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Specification of the computation.
    pub spec: String,
    /// The input blobs.
    pub inputs: Vec<Blob>,
    /// Maximum total size of the outputs, so that a node cannot fill the store.
    pub max_output_bytes: u64,
}

impl Task {
    /// Identifies the task by its specification and inputs.
    #[must_use]
    pub fn id(&self) -> TaskId {
        let mut hasher = blake3::Hasher::new_derive_key("obelysk task 1");
        hasher.update(blake3::hash(self.spec.as_bytes()).as_bytes());
        for input in &self.inputs {
            hasher.update(&input.digest.0);
        }
        Id(hasher.finalize().into())
    }
}

/// One node's result for one task. The outputs are in the coordinator's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskResult {
    /// The id of the task that was run.
    pub task: TaskId,
    /// The node's key id, as authenticated by its connection.
    pub node: NodeKeyId,
    /// The node's name.
    pub name: String,
    /// The output blobs, in the task's order.
    pub outputs: Vec<Blob>,
    /// See [`Resources::first_node`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_node: Option<NodeKeyId>,
}

impl TaskResult {
    /// Identifies the process that computed the result, by its first node.
    #[must_use]
    pub fn machine(&self) -> NodeKeyId {
        self.first_node.unwrap_or(self.node)
    }
}

/// The cause of a task's failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The task itself: according to this node, no node can do it.
    Task,
    /// A server outside the cluster.
    Source,
    /// The node's disk, software or connection.
    Node,
}

/// The reason why a node did not finish a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskFailure {
    /// The component that is blamed.
    pub cause: Cause,
    /// Human-readable cause and remedy.
    pub reason: String,
}

impl TaskFailure {
    /// Creates a failure with this cause.
    pub fn new(cause: Cause, reason: impl ToString) -> Self {
        Self {
            cause,
            reason: reason.to_string(),
        }
    }
}

/// A node's report about itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Total memory of the node's process; 0 if unknown.
    pub memory_bytes: u64,
    /// Disk space that the tasks of that process may use.
    pub disk_bytes: u64,
    /// A task that the node began on an earlier connection and has not delivered yet.
    pub holds: Option<TaskId>,
    /// The first node of the process, unless that is this node. Nothing verifies the claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_node: Option<NodeKeyId>,
}

/// From a node to the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Report {
    /// The first frame, repeated while the node is idle.
    Ready(Resources),
    /// The task's outputs. The node commits to them before it learns whether the store has them
    /// from another node.
    Made(Vec<Blob>),
    /// The outputs were offered and confirmed.
    Uploaded,
    /// The task has ended without a result.
    Failed(TaskFailure),
}

/// From the coordinator to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Run this task. The payload is the task's access data, such as signed URLs, which is neither
    /// stored nor part of its id.
    Run(Task),
    /// Upload the outputs.
    Upload,
}

/// A request of a registration's client to the coordinator's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Checks whether the store has space for this many more bytes.
    CheckSpace(u64),
    /// Stores the payload as a blob.
    Put,
    /// Requests a blob, which is returned as the payload of the response.
    Get(Blob),
    /// Publishes the model with this id and manifest (the list of its files) under the run's name,
    /// and deletes the run's results.
    Publish(Id<32>, Blob),
}

/// A node that takes tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The node's key id.
    pub node: NodeKeyId,
    /// The node's name.
    pub name: String,
    /// The node's latest report.
    pub resources: Resources,
}

impl Worker {
    /// Identifies the node's process, by its first node.
    #[must_use]
    pub fn machine(&self) -> NodeKeyId {
        self.resources.first_node.unwrap_or(self.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_match_golden_bytes() {
        let blob = Blob {
            digest: Id([1; 32]),
            length: 2,
        };
        let task = Task {
            spec: "spec".to_owned(),
            inputs: vec![blob],
            max_output_bytes: 3,
        };
        let resources = Resources {
            memory_bytes: 5,
            disk_bytes: 6,
            holds: None,
            first_node: None,
        };
        let failure = TaskFailure::new(Cause::Source, "why");
        let reports = [
            Report::Ready(resources),
            Report::Made(vec![blob]),
            Report::Uploaded,
            Report::Failed(failure),
        ];
        let requests = [
            Request::CheckSpace(7),
            Request::Put,
            Request::Get(blob),
            Request::Publish(Id([8; 32]), blob),
        ];
        let frames = (reports, [Order::Run(task), Order::Upload], requests);
        assert_eq!(
            serde_json::to_string(&frames).unwrap(),
            include_str!("tasks-1.json").trim_end()
        );
    }
}
