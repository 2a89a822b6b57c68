//! Gives the opening prover access to committed data, called oracles. There are two kinds: witness
//! values of the current proof, which are held in memory, and registered data, which is encoded
//! once and memory-mapped. A file with an unexpected shape or Merkle root is rejected.
//!
//! An oracle is a stack of rows of `2^h` values. Each row is encoded, and Merkle leaf i holds
//! symbol i of every codeword. For zero knowledge, masks add a tail (random coefficients) to each
//! row and salts (random symbols) to each leaf.

use super::value_tree::ValueTree;
use crate::kernels::reference::join_digit_planes;
use crate::kernels::{CodeShape, CommitKernels, Hasher, HostTree, LeafParts, Masks};
use memmap2::{Mmap, MmapMut};
use obelysk_protocol::field::{M31, QM31, signed};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::merkle::flat_index;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::{Add, Mul};
use std::path::Path;
use std::sync::Arc;

/// A committed stack of rows, with the operations that an opening needs.
pub trait Oracle<B: CommitKernels>: Sync {
    /// Returns the number of rows `R`.
    fn rows(&self) -> usize;
    /// Returns the root of the Merkle tree over the rows' codewords.
    fn root(&self) -> Digest;
    /// Splits each row into `2^s` equal slots and returns their evaluations at `point`, at index
    /// `row·2^s + slot`; see [`CommitKernels::partials_base`].
    fn partials(&self, backend: &B, point: &[QM31]) -> Vec<QM31>;
    /// Returns `F = sum_row coefficients[row]·row`.
    fn combine(&self, backend: &B, coefficients: &[QM31]) -> B::Ext;
    /// Returns the same combination of the rows' random tails. It is empty if the rows have no
    /// tails.
    fn tail(&self, _backend: &B, _coefficients: &[QM31]) -> Vec<QM31> {
        Vec::new()
    }
    /// Returns the symbols at `positions`, leaf by leaf.
    fn leaves(&self, backend: &B, positions: &[usize]) -> Vec<M31>;
    /// Returns the tree nodes with the given `(level, index)`.
    fn nodes(&self, backend: &B, node_ids: &[(u32, usize)]) -> Vec<Digest>;
    /// Returns both parts of a Merkle opening: the leaves at `positions` and the requested tree
    /// nodes.
    fn opened(
        &self,
        backend: &B,
        positions: &[usize],
        node_ids: &[(u32, usize)],
    ) -> (Vec<M31>, Vec<Digest>) {
        (
            self.leaves(backend, positions),
            self.nodes(backend, node_ids),
        )
    }
}

/// A commitment to the witness values of one proof. The rows, the Merkle tree and, unless they were
/// freed, the codewords are in the backend's memory.
pub struct CommittedValues<B: CommitKernels> {
    code: CodeShape,
    rows: usize,
    values: B::Base,
    masks: Option<Masks>,
    codewords: Option<B::Words>,
    tree: ValueTree<B>,
    root: Digest,
}

/// A commitment without its values: only the Merkle tree is retained.
pub(crate) struct CommittedTree<B: CommitKernels> {
    code: CodeShape,
    rows: usize,
    masks: Option<Masks>,
    tree: ValueTree<B>,
    root: Digest,
}

impl<B: CommitKernels> CommittedTree<B> {
    /// Returns the memory in use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.tree.bytes(self.code)
    }

    /// Reattaches the committed values.
    pub(crate) fn with_rows(self, values: B::Base) -> CommittedValues<B> {
        let Self {
            code,
            rows,
            masks,
            tree,
            root,
        } = self;
        CommittedValues {
            code,
            rows,
            values,
            masks,
            codewords: None,
            tree,
            root,
        }
    }
}

impl<B: CommitKernels> CommittedValues<B> {
    /// Commits to `values.len() / 2^h` stacked rows.
    ///
    /// # Panics
    /// If `values` is empty or its length is not a multiple of `2^h`. The caller lays out the rows;
    /// untrusted input never does.
    pub fn commit<S: HashSuite>(backend: &B, code: CodeShape, values: Vec<M31>) -> Self {
        let rows = values.len() >> code.h;
        assert!(
            rows > 0 && values.len() == rows << code.h,
            "stacked values are not whole rows"
        );
        Self::from_rows::<S>(backend, code, backend.base(values), rows, true)
    }

