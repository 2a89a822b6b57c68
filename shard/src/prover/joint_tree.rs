//! Builds, stores and opens joint trees. A joint tree is one Merkle tree over the oracles of all
//! segments: a registration has one for its weights, and each of its proofs has one for its values.
//!
//! A tree's file has a header of 64 bytes, then all nodes level by level, starting at the leaves.

use super::commitment::{RegistrationError, map};
use super::group_tree::{GroupTree, pruned_levels};
use crate::kernels::{Hasher, HostTree, JointLeaves, LeafParts};
use crate::packed::Registers;
use memmap2::Mmap;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::joint;
use obelysk_protocol::verifier::merkle::{self, MerkleError, flat_index, proof_nodes};
use obelysk_protocol::verifier::opening::{OpeningParams, TreeOpening};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;

/// Magic bytes at the start of a tree's file. The last one is the number of the format.
const MAGIC: [u8; 8] = *b"obkjoin1";
const HEADER_BYTES: usize = 64;

/// Builds a joint tree from the parts of its oracles, which arrive in segment order. It holds at
/// most 96 bytes per position, however many oracles there are.
pub struct JointTreeBuilder {
    leaves: JointLeaves,
    positions: usize,
    missing_parts: usize,
}

impl JointTreeBuilder {
    /// Starts a tree of `2^log_n` leaves over `part_count` oracles.
    ///
    /// # Panics
    /// If there is no oracle.
    #[must_use]
    pub fn new<S: HashSuite>(log_n: u32, part_count: usize) -> Self {
        assert!(part_count > 0, "a joint tree needs an oracle");
        let positions = 1 << log_n;
        Self {
            leaves: JointLeaves::new::<S>(Registers::best(), positions, part_count),
            positions,
            missing_parts: part_count,
        }
    }

    /// Adds the next oracle.
    ///
    /// # Panics
    /// If all oracles have been added, or the parts are for another codeword length.
    pub fn push(&mut self, parts: LeafParts) {
        assert!(
            self.missing_parts > 0 && parts.positions() == self.positions,
            "these parts do not belong to the joint tree"
        );
        self.missing_parts -= 1;
        self.leaves.absorb(parts);
    }

    /// Returns the hash states of the leaves, if they contain every oracle that was added.
    pub(crate) fn saved_states(&self) -> Option<&[u8]> {
        self.leaves.saved_states()
    }

    /// Makes a new builder continue from states that were saved after `oracles` oracles. Returns
    /// `None` and changes nothing if they do not fit this tree.
    pub(crate) fn restore(&mut self, oracles: usize, states: &[u8]) -> Option<()> {
        let missing_parts = self.missing_parts.checked_sub(oracles)?;
        self.leaves.restore(oracles, states)?;
        self.missing_parts = missing_parts;
        Some(())
    }

    /// Like [`Self::finish`], but never stores the levels that a group's tree omits.
    pub(crate) fn finish_group(self) -> GroupTree {
        assert!(self.missing_parts == 0, "the joint tree lacks an oracle");
        let tree = self
            .leaves
            .into_tree_above(pruned_levels(self.positions.ilog2()));
        GroupTree::from_upper(JointTree::in_memory(tree))
    }

    /// Hashes the inner nodes and returns the tree.
    ///
    /// # Panics
    /// If an oracle is missing.
    #[must_use]
    pub fn finish(self) -> JointTree {
        assert!(self.missing_parts == 0, "the joint tree lacks an oracle");
        JointTree::in_memory(self.leaves.into_tree())
    }
}

/// All nodes of a joint tree.
pub struct JointTree {
    depth: u32,
    nodes: Nodes,
}

enum Nodes {
    InMemory(HostTree),
    InFile(Mmap),
}

fn file_header(depth: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&depth.to_le_bytes());
    header
}

impl JointTree {
    pub(crate) fn in_memory(tree: HostTree) -> Self {
        Self {
            depth: tree.depth(),
            nodes: Nodes::InMemory(tree),
        }
    }

