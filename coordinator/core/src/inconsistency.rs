//! The ways in which the scheduler's incrementally maintained state can differ from its recomputed
//! value.

use obelysk_net::engine::WorkKind;

use crate::types::{JobId, NodeId, Work};

/// A difference that [`State::audit`](crate::State::audit) found. Private structures, such as a
/// job's agenda (its index of work items by state), are included as their debug output.
#[derive(Debug, thiserror::Error)]
pub(super) enum Inconsistency {
    #[error("internal error: the lease indexes by node, item or deadline are inconsistent")]
    LeaseIndexes,
    #[error("internal error: the set of disconnected nodes is inconsistent")]
    DisconnectedNodes,
    #[error("internal error: the epoch index of results being checked is inconsistent")]
    CheckingIndex,
    #[error("internal error: worker states are {actual} and should be {expected}")]
    WorkerStates { actual: String, expected: String },
    #[error("internal error: the worker set of job {job} is {actual} and should be {expected}")]
    WorkerSet {
        job: JobId,
        actual: String,
        expected: String,
    },
    #[error("internal error in job {job}: {cause}")]
    InJob { job: JobId, cause: Box<Self> },
    #[error("{accepted} results of {} counted as {counted}", kind.name())]
    ResultCount {
        kind: WorkKind,
        accepted: usize,
        counted: u32,
    },
    #[error("the challenge does not match the accepted commits")]
    ChallengeMismatch,
    #[error("an accepted result was computed from outdated inputs")]
    StaleResult,
    /// `Job::item_inputs` and `Job::has_inputs` disagree on whether the item's inputs are
    /// available.
    #[error("`needs` and `has_needs` disagree for {0}")]
    NeedsMismatch(Work),
    #[error("{work} is {actual} and should be {expected}")]
    AgendaEntry {
        work: Work,
        actual: String,
        expected: String,
    },
    #[error("the agenda is {actual} and should be {expected}")]
    AgendaIndexes { actual: String, expected: String },
    /// Items or idle nodes that were marked for re-evaluation were not examined.
    #[error("hot items or woken nodes were left unprocessed")]
    Unprocessed,
    #[error("{work} is unassigned although {node} is idle")]
    Unassigned { work: Work, node: NodeId },
}
