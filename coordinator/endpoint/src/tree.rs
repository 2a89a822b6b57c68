//! Implements RFC 6962 Merkle trees, which give one root hash for a whole log and a short inclusion
//! path for each line.
//!
//! `ct-merkle` only checks this file in a test. It takes lines instead of their hashes, so its tree would keep every
//! line in memory, and it gives no root or path for an earlier size, which checkpoints and audits need.

use obelysk_protocol::transcript::Digest;
use ring::digest::{Context, SHA256};

/// A Merkle tree over the hashes of log lines.
#[derive(Default)]
pub struct Tree {
    /// `levels[k]` holds the roots of the complete subtrees of `2^k` leaves, from left to right.
    levels: Vec<Vec<Digest>>,
}

impl Tree {
    /// Builds a tree from leaves that are already hashed.
    #[must_use]
    pub fn new(leaves: Vec<Digest>) -> Self {
        let mut tree = Self::default();
        leaves.into_iter().for_each(|leaf| tree.push(leaf));
        tree
    }

    /// Adds a leaf.
    pub fn push(&mut self, mut hash: Digest) {
        // Whenever a level ends in a complete pair, the pair's hash moves up to the next level.
        for level in &mut self.levels {
            level.push(hash);
            match level.as_chunks::<2>() {
                ([.., [left, right]], []) => hash = hash_node(left, right),
                _ => return,
            }
        }
        self.levels.push(vec![hash]);
    }

    /// Returns the number of leaves.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.levels.first().map_or(0, |leaves| leaves.len() as u64)
    }

    /// Returns the hash of leaves `from..to`. `from` must be a multiple of
    /// `(to - from).next_power_of_two()`.
    fn hash(&self, from: usize, to: usize) -> Option<Digest> {
        let count = to - from;
        if count.is_power_of_two() {
            let level = count.trailing_zeros() as usize;
            return self.levels.get(level)?.get(from >> level).copied();
        }
        let left_size = left_subtree_size(count);
        Some(hash_node(
            &self.hash(from, from + left_size)?,
            &self.hash(from + left_size, to)?,
        ))
    }

    /// Returns the root, or `None` for an empty tree.
    #[must_use]
    pub fn root(&self) -> Option<Digest> {
        self.hash(0, self.levels.first()?.len().max(1))
    }

    pub(crate) fn leaf(&self, index: usize) -> Option<Digest> {
        self.levels.first()?.get(index).copied()
    }

    /// Returns the root of the tree that ends with this leaf.
    pub(crate) fn root_after(&self, leaf: usize) -> Option<Digest> {
        self.hash(0, leaf.checked_add(1)?)
    }

    /// Returns the inclusion path of a leaf, from the bottom up.
    #[must_use]
    pub fn path(&self, leaf: usize) -> Option<Vec<Digest>> {
        self.path_within(leaf, self.levels.first()?.len())
    }

    /// Like [`Self::path`], in the tree of the first `size` leaves.
    #[must_use]
    pub(crate) fn path_within(&self, leaf: usize, size: usize) -> Option<Vec<Digest>> {
        let mut from = 0;
        let mut to = size;
        let mut path = Vec::new();
        while to - from > 1 {
            let middle = from + left_subtree_size(to - from);
            if leaf < middle {
                path.push(self.hash(middle, to)?);
                to = middle;
            } else {
                path.push(self.hash(from, middle)?);
                from = middle;
            }
        }
        path.reverse();
        Some(path)
    }
}

/// Returns the largest power of two below `count`, which must be at least 2.
const fn left_subtree_size(count: usize) -> usize {
    count.next_power_of_two() / 2
}

/// Hashes an inner node. The prefix 1 separates it from leaves, which have the prefix 0.
fn hash_node(left: &Digest, right: &Digest) -> Digest {
    let mut hash = Context::new(&SHA256);
    hash.update(&[1]);
    hash.update(left);
    hash.update(right);
    let mut out = [0; 32];
    out.copy_from_slice(hash.finish().as_ref());
    out
}

/// The position of a leaf in a tree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafPosition {
    /// The leaf's index, starting at 0.
    pub index: u64,
    /// The number of leaves in the tree.
    pub size: u64,
}

/// Computes the root from the inclusion path of a leaf (RFC 9162, 2.1.3.2). Returns `None` if the
/// path has the wrong length.
#[must_use]
pub(crate) fn root_from_path(
    leaf: Digest,
    position: LeafPosition,
    path: &[Digest],
) -> Option<Digest> {
    roots_from_path(leaf, position, path).map(|roots| roots.whole)
}

/// The roots that an inclusion path determines.
pub(crate) struct PathRoots {
    /// The root of all leaves.
    pub whole: Digest,
    /// The root of the tree that ends with the path's leaf.
    pub prefix: Digest,
}

