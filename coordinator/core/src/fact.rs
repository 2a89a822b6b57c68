//! The facts that must survive a change of leader. Each change is recorded in the replicated log,
//! in order, before any of its consequences becomes visible.

use obelysk_net::engine::WorkKind;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::tasks::TaskId;
use obelysk_wire::BlobRef;

use crate::outcome::Report;
use crate::task_messages::TaskRecord;
use crate::types::{JobId, Needs, NodeId, Work};

/// Cost estimates for a model, learned from accepted results. Times are scaled to a reference
/// machine, which is defined by the time that it takes for the calibration job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CostEstimates {
    /// For each item in ascending order, its cost in reference core-microseconds. The last field is written
    /// as 0, but a stored entry may have the smallest peak memory there.
    pub costs: Vec<(Work, u64, u64)>,
    /// For each kind of work in ascending order, the third quartile of its duration in reference
    /// milliseconds.
    pub quartiles: Vec<(WorkKind, u64)>,
}

/// A change to a *run*, which is the stored work of a job that compresses or registers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunChange {
    /// The run was begun or resumed. Its results stay.
    Opened {
        /// The name of the model that is being registered, or of the compression.
        name: String,
        /// The checkpoint that is being registered.
        source: String,
        /// At most two further blobs to retain, in place of any earlier ones.
        files: Vec<BlobRef>,
    },
    /// A node delivered a result, which replaces any earlier one of that node for that task.
    Done(TaskRecord),
    /// A result has failed its check.
    Retracted {
        /// The result's task.
        task: TaskId,
        /// The result's author.
        node: NodeKeyId,
    },
    /// Only this blob, the job's result, is still needed.
    Finished(BlobRef),
    /// The run was dropped.
    Forgotten,
}

/// A durable fact about the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fact {
    /// A job was admitted.
    JobOpened {
        /// The job's id.
        job: JobId,
        /// The job's sequence number in order of arrival.
        number: u64,
        /// The id of the model to prove.
        model: [u8; 32],
        /// The job's specification.
        spec: BlobRef,
        /// Number of layer groups.
        groups: u32,
    },
    /// A result was accepted.
    Accepted {
        /// The job's id.
        job: JobId,
        /// The work item that the result belongs to.
        work: Work,
        /// The node that computed the result.
        node: NodeId,
        /// The inputs that the result was computed from and checked against.
        needs: Needs,
        /// The blob that contains the result.
        output: BlobRef,
        /// Core-microseconds spent.
        core_us: u64,
        /// Peak memory in bytes.
        peak_bytes: u64,
    },
    /// An accepted result was retracted.
    Retracted {
        /// The job's id.
        job: JobId,
        /// The work item whose result was retracted.
        work: Work,
    },
    /// The job's Fiat-Shamir challenge was drawn.
    Challenged {
        /// The job's id.
        job: JobId,
        /// The results of all commit items, by group.
        commits: Vec<BlobRef>,
        /// The blob that contains the challenge.
        extra: BlobRef,
    },
    /// A ticket was bound to a challenge and can never be used with another.
    Bound {
        /// The id of a permit, which authorises one proof with hidden weights.
        ticket: [u8; 32],
        /// The challenge. This fact does not keep its blob alive.
        extra: BlobRef,
    },
    /// A job ended with a proof.
    Published {
        /// The job's id.
        job: JobId,
        /// The blob that contains the proof.
        proof: BlobRef,
        /// Time and resources that the job used.
        report: Report,
    },
    /// A job failed.
    Failed {
        /// The job's id.
        job: JobId,
        /// Cause and remedy.
        reason: String,
    },
    /// A node was quarantined, which excludes it from the cluster.
    Quarantined {
        /// The excluded node.
        node: NodeId,
        /// Human-readable evidence.
        reason: String,
    },
    /// The record of an ended job was dropped.
    Forgotten {
        /// The job's id.
        job: JobId,
    },
    /// A job's priority and memory requirements. They affect only scheduling, never correctness.
    Sized {
        /// The job's id.
        job: JobId,
        /// Priority from 0 to 9.
        priority: u8,
        /// Memory that each group needs, in bytes.
        peak_bytes: Vec<u64>,
    },
    /// A machine's calibration result. It affects only scheduling, never correctness.
    Measured {
        /// The calibrated node.
        node: NodeId,
        /// Core-microseconds that the calibration job took.
        trial_us: u64,
        /// The machine's memory in bytes, or 0 if unknown.
        memory_bytes: u64,
    },
    /// The stored work of a job of tasks has changed.
    Run {
        /// The job's id.
        job: JobId,
        /// The change.
        change: RunChange,
    },
    /// A model's cost estimates, recorded periodically. They affect only scheduling, never
    /// correctness.
    Learned {
        /// The model's id.
        model: [u8; 32],
        /// The current estimates.
        learned: CostEstimates,
    },
}