    /// Like [`Self::commit`], for `rows` rows that are already on the backend. Their codewords are
    /// retained if `store_codewords` is set.
    pub fn from_rows<S: HashSuite>(
        backend: &B,
        code: CodeShape,
        values: B::Base,
        rows: usize,
        store_codewords: bool,
    ) -> Self {
        let codewords = store_codewords.then(|| backend.encode_base(&values, code));
        let tree = match &codewords {
            Some(words) => backend.words_tree::<S>(words, code),
            None => backend.base_tree::<S>(&values, code),
        };
        let root = backend.root(&tree);
        Self {
            code,
            rows,
            values,
            masks: None,
            codewords,
            tree: ValueTree::Whole(tree),
            root,
        }
    }

    /// Like [`Self::from_rows`], but retains neither the codewords nor the tree's lowest levels if
    /// the backend prunes trees. An opening then recomputes the little that it needs of them.
    pub fn pruned<S: HashSuite>(
        backend: &B,
        code: CodeShape,
        values: B::Base,
        rows: usize,
        store_codewords: bool,
    ) -> Self {
        let Some(tree) = backend.pruned_tree::<S>(&values, code) else {
            return Self::from_rows::<S>(backend, code, values, rows, store_codewords);
        };
        Self {
            code,
            rows,
            values,
            masks: None,
            codewords: None,
            root: backend.root(&tree),
            tree: ValueTree::Pruned(tree, Hasher::of::<S>()),
        }
    }

    /// Wraps `rows` rows whose tree has this whole `level`, somewhere above its leaves. Only the subtrees
    /// that an opening needs are encoded and hashed, so a level of other rows gives an invalid opening.
    pub fn with_known_level<S: HashSuite>(
        code: CodeShape,
        values: B::Base,
        rows: usize,
        level: &[Digest],
    ) -> Self {
        let hasher = Hasher::of::<S>();
        let top = HostTree::build(level.to_vec(), |below, up| *up = hasher.level(below));
        Self {
            root: top.node(top.depth(), 0),
            tree: ValueTree::Known {
                pruned_levels: code.log_n() - top.depth(),
                top,
                hasher,
            },
            ..Self::in_joint_tree(code, values, rows, None)
        }
    }

    /// Wraps `rows` rows that are committed as part of a joint tree. Nothing is encoded. The root
    /// is zero until [`Self::set_tree_root`] is called, and openings have no nodes.
    pub fn in_joint_tree(
        code: CodeShape,
        values: B::Base,
        rows: usize,
        masks: Option<Masks>,
    ) -> Self {
        Self {
            code,
            rows,
            values,
            masks,
            codewords: None,
            tree: ValueTree::Joint,
            root: Digest::default(),
        }
    }

    /// Encodes the rows and returns their parts of the joint tree's leaves.
    pub fn leaf_parts<S: HashSuite>(&self, backend: &B) -> LeafParts {
        match &self.masks {
            Some(masks) => {
                let tree = backend.masked_tree::<S>(&self.values, self.code, masks);
                LeafParts::from_tree_nodes(backend.all_nodes(&tree))
            }
            None => backend.base_parts::<S>(&self.values, self.rows, self.code),
        }
    }

    /// Like [`Self::leaf_parts`], but leaves them in the backend's memory, if it can hash them there.
    pub(crate) fn resident_parts<S: HashSuite>(&self, backend: &B) -> Option<B::Base> {
        let kernels = backend.joint_tree_kernels::<S>()?;
        Some(kernels.parts(&self.values, self.code, self.masks.as_ref()))
    }

    /// Sets the root of the joint tree that contains these rows.
    pub fn set_tree_root(&mut self, root: Digest) {
        self.root = root;
    }

    /// Like [`Self::from_rows`]. If there are masks, the rows get random tails, the leaves get
    /// salts, and the codewords are not retained.
    pub fn with_masks<S: HashSuite>(
        backend: &B,
        code: CodeShape,
        values: B::Base,
        rows: usize,
        masks: Option<Masks>,
    ) -> Self {
        let Some(masks) = masks else {
            return Self::from_rows::<S>(backend, code, values, rows, true);
        };
        let tree = backend.masked_tree::<S>(&values, code, &masks);
        let root = backend.root(&tree);
        Self {
            code,
            rows,
            values,
            masks: Some(masks),
            codewords: None,
            tree: ValueTree::Whole(tree),
            root,
        }
    }

