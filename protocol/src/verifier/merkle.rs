//! Verifies Merkle multiproofs. One deduplicated proof opens all queried positions of a tree, with
//! its nodes in a canonical order.
//!
//! Level 0 holds the leaves. A node is sent exactly when a path needs it as a sibling and no other
//! path computes it. Nodes are ordered level by level from the leaves up, and left to right. No
//! node is sent twice, and unused nodes are rejected.

use crate::transcript::{Digest, HashSuite};

/// The reason why a Merkle multiproof is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MerkleError {
    /// A node is not canonically encoded.
    #[error("a Merkle node is not canonical")]
    Canonical,
    /// There are no leaves, the leaves are unsorted or repeated, or an index is outside the tree.
    #[error(
        "leaf indices are not strictly increasing inside the tree: sort and deduplicate the \
         queried positions"
    )]
    Indices,
    /// More or fewer nodes than the indices call for.
    #[error(
        "multiproof does not have exactly the nodes its positions need: open the positions of \
         this transcript"
    )]
    NodeCount,
    /// The recomputed root differs.
    #[error("opened leaves do not hash to the committed root: the data is not what was committed")]
    Root,
}

/// Returns the offset of node `(level, index)` in a tree stored as a flat array of
/// `2^(depth + 1) - 1` nodes, leaves first.
#[must_use]
pub fn flat_index(depth: u32, level: u32, index: usize) -> usize {
    (2usize << depth) - (2usize << (depth - level)) + index
}

/// Returns the sorted parents of the sorted `indices`, each with a flag that says whether both
/// children are known.
fn parents(indices: &[usize]) -> Vec<(usize, bool)> {
    let mut out: Vec<(usize, bool)> = Vec::with_capacity(indices.len());
    for &i in indices {
        match out.last_mut() {
            Some(last) if last.0 == i >> 1 => last.1 = true,
            _ => out.push((i >> 1, false)),
        }
    }
    out
}

/// Returns the nodes of the multiproof for the sorted, distinct `leaves`, as `(level, index)` in
/// canonical order.
#[must_use]
pub fn proof_nodes(depth: u32, leaves: &[usize]) -> Vec<(u32, usize)> {
    let mut out = Vec::new();
    let mut level_indices = leaves.to_vec();
    for level in 0..depth {
        let next_level = parents(&level_indices);
        let incomplete_parents = next_level.iter().filter(|(_, both)| !both).map(|(p, _)| *p);
        for parent in incomplete_parents {
            // The known child decides which sibling is missing.
            let left_known = level_indices.binary_search(&(2 * parent)).is_ok();
            out.push((level, 2 * parent + usize::from(left_known)));
        }
        level_indices = next_level.into_iter().map(|(p, _)| p).collect();
    }
    out
}

/// Checks that `leaves`, given as `(index, digest)` with strictly increasing indices, belong to the
/// tree of `2^depth` leaves with this `root`.
///
/// # Errors
/// [`MerkleError`] on any deviation, surplus nodes included.
pub fn verify<S: HashSuite>(
    root: &Digest,
    depth: u32,
    leaves: &[(usize, Digest)],
    nodes: &[Digest],
) -> Result<(), MerkleError> {
    verify_and_visit::<S>(root, depth, leaves, nodes, |_, _, _| ())
}

