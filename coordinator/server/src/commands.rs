//! Defines the commands that the scheduler task accepts, its replies, and the gate through which
//! sessions reach it.

use std::collections::BTreeMap;
use std::time::Instant;

use obelysk_coordinator_core::ledger::MAX_KNOWN;
use obelysk_coordinator_core::view::View;
use obelysk_coordinator_core::{Input, JobId, NodeId, TaskRecord, TaskSettings};
use obelysk_net::engine::estimate::ItemEstimates;
use obelysk_net::engine::links::LinkStates;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::gpu::GpuReport;
use obelysk_net::service::jobs::JobState;
use obelysk_net::service::tasks::{TaskFailure, TaskResult};
use obelysk_wire::{BlobRef, Message, NodeState};
use tokio::sync::{mpsc, oneshot};

use crate::calibration::results::Calibration;
use crate::progress::Watcher;
use crate::supply::inventory::SupplyCommand;

/// Capacity of the scheduler's command queue. When it is full, sessions wait, which applies
/// back-pressure to their peers.
pub(super) const MAX_COMMANDS: usize = 1024;

/// Sends a command and waits for its reply. Returns `None` if the scheduler gives none.
pub(super) async fn ask<T>(
    queue: &mpsc::Sender<Command>,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Option<T> {
    let (reply, mut answer) = oneshot::channel();
    queue.send(command(reply)).await.ok()?;
    // A command that arrives while the queue is closing stays in it until the last sender is
    // dropped. The caller holds a sender, so waiting only for the reply would never end.
    tokio::select! {
        answer = &mut answer => answer.ok(),
        () = queue.closed() => answer.try_recv().ok(),
    }
}

/// A request to the scheduler from a session, a check or a handle.
#[derive(Debug)]
pub(super) enum Command {
    /// An input that is passed on to the scheduling state machine.
    Core(Input),
    Join(Box<JoinRequest>),
    Supply(SupplyCommand),
    Gpu(GpuCommand),
    Task(TaskCommand),
    /// A session ended; `clean` is true if the node said goodbye.
    SessionEnded {
        node: NodeId,
        session: u64,
        clean: bool,
    },
    /// A session was dropped because it did not keep up.
    SessionDropped {
        node: NodeId,
    },
    /// Opens a job, or attaches a watcher to the job if it is already open.
    Submit {
        job: JobId,
        model: [u8; 32],
        spec: BlobRef,
        groups: u32,
        /// The job's priority and the bytes of memory that each group needs.
        requirements: (u8, Vec<u64>),
        /// The estimated cost of each group. It is empty for a job without groups.
        estimate: Vec<ItemEstimates>,
        /// The states that it reads and leaves, if it is a link of a continued proof.
        link: Option<LinkStates>,
        /// The first forward results and their authors, if generation already computed them.
        forward_results: ForwardResults,
        watcher: Watcher,
        /// Notified once the job is durably accepted or known to have ended.
        opened: oneshot::Sender<()>,
    },
    /// Sets the node that holds each segment of a model.
    PlaceModel {
        model: [u8; 32],
        nodes: Vec<NodeId>,
    },
    /// Records what a node has announced beyond its hello.
    DescribeNode {
        node: NodeId,
        gpu_bytes: u64,
        /// The number of GPUs that a lease occupies, if `gpu_bytes` is not 0.
        gpus: u16,
    },
    /// Sets the estimated cost of a job that this leader took over.
    SetEstimate {
        job: JobId,
        estimate: Vec<ItemEstimates>,
    },
    /// A job that this leader took over is a link of a continued proof.
    MarkLink {
        job: JobId,
        link: LinkStates,
    },
    /// Asks whether a link should rely on the nodes' states of a text.
    CanContinue {
        model: [u8; 32],
        text: [u8; 32],
        reply: oneshot::Sender<bool>,
    },
    /// Requests the memory to which a model's links are cut, or the reason why there can be none.
    GetLinkMemory {
        model: [u8; 32],
        reply: oneshot::Sender<u64>,
    },
    /// A job's pieces cannot be assembled, because this group's does not continue from the one
    /// before it.
    ContestBoundary {
        job: JobId,
        group: u32,
        reason: String,
    },
    /// Requests a node's calibrated speed.
    GetNodeSpeed {
        node: NodeId,
        reply: oneshot::Sender<u64>,
    },
    /// Tells a node to finish its work and leave. The reply says whether the node is connected.
    Drain {
        key: NodeKeyId,
        reply: oneshot::Sender<bool>,
    },
    /// Quarantines a node whose stage a rerun has contradicted.
    QuarantineNode {
        key: NodeKeyId,
        reason: String,
        /// The time at which that work ended.
        generated_at: Instant,
    },
    /// Evicts a node.
    Evict {
        key: NodeKeyId,
        reason: String,
    },
    /// Requests the state of every node.
    GetNodeStates {
        reply: oneshot::Sender<BTreeMap<NodeKeyId, (NodeState, String)>>,
    },
    /// Requests the state of every job in progress.
    GetJobStates {
        reply: oneshot::Sender<BTreeMap<JobId, JobState>>,
    },
    /// Requests a snapshot of the cluster.
    GetSnapshot {
        reply: oneshot::Sender<ClusterSnapshot>,
    },
}

/// News of a node's GPU.
#[derive(Debug)]
pub(super) enum GpuCommand {
    /// The node has described its GPU.
    Report { key: NodeKeyId, report: GpuReport },
    /// The node has failed its retest.
    RetestFailed { key: NodeKeyId, reason: String },
}

/// An event of the jobs that compress or register, whose nodes are named by their keys.
#[derive(Debug)]
pub(super) enum TaskCommand {
    /// Opens a job with its stored results.
    Open {
        job: JobId,
        opening: u64,
        settings: TaskSettings,
        results: Vec<TaskResult>,
    },
    /// The node's offer has changed. The scheduler reads the current one, so the order of these does not matter.
    ReadOffer { key: NodeKeyId },
    /// The node's task has ended.
    End {
        key: NodeKeyId,
        epoch: u64,
        job: JobId,
        outcome: Box<Result<TaskRecord, TaskFailure>>,
    },
    /// Requests the number of nodes that would finish the queued tasks within this time.
    GetNodesNeeded {
        target_ms: u64,
        reply: oneshot::Sender<u32>,
    },
}

/// A handle for sending messages to a node's session.
#[derive(Debug, Clone)]
pub(super) struct SessionHandle {
    pub(super) session: u64,
    pub(super) messages: mpsc::Sender<Message>,
}

/// A node's request to join, with its greeting.
#[derive(Debug)]
pub(super) struct JoinRequest {
    pub(super) key: NodeKeyId,
    pub(super) hello: obelysk_wire::NodeHello,
    pub(super) calibration: Option<Calibration>,
    pub(super) session: SessionHandle,
    pub(super) reply: oneshot::Sender<Result<NodeId, JoinRefusal>>,
}

/// The reason why the scheduler refuses a node.
#[derive(Debug, thiserror::Error)]
pub(super) enum JoinRefusal {
    #[error("this coordinator has reached its limit of {MAX_KNOWN} distinct machines; restart it")]
    RosterFull,
    /// Contains the reason that was recorded with the ban.
    #[error("{0}")]
    Banned(String),
    #[error(
        "another process has taken this node's place with the same identity; remove the identity \
         on this machine and join again with a token, and never copy an identity to a second \
         machine"
    )]
    Superseded,
    /// The node's retest was granted while it was connecting, so it must connect again.
    #[error("{0}")]
    Untested(String),
}