    /// Drops the rows and codewords and returns the tree.
    pub(crate) fn without_rows(self) -> CommittedTree<B> {
        let Self {
            code,
            rows,
            masks,
            tree,
            root,
            ..
        } = self;
        CommittedTree {
            code,
            rows,
            masks,
            tree,
            root,
        }
    }

    /// Returns the size of the tree in bytes.
    pub fn tree_bytes(&self) -> usize {
        self.tree.bytes(self.code)
    }

    /// Returns whether the codewords are retained.
    pub(crate) fn has_words(&self) -> bool {
        self.codewords.is_some()
    }

    /// Frees the codewords, which take most of the memory. An opening must then encode all rows
    /// again.
    pub(crate) fn forget_words(&mut self) {
        self.codewords = None;
    }

    /// Returns the stacked rows.
    pub fn values(&self) -> &B::Base {
        &self.values
    }

    /// Returns the Merkle root.
    pub fn root(&self) -> Digest {
        self.root
    }
}

impl<B: CommitKernels> Oracle<B> for CommittedValues<B> {
    fn rows(&self) -> usize {
        self.rows
    }

    fn root(&self) -> Digest {
        self.root
    }

    fn partials(&self, backend: &B, point: &[QM31]) -> Vec<QM31> {
        backend.partials_base(&self.values, point)
    }

    fn combine(&self, backend: &B, coefficients: &[QM31]) -> B::Ext {
        backend.combine_base(&self.values, self.code.h, coefficients)
    }

    fn tail(&self, backend: &B, coefficients: &[QM31]) -> Vec<QM31> {
        self.masks
            .as_ref()
            .map_or_else(Vec::new, |masks| masks.combined_tail(backend, coefficients))
    }

    fn leaves(&self, backend: &B, positions: &[usize]) -> Vec<M31> {
        match (&self.codewords, &self.masks) {
            (Some(words), _) => backend.words_at(words, self.code, positions),
            (None, None) => backend.symbols_base(&self.values, self.code, positions),
            (None, Some(masks)) => {
                backend.masked_symbols(&self.values, self.code, masks, positions)
            }
        }
    }

    fn nodes(&self, backend: &B, node_ids: &[(u32, usize)]) -> Vec<Digest> {
        self.opened(backend, &[], node_ids).1
    }

    fn opened(
        &self,
        backend: &B,
        positions: &[usize],
        node_ids: &[(u32, usize)],
    ) -> (Vec<M31>, Vec<Digest>) {
        let leaves = |positions: &[usize]| self.leaves(backend, positions);
        self.tree.open(backend, positions, node_ids, leaves)
    }
}

/// The reason why a registered oracle's file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RegistrationError {
    /// A file system operation failed.
    #[error(
        "cannot access the weight commitments (registered oracle file): {0}; check path, \
         permissions and free space"
    )]
    Io(#[from] io::Error),
    /// The file is truncated, or has a different shape, suite or version.
    #[error(
        "the weight commitments are unusable: the registered oracle file does not have the \
         expected shape: register the model again"
    )]
    Shape,
    /// The file's Merkle root differs from the registered root.
    #[error(
        "the weight commitments are unusable: the registered oracle file has a different root \
         from the registered model: register the model again"
    )]
    Root,
}

/// Magic bytes at the start of a registered oracle's file.
const MAGIC: [u8; 8] = *b"obkorcl1";
/// Size of the header in bytes; a multiple of 64 so that the leaves stay aligned.
const HEADER_BYTES: usize = 64;

/// The contents of the file after the header. The discriminant is stored in the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileLayout {
    /// The codewords and their Merkle tree.
    CodewordsAndTree = 0,
    /// Only the Merkle tree.
    Tree = 1,
    /// The tree without the leaf digests, which halves its size. Opening a leaf then requires
    /// encoding its sibling too.
    InnerNodes = 2,
}

impl FileLayout {
    fn read(file: &[u8]) -> Option<Self> {
        [Self::CodewordsAndTree, Self::Tree, Self::InnerNodes]
            .into_iter()
            .find(|layout| file.get(LAYOUT_OFFSET) == Some(&(*layout as u8)))
    }

    /// Returns the size of the stored codewords in bytes.
    fn codeword_bytes(self, code: CodeShape, rows: usize) -> usize {
        if self == Self::CodewordsAndTree {
            (rows * 4) << code.log_n()
        } else {
            0
        }
    }

