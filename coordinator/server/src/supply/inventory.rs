//! Defines what the scheduler knows about nodes and jobs, and the commands that exchange it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use obelysk_coordinator_core::view::{MemoryNeed, View};
use obelysk_coordinator_core::{JobId, NodeId};
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::supply::NodeReport;
use tokio::sync::oneshot;

/// The models and resources that a node has announced on one connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Offer {
    pub(crate) models: BTreeSet<[u8; 32]>,
    /// Main memory, or 0 if it is unknown.
    pub(crate) memory_bytes: u64,
    pub(crate) gpu_bytes: u64,
    pub(crate) gpus: u16,
    /// Whether the node has opened a stage stream, without which it cannot generate.
    pub(crate) has_stages: bool,
    /// `None` until the first report.
    pub(crate) report: Option<NodeReport>,
}

/// A connected node.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) key: NodeKeyId,
    pub(crate) number: NodeId,
    pub(crate) name: String,
    pub(crate) is_draining: bool,
    pub(crate) connected_for: Duration,
    pub(crate) offer: Offer,
}

/// The connected nodes and the open jobs at one moment.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    pub(crate) view: View,
    pub(crate) nodes: Vec<Node>,
    pub(crate) memory_needs: BTreeMap<JobId, MemoryNeed>,
}

/// A request to the scheduler.
#[derive(Debug)]
pub(crate) enum SupplyCommand {
    GetInventory(oneshot::Sender<Inventory>),
    Report {
        key: NodeKeyId,
        report: NodeReport,
    },
    /// The failure that a node is about to report for this lease is a lack of memory.
    OutOfMemory {
        key: NodeKeyId,
        epoch: u64,
    },
    /// Sets why a job waits, and whether it should fail now.
    ExplainWait {
        job: JobId,
        reason: Option<String>,
        is_hopeless: bool,
    },
}
