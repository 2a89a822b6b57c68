//! Computes the parts and leaves of joint trees, and checks opened symbols against their roots.

use super::oracles::{GroupOracle, GroupOracles, LinkTree};
use crate::circuit::Segments;
use crate::field::M31;
use crate::transcript::{Digest, HashSuite};
use crate::verifier::merkle::{self, MerkleError};
use crate::verifier::opening::{OpeningError, OpeningParams, TreeOpening};
use std::ops::Range;

/// The number of symbols that fit into a part without being hashed.
pub const MAX_PACKED_ROWS: usize = 8;

/// How the oracles of an opening are assigned to Merkle trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TreeLayout<'a> {
    /// Every oracle has its own tree.
    Separate,
    /// Oracles with the same root share a joint tree.
    Joint {
        /// The root of the committed function tables. They keep an ordinary tree, which is opened
        /// once for all segments.
        tables: Option<Digest>,
    },
    /// Like `Joint` without tables. The passes of a layer share its oracle of weights, which occurs
    /// once in its tree and is opened once.
    JointWithPasses(Segments),
    /// The joint trees of one layer group.
    Group(&'a GroupOracles),
}

impl TreeLayout<'_> {
    /// Returns the oracle of an earlier pass whose symbols `oracle` reuses, if there is one.
    #[must_use]
    pub fn earlier_pass(self, oracle: usize) -> Option<usize> {
        match self {
            Self::JointWithPasses(segments) => {
                Some(segments.first_oracle(oracle)).filter(|&first| first != oracle)
            }
            Self::Group(group) => match group.oracles.get(oracle) {
                Some(&GroupOracle::SameWeights(first)) => Some(first),
                _ => None,
            },
            Self::Separate | Self::Joint { .. } => None,
        }
    }

    /// Returns the tree of an oracle that only a link has. Two oracles share a tree only if this and
    /// their roots are equal.
    #[must_use]
    pub fn link_tree(self, oracle: usize) -> Option<LinkTree> {
        let Self::Group(group) = self else {
            return None;
        };
        match group.oracles.get(oracle)? {
            GroupOracle::State(tree, _) => Some(LinkTree::State(*tree)),
            GroupOracle::Histogram => Some(LinkTree::Histogram(oracle)),
            _ => None,
        }
    }

    /// Returns the root of the function tables if all segments share their opening.
    fn shared_tables(self) -> Option<Digest> {
        match self {
            Self::Joint { tables } => tables,
            Self::Group(group) => group.tables,
            Self::Separate | Self::JointWithPasses(_) => None,
        }
    }

    /// Returns the rows of each part that an oracle of `rows` rows adds to its joint tree: one range
    /// for each segment whose rows it has.
    #[must_use]
    pub fn part_rows(
        self,
        params: &OpeningParams,
        oracle: usize,
        rows: usize,
    ) -> Vec<Range<usize>> {
        // Every symbol must enter a part, so the layers' rows must fill a position exactly.
        let counts = if let Self::Group(group) = self
            && let Some(GroupOracle::Weights(layers) | GroupOracle::State(_, layers)) =
                group.oracles.get(oracle)
            && params.salt == 0
            && layers.iter().sum::<usize>() == rows
        {
            layers
        } else {
            std::slice::from_ref(&rows)
        };
        let mut end = 0;
        let next_range = |&count: &usize| {
            end += count;
            end - count..end
        };
        counts.iter().map(next_range).collect()
    }

    /// Returns the [`parts`] of each of [`Self::part_rows`].
    ///
    /// # Soundness
    /// As [`parts`].
    #[must_use]
    pub fn oracle_parts<S: HashSuite>(
        self,
        params: &OpeningParams,
        oracle: usize,
        rows: usize,
        symbols: &[M31],
    ) -> Vec<Vec<Digest>> {
        let parts_of = |own: Range<usize>| {
            if own.len() == rows {
                return parts::<S>(params, rows, symbols);
            }
            let positions = symbols.chunks_exact(rows).map(|all| &all[own.clone()]);
            parts::<S>(params, own.len(), &positions.collect::<Vec<_>>().concat())
        };
        let ranges = self.part_rows(params, oracle, rows);
        ranges.into_iter().map(parts_of).collect()
    }
}

/// Returns whether the parts of an oracle with `rows` rows are its symbols instead of their hash.
/// Salted leaves are always hashed, so that their parts reveal nothing.
#[must_use]
pub fn is_packed(params: &OpeningParams, rows: usize) -> bool {
    params.salt == 0 && rows <= MAX_PACKED_ROWS
}

/// Returns an oracle's part at one position. `symbols` has one symbol per row, and then the salt.
#[must_use]
pub fn part<S: HashSuite>(params: &OpeningParams, symbols: &[M31]) -> Digest {
    if is_packed(params, symbols.len()) {
        S::packed_part(symbols)
    } else {
        S::leaf(symbols)
    }
}

/// Applies [`part`] to the concatenated symbols of several positions of an oracle with `rows` rows.
///
/// # Soundness
/// The caller must check that `symbols` holds a whole number of positions.
#[must_use]
pub fn parts<S: HashSuite>(params: &OpeningParams, rows: usize, symbols: &[M31]) -> Vec<Digest> {
    let positions = symbols.chunks_exact(rows.saturating_add(params.salt as usize).max(1));
    if is_packed(params, rows) {
        positions.map(S::packed_part).collect()
    } else {
        S::leaves(&positions.collect::<Vec<_>>())
    }
}