/// Like [`root_from_path`], but also folds the left siblings alone, as the verification of a
/// consistency proof does (RFC 9162, 2.1.4.2).
pub(crate) fn roots_from_path(
    leaf: Digest,
    position: LeafPosition,
    path: &[Digest],
) -> Option<PathRoots> {
    let LeafPosition { mut index, size } = position;
    let mut last_index = size
        .checked_sub(1)
        .filter(|last_index| index <= *last_index)?;
    let mut hash = leaf;
    let mut prefix = leaf;
    // `index` and `last_index` are the positions of the current node and of the last node on its
    // level.
    for sibling in path {
        if last_index == 0 {
            return None;
        }
        if index % 2 == 1 || index == last_index {
            hash = hash_node(sibling, &hash);
            prefix = hash_node(sibling, &prefix);
            // A last node without a sibling moves up unchanged, so those levels are skipped.
            while index.is_multiple_of(2) && index != 0 {
                index /= 2;
                last_index /= 2;
            }
        } else {
            hash = hash_node(&hash, sibling);
        }
        index /= 2;
        last_index /= 2;
    }
    (last_index == 0).then_some(PathRoots {
        whole: hash,
        prefix,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf(bytes: &[u8]) -> Digest {
        let mut hash = Context::new(&SHA256);
        hash.update(&[0]);
        hash.update(bytes);
        hash.finish().as_ref().try_into().unwrap()
    }

    /// Uses the test vectors of Certificate Transparency implementations.
    #[test]
    fn roots_match_the_certificate_transparency_test_vectors() {
        let texts = [
            "",
            "00",
            "10",
            "2021",
            "3031",
            "40414243",
            "5051525354555657",
            "606162636465666768696a6b6c6d6e6f",
        ];
        let leaves: Vec<Digest> = texts
            .iter()
            .map(|text| leaf(&hex::decode(text).unwrap()))
            .collect();
        for (count, root) in [
            (
                1,
                "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
            ),
            (
                2,
                "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
            ),
            (
                3,
                "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
            ),
            (
                5,
                "4e3bbb1f7b478dcfe71fb631631519a3bca12c9aefca1612bfce4c13a86264d4",
            ),
            (
                8,
                "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
            ),
        ] {
            assert_eq!(
                hex::encode(Tree::new(leaves[..count].to_vec()).root().unwrap()),
                root,
                "{count}"
            );
        }
    }

    /// Compares with the `ct_merkle` crate.
    #[test]
    fn roots_and_paths_match_an_independent_implementation() {
        let mut reference =
            ct_merkle::mem_backed_tree::MemoryBackedTree::<sha2::Sha256, Vec<u8>>::new();
        let mut growing = Tree::default();
        assert_eq!(growing.root(), None);
        let mut leaves = Vec::new();
        for i in 0..70u32 {
            let text = format!("{{\"n\":{i}}}").into_bytes();
            leaves.push(leaf(&text));
            growing.push(leaf(&text));
            reference.push(text);
            let tree = Tree::new(leaves.clone());
            let root = reference.root();
            assert_eq!(
                tree.root().unwrap()[..],
                root.as_bytes()[..],
                "{} leaves",
                i + 1
            );
            assert_eq!(
                (growing.size(), growing.root()),
                (leaves.len() as u64, tree.root())
            );
            for index in [0, leaves.len() / 2, leaves.len() - 1] {
                assert_eq!(
                    tree.path(index).unwrap().concat(),
                    reference.prove_inclusion(index).as_bytes(),
                    "{index} of {}",
                    leaves.len()
                );
            }
        }
    }

    #[test]
    fn a_path_verifies_only_for_its_own_leaf() {
        let position = |index: usize, size: usize| LeafPosition {
            index: index as u64,
            size: size as u64,
        };
        let leaves: Vec<Digest> = (0..21u8).map(|i| leaf(&[i])).collect();
        for size in 1..=leaves.len() {
            let tree = Tree::new(leaves[..size].to_vec());
            for (index, &leaf) in leaves[..size].iter().enumerate() {
                let path = tree.path(index).unwrap();
                let root = |leaf, index, path| root_from_path(leaf, position(index, size), path);
                assert_eq!(root(leaf, index, &path), tree.root(), "{index} of {size}");
                assert!(size == 1 || root(leaf, (index + 1) % size, &path) != tree.root());
                assert!(size == 1 || root(leaf, index, &path[1..]) != tree.root());
                assert_eq!(root(leaf, index, &[&path[..], &[[0; 32]]].concat()), None);
            }
            assert_eq!(root_from_path(leaves[0], position(size, size), &[]), None);
        }
        assert_eq!(Tree::new(Vec::new()).root(), None);
    }
}
