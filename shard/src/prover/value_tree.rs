//! Holds the Merkle tree of a witness, whole or without its lowest levels.
//!
//! A witness with few rows has a tree that is several times its own size, and a proof opens only a
//! few of its paths. A pruned tree therefore recomputes the low end of those paths from the rows.

use crate::kernels::{CodeShape, CommitKernels, Hasher, HostTree, PRUNED_LEVELS};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Digest;

/// A Merkle tree over the codewords of witness rows.
pub(super) enum ValueTree<B: CommitKernels> {
    /// The witness is part of a joint tree, whose nodes are stored elsewhere.
    Joint,
    Whole(B::Tree),
    /// A result of [`CommitKernels::pruned_tree`], and the hasher of its lowest levels.
    Pruned(B::Tree, Hasher),
    /// The upper levels, which were known in advance.
    Known {
        top: HostTree,
        pruned_levels: u32,
        hasher: Hasher,
    },
}

impl<B: CommitKernels> ValueTree<B> {
    const fn pruned_levels(&self) -> u32 {
        match self {
            Self::Joint | Self::Whole(_) => 0,
            Self::Pruned(..) => PRUNED_LEVELS,
            Self::Known { pruned_levels, .. } => *pruned_levels,
        }
    }

    /// Returns the memory in use, in bytes.
    pub(super) fn bytes(&self, code: CodeShape) -> usize {
        match self {
            Self::Joint => 0,
            // Two 32-byte nodes per stored leaf.
            _ => 64 << (code.log_n() - self.pruned_levels()),
        }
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
        let pruned_levels = self.pruned_levels();
        let stored_ids: Vec<(u32, usize)> = node_ids
            .iter()
            .filter_map(|&(level, index)| Some((level.checked_sub(pruned_levels)?, index)))
            .collect();
        let (stored_nodes, hasher) = match self {
            Self::Joint => return (leaves(positions), Vec::new()),
            Self::Whole(tree) => {
                let symbols = (!positions.is_empty()).then(|| leaves(positions));
                return (symbols.unwrap_or_default(), backend.nodes(tree, node_ids));
            }
            Self::Pruned(tree, hasher) => (backend.nodes(tree, &stored_ids), *hasher),
            Self::Known { top, hasher, .. } => {
                let nodes = stored_ids
                    .iter()
                    .map(|&(level, index)| top.node(level, index));
                (nodes.collect(), *hasher)
            }
        };
        let mut stored_nodes = stored_nodes.into_iter();
        let pruned_ids = node_ids.iter().filter(|(level, _)| *level < pruned_levels);
        let first_leaves = pruned_ids.map(|(level, index)| index << level);
        let subtrees = Subtrees::new(
            hasher,
            pruned_levels,
            positions.iter().copied().chain(first_leaves),
            leaves,
        );
        let node = |&(level, index): &(u32, usize)| {
            if level < pruned_levels {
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
        pruned_levels: u32,
        positions: impl Iterator<Item = usize>,
        leaves: impl FnOnce(&[usize]) -> Vec<M31>,
    ) -> Self {
        let mut roots: Vec<usize> = positions.map(|p| p >> pruned_levels).collect();
        roots.sort_unstable();
        roots.dedup();
        let leaves_below = |&root: &usize| root << pruned_levels..(root + 1) << pruned_levels;
        let positions: Vec<usize> = roots.iter().flat_map(leaves_below).collect();
        let symbols = if positions.is_empty() {
            Vec::new()
        } else {
            leaves(&positions)
        };
        let leaf_width = symbols.len().checked_div(positions.len()).unwrap_or(1);
        let mut levels = vec![hasher.blocks(&symbols, leaf_width)];
        for below in 0..pruned_levels as usize - 1 {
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
        let height = self.levels.len() as u32 - level;
        let subtree = self.roots.partition_point(|&root| root < index >> height);
        (subtree << height) + index % (1 << height)
    }
}