/// Returns the joint leaves at several positions, from each oracle's parts at these positions. It
/// stops at the end of the shortest list.
#[must_use]
pub fn leaves<S: HashSuite>(parts: &[Vec<Digest>]) -> Vec<Digest> {
    let positions = parts.iter().map(Vec::len).min().unwrap_or(0);
    let by_position: Vec<Digest> = (0..positions)
        .flat_map(|position| parts.iter().map(move |oracle| oracle[position]))
        .collect();
    S::joint_leaves(&by_position.chunks(parts.len().max(1)).collect::<Vec<_>>())
}

/// Checks the parts of every oracle of a joint tree at the sorted, distinct `positions`.
///
/// # Errors
/// [`MerkleError::Indices`] unless every oracle has one part per position. Otherwise as
/// [`merkle::verify`].
///
/// # Soundness
/// The caller must compute the parts with [`parts`], from row counts that the registration and the
/// statement fix. A part taken from a proof would bind no symbols.
pub fn verify_tree<S: HashSuite>(
    params: &OpeningParams,
    root: &Digest,
    positions: &[usize],
    parts: &[Vec<Digest>],
    nodes: &[Digest],
) -> Result<(), MerkleError> {
    if parts.iter().any(|oracle| oracle.len() != positions.len()) {
        return Err(MerkleError::Indices);
    }
    let leaves: Vec<_> = positions.iter().copied().zip(leaves::<S>(parts)).collect();
    merkle::verify::<S>(root, params.log_n(), &leaves, nodes)
}

/// The oracles of one tree that have been read so far.
struct OpenedTree<'a> {
    root: &'a Digest,
    /// The index of the first oracle, whose opening carries the tree's multiproof.
    first: usize,
    /// The parts of each oracle. Empty for the function tables.
    parts: Vec<Vec<Digest>>,
}

/// Checks the opened symbols of all oracles, given by root and number of rows, against their trees.
/// Returns the symbols of each oracle.
///
/// Only the first oracle of a tree has nodes, and a repeated oracle (function tables, or the
/// weights of a later pass) has no symbols. Anything else would give a proof a second encoding.
pub(in crate::verifier) fn verify_oracles<'a, S: HashSuite>(
    params: &OpeningParams,
    layout: TreeLayout,
    oracles: &[(&Digest, usize)],
    positions: &[usize],
    openings: &'a [TreeOpening<M31>],
) -> Result<Vec<&'a [M31]>, OpeningError> {
    if oracles.len() != openings.len() {
        return Err(OpeningError::Params);
    }
    // A joint leaf hashes the parts of all oracles in its tree, so no path can be checked until the
    // first loop has collected them.
    let mut trees: Vec<OpenedTree<'_>> = Vec::new();
    let mut all_symbols = Vec::with_capacity(oracles.len());
    for (oracle, (&(root, rows), opening)) in oracles.iter().zip(openings).enumerate() {
        let reject = |source| Err(OpeningError::Oracle { oracle, source });
        let link_tree = layout.link_tree(oracle);
        let known_tree = (trees.iter())
            .position(|tree| tree.root == root && layout.link_tree(tree.first) == link_tree);
        let index = known_tree.unwrap_or_else(|| {
            trees.push(OpenedTree {
                root,
                first: oracle,
                parts: Vec::new(),
            });
            trees.len() - 1
        });
        let tree = &mut trees[index];
        if known_tree.is_some() && !opening.nodes.is_empty() {
            return reject(MerkleError::NodeCount);
        }
        // A repeated oracle takes the symbols of its first occurrence, and adds no part to the
        // tree.
        let is_table = layout.shared_tables() == Some(*root);
        let repeated = if is_table {
            known_tree.map(|_| tree.first)
        } else {
            layout.earlier_pass(oracle)
        };
        let symbols = match repeated {
            Some(first) if oracles[first] != (root, rows) || !opening.symbols.is_empty() => {
                return reject(MerkleError::Indices);
            }
            Some(first) => &openings[first].symbols,
            None => &opening.symbols,
        };
        let width = rows.saturating_add(params.salt as usize);
        if rows == 0 || symbols.len() != positions.len().saturating_mul(width) {
            return reject(MerkleError::Indices);
        }
        if !is_table && repeated.is_none() {
            tree.parts
                .extend(layout.oracle_parts::<S>(params, oracle, rows, symbols));
        }
        all_symbols.push(symbols.as_slice());
    }
    for tree in trees {
        let TreeOpening { symbols, nodes } = &openings[tree.first];
        // Only the function tables have no parts. Their tree is an ordinary one, whose leaves hash
        // the symbols themselves.
        let verdict = if tree.parts.is_empty() {
            let width = oracles[tree.first].1 + params.salt as usize;
            let digests = S::leaves(&symbols.chunks(width).collect::<Vec<_>>());
            let leaves: Vec<_> = positions.iter().copied().zip(digests).collect();
            merkle::verify::<S>(tree.root, params.log_n(), &leaves, nodes)
        } else {
            verify_tree::<S>(params, tree.root, positions, &tree.parts, nodes)
        };
        verdict.map_err(|source| OpeningError::Oracle {
            oracle: tree.first,
            source,
        })?;
    }
    Ok(all_symbols)
}
