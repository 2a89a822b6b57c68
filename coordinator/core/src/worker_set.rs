//! The cached view of the nodes that are available for work. The cluster has one [`WorkerState`]
//! per node. Each job has a [`WorkerSet`], which lists its idle nodes in order of preference: by
//! *rank* (the earliest kind of work that is unfinished on a node's own groups), then by speed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::WorkKind;

use crate::agenda::NO_WORK_RANK;
use crate::types::NodeId;

/// A cached snapshot of the properties of a node that affect scheduling.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WorkerState {
    /// The node is connected and not stuck on an expired lease. A stuck node may never respond
    /// again.
    pub(super) available: bool,
    pub(super) idle: bool,
    /// The node keeps failing, or its running item is long overdue. Other nodes are preferred, and
    /// its groups are reassigned.
    pub(super) suspended: bool,
    /// Speed of the whole machine, where one reference core has `REFERENCE_CORE_SPEED`.
    pub(super) speed: u64,
    /// Memory in bytes, or 0 if unknown.
    pub(super) memory: u64,
    /// A counter that changes whenever the node reconnects, so that cached decisions about it are
    /// dropped.
    pub(super) generation: u64,
}

/// Nodes that may work on one job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WorkerSet {
    /// All available nodes that have the model.
    pub(super) all: BTreeSet<NodeId>,
    /// The nodes in `all` that are neither excluded from this job nor suspended.
    pub(super) trusted: BTreeSet<NodeId>,
    /// The idle nodes in `all`, with their speeds.
    pub(super) idle: BTreeMap<NodeId, u64>,
    /// The idle usable nodes, ordered by rank and then fastest first.
    pub(super) free: BTreeSet<(u8, Reverse<u64>, NodeId)>,
    /// The rank of each node that has unfinished assigned items.
    pub(super) ranks: BTreeMap<NodeId, u8>,
}

/// The effect of an update on the set of usable nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UsableChange {
    /// The usable set switched between the trusted nodes and all nodes, so other nodes may be
    /// affected too.
    pub(super) set_switched: bool,
    /// The updated node became usable or stopped being usable.
    pub(super) node_changed: bool,
}

impl WorkerSet {
    /// Returns the nodes that may work, whether busy or not: the trusted nodes, or all nodes if
    /// none is trusted.
    pub(super) fn usable(&self) -> &BTreeSet<NodeId> {
        if self.trusted.is_empty() {
            &self.all
        } else {
            &self.trusted
        }
    }

    pub(super) fn trusts(&self, node: NodeId) -> bool {
        self.trusted.contains(&node)
    }

    /// Returns whether the node is usable and idle.
    pub(super) fn is_free(&self, node: NodeId) -> bool {
        self.idle.contains_key(&node) && self.usable().contains(&node)
    }

    pub(super) fn has_free_node(&self) -> bool {
        !self.free.is_empty()
    }

    /// Returns the node's rank: the code of the earliest kind of work that is unfinished on its
    /// assigned groups. The kinds are numbered from 0 in the order forward, commit and prove.
    /// A node with no unfinished work has `NO_WORK_RANK`, the highest rank.
    pub(super) fn rank(&self, node: NodeId) -> u8 {
        self.ranks.get(&node).copied().unwrap_or(NO_WORK_RANK)
    }

    /// Returns the idle usable nodes of this rank or higher, grouped by rank and fastest first
    /// within each group.
    pub(super) fn free_nodes_from_rank(
        &self,
        rank: u8,
    ) -> impl Iterator<Item = (u8, impl Iterator<Item = (u64, NodeId)>)> {
        let ranks = (rank..=WorkKind::Prove.code()).chain([NO_WORK_RANK]);
        let lower = (Reverse(u64::MAX), NodeId(0));
        let upper = (Reverse(0), NodeId(u32::MAX));
        ranks.map(move |rank| {
            let range = self
                .free
                .range((rank, lower.0, lower.1)..=(rank, upper.0, upper.1));
            (rank, range.map(|(_, Reverse(speed), node)| (*speed, *node)))
        })
    }

    /// Returns the idle usable nodes, fastest first.
    pub(super) fn free_nodes_by_speed(&self) -> BTreeSet<(Reverse<u64>, NodeId)> {
        self.free
            .iter()
            .map(|(_, speed, node)| (*speed, *node))
            .collect()
    }

    /// Returns the speed of the fastest idle usable node.
    pub(super) fn top_speed(&self) -> Option<u64> {
        self.free_nodes_from_rank(0)
            .filter_map(|(_, mut nodes)| nodes.next())
            .map(|(speed, _)| speed)
            .max()
    }

    fn remove_from_free(&mut self, node: NodeId) {
        if let Some(speed) = self.idle.get(&node) {
            self.free.remove(&(self.rank(node), Reverse(*speed), node));
        }
    }

    pub(super) fn add_to_free(&mut self, node: NodeId) {
        if let Some(speed) = self
            .idle
            .get(&node)
            .filter(|_| self.usable().contains(&node))
        {
            self.free.insert((self.rank(node), Reverse(*speed), node));
        }
    }

    /// Sets a node's rank. Returns whether the rank rose, in which case the node may steal more
    /// kinds of work.
    pub(super) fn set_rank(&mut self, node: NodeId, rank: u8) -> bool {
        let previous_rank = self.rank(node);
        if previous_rank == rank {
            return false;
        }
        self.remove_from_free(node);
        if rank == NO_WORK_RANK {
            self.ranks.remove(&node);
        } else {
            self.ranks.insert(node, rank);
        }
        self.add_to_free(node);
        rank > previous_rank
    }

    /// Records a node's current state. `is_member` means that it is available and has the job's
    /// model. `idle_speed` is its speed if it is idle, and `None` if it is busy.
    pub(super) fn update(
        &mut self,
        node: NodeId,
        is_member: bool,
        is_trusted: bool,
        idle_speed: Option<u64>,
    ) -> UsableChange {
        let was_usable = self.usable().contains(&node);
        let none_trusted = self.trusted.is_empty();
        self.remove_from_free(node);
        set_membership(&mut self.all, node, is_member);
        set_membership(&mut self.trusted, node, is_trusted && is_member);
        match idle_speed.filter(|_| is_member) {
            Some(speed) => self.idle.insert(node, speed),
            None => self.idle.remove(&node),
        };
        let switched = self.trusted.is_empty() != none_trusted;
        if switched {
            let usable = self.usable();
            let usable_idle_nodes = self.idle.iter().filter(|(node, _)| usable.contains(node));
            let free = usable_idle_nodes
                .map(|(node, speed)| (self.rank(*node), Reverse(*speed), *node))
                .collect();
            self.free = free;
        } else {
            self.add_to_free(node);
        }
        UsableChange {
            set_switched: switched,
            node_changed: self.usable().contains(&node) != was_usable,
        }
    }
}

pub(super) fn set_membership(set: &mut BTreeSet<NodeId>, node: NodeId, present: bool) {
    if present {
        set.insert(node);
    } else {
        set.remove(&node);
    }
}
