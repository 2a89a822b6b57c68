//! The table of the nodes in the cluster, with their connection state. Leases are identified by
//! their *epoch*, a unique number; a *greeting* is the message with which a node connects.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::service::tasks::Worker;
use obelysk_wire::MAX_HELD_EPOCHS;

use crate::inconsistency::Inconsistency;
use crate::task_messages::TaskOffer;
use crate::types::NodeId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionState {
    Connected,
    Disconnected {
        since_ms: u64,
    },
    /// The node finishes its current work and accepts no more.
    Draining,
    Quarantined,
}

#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) models: BTreeSet<[u8; 32]>,
    /// Set while the node has a stream on which it takes tasks.
    pub(super) task_offer: Option<TaskOffer>,
    /// Epoch of the node's latest lease on a task.
    pub(super) task_epoch: Option<u64>,
    /// Time at which that lease was granted.
    pub(super) task_since_ms: u64,
    pub(super) cores: u32,
    pub(super) connection_state: ConnectionState,
    /// Epoch of the lease on the node's device, whether live or expired. The node gets no other
    /// work until it reports.
    pub(super) running_epoch: Option<u64>,
    /// Epochs of the leases that the node said it held when it connected. Each is removed when the
    /// coordinator considers taking over that lease from an earlier leader.
    pub(super) held_epochs: BTreeSet<u64>,
    /// Epochs of leases that earlier leaders granted and on which the node has already reported. No
    /// other table remembers them once they have ended.
    pub(super) reported_epochs: BTreeSet<u64>,
    /// A counter that changes with every greeting and with `models`, which invalidates cached
    /// information about the node.
    pub(super) generation: u64,
}

impl Member {
    /// Returns the epoch of the task that the node is running, even if that lease has ended.
    pub(super) fn running_task(&self) -> Option<u64> {
        self.running_epoch
            .filter(|_| self.running_epoch == self.task_epoch)
    }

    /// Returns the record of a quarantined node that is not connected. It exists so that the node
    /// cannot rejoin.
    pub(super) const fn absent_quarantined() -> Self {
        Self {
            models: BTreeSet::new(),
            task_offer: None,
            task_epoch: None,
            task_since_ms: 0,
            cores: 1,
            connection_state: ConnectionState::Quarantined,
            running_epoch: None,
            held_epochs: BTreeSet::new(),
            reported_epochs: BTreeSet::new(),
            generation: 0,
        }
    }
}

/// The members by node number. It also tracks the members that may have changed, until the
/// scheduler collects them.
#[derive(Debug, Clone, Default)]
pub(super) struct Members {
    by_node: BTreeMap<NodeId, Member>,
    /// Members whose connection is broken.
    disconnected: BTreeSet<NodeId>,
    changed_nodes: BTreeSet<NodeId>,
    last_generation: u64,
}

impl Members {
    pub(super) fn get(&self, node: NodeId) -> Option<&Member> {
        self.by_node.get(&node)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.by_node.iter().map(|(node, member)| (*node, member))
    }

    pub(super) fn is_quarantined(&self, node: NodeId) -> bool {
        self.by_node
            .get(&node)
            .is_some_and(|member| member.connection_state == ConnectionState::Quarantined)
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.by_node
            .get(&node)
            .is_some_and(|member| member.connection_state == ConnectionState::Connected)
    }

    pub(super) fn insert(&mut self, node: NodeId, mut member: Member) {
        self.last_generation += 1;
        member.generation = self.last_generation;
        self.changed_nodes.insert(node);
        self.disconnected.remove(&node);
        self.by_node.insert(node, member);
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.changed_nodes.insert(node);
        self.disconnected.remove(&node);
        self.by_node.remove(&node);
    }

    /// Quarantines a node, whether or not it is a member.
    pub(super) fn quarantine(&mut self, node: NodeId) {
        self.disconnected.remove(&node);
        self.changed_nodes.insert(node);
        self.by_node
            .entry(node)
            .or_insert(Member::absent_quarantined())
            .connection_state = ConnectionState::Quarantined;
    }

    pub(super) fn set_models(&mut self, node: NodeId, models: BTreeSet<[u8; 32]>) {
        if let Some(member) = self.by_node.get_mut(&node)
            && member.models != models
        {
            member.models = models;
            self.invalidate(node);
        }
    }

