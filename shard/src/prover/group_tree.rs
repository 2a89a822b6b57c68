//! Holds a joint tree of a layer group without its lowest levels.
//!
//! A machine may hold the trees of many groups, and a proof reads few of their paths. An opening
//! therefore encodes all leaves below each stored node that it reaches, and hashes them again.

use super::commitment::RegistrationError;
use super::joint_tree::{JointTree, TreePaths};
use crate::kernels::groups::ResidentTree;
use crate::kernels::{Hasher, PRUNED_LEVELS};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::joint::{self, LinkTree, TreeLayout};
use obelysk_protocol::verifier::merkle::proof_nodes;
use obelysk_protocol::verifier::opening::{OpeningParams, TreeOpening};
use std::path::Path;

/// Returns the number of levels that a group's tree of `2^log_n` leaves omits.
#[must_use]
pub fn pruned_levels(log_n: u32) -> u32 {
    PRUNED_LEVELS.min(log_n)
}

/// The upper levels of a group's tree of weights or of values.
pub struct GroupTree {
    upper: StoredLevels,
    /// The number of levels above the lowest stored one.
    depth: u32,
    root: Digest,
}

/// The stored levels, as a tree of their own.
enum StoredLevels {
    Host(JointTree),
    /// They stay on a GPU, because downloading them takes several times as long as hashing them.
    Resident(Box<dyn ResidentTree>),
}

/// The positions at which an opening reads its oracles.
#[derive(Clone, Debug)]
pub struct QueryPositions {
    queried: Vec<usize>,
    wide: Vec<usize>,
}

impl QueryPositions {
    /// Wraps sorted, distinct queries into trees that have all their nodes.
    #[must_use]
    pub(crate) fn exact(queried: &[usize]) -> Self {
        Self {
            queried: queried.to_vec(),
            wide: queried.to_vec(),
        }
    }

    /// Wraps sorted, distinct queries into a group's trees of `2^log_n` leaves.
    #[must_use]
    pub fn for_group_trees(log_n: u32, queried: &[usize]) -> Self {
        let levels = pruned_levels(log_n);
        let mut nodes: Vec<usize> = queried.iter().map(|position| position >> levels).collect();
        nodes.dedup();
        let leaves = |node: usize| node << levels..(node + 1) << levels;
        Self {
            queried: queried.to_vec(),
            wide: nodes.into_iter().flat_map(leaves).collect(),
        }
    }

    /// Returns the positions whose symbols the proof has.
    #[must_use]
    pub fn queried(&self) -> &[usize] {
        &self.queried
    }

    /// Returns the positions whose symbols the trees of weights and values need, in order.
    #[must_use]
    pub fn wide(&self) -> &[usize] {
        &self.wide
    }

    fn wide_index(&self, position: usize) -> usize {
        self.wide.partition_point(|&other| other < position)
    }
}

impl GroupTree {
    /// Drops the lowest levels of a whole tree.
    #[must_use]
    pub fn prune(whole: &JointTree) -> Self {
        Self::from_upper(whole.above(pruned_levels(whole.depth())))
    }

    /// Wraps the tree whose leaves are the nodes of level [`pruned_levels`].
    #[must_use]
    pub(crate) fn from_upper(upper: JointTree) -> Self {
        Self {
            depth: upper.depth(),
            root: upper.root(),
            upper: StoredLevels::Host(upper),
        }
    }

    /// Like [`Self::from_upper`], for the upper levels of a tree of `2^log_n` leaves on a GPU.
    pub(crate) fn from_resident(upper: Box<dyn ResidentTree>, log_n: u32) -> Self {
        let depth = log_n - pruned_levels(log_n);
        Self {
            depth,
            root: upper.nodes(&[(depth, 0)])[0],
            upper: StoredLevels::Resident(upper),
        }
    }

    /// Returns stored nodes, whose levels count from the lowest stored one.
    fn stored_nodes(&self, ids: &[(u32, usize)]) -> Vec<Digest> {
        match &self.upper {
            StoredLevels::Host(tree) => tree.nodes(ids),
            StoredLevels::Resident(tree) => tree.nodes(ids),
        }
    }

    /// Returns the size in bytes of a tree with `2^log_n` leaves, in a file or in memory.
    #[must_use]
    pub fn bytes(log_n: u32) -> u64 {
        JointTree::file_bytes(log_n - pruned_levels(log_n))
    }