/// Like [`verify`], and calls `visit` with the level, index and digest of every sent or computed
/// node below the root.
///
/// # Errors
/// As for [`verify`]. After an error, the nodes passed to `visit` are unauthenticated and must be
/// discarded.
pub fn verify_and_visit<S: HashSuite>(
    root: &Digest,
    depth: u32,
    leaves: &[(usize, Digest)],
    nodes: &[Digest],
    mut visit: impl FnMut(u32, usize, Digest),
) -> Result<(), MerkleError> {
    let is_increasing = leaves
        .iter()
        .zip(leaves.iter().skip(1))
        .all(|(a, b)| a.0 < b.0);
    let is_in_range = leaves
        .last()
        .is_some_and(|l| l.0.checked_shr(depth).unwrap_or(0) == 0);
    if !is_increasing || !is_in_range {
        return Err(MerkleError::Indices);
    }
    if !nodes.iter().all(S::is_canonical) {
        return Err(MerkleError::Canonical);
    }
    let mut sent_nodes = nodes.iter();
    let mut level: Vec<(usize, Digest)> = leaves.to_vec();
    for height in 0..depth {
        let mut parent_indices = Vec::with_capacity(level.len());
        let mut children = Vec::with_capacity(level.len());
        let mut known_nodes = level.iter().peekable();
        while let Some((index, digest)) = known_nodes.next() {
            let pair = if index & 1 == 1 {
                [*sent_nodes.next().ok_or(MerkleError::NodeCount)?, *digest]
            } else if let Some((_, right)) = known_nodes.next_if(|next| next.0 == index + 1) {
                [*digest, *right]
            } else {
                [*digest, *sent_nodes.next().ok_or(MerkleError::NodeCount)?]
            };
            pair.iter()
                .zip([index & !1, index | 1])
                .for_each(|(child, child_index)| visit(height, child_index, *child));
            children.push(pair);
            parent_indices.push(index >> 1);
        }
        level = parent_indices
            .into_iter()
            .zip(S::nodes(&children))
            .collect();
    }
    if sent_nodes.next().is_some() {
        return Err(MerkleError::NodeCount);
    }
    match level.as_slice() {
        [(0, computed)] if computed == root => Ok(()),
        _ => Err(MerkleError::Root),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::M31;
    use crate::transcript::Blake2s;

    /// Builds a tree of `2^depth` leaves in the layout of [`flat_index`].
    fn build_tree(depth: u32) -> Vec<Digest> {
        let mut flat: Vec<Digest> = (0..1u32 << depth)
            .map(|i| Blake2s::leaf(&[M31::from_u32_unchecked(i)]))
            .collect();
        for level in 1..=depth {
            for i in 0..1usize << (depth - level) {
                let left = flat[flat_index(depth, level - 1, 2 * i)];
                let right = flat[flat_index(depth, level - 1, 2 * i + 1)];
                assert_eq!(flat.len(), flat_index(depth, level, i));
                flat.push(Blake2s::node(&left, &right));
            }
        }
        flat
    }

    #[test]
    fn every_subset_of_a_small_tree_opens_and_nothing_else_does() {
        let depth = 3;
        let flat = build_tree(depth);
        let root = flat[flat_index(depth, depth, 0)];
        for mask in 1u32..256 {
            let indices: Vec<usize> = (0..8).filter(|i| mask >> i & 1 == 1).collect();
            let leaves: Vec<(usize, Digest)> = indices.iter().map(|&i| (i, flat[i])).collect();
            let nodes: Vec<Digest> = proof_nodes(depth, &indices)
                .into_iter()
                .map(|(l, i)| flat[flat_index(depth, l, i)])
                .collect();
            assert_eq!(verify::<Blake2s>(&root, depth, &leaves, &nodes), Ok(()));
            let mut with_surplus_node = nodes.clone();
            with_surplus_node.push(root);
            assert_eq!(
                verify::<Blake2s>(&root, depth, &leaves, &with_surplus_node),
                Err(MerkleError::NodeCount)
            );
            for k in 0..nodes.len() {
                let mut tampered = nodes.clone();
                tampered[k][0] ^= 1;
                assert_eq!(
                    verify::<Blake2s>(&root, depth, &leaves, &tampered),
                    Err(MerkleError::Root)
                );
                tampered.remove(k);
                assert!(verify::<Blake2s>(&root, depth, &leaves, &tampered).is_err());
            }
            for k in 0..leaves.len() {
                let mut tampered = leaves.clone();
                tampered[k].1[31] ^= 1;
                assert_eq!(
                    verify::<Blake2s>(&root, depth, &tampered, &nodes),
                    Err(MerkleError::Root)
                );
            }
        }
        assert_eq!(
            verify::<Blake2s>(&root, depth, &[], &[]),
            Err(MerkleError::Indices)
        );
        assert_eq!(
            verify::<Blake2s>(&root, depth, &[(8, root)], &[]),
            Err(MerkleError::Indices)
        );
        assert_eq!(
            verify::<Blake2s>(&root, depth, &[(1, root), (1, root)], &[]),
            Err(MerkleError::Indices)
        );
    }
}