impl JoinRefusal {
    pub(super) const fn is_temporary(&self) -> bool {
        matches!(self, Self::Untested(_))
    }
}

/// What generation hands to a job.
#[derive(Debug, Default)]
pub(super) struct ForwardResults {
    /// The first forward results, each with the node that produced it.
    pub(super) results: Vec<(NodeId, BlobRef)>,
    /// Whether the last stage answers for all that the job claims about the model's output.
    pub(super) is_text_attributed: bool,
    /// Starts the rerun of the job's texts.
    pub(super) on_failure: Option<oneshot::Sender<()>>,
}

/// The scheduler's view together with the identities of its nodes.
#[derive(Debug, Default)]
pub(super) struct ClusterSnapshot {
    pub(super) view: View,
    /// All machines seen since the scheduler started.
    pub(super) machines: BTreeMap<NodeId, NodeSummary>,
    /// The time since the scheduler started, in seconds.
    pub(super) uptime_s: u64,
}

/// A machine's key, name and state.
#[derive(Debug)]
pub(super) struct NodeSummary {
    pub(super) key: NodeKeyId,
    pub(super) name: String,
    pub(super) state: NodeState,
    pub(super) departure: Option<Departure>,
}

/// The end of a node's last session.
#[derive(Debug, Clone, Copy)]
pub(super) struct Departure {
    pub(super) at: Instant,
    /// Whether the node said that it leaves.
    pub(super) is_clean: bool,
}

impl Departure {
    pub(super) fn now(is_clean: bool) -> Self {
        let at = Instant::now();
        Self { at, is_clean }
    }
}

/// The scheduler's command queue while it is running here, or else the reason why commands are
/// refused.
#[derive(Debug, Clone)]
pub(super) enum SchedulerGate {
    Open(mpsc::Sender<Command>),
    Closed(String),
}

/// The reason why the scheduler takes no commands.
#[derive(Debug, thiserror::Error)]
pub(super) enum SchedulerUnavailable {
    #[error("the coordinator is busy")]
    Busy,
    /// Contains the reason given by [`SchedulerGate::Closed`].
    #[error("{0}")]
    NotLeading(String),
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn asking_ends_with_the_scheduler_and_keeps_its_last_reply() {
        for expected in [Some(7), None].repeat(20) {
            let (queue, mut inbox) = mpsc::channel(1);
            let node = NodeId::REFEREE;
            let scheduler = async {
                let Some(Command::GetNodeSpeed { reply, .. }) = inbox.recv().await else {
                    panic!("another command");
                };
                match expected {
                    Some(speed) => reply.send(speed).expect("awaited"),
                    // As if the command had entered the queue after it was emptied.
                    None => std::mem::forget(reply),
                }
                inbox.close();
            };
            let asking = ask(&queue, |reply| Command::GetNodeSpeed { node, reply });
            let asking = tokio::time::timeout(Duration::from_secs(60), asking);
            assert_eq!(tokio::join!(asking, scheduler).0, Ok(expected));
        }
    }
}