    /// Returns the number of nodes omitted from the start of the tree.
    fn omitted_nodes(self, code: CodeShape) -> usize {
        if self == Self::InnerNodes {
            1 << code.log_n()
        } else {
            0
        }
    }

    /// Returns the size of the file in bytes.
    fn file_bytes(self, code: CodeShape, rows: usize) -> usize {
        HEADER_BYTES
            + self.codeword_bytes(code, rows)
            // A tree with `n` leaves has `2 n - 1` nodes of 32 bytes.
            + 32 * ((2 << code.log_n()) - 1 - self.omitted_nodes(code))
    }
}

fn file_header<S: HashSuite>(
    code: CodeShape,
    rows: usize,
    layout: FileLayout,
) -> [u8; HEADER_BYTES] {
    let mut out = [0u8; HEADER_BYTES];
    out[..8].copy_from_slice(&MAGIC);
    out[8] = S::ID;
    out[LAYOUT_OFFSET] = layout as u8;
    out[12..16].copy_from_slice(&code.h.to_le_bytes());
    out[16..20].copy_from_slice(&code.blowup_log.to_le_bytes());
    out[24..32].copy_from_slice(&(rows as u64).to_le_bytes());
    out
}

/// Offset of the [`FileLayout`] byte in the header.
const LAYOUT_OFFSET: usize = 9;

/// Weights to register, as rows of values with `digits` int8 digits each in base 256. The lowest
/// digits of all rows come first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ByteRows {
    /// The digits of all values.
    pub bytes: Vec<i8>,
    /// Number of digits per value.
    pub digits: usize,
    /// The source of random row tails and leaf salts, if the commitment is masked.
    pub masks: Option<Masks>,
}

impl From<Vec<i8>> for ByteRows {
    fn from(bytes: Vec<i8>) -> Self {
        Self {
            bytes,
            digits: 1,
            masks: None,
        }
    }
}

impl ByteRows {
    /// Adds random tails and salts.
    #[must_use]
    pub fn masked(self, masks: Masks) -> Self {
        Self {
            masks: Some(masks),
            ..self
        }
    }

    /// Returns the number of rows of `2^h` values, or `None` if the data is empty or does not
    /// consist of whole rows.
    #[must_use]
    pub fn rows(&self, h: u32) -> Option<usize> {
        let rows = (self.bytes.len() / self.digits.max(1)) >> h;
        (rows > 0 && self.bytes.len() == (rows * self.digits) << h).then_some(rows)
    }
}

/// A commitment to registered rows. The digits are in memory; the Merkle tree and, optionally, the
/// codewords are in a memory-mapped file.
///
/// The file contains the header, then `2^(h+b)` leaves of `R` little-endian `u32` each, then the
/// tree nodes level by level, starting at the leaves. Here `R` is the number of rows and `b` is
/// `blowup_log`. If the leaves are recomputed on demand, both the leaves and their digests are
/// omitted. Codewords are `4·2^b` times as large as their rows, and recomputing the leaves of an
/// opening costs less than half as much as encoding all rows.
pub struct RegisteredOracle<B: CommitKernels> {
    values: B::Int8,
    digits: usize,
    masks: Option<Masks>,
    file: RegisteredWords,
    root: Digest,
    /// The function that hashes a leaf.
    hash_leaf: fn(&[M31]) -> Digest,
}

/// The file of a registered oracle: its Merkle tree and, optionally, its codewords. It is cheap to
/// retain without the rows.
#[derive(Clone)]
pub struct RegisteredWords {
    code: CodeShape,
    rows: usize,
    layout: FileLayout,
    /// The file, or `None` if the oracle is part of a joint tree and has none of its own.
    mmap: Option<Arc<Mmap>>,
}

impl RegisteredWords {
    /// Returns the size in bytes of a file for `rows` rows, with or without their codewords.
    pub(crate) fn file_bytes(code: CodeShape, rows: usize, store_codewords: bool) -> usize {
        if store_codewords {
            FileLayout::CodewordsAndTree
        } else {
            FileLayout::InnerNodes
        }
        .file_bytes(code, rows)
    }

