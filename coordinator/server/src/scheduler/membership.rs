//! Tracks the scheduler's nodes: the process and session of each node, and whether it is connected,
//! draining or banned.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use obelysk_coordinator_core::{Input, NodeId};
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::gpu::GpuReport;
use obelysk_wire::{Drain, MAX_TEXT_BYTES, Message, NodeState, Refused};

use super::Scheduler;
use crate::calibration::retests::Retest;
use crate::commands::{Departure, JoinRefusal, JoinRequest, SessionHandle};
use crate::replies::clip;
use crate::supply::inventory::Offer;

/// The scheduler's record of a machine that has joined at some point.
#[derive(Debug)]
pub(super) struct NodeRecord {
    pub(super) name: String,
    pub(super) session: Option<SessionHandle>,
    /// The reason why the node is quarantined, if it is.
    pub(super) ban_reason: Option<String>,
    /// The node's second chance, once it has been given one.
    pub(super) retest: Option<Retest>,
    /// The time at which this scheduler let the node return after its retest.
    pub(super) readmitted_at: Option<Instant>,
    /// The latest report of the node's current process on its GPU.
    pub(super) gpu: Option<GpuReport>,
    pub(super) is_draining: bool,
    /// The models and resources that the node has announced on its latest connection.
    pub(super) offer: Offer,
    pub(super) connected_at: Instant,
    pub(super) departure: Option<Departure>,
    /// Id of the node's current process.
    pub(super) process_id: [u8; 32],
    /// Ids of the node's earlier processes, which may not join again.
    pub(super) superseded_processes: VecDeque<[u8; 32]>,
}

/// Maximum number of earlier processes remembered per node, enough to detect two processes that
/// alternate under one identity.
const MAX_SUPERSEDED: usize = 16;

impl NodeRecord {
    pub(super) fn new(process_id: [u8; 32]) -> Self {
        let name = String::new();
        let superseded = VecDeque::new();
        Self {
            name,
            session: None,
            ban_reason: None,
            retest: None,
            readmitted_at: None,
            gpu: None,
            is_draining: false,
            offer: Offer::default(),
            connected_at: Instant::now(),
            departure: None,
            process_id,
            superseded_processes: superseded,
        }
    }

    /// Creates the record of a node that was quarantined before this scheduler started.
    pub(super) fn quarantined(reason: &str) -> Self {
        Self {
            ban_reason: Some(quarantine_text(reason)),
            ..Self::new([0; 32])
        }
    }

    /// Returns the retest that the node has yet to pass, unless it is banned.
    pub(super) fn open_retest(&self) -> Option<&Retest> {
        let retest = self.retest.as_ref();
        retest.filter(|retest| !retest.has_passed && self.ban_reason.is_none())
    }
}

fn quarantine_text(reason: &str) -> String {
    let text = format!(
        "quarantined: {reason}; examine this machine's memory and software before it joins again"
    );
    clip(text, MAX_TEXT_BYTES)
}

impl Scheduler {
    pub(super) fn join(&mut self, join: JoinRequest) {
        let JoinRequest {
            key,
            mut hello,
            calibration,
            session,
            reply,
        } = join;
        // The roster maps a machine's key to its node number. `hello.identity` is a random id that
        // each process picks at start-up.
        let Some(node) = self.roster.get_or_insert(key) else {
            let _ = reply.send(Err(JoinRefusal::RosterFull));
            return;
        };
        let record = self
            .nodes
            .entry(node)
            .or_insert_with(|| NodeRecord::new(hello.identity));
        if let Some(reason) = &record.ban_reason {
            let _ = reply.send(Err(JoinRefusal::Banned(reason.clone())));
            return;
        }
        if record.superseded_processes.contains(&hello.identity) {
            let _ = reply.send(Err(JoinRefusal::Superseded));
            return;
        }
        if self.conclude_retest(key, node) {
            // No work from before the retest is resumed.
            hello.held.clear();
        }
        let Some(record) = self.nodes.get_mut(&node) else {
            return;
        };
        if let Some(retest) = record.open_retest() {
            let _ = reply.send(Err(JoinRefusal::Untested(retest.describe())));
            return;
        }
        let restarted = record.process_id != hello.identity;
        if restarted {
            record.gpu = None;
            record
                .superseded_processes
                .push_back(std::mem::replace(&mut record.process_id, hello.identity));
            if record.superseded_processes.len() > MAX_SUPERSEDED {
                record.superseded_processes.pop_front();
            }
        }
        record.is_draining = false;
        record.name.clone_from(&hello.name);
        record.session = Some(session);
        record.connected_at = Instant::now();
        record.offer = Offer {
            models: hello.models.iter().copied().collect(),
            memory_bytes: hello.memory_bytes,
            ..Offer::default()
        };
        // The welcome must be the session's first message, before any assignment that `feed` sends.
        let _ = reply.send(Ok(node));
        if restarted {
            self.feed(Input::NodeRestarted { node });
        }
        let core_us = calibration.map(|calibration| calibration.core_us);
        tracing::info!(%node, name = hello.name, release = hello.release, memory_bytes = hello.memory_bytes, ?calibration, "measured");
        self.feed(Input::NodeMeasured {
            node,
            core_us,
            memory_bytes: hello.memory_bytes,
        });
        let models = hello.models.into_iter().collect();
        // `held` lists the epochs of the node's leases that are running or not yet acknowledged.
        let held = hello.held.into_iter().collect();
        self.feed(Input::NodeJoined {
            node,
            models,
            cores: hello.cores,
            held,
        });
        if restarted {
            self.rate_gpu(node);
        }
    }

