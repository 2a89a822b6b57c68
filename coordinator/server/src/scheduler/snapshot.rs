//! Builds a snapshot of the cluster with node names, for status output and metrics.

use obelysk_coordinator_core::NodeId;
use obelysk_net::identity::NodeKeyId;
use obelysk_wire::NodeState;

use super::Scheduler;
use super::membership::display_name;
use crate::commands::{ClusterSnapshot, NodeSummary};
use crate::observer::NodeLabel;

impl Scheduler {
    pub(super) fn snapshot(&self) -> ClusterSnapshot {
        let states = self.node_states();
        let summary = |(key, node): (NodeKeyId, NodeId)| {
            let state = states
                .get(&key)
                .map_or(NodeState::Away, |(state, _)| *state);
            let record = self.nodes.get(&node)?;
            Some((
                node,
                NodeSummary {
                    key,
                    name: record.name.clone(),
                    state,
                    departure: record.departure,
                },
            ))
        };
        ClusterSnapshot {
            view: self.state.view(),
            machines: self.roster.machines().filter_map(summary).collect(),
            uptime_s: self.started.elapsed().as_secs(),
        }
    }

    /// Returns a node's name and id.
    pub(super) fn node_label(&self, node: NodeId) -> NodeLabel {
        let id = self.roster.key(node).map(|key| key.0).unwrap_or_default();
        NodeLabel {
            name: display_name(&self.nodes, node),
            id,
        }
    }
}