    /// Returns the symbols at `positions`, leaf by leaf, or `None` if they must be recomputed from
    /// the rows.
    #[must_use]
    pub fn leaves(&self, positions: &[usize]) -> Option<Vec<M31>> {
        let mmap = self.mmap.as_ref()?;
        let symbol = |b: &[u8; 4]| M31::from_u32_unchecked(u32::from_le_bytes(*b));
        let leaf = |&i: &usize| {
            mmap[HEADER_BYTES + i * self.rows * 4..][..self.rows * 4]
                .as_chunks::<4>()
                .0
                .iter()
                .map(symbol)
        };
        (self.layout == FileLayout::CodewordsAndTree)
            .then(|| positions.iter().flat_map(leaf).collect())
    }

    /// Returns whether the file contains this node. Only leaf digests can be missing.
    fn has_node(&self, &(level, _): &(u32, usize)) -> bool {
        level > 0 || self.layout != FileLayout::InnerNodes
    }

    /// Returns the tree nodes with the given `(level, index)`. Leaf digests are available only if
    /// the codewords are stored, and no node is if the oracle is part of a joint tree.
    #[must_use]
    pub fn nodes(&self, node_ids: &[(u32, usize)]) -> Vec<Digest> {
        let Some(mmap) = &self.mmap else {
            return Vec::new();
        };
        let start = HEADER_BYTES + self.layout.codeword_bytes(self.code, self.rows);
        let omitted_nodes = self.layout.omitted_nodes(self.code);
        let node = |&(level, index): &(u32, usize)| {
            let mut out = [0u8; 32];
            out.copy_from_slice(
                &mmap[start + 32 * (flat_index(self.code.log_n(), level, index) - omitted_nodes)..]
                    [..32],
            );
            out
        };
        node_ids.iter().map(node).collect()
    }
}

/// The file of a registered oracle while it is being written.
pub(crate) struct OracleWriter {
    code: CodeShape,
    rows: usize,
    layout: FileLayout,
    map: MmapMut,
}

impl OracleWriter {
    /// Creates the file for these rows at its full size. It has space for their codewords if that
    /// is requested, but never for rows with random tails.
    ///
    /// # Panics
    /// If `values` does not consist of whole rows of `2^h` values.
    pub(crate) fn create(
        path: &Path,
        code: CodeShape,
        values: &ByteRows,
        store_codewords: bool,
    ) -> Result<Self, RegistrationError> {
        let rows = values.rows(code.h).expect("stacked weights are whole rows");
        let layout = if store_codewords && values.masks.is_none() {
            FileLayout::CodewordsAndTree
        } else {
            FileLayout::InnerNodes
        };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)?;
        if let Err(error) = preallocate(&file, layout.file_bytes(code, rows) as u64) {
            // Release any blocks that were allocated, because other writers need the space.
            let _ = file.set_len(0);
            return Err(error.into());
        }
        Ok(Self {
            code,
            rows,
            layout,
            map: map_mut(&file)?,
        })
    }

    /// Returns the part of the file that the caller must fill with the leaves, if it stores them.
    pub(crate) fn leaves(&mut self) -> Option<&mut [u8]> {
        let bytes = self.layout.codeword_bytes(self.code, self.rows);
        (bytes > 0).then(|| &mut self.map[HEADER_BYTES..][..bytes])
    }

    /// Completes the file with its tree, given as all nodes from the leaves to the root.
    pub(crate) fn finish<S: HashSuite>(
        self,
        nodes: &[Digest],
    ) -> Result<RegisteredWords, RegistrationError> {
        let Self {
            code,
            rows,
            layout,
            mut map,
        } = self;
        map[HEADER_BYTES + layout.codeword_bytes(code, rows)..]
            .copy_from_slice(nodes[layout.omitted_nodes(code)..].as_flattened());
        // Write the header last, so that a file left incomplete by a crash is not mistaken for a
        // finished file.
        map[..HEADER_BYTES].copy_from_slice(&file_header::<S>(code, rows, layout));
        map.flush()?;
        Ok(RegisteredWords {
            code,
            rows,
            layout,
            mmap: Some(Arc::new(map.make_read_only()?)),
        })
    }
}