    /// Builds the tree over these leaves, or returns `None` unless their number is a power of two.
    #[must_use]
    pub fn from_leaves<S: HashSuite>(leaves: Vec<Digest>) -> Option<Self> {
        let hasher = Hasher::of::<S>();
        leaves.len().is_power_of_two().then(|| {
            let tree = HostTree::build(leaves, |below, parents| *parents = hasher.level(below));
            Self {
                depth: tree.depth(),
                nodes: Nodes::InMemory(tree),
            }
        })
    }

    /// Wraps all nodes of a tree, level by level from the leaves, without hashing them. Returns
    /// `None` if no tree has that many.
    #[must_use]
    pub fn from_nodes(nodes: Vec<Digest>) -> Option<Self> {
        let depth = nodes.len().checked_ilog2()?;
        (nodes.len() + 1).is_power_of_two().then(|| Self {
            depth,
            nodes: Nodes::InMemory(HostTree::from_flat(nodes)),
        })
    }

    /// Returns the size in bytes of the file of a tree with `2^log_n` leaves.
    #[must_use]
    pub(crate) fn file_bytes(log_n: u32) -> u64 {
        HEADER_BYTES as u64 + size_of::<Digest>() as u64 * ((2 << log_n) - 1)
    }

    /// Maps a file that [`Self::write`] wrote. Damage to other nodes than the root shows only when
    /// `attach_paths` or a verifier reads them.
    ///
    /// # Errors
    /// [`RegistrationError`] if the file is missing, or has another size or root.
    pub fn open(path: &Path, log_n: u32, root: &Digest) -> Result<Self, RegistrationError> {
        let file = map(&File::open(path)?)?;
        if file.len() as u64 != Self::file_bytes(log_n) || !file.starts_with(&file_header(log_n)) {
            return Err(RegistrationError::Shape);
        }
        let tree = Self {
            depth: log_n,
            nodes: Nodes::InFile(file),
        };
        if tree.root() != *root {
            return Err(RegistrationError::Root);
        }
        Ok(tree)
    }

    /// Writes the tree to a file, which appears atomically.
    ///
    /// # Errors
    /// [`RegistrationError::Io`] if the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), RegistrationError> {
        let temporary = path.with_extension("new");
        let write = || {
            let mut file = File::create(&temporary)?;
            file.write_all(&file_header(self.depth))?;
            file.write_all(self.flat().as_flattened())?;
            file.sync_all()?;
            obelysk_files::rename(&temporary, path)
        };
        write().map_err(|error| {
            let _ = std::fs::remove_file(&temporary);
            error.into()
        })
    }

    fn flat(&self) -> &[Digest] {
        match &self.nodes {
            Nodes::InMemory(tree) => tree.flat(),
            Nodes::InFile(file) => file[HEADER_BYTES..].as_chunks().0,
        }
    }

    /// Returns the number of levels above the leaves.
    pub(super) fn depth(&self) -> u32 {
        self.depth
    }

    /// Returns the tree whose leaves are the nodes of this level.
    pub(super) fn above(&self, level: u32) -> Self {
        let nodes = &self.flat()[flat_index(self.depth, level, 0)..];
        Self {
            depth: self.depth - level,
            nodes: Nodes::InMemory(HostTree::from_flat(nodes.to_vec())),
        }
    }

    /// Returns the root.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.flat()[flat_index(self.depth, self.depth, 0)]
    }

    /// Returns the hash of one leaf.
    ///
    /// # Panics
    /// If the tree has no such leaf.
    #[must_use]
    pub fn leaf(&self, position: usize) -> Digest {
        self.flat()[..1 << self.depth][position]
    }

    /// Returns the multiproof of sorted, distinct positions.
    ///
    /// # Panics
    /// If a position is outside the tree.
    #[must_use]
    pub(crate) fn paths(&self, positions: &[usize]) -> Vec<Digest> {
        self.nodes(&proof_nodes(self.depth, positions))
    }

    /// Returns the nodes with the given `(level, index)`.
    pub(super) fn nodes(&self, ids: &[(u32, usize)]) -> Vec<Digest> {
        let nodes = self.flat();
        let node = |&(level, index): &(u32, usize)| nodes[flat_index(self.depth, level, index)];
        ids.iter().map(node).collect()
    }
}

