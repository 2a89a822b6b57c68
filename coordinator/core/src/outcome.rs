//! Defines the user-facing reports about a job: progress events, resource usage and failure
//! reasons.

use std::collections::BTreeSet;

use obelysk_net::service::supply::FailureCause;

use crate::types::{NodeId, Work};

/// A progress event of a job, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobEvent {
    /// An item was accepted.
    Accepted {
        /// The work item: a kind of work and a group.
        work: Work,
        /// The node that computed it.
        node: NodeId,
        /// Number of accepted items of this kind.
        done: u32,
        /// Total number of items of this kind.
        total: u32,
    },
    /// An accepted item was retracted and will be computed again.
    Redo {
        /// The work item: a kind of work and a group.
        work: Work,
        /// Reason for the retraction.
        reason: String,
    },
    /// All commits were accepted and the challenge was drawn.
    Challenged,
    /// All group results were accepted; the complete proof is being verified.
    Finishing,
    /// A result contradicts an earlier one; a third party decides.
    Disputed {
        /// The work item: a kind of work and a group.
        work: Work,
        /// The node that reported the contradiction.
        node: NodeId,
        /// Description of the contradiction.
        reason: String,
    },
    /// A node disconnected or its lease expired; its item is reassigned.
    Lost {
        /// The work item: a kind of work and a group.
        work: Work,
        /// The node's id.
        node: NodeId,
        /// How the node was lost.
        reason: String,
    },
    /// A node reported a failure.
    Failed {
        /// The work item: a kind of work and a group.
        work: Work,
        /// The node's id.
        node: NodeId,
        /// The node's error message.
        reason: String,
    },
    /// A node delivered a wrong result and was excluded from the cluster.
    Quarantined {
        /// The node's id.
        node: NodeId,
        /// The evidence against the node.
        reason: String,
    },
    /// The coordinator cannot store results at the moment. No node is at fault and no result is
    /// lost.
    Stuck {
        /// The cause and how to fix it.
        reason: String,
    },
    /// No node can work on this job.
    Waiting {
        /// Milliseconds until the job fails.
        left_ms: u64,
    },
}

/// Time and resources that a job used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// One entry per kind of work, in order: its name, the milliseconds from first lease to last
    /// acceptance, and its core-microseconds.
    pub phases: Vec<(&'static str, u64, u64)>,
    /// Largest peak memory of any item.
    pub peak_bytes: u64,
    /// Nodes whose results are in the proof.
    pub nodes: BTreeSet<NodeId>,
}

/// The reason that a job failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JobFailure {
    /// Several nodes crashed or timed out while running the same item.
    #[error(
        "{work} took down {nodes} nodes ({who}); run it alone on a machine with more memory, or \
         raise `lease_ms` if it is only slow"
    )]
    Lethal {
        /// The work item: a kind of work and a group.
        work: Work,
        /// Number of nodes lost.
        nodes: usize,
        /// The lost nodes, formatted for display.
        who: String,
    },
    /// One item failed too often.
    #[error("{work} failed {times} times, last on {node}: {reason}")]
    Failing {
        /// The work item: a kind of work and a group.
        work: Work,
        /// Number of failures.
        times: usize,
        /// The node of the last failure.
        node: NodeId,
        /// The error message of the last failure.
        reason: String,
    },
    /// No node was available.
    #[error(
        "no node could work on this job for {waited_ms} ms; join a node that has the model, then \
         submit again"
    )]
    NoNodes {
        /// Time that the job waited, in milliseconds.
        waited_ms: u64,
    },
    /// No available node had enough memory.
    #[error(
        "no node could work on this job for {waited_ms} ms: {work} needs {} MiB of memory, and the largest node has {}; join a larger one, or \
         prove fewer tokens at once",
        needed >> 20,
        most >> 20
    )]
    TooLarge {
        /// Time that the job waited, in milliseconds.
        waited_ms: u64,
        /// The work item: a kind of work and a group.
        work: Work,
        /// Memory that the item needs, in bytes.
        needed: u64,
        /// Memory of the largest node, in bytes.
        most: u64,
    },
    /// Nodes kept contradicting each other, and no third party could settle the dispute.
    #[error(
        "nodes contradict each other at {work} and no third party can decide which is right; add \
         a node, or give the coordinator the model so that it can recompute the result"
    )]
    Undecidable {
        /// The work item: a kind of work and a group.
        work: Work,
    },
    /// The accepted results cannot be combined into a proof.
    #[error("{0}")]
    Pieces(String),
    /// A commit changed after a challenge had been drawn for the job's ticket (the id of its
    /// permit), which allows only one challenge.
    #[error(
        "this proof was begun for another seed, and answering a second challenge with the same \
         pads would reveal hidden values; request a new proof"
    )]
    SecondChallenge,
    /// The job was cancelled on request.
    #[error("the job was cancelled; submit again if that was a mistake")]
    Cancelled,
    /// The cluster's backlog is too long.
    #[error(
        "the fleet has more than a day of work (jobs in progress: {queued}); submit again in \
         {wait_s} s, or join more nodes"
    )]
    Busy {
        /// Seconds until the cluster can accept the job.
        wait_s: u64,
        /// Number of jobs in progress.
        queued: usize,
    },
    /// The limit on jobs in progress is reached.
    #[error("{0} jobs are in progress, which is the limit; submit again when one is done")]
    TooMany(usize),
}

impl JobFailure {
    /// Returns the cause, for clients that react to it.
    #[must_use]
    pub const fn cause(&self) -> FailureCause {
        match self {
            Self::NoNodes { .. } => FailureCause::NoNodes,
            Self::TooLarge { .. } => FailureCause::TooLittleMemory,
            _ => FailureCause::Other,
        }
    }

    /// Returns the message. `wait_reason` says why the connected nodes could not work on the job,
    /// and replaces the general advice for a lack of nodes.
    #[must_use]
    pub fn message(&self, wait_reason: Option<&str>) -> String {
        match (self, wait_reason) {
            (Self::NoNodes { waited_ms }, Some(reason)) => {
                format!("no node could work on this job for {waited_ms} ms: {reason}")
            }
            _ => self.to_string(),
        }
    }
}
