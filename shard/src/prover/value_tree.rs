//! Holds the Merkle tree of a segment's witness, whole or without its lowest levels.
//!
//! A witness with few rows has a tree that is several times its own size, and a proof opens only a
//! few of its paths. A pruned tree therefore recomputes the low end of those paths from the rows.

use crate::kernels::{CodeShape, CommitKernels, Hasher, PRUNED_LEVELS};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Digest;

/// A Merkle tree over the codewords of witness rows.
pub(super) struct ValueTree<B: CommitKernels> {
    /// The stored levels, or `None` if the witness is part of a joint tree.
    stored: Option<B::Tree>,
    /// The hasher that recomputes the lowest levels, if they are not stored.
    pruned: Option<Hasher>,
}

impl<B: CommitKernels> ValueTree<B> {
    pub(super) fn whole(stored: B::Tree) -> Self {
        Self {
            stored: Some(stored),
            pruned: None,
        }
    }

    /// Stands for a joint tree, whose nodes are stored elsewhere.
    pub(super) fn joint() -> Self {
        Self {
            stored: None,
            pruned: None,
        }
    }

    /// Wraps a result of [`CommitKernels::pruned_tree`].
    pub(super) fn pruned(stored: B::Tree, hasher: Hasher) -> Self {
        Self {
            stored: Some(stored),
            pruned: Some(hasher),
        }
    }

    /// Returns the memory in use, in bytes.
    pub(super) fn bytes(&self, code: CodeShape) -> usize {
        if self.stored.is_none() {
            return 0;
        }
        // Two 32-byte nodes per stored leaf.
        64 << (code.log_n() - self.pruned.map_or(0, |_| PRUNED_LEVELS))
    }

    /// Returns the leaves at `positions` and the nodes with the given `(level, index)`. `leaves`
    /// computes the symbols of any leaves, and is called at most once. A joint tree gives no nodes.
    pub(super) fn open(
        &self,
        backend: &B,
        positions: &[usize],
        node_ids: &[(u32, usize)],
        leaves: impl FnOnce(&[usize]) -> Vec<M31>,
    ) -> (Vec<M31>, Vec<Digest>) {
        let Some(stored) = &self.stored else {
            return (leaves(positions), Vec::new());
        };
        let Some(hasher) = self.pruned else {
            let symbols = (!positions.is_empty()).then(|| leaves(positions));
            return (symbols.unwrap_or_default(), backend.nodes(stored, node_ids));
        };
        let stored_ids: Vec<(u32, usize)> = node_ids
            .iter()
            .filter_map(|&(level, index)| Some((level.checked_sub(PRUNED_LEVELS)?, index)))
            .collect();
        let mut stored_nodes = backend.nodes(stored, &stored_ids).into_iter();
        let pruned_ids = node_ids.iter().filter(|(level, _)| *level < PRUNED_LEVELS);
        let first_leaves = pruned_ids.map(|(level, index)| index << level);
        let subtrees = Subtrees::new(
            hasher,
            positions.iter().copied().chain(first_leaves),
            leaves,
        );
        let node = |&(level, index): &(u32, usize)| {
            if level < PRUNED_LEVELS {
                Some(subtrees.levels[level as usize][subtrees.offset(level, index)])
            } else {
                stored_nodes.next()
            }
        };
        let leaf = |&position: &usize| {
            &subtrees.symbols[subtrees.offset(0, position) * subtrees.leaf_width..]
                [..subtrees.leaf_width]
        };
        (
            positions.iter().flat_map(leaf).copied().collect(),
            node_ids.iter().filter_map(node).collect(),
        )
    }
}

/// The recomputed levels below some of a pruned tree's lowest nodes, laid end to end.
struct Subtrees {
    /// The indices of those nodes, in ascending order.
    roots: Vec<usize>,
    symbols: Vec<M31>,
    /// Number of symbols in a leaf.
    leaf_width: usize,
    /// The digests of each level, starting at the leaves.
    levels: Vec<Vec<Digest>>,
}

impl Subtrees {
    /// Recomputes the subtrees that contain `positions`.
    fn new(
        hasher: Hasher,
        positions: impl Iterator<Item = usize>,
        leaves: impl FnOnce(&[usize]) -> Vec<M31>,
    ) -> Self {
        let mut roots: Vec<usize> = positions.map(|p| p >> PRUNED_LEVELS).collect();
        roots.sort_unstable();
        roots.dedup();
        let leaves_below = |&root: &usize| root << PRUNED_LEVELS..(root + 1) << PRUNED_LEVELS;
        let positions: Vec<usize> = roots.iter().flat_map(leaves_below).collect();
        let symbols = if positions.is_empty() {
            Vec::new()
        } else {
            leaves(&positions)
        };
        let leaf_width = symbols.len().checked_div(positions.len()).unwrap_or(1);
        let mut levels = vec![hasher.blocks(&symbols, leaf_width)];
        for below in 0..PRUNED_LEVELS as usize - 1 {
            levels.push(hasher.level(&levels[below]));
        }
        Self {
            roots,
            symbols,
            leaf_width,
            levels,
        }
    }

    /// Returns where a node of the whole tree is in its recomputed level.
    fn offset(&self, level: u32, index: usize) -> usize {
        let height = PRUNED_LEVELS - level;
        let subtree = self.roots.partition_point(|&root| root < index >> height);
        (subtree << height) + index % (1 << height)
    }
}