    /// Records what a node has announced on its stage stream.
    pub(super) fn describe_node(&mut self, node: NodeId, gpu_bytes: u64) {
        self.state.set_gpu_memory(node, gpu_bytes);
        if let Some(record) = self.nodes.get_mut(&node) {
            record.offer.gpu_bytes = gpu_bytes;
            record.offer.has_stages = true;
        }
        self.rate_gpu(node);
    }

    /// Tells a node to finish its work and leave. Returns whether it is connected.
    pub(super) fn drain(&mut self, key: NodeKeyId) -> bool {
        let Some(node) = self.roster.number(key) else {
            return false;
        };
        let connected = self
            .nodes
            .get(&node)
            .is_some_and(|record| record.session.is_some());
        if connected {
            self.send(
                node,
                Message::Drain(Drain {
                    reason: "requested by an administrator".to_owned(),
                }),
            );
        }
        connected
    }

    pub(super) fn evict(&mut self, key: NodeKeyId, reason: &str) {
        let Some(node) = self.roster.number(key) else {
            return;
        };
        let reason = clip(
            format!("evicted: {reason}; remove this machine's identity before it joins again"),
            MAX_TEXT_BYTES,
        );
        self.send(
            node,
            Message::Refused(Refused {
                retry: false,
                reason,
            }),
        );
        if let Some(record) = self.nodes.get_mut(&node)
            && record.session.take().is_some()
        {
            self.feed(Input::NodeLeft { node });
        }
    }

    pub(super) fn node_states(&self) -> BTreeMap<NodeKeyId, (NodeState, String)> {
        let state = |record: &NodeRecord| {
            let state = match &record.session {
                _ if record.ban_reason.is_some() || record.open_retest().is_some() => {
                    NodeState::Quarantined
                }
                None => NodeState::Away,
                Some(_) if record.is_draining => NodeState::Draining,
                Some(_) => NodeState::Here,
            };
            let retest = || record.retest.as_ref().map(Retest::describe);
            (
                state,
                record
                    .ban_reason
                    .clone()
                    .or_else(retest)
                    .unwrap_or_default(),
            )
        };
        self.roster
            .machines()
            .filter_map(|(key, node)| Some((key, state(self.nodes.get(&node)?))))
            .collect()
    }

    /// Disconnects and bans a node that returned a false result.
    pub(super) fn quarantine(&mut self, node: NodeId, reason: &str) {
        tracing::error!(%node, name = display_name(&self.nodes, node), reason, "quarantined");
        self.send(
            node,
            Message::Refused(Refused {
                retry: false,
                reason: quarantine_text(reason),
            }),
        );
        self.ban(node, reason);
        if let Some(record) = self.nodes.get_mut(&node) {
            record.session = None;
        }
    }

    /// Refuses a node's later connections.
    pub(super) fn ban(&mut self, node: NodeId, reason: &str) {
        if let Some(record) = self.nodes.get_mut(&node) {
            record.ban_reason = Some(quarantine_text(reason));
        }
    }
}

pub(super) fn display_name(nodes: &BTreeMap<NodeId, NodeRecord>, node: NodeId) -> String {
    let named = nodes.get(&node).filter(|record| !record.name.is_empty());
    named.map_or_else(
        || node.to_string(),
        |record| format!("{} ({node})", record.name),
    )
}
