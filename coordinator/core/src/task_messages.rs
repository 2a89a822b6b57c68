//! Defines the inputs and effects of the jobs that compress a proof or register a model.
//!
//! Such a job is a graph of *steps*. A step whose inputs exist is a *task*, which nodes run under leases
//! like any other item.

use obelysk_net::service::task_jobs::{Outcome, Spent, Step, TaskNeeds};
use obelysk_net::service::tasks::{Task, TaskFailure, TaskResult, Worker};

use crate::types::{JobId, NodeId};

/// The way in which a job's results are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskCheck {
    /// This many nodes, one or two, must agree. The tasks read a checkpoint, and so need access data.
    Vote(usize),
    /// One node suffices, because the coordinator verifies its output.
    Verify,
}

/// The properties that all graphs of a job share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskSettings {
    /// The way in which results are checked.
    pub check: TaskCheck,
    /// The memory and disk space of the largest task.
    pub needs: TaskNeeds,
    /// Maximum time to wait for missing nodes.
    pub timeout_ms: u64,
    /// Whether two machines could take part before the job was last opened.
    pub has_several_machines: bool,
}

/// A result with its cost. They are stored together, so that a new leader bills it exactly once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskRecord {
    /// The result.
    pub result: TaskResult,
    /// The time that is billed for it.
    pub spent: Spent,
}

/// A node's offer to run tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskOffer {
    /// The node and its resources.
    pub worker: Worker,
    /// The unique number of its stream of tasks. A task is lost with the stream on which it was sent.
    pub stream: u64,
}

/// An event that concerns tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskInput {
    /// A node has reported its resources, or its stream has ended.
    Offer {
        /// The node's id.
        node: NodeId,
        /// Its offer, unless it has no stream.
        offer: Option<TaskOffer>,
    },
    /// A task's outputs are in the store.
    Done {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// The job's id. The result is stored and billed even if the lease has ended.
        job: JobId,
        /// The result and its cost.
        record: TaskRecord,
    },
    /// A task has ended without a result.
    Failed {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// The cause.
        failure: TaskFailure,
    },
    /// A request of the client or the thread that directs a job.
    Request {
        /// The job's id.
        job: JobId,
        /// A number that rises whenever a job is opened. Only a job's latest opening counts.
        opening: u64,
        /// The request.
        request: TaskRequest,
    },
}

/// A request about one job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskRequest {
    /// Opens the job without any steps, in place of an earlier opening.
    Open {
        /// The job's settings.
        settings: TaskSettings,
        /// The ledger's results whose outputs still exist, each with its author.
        results: Vec<(NodeId, TaskResult)>,
    },
    /// Replaces the job's graph. Earlier steps have priority.
    SetSteps(Vec<Step>),
    /// The caller has the data with which nodes read the checkpoint.
    AccessRenewed,
    /// Answer to [`TaskEffect::Verify`].
    Verified {
        /// The step's index.
        step: usize,
        /// The result that was verified.
        result: TaskResult,
        /// The verdict, or `None` if the output is lost.
        is_valid: Option<bool>,
    },
    /// Removes the job from the scheduler. Its results stay in the ledger.
    Close,
}

/// The state of a job's current graph.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskProgress {
    /// Number of steps.
    pub steps: usize,
    /// Number of those that are decided.
    pub decided: usize,
    /// Whether two machines have been able to take part.
    pub has_several_machines: bool,
    /// Whether no node can run any of its tasks.
    pub is_waiting: bool,
}

/// An action or a report for a job of tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskEffect {
    /// Send a task to a node. If that is impossible, the caller must report a failure.
    Run {
        /// The node's id.
        node: NodeId,
        /// The stream that must carry the task.
        stream: u64,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// The task.
        task: Task,
        /// Whether the node says that it began the task on an earlier connection.
        was_held: bool,
    },
    /// Verify a result. A step has one such check at a time.
    Verify {
        /// The step's index.
        step: usize,
        /// The result.
        result: TaskResult,
    },
    /// A result is in the ledger, and can be billed.
    Recorded,
    /// No task starts until [`TaskRequest::AccessRenewed`], because a node could not read the checkpoint.
    AccessLost,
    /// The progress has changed.
    Progress(TaskProgress),
    /// A sentence for the user.
    Note(String),
    /// A result has passed its check.
    Accepted {
        /// The step's index.
        step: usize,
        /// The result.
        result: TaskResult,
        /// The step's description.
        text: String,
    },
    /// A result has failed its check, and its node gets no more tasks of this job.
    Rejected {
        /// The step's index.
        step: usize,
        /// The result.
        result: TaskResult,
        /// The evidence, as a clause whose subject is the node.
        text: String,
        /// Whether an honest node cannot have returned it, so that the node is quarantined.
        is_certain: bool,
    },
    /// A node has given up or lost a task.
    Failed {
        /// The step's index.
        step: usize,
        /// The node's id.
        node: NodeId,
        /// The cause, as a clause whose subject is the node.
        text: String,
    },
    /// The graph has ended. The job stays open for the next.
    Ended(Outcome),
}
