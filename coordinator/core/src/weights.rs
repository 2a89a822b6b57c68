//! Tracks which nodes hold the weights of which groups, for models whose weights are downloaded
//! on demand. A node that lacks the weights gets a group's work only if the download is worth the
//! time.
//!
//! The information comes from the nodes' lease reports; a node that has never downloaded any part
//! of a model is assumed to hold all of it. It affects only scheduling, never correctness.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::NodeId;

/// Maximum number of (node, model) pairs tracked: one model for each node of the largest cluster.
const MAX_TRACKED: usize = 10_000;

type ModelId = [u8; 32];

/// The groups whose weights each node holds, by model.
#[derive(Debug, Clone, Default)]
pub(super) struct WeightLocations {
    /// Groups that each node has worked on or downloaded.
    resident: BTreeMap<(NodeId, ModelId), BTreeSet<u32>>,
    /// Nodes that download a model's groups on demand.
    fetching: BTreeSet<(NodeId, ModelId)>,
    /// Moving average of the download time of one group, in milliseconds, by model.
    fetch_ms: BTreeMap<ModelId, u64>,
    /// The time for which jobs have waited for each layer group since a spare node last loaded it.
    waited_ms: BTreeMap<(ModelId, u32), u64>,
}

impl WeightLocations {
    /// Records that a node holds a group's weights.
    pub(super) fn mark_resident(&mut self, node: NodeId, model: ModelId, group: u32) {
        if self.resident.len() < MAX_TRACKED || self.resident.contains_key(&(node, model)) {
            self.resident
                .entry((node, model))
                .or_default()
                .insert(group);
        }
    }

    /// Records that a node is downloading a group, which it never had or has evicted.
    pub(super) fn mark_missing(&mut self, node: NodeId, model: ModelId, group: u32) {
        if self.fetching.len() < MAX_TRACKED {
            self.fetching.insert((node, model));
        }
        if let Some(groups) = self.resident.get_mut(&(node, model)) {
            groups.remove(&group);
        }
    }

    /// Forgets the weights of every node for which `is_known` returns false.
    pub(super) fn retain_nodes(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.resident.retain(|(node, _), _| is_known(*node));
        self.fetching.retain(|(node, _)| is_known(*node));
    }

    /// Adds the duration of a group download to the moving average, with a weight of 1/4.
    pub(super) fn record_fetch_time(&mut self, model: ModelId, duration_ms: u64) {
        let average = self.fetch_ms.entry(model).or_insert(duration_ms);
        *average = (average.saturating_mul(3).saturating_add(duration_ms) / 4).max(1);
    }

    /// Returns whether a node holds any of a model's weights.
    pub(super) fn holds_any(&self, node: NodeId, model: ModelId) -> bool {
        self.resident
            .get(&(node, model))
            .is_some_and(|groups| !groups.is_empty())
    }

    pub(super) fn waited_ms(&self, model: ModelId, group: u32) -> u64 {
        self.waited_ms.get(&(model, group)).copied().unwrap_or(0)
    }

    pub(super) fn add_wait(&mut self, model: ModelId, group: u32, ms: u64) {
        let total = self.waited_ms(model, group).saturating_add(ms);
        if self.waited_ms.len() >= MAX_TRACKED {
            self.waited_ms.pop_first();
        }
        self.waited_ms.insert((model, group), total);
    }

    pub(super) fn clear_wait(&mut self, model: ModelId, group: u32) {
        self.waited_ms.remove(&(model, group));
    }

    /// Returns whether any node has downloaded a group of the model.
    pub(super) fn is_fetched_on_demand(&self, model: ModelId) -> bool {
        self.fetch_ms.contains_key(&model)
    }

    /// Returns the milliseconds until a node could start on a group; 0 if it holds the weights,
    /// and 1 if it lacks them but no download has been timed yet.
    pub(super) fn download_delay_ms(&self, node: NodeId, model: ModelId, group: u32) -> u64 {
        let key = (node, model);
        let is_resident = !self.fetching.contains(&key)
            || self
                .resident
                .get(&key)
                .is_some_and(|groups| groups.contains(&group));
        if is_resident {
            0
        } else {
            self.fetch_ms.get(&model).copied().unwrap_or(1)
        }
    }

    /// As [`Self::download_delay_ms`], but a node that never worked on the group is assumed to
    /// lack it. Returns `None` for such a node until some download has been timed.
    pub(super) fn likely_download_delay_ms(
        &self,
        node: NodeId,
        model: ModelId,
        group: u32,
    ) -> Option<u64> {
        let is_resident = self
            .resident
            .get(&(node, model))
            .is_some_and(|groups| groups.contains(&group));
        if is_resident {
            Some(0)
        } else {
            self.fetch_ms.get(&model).copied()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetching_nodes_hold_only_known_groups_and_other_nodes_hold_all() {
        let mut weights = WeightLocations::default();
        let model = [7; 32];
        let [fetching_node, other_node] = [NodeId(1), NodeId(2)];
        weights.mark_resident(fetching_node, model, 3);
        assert!(
            !weights.is_fetched_on_demand(model)
                && weights.download_delay_ms(fetching_node, model, 4) == 0
        );
        weights.mark_missing(fetching_node, model, 4);
        assert_eq!(
            [3, 4, 5].map(|group| weights.download_delay_ms(fetching_node, model, group)),
            [0, 1, 1],
            "the download time is not known yet"
        );
        weights.record_fetch_time(model, 800);
        weights.mark_resident(fetching_node, model, 4);
        assert_eq!(
            [3, 4, 5].map(|group| weights.download_delay_ms(fetching_node, model, group)),
            [0, 0, 800]
        );
        assert_eq!(
            (
                weights.download_delay_ms(other_node, model, 5),
                weights.download_delay_ms(fetching_node, [8; 32], 5)
            ),
            (0, 0)
        );
        weights.mark_missing(fetching_node, model, 3);
        assert_eq!(
            weights.download_delay_ms(fetching_node, model, 3),
            800,
            "the node evicted the group"
        );
    }
}
