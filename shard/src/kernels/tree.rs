//! Stores a Merkle tree in host memory, with all levels in one flat vector, leaves first.

use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::merkle::flat_index;

/// Number of levels that a pruned Merkle tree omits. That leaves a sixteenth of its size, and the
/// sixteen leaves below a stored node cost no more to encode than one of them.
pub const PRUNED_LEVELS: u32 = 4;

/// All nodes of a tree over `2^depth` leaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostTree {
    depth: u32,
    nodes: Vec<Digest>,
}

impl HostTree {
    /// Builds the inner levels with `hash_level`, which maps the digests of one level to those of
    /// the next.
    pub(crate) fn build(
        leaves: Vec<Digest>,
        hash_level: impl Fn(&[Digest], &mut Vec<Digest>),
    ) -> Self {
        debug_assert!(leaves.len().is_power_of_two());
        let depth = leaves.len().trailing_zeros();
        let mut nodes = leaves;
        nodes.reserve_exact(nodes.len() - 1);
        let mut start = 0;
        let mut parents = Vec::new();
        for k in 0..depth {
            hash_level(&nodes[start..], &mut parents);
            start += 1 << (depth - k);
            nodes.append(&mut parents);
        }
        Self { depth, nodes }
    }

    /// Wraps all nodes of a tree, leaves first.
    pub(crate) fn from_flat(nodes: Vec<Digest>) -> Self {
        debug_assert!((nodes.len() + 1).is_power_of_two());
        Self {
            depth: nodes.len().ilog2(),
            nodes,
        }
    }

    /// Builds the inner levels by hashing one pair at a time.
    pub(crate) fn build_scalar<S: HashSuite>(leaves: Vec<Digest>) -> Self {
        Self::build(leaves, |below, parents| {
            parents.extend(
                below
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .map(|p| S::node(&p[0], &p[1])),
            )
        })
    }

    /// Returns the number of levels above the leaves.
    #[must_use]
    pub(crate) fn depth(&self) -> u32 {
        self.depth
    }

    /// Returns the node at `(level, index)`.
    #[must_use]
    pub(crate) fn node(&self, level: u32, index: usize) -> Digest {
        self.nodes[flat_index(self.depth, level, index)]
    }

    /// Returns all nodes, leaves first.
    #[must_use]
    pub fn flat(&self) -> &[Digest] {
        &self.nodes
    }
}
