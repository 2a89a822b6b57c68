//! Holds one oracle's share of the leaves of a joint tree.
//!
//! A joint tree commits to the oracles of all segments at once. Its leaf `j` is the hash of one
//! 32-byte *part* per oracle. The part of an oracle with few rows is its symbols at position `j`;
//! that of any other oracle is their leaf hash.

use super::CodeShape;
use crate::packed::{N_LANES, PackedM31};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_protocol::field::{M31, P};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;

/// The parts of one oracle at all positions, in host memory.
#[derive(Clone, Debug)]
pub struct LeafParts {
    positions: usize,
    storage: Storage,
}

#[derive(Clone, Debug)]
enum Storage {
    /// The codewords of `rows` rows, laid end to end.
    Codewords { packs: Vec<PackedM31>, rows: usize },
    /// The leaf hash of every position.
    Hashes(Vec<Digest>),
}

/// A borrowed view of [`LeafParts`], for the kernels that hash them.
#[derive(Clone, Copy)]
pub(super) enum PartsView<'a> {
    /// At most [`MAX_PACKED_ROWS`] codewords, laid end to end.
    Codewords(&'a [PackedM31]),
    Hashes(&'a [Digest]),
}

impl LeafParts {
    /// Wraps the leaf hashes of an oracle that has salts or more than [`MAX_PACKED_ROWS`] rows.
    #[must_use]
    pub fn from_digests(digests: Vec<Digest>) -> Self {
        Self {
            positions: digests.len(),
            storage: Storage::Hashes(digests),
        }
    }

    /// Takes the leaf hashes from all nodes of an oracle's own tree, which start with them.
    #[must_use]
    pub(crate) fn from_tree_nodes(mut nodes: Vec<Digest>) -> Self {
        nodes.truncate(nodes.len().div_ceil(2));
        nodes.shrink_to_fit();
        Self::from_digests(nodes)
    }

    /// Computes the parts of `rows` rows without salts, on a device that builds whole trees.
    /// `encode` returns all nodes of the rows' own tree. If it is given a buffer, it also fills it
    /// with the leaves, as [`encode_int8`](super::CommitKernels::encode_int8) does.
    ///
    /// # Errors
    /// The error of `encode`.
    pub(crate) fn from_own_tree<E>(
        rows: usize,
        code: CodeShape,
        encode: impl FnOnce(Option<&mut [u8]>) -> Result<Vec<Digest>, E>,
    ) -> Result<Self, E> {
        if rows > MAX_PACKED_ROWS {
            return encode(None).map(Self::from_tree_nodes);
        }
        let mut symbols: Vec<M31> = crate::zeroed::vec(rows << code.log_n());
        encode(Some(cast_slice_mut(&mut symbols)))?;
        Ok(Self::from_leaves(&symbols, rows))
    }

    /// Collects the symbols of an oracle of at most [`MAX_PACKED_ROWS`] rows, which are given leaf
    /// by leaf.
    pub(crate) fn from_leaves(symbols: &[M31], rows: usize) -> Self {
        let positions = symbols.len() / rows;
        let mut packs = crate::zeroed::vec(symbols.len().div_ceil(N_LANES));
        let codewords = cast_slice_mut::<PackedM31, M31>(&mut packs);
        for (position, leaf) in symbols.chunks_exact(rows).enumerate() {
            for (row, &symbol) in leaf.iter().enumerate() {
                codewords[row * positions + position] = symbol;
            }
        }
        Self::from_codewords(packs, rows, positions)
    }

    /// Wraps at most [`MAX_PACKED_ROWS`] canonical codewords of `positions` symbols each.
    pub(super) fn from_codewords(packs: Vec<PackedM31>, rows: usize, positions: usize) -> Self {
        debug_assert!((1..=MAX_PACKED_ROWS).contains(&rows));
        Self {
            positions,
            storage: Storage::Codewords { packs, rows },
        }
    }

    /// Returns the number of positions, which is the length of a codeword.
    #[must_use]
    pub fn positions(&self) -> usize {
        self.positions
    }

    /// Returns the part at one position.
    ///
    /// # Panics
    /// If the position is not below [`Self::positions`].
    #[must_use]
    pub fn part<S: HashSuite>(&self, position: usize) -> Digest {
        self.part_with(S::packed_part, position)
    }

    /// Like [`Self::part`], with the suite's function that packs symbols.
    pub(super) fn part_with(&self, pack: fn(&[M31]) -> Digest, position: usize) -> Digest {
        assert!(position < self.positions, "position outside the codeword");
        match &self.storage {
            Storage::Hashes(digests) => digests[position],
            Storage::Codewords { packs, rows } => {
                let codewords: &[M31] = cast_slice(packs);
                let mut symbols = [M31::from_u32_unchecked(0); MAX_PACKED_ROWS];
                for (row, symbol) in symbols[..*rows].iter_mut().enumerate() {
                    *symbol = codewords[row * self.positions + position];
                }
                pack(&symbols[..*rows])
            }
        }
    }

    pub(super) fn view(&self) -> PartsView<'_> {
        match &self.storage {
            Storage::Codewords { packs, .. } => PartsView::Codewords(packs),
            Storage::Hashes(digests) => PartsView::Hashes(digests),
        }
    }

    /// Returns the encoding: the codewords one after another as little-endian `u32`, or the leaf
    /// hashes in order.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.storage {
            Storage::Codewords { packs, rows } => &cast_slice(packs)[..4 * rows * self.positions],
            Storage::Hashes(digests) => digests.as_flattened(),
        }
    }

    /// Returns a copy of [`Self::as_bytes`].
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.as_bytes().to_vec()
    }

    /// Decodes the parts of an oracle whose leaves have `rows` symbols. For an oracle with salts,
    /// pass any number above [`MAX_PACKED_ROWS`]. Returns `None` if the length is wrong or a symbol
    /// is not canonical.
    #[must_use]
    pub fn from_bytes(bytes: &[u8], positions: usize, rows: usize) -> Option<Self> {
        let part_bytes = 4 * rows.min(MAX_PACKED_ROWS);
        if rows == 0 || Some(bytes.len()) != positions.checked_mul(part_bytes) {
            return None;
        }
        if rows > MAX_PACKED_ROWS {
            return Some(Self::from_digests(bytes.as_chunks().0.to_vec()));
        }
        let mut packs: Vec<PackedM31> = crate::zeroed::vec((rows * positions).div_ceil(N_LANES));
        cast_slice_mut(&mut packs)[..bytes.len()].copy_from_slice(bytes);
        let largest = cast_slice::<_, u32>(&packs).iter().copied().max();
        (largest < Some(P)).then(|| Self::from_codewords(packs, rows, positions))
    }

    /// Returns the BLAKE3 hash of the encoding. For weights, it identifies one segment's share of
    /// the joint tree.
    #[must_use]
    pub fn digest(&self) -> Digest {
        blake3::hash(self.as_bytes()).into()
    }
}