    /// Maps a file that [`Self::write`] wrote.
    ///
    /// # Errors
    /// As [`JointTree::open`].
    pub fn open(path: &Path, log_n: u32, root: &Digest) -> Result<Self, RegistrationError> {
        JointTree::open(path, log_n - pruned_levels(log_n), root).map(Self::from_upper)
    }

    /// Writes the stored levels in the format of a joint tree.
    ///
    /// # Errors
    /// As [`JointTree::write`], or [`RegistrationError::Shape`] for a proof's tree that is on a GPU.
    pub fn write(&self, path: &Path) -> Result<(), RegistrationError> {
        match &self.upper {
            StoredLevels::Host(tree) => tree.write(path),
            StoredLevels::Resident(_) => Err(RegistrationError::Shape),
        }
    }

    /// Returns the root.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.root
    }

    /// Returns the multiproof of the wide positions, which needs no omitted node.
    pub(crate) fn wide_paths(&self, log_n: u32, positions: &QueryPositions) -> Vec<Digest> {
        let levels = pruned_levels(log_n);
        let firsts = positions.wide.iter().step_by(1 << levels);
        let nodes: Vec<usize> = firsts.map(|position| position >> levels).collect();
        self.stored_nodes(&proof_nodes(self.depth, &nodes))
    }

    /// Recomputes the omitted nodes above the queries. `roots` and `openings` have one entry per
    /// oracle. This tree's oracles have symbols at the wide positions, and keep only the queried ones.
    ///
    /// # Panics
    /// If one of them lacks symbols.
    pub fn restore<'a, S: HashSuite>(
        &'a self,
        params: &OpeningParams,
        layout: TreeLayout,
        roots: &[Digest],
        positions: &'a QueryPositions,
        openings: &mut [&mut TreeOpening<M31>],
    ) -> RestoredTree<'a> {
        self.restore_as::<S>(None, params, layout, roots, positions, openings)
    }

    /// Like [`Self::restore`], also for a tree that only a link has.
    pub(crate) fn restore_as<'a, S: HashSuite>(
        &'a self,
        link_tree: Option<LinkTree>,
        params: &OpeningParams,
        layout: TreeLayout,
        roots: &[Digest],
        positions: &'a QueryPositions,
        openings: &mut [&mut TreeOpening<M31>],
    ) -> RestoredTree<'a> {
        let mut parts = Vec::new();
        let is_own =
            |&oracle: &usize| roots[oracle] == self.root() && layout.link_tree(oracle) == link_tree;
        for oracle in (0..roots.len()).filter(is_own) {
            let symbols = &mut openings[oracle].symbols;
            let width = symbols.len() / positions.wide.len();
            if layout.earlier_pass(oracle).is_none() {
                let rows = width - params.salt as usize;
                parts.extend(layout.oracle_parts::<S>(params, oracle, rows, symbols));
            }
            let leaf =
                |&position: &usize| &symbols[positions.wide_index(position) * width..][..width];
            *symbols = positions
                .queried
                .iter()
                .map(leaf)
                .collect::<Vec<_>>()
                .concat();
        }
        let mut levels = vec![joint::leaves::<S>(&parts)];
        for below in 0..pruned_levels(params.log_n()) as usize - 1 {
            levels.push(Hasher::of::<S>().level(&levels[below]));
        }
        RestoredTree {
            upper: self,
            positions,
            levels,
        }
    }
}

/// A group's tree with all nodes that one opening needs.
pub struct RestoredTree<'a> {
    upper: &'a GroupTree,
    positions: &'a QueryPositions,
    /// The nodes above the wide positions, for each omitted level.
    levels: Vec<Vec<Digest>>,
}

impl TreePaths for RestoredTree<'_> {
    fn root(&self) -> Digest {
        self.upper.root()
    }

    fn paths(&self, positions: &[usize]) -> Vec<Digest> {
        let omitted = self.levels.len() as u32;
        let ids = proof_nodes(self.upper.depth + omitted, positions);
        let stored_id = |&(level, index): &(u32, usize)| Some((level.checked_sub(omitted)?, index));
        let stored_ids: Vec<_> = ids.iter().filter_map(stored_id).collect();
        let mut stored = self.upper.stored_nodes(&stored_ids).into_iter();
        let node = |(level, index): (u32, usize)| match self.levels.get(level as usize) {
            Some(nodes) => Some(nodes[self.positions.wide_index(index << level) >> level]),
            None => stored.next(),
        };
        ids.into_iter().filter_map(node).collect()
    }
}