/// The nodes of a joint tree that an opening needs.
pub(crate) trait TreePaths {
    /// Returns the root.
    fn root(&self) -> Digest;
    /// Returns the multiproof of sorted, distinct positions.
    fn paths(&self, positions: &[usize]) -> Vec<Digest>;
}

impl TreePaths for JointTree {
    fn root(&self) -> Digest {
        self.root()
    }

    fn paths(&self, positions: &[usize]) -> Vec<Digest> {
        self.paths(positions)
    }
}

/// An opening that does not match its tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) struct TreeMismatch {
    /// The index of the oracle. In a joint tree it is the first oracle, although any of them may be
    /// at fault.
    pub oracle: usize,
    /// The Merkle check that failed.
    pub source: MerkleError,
}

/// Brings the openings of all oracles into the form that a proof has, and checks them against their
/// trees. `roots` and `openings` have one entry per oracle.
///
/// The first oracle of each joint tree receives that tree's multiproof. An oracle whose root is not
/// among `trees` has a tree of its own, and its opening already has the nodes. Several segments may
/// share such an oracle, and only the first keeps its opening. So does the first pass of a layer.
///
/// # Errors
/// [`TreeMismatch`] if symbols are missing or do not hash to a root.
pub(crate) fn attach_paths<S: HashSuite>(
    params: &OpeningParams,
    layout: joint::TreeLayout,
    trees: &[&impl TreePaths],
    roots: &[Digest],
    positions: &[usize],
    openings: &mut [TreeOpening<M31>],
) -> Result<(), TreeMismatch> {
    let mismatch = |oracle, source| TreeMismatch { oracle, source };
    if roots.len() != openings.len() {
        return Err(mismatch(
            roots.len().min(openings.len()),
            MerkleError::Indices,
        ));
    }
    for (oracle, opening) in openings.iter_mut().enumerate() {
        if layout.earlier_pass(oracle).is_some() {
            *opening = TreeOpening::default();
        }
    }
    for (first, root) in roots.iter().enumerate() {
        let is_in_tree =
            |i: usize| roots[i] == *root && layout.link_tree(i) == layout.link_tree(first);
        // Each tree is handled once, at its first oracle.
        if (0..first).any(is_in_tree) {
            continue;
        }
        let members: Vec<usize> = (first..roots.len())
            .filter(|&i| is_in_tree(i) && layout.earlier_pass(i).is_none())
            .collect();
        let leaf_width = |oracle: usize| {
            let symbols = openings[oracle].symbols.len();
            symbols
                .checked_div(positions.len())
                .filter(|&width| width > params.salt as usize && width * positions.len() == symbols)
                .ok_or(mismatch(oracle, MerkleError::Indices))
        };
        // The verifier's own check runs here too, so that wrong symbols are traced to their tree
        // before a proof leaves the prover.
        let checked = match trees.iter().find(|tree| tree.root() == *root) {
            Some(tree) => {
                let parts = |&oracle: &usize| {
                    let rows = leaf_width(oracle)? - params.salt as usize;
                    Ok(layout.oracle_parts::<S>(params, oracle, rows, &openings[oracle].symbols))
                };
                let parts = members
                    .iter()
                    .map(parts)
                    .collect::<Result<Vec<_>, _>>()?
                    .concat();
                for &oracle in &members {
                    openings[oracle].nodes.clear();
                }
                openings[first].nodes = tree.paths(positions);
                joint::verify_tree::<S>(params, root, positions, &parts, &openings[first].nodes)
            }
            None => {
                let leaves: Vec<_> = openings[first].symbols.chunks(leaf_width(first)?).collect();
                let leaves: Vec<_> = positions.iter().copied().zip(S::leaves(&leaves)).collect();
                for &oracle in &members[1..] {
                    openings[oracle] = TreeOpening::default();
                }
                merkle::verify::<S>(root, params.log_n(), &leaves, &openings[first].nodes)
            }
        };
        checked.map_err(|source| mismatch(first, source))?;
    }
    Ok(())
}