impl<B: CommitKernels> RegisteredOracle<B> {
    /// Encodes the rows into a new file and returns the oracle. The codewords are stored if
    /// requested, but never for rows with random tails.
    ///
    /// # Errors
    /// [`RegistrationError::Io`] if the file cannot be written.
    ///
    /// # Panics
    /// If `values` does not consist of whole rows of `2^h` values.
    pub fn register<S: HashSuite>(
        backend: &B,
        code: CodeShape,
        values: impl Into<ByteRows>,
        path: &Path,
        store_codewords: bool,
    ) -> Result<Self, RegistrationError> {
        let values: ByteRows = values.into();
        let mut writer = OracleWriter::create(path, code, &values, store_codewords)?;
        let ByteRows {
            bytes,
            digits,
            masks,
        } = values;
        let masked_rows = masks
            .as_ref()
            .map(|masks| (backend.base(join_digit_planes(&bytes, digits)), masks));
        let values = backend.int8(bytes);
        let tree = match masked_rows {
            Some((rows, masks)) => backend.masked_tree::<S>(&rows, code, masks),
            None => backend.encode_int8::<S>(&values, digits, code, writer.leaves()),
        };
        let words = writer.finish::<S>(&backend.all_nodes(&tree))?;
        Ok(Self {
            values,
            digits,
            masks,
            file: words,
            root: backend.root(&tree),
            hash_leaf: S::leaf,
        })
    }

    /// Opens a file written by [`Self::register`] for the same rows.
    ///
    /// # Errors
    /// [`RegistrationError`] if the file is missing, has a different shape, or has a root other
    /// than `root`.
    pub fn open<S: HashSuite>(
        backend: &B,
        code: CodeShape,
        values: impl Into<ByteRows>,
        path: &Path,
        root: &Digest,
    ) -> Result<Self, RegistrationError> {
        let values: ByteRows = values.into();
        let Some(rows) = values.rows(code.h) else {
            return Err(RegistrationError::Shape);
        };
        let file = map(&File::open(path)?)?;
        let layout = FileLayout::read(&file).ok_or(RegistrationError::Shape)?;
        let expected_bytes = layout.file_bytes(code, rows);
        if file.len() != expected_bytes
            || file[..HEADER_BYTES] != file_header::<S>(code, rows, layout)
        {
            return Err(RegistrationError::Shape);
        }
        if &file[expected_bytes - 32..] != root.as_slice() {
            return Err(RegistrationError::Root);
        }
        let words = RegisteredWords {
            code,
            rows,
            layout,
            mmap: Some(Arc::new(file)),
        };
        let ByteRows {
            bytes,
            digits,
            masks,
        } = values;
        Ok(Self {
            values: backend.int8(bytes),
            digits,
            masks,
            file: words,
            root: *root,
            hash_leaf: S::leaf,
        })
    }

    /// Wraps rows that are committed in the joint tree with this root. They need no file, and their
    /// openings have no nodes.
    ///
    /// # Errors
    /// [`RegistrationError::Shape`] if `values` does not consist of whole rows.
    pub fn in_joint_tree<S: HashSuite>(
        backend: &B,
        code: CodeShape,
        values: ByteRows,
        root: &Digest,
    ) -> Result<Self, RegistrationError> {
        let rows = values.rows(code.h).ok_or(RegistrationError::Shape)?;
        let buffer = backend.int8(values.bytes);
        Ok(Self {
            masks: values.masks,
            ..Self::from_buffer::<S>(buffer, values.digits, rows, code, root)
        })
    }

    /// Like [`Self::in_joint_tree`], for rows without masks that are in the backend's memory.
    pub(crate) fn from_buffer<S: HashSuite>(
        values: B::Int8,
        digits: usize,
        rows: usize,
        code: CodeShape,
        root: &Digest,
    ) -> Self {
        let file = RegisteredWords {
            code,
            rows,
            layout: FileLayout::Tree,
            mmap: None,
        };
        Self {
            values,
            digits,
            masks: None,
            file,
            root: *root,
            hash_leaf: S::leaf,
        }
    }

    /// Returns the number of symbols in a leaf.
    fn leaf_width(&self) -> usize {
        self.file.rows + self.masks.as_ref().map_or(0, |masks| masks.salt as usize)
    }

    /// Returns the digits of all rows.
    pub fn values(&self) -> &B::Int8 {
        &self.values
    }

    /// Returns the number of digits per value.
    pub fn digits(&self) -> usize {
        self.digits
    }

    /// Returns the size in bytes of one digit plane, that is, one digit of every value.
    pub(crate) fn plane(&self) -> usize {
        self.file.rows << self.file.code.h
    }