    pub(super) fn set_task_offer(&mut self, node: NodeId, offer: Option<TaskOffer>) {
        let Some(member) = self.by_node.get_mut(&node) else {
            return;
        };
        let has_changed = member.task_offer.is_some() != offer.is_some();
        member.task_offer = offer;
        if has_changed {
            self.invalidate(node);
        }
    }

    /// Notes that a node's new lease is on a task, and returns its offer.
    pub(super) fn start_task(
        &mut self,
        node: NodeId,
        epoch: u64,
        now_ms: u64,
    ) -> Option<&mut TaskOffer> {
        let member = self.by_node.get_mut(&node)?;
        member.task_epoch = Some(epoch);
        member.task_since_ms = now_ms;
        member.task_offer.as_mut()
    }

    pub(super) fn task_worker(&self, node: NodeId) -> Option<&Worker> {
        Some(&self.by_node.get(&node)?.task_offer.as_ref()?.worker)
    }

    /// Returns the connected nodes that take tasks, whether or not they are busy.
    pub(super) fn task_workers(&self) -> impl Iterator<Item = &Worker> {
        let members = self.by_node.values();
        let connected =
            members.filter(|member| member.connection_state == ConnectionState::Connected);
        connected.filter_map(|member| Some(&member.task_offer.as_ref()?.worker))
    }

    /// Makes the scheduler decide again which jobs a node can work on.
    pub(super) fn invalidate(&mut self, node: NodeId) {
        if let Some(member) = self.by_node.get_mut(&node) {
            self.last_generation += 1;
            member.generation = self.last_generation;
            self.changed_nodes.insert(node);
        }
    }

    /// Sets the lease that the node is running on its device.
    pub(super) fn set_running(&mut self, node: NodeId, running: Option<u64>) {
        if let Some(member) = self.by_node.get_mut(&node) {
            member.running_epoch = running;
            self.changed_nodes.insert(node);
        }
    }

    /// Returns whether the node listed this epoch in its greeting. Returns `true` only once for
    /// each epoch.
    pub(super) fn take_held(&mut self, node: NodeId, epoch: u64) -> bool {
        self.by_node
            .get_mut(&node)
            .is_some_and(|member| member.held_epochs.remove(&epoch))
    }

    /// Records that the node has reported on a lease that an earlier leader granted.
    pub(super) fn note_reported(&mut self, node: NodeId, epoch: u64) {
        if let Some(member) = self
            .by_node
            .get_mut(&node)
            .filter(|member| member.reported_epochs.len() < MAX_HELD_EPOCHS)
        {
            member.reported_epochs.insert(epoch);
        }
    }

    /// Marks a node as changed.
    pub(super) fn touch(&mut self, node: NodeId) {
        self.changed_nodes.insert(node);
    }

    pub(super) fn set_connection_state(&mut self, node: NodeId, connection_state: ConnectionState) {
        if let Some(member) = self.by_node.get_mut(&node) {
            member.connection_state = connection_state;
            self.changed_nodes.insert(node);
            if matches!(connection_state, ConnectionState::Disconnected { .. }) {
                self.disconnected.insert(node);
            } else {
                self.disconnected.remove(&node);
            }
        }
    }

    /// Returns the nodes that disconnected before `before_ms` and have not reconnected.
    pub(super) fn disconnected_before(&self, before_ms: u64) -> Vec<NodeId> {
        let disconnected_since_ms =
            |node: &NodeId| match self.by_node.get(node).map(|member| member.connection_state) {
                Some(ConnectionState::Disconnected { since_ms }) => since_ms,
                _ => u64::MAX,
            };
        let is_overdue = |node: &&NodeId| disconnected_since_ms(node) < before_ms;
        self.disconnected
            .iter()
            .filter(is_overdue)
            .copied()
            .collect()
    }

    pub(super) fn take_changed_nodes(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.changed_nodes)
    }

    /// Checks the set of disconnected nodes against the member table.
    pub(super) fn audit(&self) -> Result<(), Inconsistency> {
        let disconnected = self
            .by_node
            .iter()
            .filter(|(_, member)| {
                matches!(
                    member.connection_state,
                    ConnectionState::Disconnected { .. }
                )
            })
            .map(|(node, _)| *node);
        if self.disconnected == disconnected.collect() {
            Ok(())
        } else {
            Err(Inconsistency::DisconnectedNodes)
        }
    }
}
