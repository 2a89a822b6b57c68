//! The table of the nodes that retain the keys and values of recent links of continued proofs.

use std::collections::BTreeMap;

use crate::types::NodeId;

/// Maximum number of texts whose holders are remembered. Nodes have the memory for fewer.
const MAX_TEXTS: usize = 16_384;
/// Nodes drop a state that is unused for an hour, so a link no longer relies on it after this time.
pub(super) const MAX_IDLE_MS: u64 = 55 * 60 * 1000;

/// A digest of an owner, a model and a text.
pub(super) type TextKey = [u8; 32];

/// The holder of each group, for the texts that were proved or continued last.
#[derive(Debug, Clone, Default)]
pub(super) struct StateHolders(BTreeMap<TextKey, Holders>);

#[derive(Debug, Clone)]
struct Holders {
    nodes: Vec<NodeId>,
    since_ms: u64,
}

impl StateHolders {
    /// Returns the holder of each group, unless the text is unknown or has been idle for too long.
    pub(super) fn get(&self, text: &TextKey, now_ms: u64) -> Option<&[NodeId]> {
        let holders = self.0.get(text)?;
        (now_ms - holders.since_ms < MAX_IDLE_MS).then_some(&holders.nodes)
    }

    pub(super) fn insert(&mut self, text: TextKey, nodes: Vec<NodeId>, now_ms: u64) {
        if self.0.len() >= MAX_TEXTS
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, holders)| holders.since_ms)
        {
            self.0.remove(&oldest);
        }
        let since_ms = now_ms;
        self.0.insert(text, Holders { nodes, since_ms });
    }

    pub(super) fn remove(&mut self, text: &TextKey) {
        self.0.remove(text);
    }

    /// Forgets the texts that a node held, because its process has ended.
    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.0.retain(|_, holders| !holders.nodes.contains(&node));
    }
}