    /// Combines per-digit results, given plane by plane, into one result per value in base 256.
    fn join_digits<T: Copy + Add<Output = T> + Mul<M31, Output = T>>(
        &self,
        per_digit: Vec<T>,
        plane: usize,
    ) -> Vec<T> {
        let mut planes = per_digit.chunks_exact(plane.max(1));
        let mut out = planes.next().unwrap_or_default().to_vec();
        for (d, plane) in planes.enumerate() {
            let weight = signed(1 << (8 * (d + 1)));
            out.iter_mut()
                .zip(plane)
                .for_each(|(out, &digit)| *out = *out + digit * weight);
        }
        out
    }

    /// Returns the oracle's file.
    pub fn words(&self) -> &RegisteredWords {
        &self.file
    }
}

/// Preallocates the file's blocks, so that a full disk causes an error here instead of a fault
/// while writing to the mapping.
fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
        // Some file systems do not support `fallocate`.
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {}
        result => return Ok(result?),
    }
    file.set_len(bytes)
}

#[expect(unsafe_code, reason = "memory-mapping a file is unsafe by nature")]
pub(super) fn map(file: &File) -> io::Result<Mmap> {
    // SAFETY: registration files are written once, before they are opened here, and are owned by
    // this process's user. A change by another process could only yield wrong symbols, which the
    // verifier rejects.
    unsafe { Mmap::map(file) }
}

#[expect(unsafe_code, reason = "memory-mapping a file is unsafe by nature")]
fn map_mut(file: &File) -> io::Result<MmapMut> {
    // SAFETY: the file was just created or truncated by this process and no other mapping of it
    // exists.
    unsafe { MmapMut::map_mut(file) }
}

/// Each method that reads all weights has its own tracing span inside the span of the opening.
impl<B: CommitKernels> Oracle<B> for RegisteredOracle<B> {
    fn rows(&self) -> usize {
        self.file.rows
    }

    fn root(&self) -> Digest {
        self.root
    }

    fn partials(&self, backend: &B, point: &[QM31]) -> Vec<QM31> {
        let _span = tracing::info_span!("open.partials").entered();
        let per_digit = backend.partials_int8(&self.values, point);
        let plane = per_digit.len() / self.digits;
        self.join_digits(per_digit, plane)
    }

    fn combine(&self, backend: &B, coefficients: &[QM31]) -> B::Ext {
        let _span = tracing::info_span!("open.combine").entered();
        backend.combine_digits(&self.values, self.digits, self.file.code.h, coefficients)
    }

    fn tail(&self, backend: &B, coefficients: &[QM31]) -> Vec<QM31> {
        self.masks
            .as_ref()
            .map_or_else(Vec::new, |masks| masks.combined_tail(backend, coefficients))
    }

    fn leaves(&self, backend: &B, positions: &[usize]) -> Vec<M31> {
        self.file.leaves(positions).unwrap_or_else(|| {
            let _span = tracing::info_span!("open.leaves").entered();
            let rows = &self.values;
            let code = self.file.code;
            match &self.masks {
                Some(masks) => backend.masked_digits(rows, self.digits, code, masks, positions),
                None => backend.symbols_digits(rows, self.digits, code, positions),
            }
        })
    }

    fn nodes(&self, backend: &B, node_ids: &[(u32, usize)]) -> Vec<Digest> {
        self.opened(backend, &[], node_ids).1
    }

    fn opened(
        &self,
        backend: &B,
        positions: &[usize],
        node_ids: &[(u32, usize)],
    ) -> (Vec<M31>, Vec<Digest>) {
        let siblings = node_ids
            .iter()
            .filter(|node| !self.file.has_node(node))
            .map(|&(_, index)| index);
        let leaf_indices: Vec<usize> = positions.iter().copied().chain(siblings).collect();
        let mut symbols = if leaf_indices.is_empty() {
            Vec::new()
        } else {
            self.leaves(backend, &leaf_indices)
        };
        let sibling_symbols = symbols.split_off(positions.len() * self.leaf_width());
        let mut digests = sibling_symbols
            .chunks_exact(self.leaf_width())
            .map(self.hash_leaf);
        let stored_ids: Vec<(u32, usize)> = node_ids
            .iter()
            .copied()
            .filter(|node| self.file.has_node(node))
            .collect();
        let mut stored_nodes = self.file.nodes(&stored_ids).into_iter();
        let node = |node| {
            if self.file.has_node(node) {
                stored_nodes.next()
            } else {
                digests.next()
            }
        };
        (symbols, node_ids.iter().filter_map(node).collect())
    }
}
