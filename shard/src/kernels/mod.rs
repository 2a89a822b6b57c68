//! Defines the prover's kernels: the inner loops of field arithmetic, behind traits with one
//! implementation per kind of hardware.
//!
//! Kernels never change the transcript and make no protocol decisions. Field arithmetic is exact,
//! so every implementation returns the same bytes as [`mod@reference`], regardless of the number of
//! threads. In vectors, the first variable is the lowest index bit.
//!
//! In kernel names, "word" means codeword. The masked kernels serve zero-knowledge proofs: they
//! append a tail of random coefficients to each row, and a salt of random symbols to each Merkle
//! leaf.

pub mod compact;
pub mod groups;
pub mod indices;
pub mod layer;
pub mod proof;
pub mod reference;
pub mod rows;
pub mod simd;
pub mod stages;
pub mod tiles;

mod chips;
mod hasher;
mod in_flight;
mod joint_leaves;
mod masks;
mod parts;
mod tree;

#[cfg(test)]
mod code_properties;
#[cfg(test)]
mod speed;
#[cfg(test)]
mod tests;

pub use hasher::Hasher;
pub use in_flight::InFlight;
pub(crate) use in_flight::map_in_flight;
pub(crate) use joint_leaves::JointLeaves;
pub use masks::Masks;
pub use parts::LeafParts;
pub use tree::{HostTree, PRUNED_LEVELS};

use obelysk_model::WeightSource;
use obelysk_protocol::field::{M31, QM31, eq_vector, inner, signed};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;
use obelysk_protocol::verifier::opening::TreeOpening;
use std::convert::Infallible;
use std::ops::Range;

/// The parameters of a model's error-correcting code: messages (rows) have length `2^h`, and
/// codewords have length `2^(h + blowup_log)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CodeShape {
    /// log2 of the message length.
    pub h: u32,
    /// log2 of the inverse code rate.
    pub blowup_log: u32,
}

impl CodeShape {
    /// Returns log2 of the codeword length.
    #[must_use]
    pub fn log_n(&self) -> u32 {
        self.h + self.blowup_log
    }
}

/// The queries into one codeword that has a [tree of blocks](CommitKernels::blocks_tree).
pub struct BlockQueries<'a, B: CommitKernels + ?Sized> {
    /// The codeword.
    pub word: &'a B::ExtWord,
    /// Its tree.
    pub tree: &'a B::Tree,
    /// The indices of the blocks.
    pub blocks: Vec<usize>,
    /// The `(level, index)` of the nodes.
    pub nodes: Vec<(u32, usize)>,
}

/// Turns the coefficients of rows of values into those of the rows of their base-256 digits.
fn digit_coefficients(digits: usize, coefficients: &[QM31]) -> Vec<QM31> {
    let weights = (0..digits).map(|d| signed(1 << (8 * d)));
    weights
        .flat_map(|w| coefficients.iter().map(move |&c| c * w))
        .collect()
}

/// Turns `leaves` leaves of rows of base-256 digits into those of the rows of their values.
#[must_use]
pub fn join_digit_symbols(all: &[M31], digits: usize, leaves: usize) -> Vec<M31> {
    let leaf = |leaf: &[M31]| {
        let count = leaf.len() / digits;
        let join_digits = |row: usize| {
            (0..digits)
                .rev()
                .fold(signed(0), |v, d| v * signed(256) + leaf[d * count + row])
        };
        (0..count).map(join_digits).collect::<Vec<M31>>()
    };
    all.chunks_exact((all.len() / leaves.max(1)).max(1))
        .flat_map(leaf)
        .collect()
}

/// The kernels of the polynomial commitment scheme.
///
/// Buffers are opaque, so that they can be stored on a GPU. The caller must pass consistent
/// lengths: implementations may panic on lengths that do not match `code`. Lengths are never
/// derived from untrusted input.
pub trait CommitKernels: Send + Sync {
    /// `R` stacked rows (laid end to end) of `2^h` base elements, where `R` is any row count and
    /// `h` is that of the `CodeShape`.
    type Base: Send + Sync;
    /// `R` stacked rows of `2^h` signed bytes.
    type Int8: Send + Sync;
    /// `R` codewords of `2^(h + b)` base elements, where `b` is `blowup_log`.
    type Words: Send + Sync;
    /// A vector of extension elements, power-of-two length.
    type Ext: Send + Sync;
    /// One codeword of extension elements, stored in bit-reversed order.
    type ExtWord: Send + Sync;
    /// A Merkle tree with all levels.
    type Tree: Send + Sync;

    /// Returns the size in bytes of the backend's dedicated memory (such as GPU memory), or `None`
    /// if its buffers are in host memory.
    fn own_memory(&self) -> Option<usize> {
        None
    }

    /// Returns how many bytes of [`Self::own_memory`] are free now, if the backend can tell.
    fn free_memory(&self) -> Option<usize> {
        None
    }

    /// Returns a handle for `threads` threads that work at once. Each may take an equal share of what
    /// `reserved_bytes` leaves of the free memory. Returns `None` if the backend gains nothing from that.
    fn sharing_memory(&self, _threads: usize, _reserved_bytes: usize) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Runs tasks that use this backend, several at once if that keeps it busier.
    fn run_in_flight(&self, tasks: InFlight<'_>) {
        tasks.run_in_order();
    }

    /// Returns the kernels that build joint trees in this suite, if the backend has them.
    fn joint_tree_kernels<S: HashSuite>(
        &self,
    ) -> Option<Box<dyn groups::JointTreeKernels<Self::Base> + '_>> {
        None
    }

    /// Returns the kernels that open int16 weights without a tiled copy, if the backend has them.
    fn tile_kernels(&self) -> Option<&dyn tiles::TileKernels<Self::Ext>> {
        None
    }

    /// Moves stacked rows into a buffer.
    fn base(&self, values: Vec<M31>) -> Self::Base;
    /// Like [`Self::base`], for these values followed by zeros, `len` in all.
    fn padded_base(&self, values: &[M31], len: usize) -> Self::Base {
        let mut cells = crate::zeroed::vec(len);
        cells[..values.len()].copy_from_slice(values);
        self.base(cells)
    }
    /// Moves stacked int8 rows into a buffer.
    fn int8(&self, values: Vec<i8>) -> Self::Int8;
    /// Returns `true` if [`Self::int8`] can run on another thread without holding up kernels.
    fn overlaps_uploads(&self) -> bool {
        false
    }
    /// Reserves memory for one call of [`Self::int8`] with `len` values, and returns a handle on
    /// which another thread can make that call while this backend runs kernels. Returns `None` if
    /// the memory cannot be reserved.
    fn reserving_int8(&self, _len: usize) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }
    /// Lays these segments of the model with this id out as committed rows, from a copy of their
    /// weights that the backend can reach without the host. It replaces a call of [`Self::int8`].
    /// Returns `None` if there is no such copy.
    fn gathered_weights(
        &self,
        _id: &Digest,
        _model: &dyn WeightSource,
        _segments: Range<usize>,
    ) -> Option<Self::Int8> {
        None
    }
    /// Moves extension elements into a buffer.
    fn ext(&self, values: Vec<QM31>) -> Self::Ext;
    /// Returns the number of elements in a buffer.
    fn ext_len(&self, values: &Self::Ext) -> usize;
    /// Copies a buffer to host memory.
    fn to_host(&self, values: &Self::Ext) -> Vec<QM31>;
    /// Copies a vector from another backend of the same type to this backend.
    fn fetched(&self, from: &Self, values: &Self::Ext) -> Self::Ext {
        self.ext(from.to_host(values))
    }

    /// Encodes every row.
    fn encode_base(&self, rows: &Self::Base, code: CodeShape) -> Self::Words;
    /// Like [`Self::encode_base`], but appends each row's random tail to its `2^h` coefficients.
    /// The salts are added as extra codewords at the end.
    fn encode_masked(&self, rows: &Self::Base, code: CodeShape, masks: &Masks) -> Self::Words;
    /// Builds a Merkle tree with one leaf per codeword position. A leaf holds that position's
    /// symbol from every row, in row order.
    fn words_tree<S: HashSuite>(&self, words: &Self::Words, code: CodeShape) -> Self::Tree;
    /// Encodes the rows and builds their [`Self::words_tree`]. Implementations need not hold all
    /// codewords in memory at once.
    fn base_tree<S: HashSuite>(&self, rows: &Self::Base, code: CodeShape) -> Self::Tree {
        self.words_tree::<S>(&self.encode_base(rows, code), code)
    }
    /// Builds [`Self::base_tree`] without its lowest [`PRUNED_LEVELS`] levels, so that the nodes of
    /// the next level are the leaves. Returns `None` if the backend prefers to keep the whole tree.
    fn pruned_tree<S: HashSuite>(
        &self,
        _rows: &Self::Base,
        _code: CodeShape,
    ) -> Option<Self::Tree> {
        None
    }
    /// Like [`Self::pruned_tree`], for the joint tree of one or more oracles without masks. Returns
    /// `None` if the backend prefers to hash the parts of one oracle at a time.
    fn pruned_joint_tree<S: HashSuite>(
        &self,
        _oracles: &[&Self::Base],
        _code: CodeShape,
    ) -> Option<HostTree> {
        None
    }
    /// Like [`Self::base_tree`], but with tails and salts.
    fn masked_tree<S: HashSuite>(
        &self,
        rows: &Self::Base,
        code: CodeShape,
        masks: &Masks,
    ) -> Self::Tree {
        self.words_tree::<S>(&self.encode_masked(rows, code, masks), code)
    }
    /// Encodes `row_count` rows and returns their parts of a joint tree's leaves.
    fn base_parts<S: HashSuite>(
        &self,
        rows: &Self::Base,
        row_count: usize,
        code: CodeShape,
    ) -> LeafParts {
        if row_count > MAX_PACKED_ROWS {
            return LeafParts::from_tree_nodes(self.all_nodes(&self.base_tree::<S>(rows, code)));
        }
        let positions: Vec<usize> = (0..1 << code.log_n()).collect();
        let symbols = self.words_at(&self.encode_base(rows, code), code, &positions);
        LeafParts::from_leaves(&symbols, row_count)
    }
    /// Like [`Self::base_parts`], for values of `digits` digits; see [`Self::encode_int8`].
    fn int8_parts<S: HashSuite>(
        &self,
        rows: &Self::Int8,
        digits: usize,
        row_count: usize,
        code: CodeShape,
    ) -> LeafParts {
        let encode = |leaves: Option<&mut [u8]>| {
            Ok::<_, Infallible>(self.all_nodes(&self.encode_int8::<S>(rows, digits, code, leaves)))
        };
        let Ok(parts) = LeafParts::from_own_tree(row_count, code, encode);
        parts
    }
    /// Returns the first `count` symbols of a pseudorandom stream.
    fn random(&self, key: &Key, stream: Stream, count: usize) -> Vec<M31> {
        key.symbols(stream, 0, count)
    }
    /// Returns `sum_row coefficients[row] · tail(row)` for the random tails of these masks.
    fn combine_tails(&self, masks: &Masks, coefficients: &[QM31]) -> Vec<QM31> {
        let mut out = vec![QM31::default(); masks.tail as usize];
        for (row, &c) in coefficients.iter().enumerate() {
            let tail = self.random(&masks.key, Stream::Tail(row as u32), masks.tail as usize);
            out.iter_mut()
                .zip(tail)
                .for_each(|(out, symbol)| *out += c * symbol);
        }
        out
    }
    /// Returns the codeword symbols at `positions`, one leaf after another.
    fn words_at(&self, words: &Self::Words, code: CodeShape, positions: &[usize]) -> Vec<M31>;
    /// Like [`Self::words_at`], but without stored codewords. The rows are re-encoded a few at a
    /// time.
    fn symbols_base(&self, rows: &Self::Base, code: CodeShape, positions: &[usize]) -> Vec<M31> {
        self.words_at(&self.encode_base(rows, code), code, positions)
    }
    /// Like [`Self::symbols_base`], but with tails. Each leaf ends with its salt.
    fn masked_symbols(
        &self,
        rows: &Self::Base,
        code: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        self.words_at(&self.encode_masked(rows, code, masks), code, positions)
    }
    /// Encodes int8 rows and builds the Merkle tree of their codewords.
    ///
    /// Each value consists of `digits` int8 digits in base 256. `rows` holds the lowest digits of
    /// all values first. If `leaves` is given, it is filled with `2^(h+b)` leaves of `R`
    /// little-endian `u32` symbols, in position-major order.
    fn encode_int8<S: HashSuite>(
        &self,
        rows: &Self::Int8,
        digits: usize,
        code: CodeShape,
        leaves: Option<&mut [u8]>,
    ) -> Self::Tree;
    /// Returns the codeword symbols of int8 rows at `positions`, one leaf after another, without
    /// encoding whole rows.
    fn symbols_int8(&self, rows: &Self::Int8, code: CodeShape, positions: &[usize]) -> Vec<M31>;
    /// Like [`Self::symbols_int8`], for values of `digits` digits; see [`Self::encode_int8`].
    fn symbols_digits(
        &self,
        rows: &Self::Int8,
        digits: usize,
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        join_digit_symbols(
            &self.symbols_int8(rows, code, positions),
            digits,
            positions.len(),
        )
    }
    /// Like [`Self::symbols_digits`], but with tails. Each leaf ends with its salt.
    fn masked_digits(
        &self,
        rows: &Self::Int8,
        digits: usize,
        code: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        masks.mask_leaves(
            &self.symbols_digits(rows, digits, code, positions),
            code,
            positions,
        )
    }
    /// Returns the tree nodes at the given `(level, index)` pairs. Leaves are at level 0.
    fn nodes(&self, tree: &Self::Tree, wanted: &[(u32, usize)]) -> Vec<Digest>;
    /// Returns all nodes of a tree, level by level from the leaves. The last node is the root.
    fn all_nodes(&self, tree: &Self::Tree) -> Vec<Digest>;
    /// Returns the root of a tree.
    fn root(&self, tree: &Self::Tree) -> Digest;

    /// Combines rows linearly: `F[col] = sum_row coefficients[row] · rows[row][col]`.
    fn combine_base(&self, rows: &Self::Base, h: u32, coefficients: &[QM31]) -> Self::Ext;
    /// Like [`Self::combine_base`], for int8 rows.
    fn combine_int8(&self, rows: &Self::Int8, h: u32, coefficients: &[QM31]) -> Self::Ext;
    /// Like [`Self::combine_int8`], for values of `digits` digits; see [`Self::encode_int8`].
    fn combine_digits(
        &self,
        rows: &Self::Int8,
        digits: usize,
        h: u32,
        coefficients: &[QM31],
    ) -> Self::Ext {
        self.combine_int8(rows, h, &digit_coefficients(digits, coefficients))
    }
    /// Splits each row into `2^s` slots (equal consecutive parts) and evaluates every slot at
    /// `point`. The result `A` has `A[row·2^s + slot] = <rows[row][slot·2^(h-s)..],
    /// eq(point)>`, with `h - s = point.len()`.
    fn partials_base(&self, rows: &Self::Base, point: &[QM31]) -> Vec<QM31>;
    /// Like [`Self::partials_base`], for int8 rows.
    fn partials_int8(&self, rows: &Self::Int8, point: &[QM31]) -> Vec<QM31>;

    /// Splits each vector into one equal slot per weight, and returns the weighted sum of its slots.
    fn sum_slots(&self, terms: &[(&Self::Ext, Vec<QM31>)]) -> Vec<Vec<QM31>> {
        let sum = |(v, weights): &(&Self::Ext, Vec<QM31>)| {
            let v = self.to_host(v);
            let mut sum = vec![QM31::default(); v.len() / weights.len()];
            for (slot, &weight) in v.chunks_exact(sum.len()).zip(weights) {
                sum.iter_mut()
                    .zip(slot)
                    .for_each(|(sum, &x)| *sum += weight * x);
            }
            sum
        };
        terms.iter().map(sum).collect()
    }
    /// Binds the lowest variables of each vector to `point`, which evaluates every slot of
    /// `2^point.len()` elements there.
    fn evaluate_slots(&self, vectors: &[Self::Ext], point: &[QM31]) -> Vec<Vec<QM31>> {
        let eq = eq_vector(point);
        let evaluate = |v: &Self::Ext| {
            let v = self.to_host(v);
            let slots = v.chunks_exact(eq.len());
            slots.map(|slot| inner(slot, &eq)).collect()
        };
        vectors.iter().map(evaluate).collect()
    }

    /// Computes the outer product `out[i + len(low)·j] = low[i] · high[j]`.
    fn outer(&self, low: &[QM31], high: &[QM31]) -> Self::Ext;
    /// Computes `sum_i weight_i · vector_i`. There must be at least one term, and all vectors must
    /// have the same length.
    fn weighted_sum(&self, terms: &[(&Self::Ext, QM31)]) -> Self::Ext;
    /// Returns `[s(0), s(2)]` for the round polynomial `s(X) = sum_i f(X, i) · k(X, i)`, where `X`
    /// is the lowest variable.
    fn product_round(&self, f: &Self::Ext, k: &Self::Ext) -> [QM31; 2];
    /// Like [`Self::product_round`], but returns `[s(0), s(1), s(2)]`, so that the caller can check
    /// `s(0) + s(1)` against a claim.
    fn product_round_full(&self, f: &Self::Ext, k: &Self::Ext) -> [QM31; 3];
    /// Runs [`Self::product_round`] on every pair in one batch, so that a GPU is synchronised only
    /// once.
    fn product_rounds(&self, f: &[Self::Ext], k: &[Self::Ext]) -> Vec<[QM31; 2]> {
        f.iter()
            .zip(k)
            .map(|(f, k)| self.product_round(f, k))
            .collect()
    }
    /// Runs [`Self::product_round_full`] on every pair in one batch.
    fn product_rounds_full(&self, f: &[Self::Ext], k: &[Self::Ext]) -> Vec<[QM31; 3]> {
        f.iter()
            .zip(k)
            .map(|(f, k)| self.product_round_full(f, k))
            .collect()
    }
    /// Binds the lowest variable to `r`.
    fn bind(&self, v: &Self::Ext, r: QM31) -> Self::Ext;
    /// Runs [`Self::bind`] on every vector in one batch, so that a GPU needs only one launch.
    fn bind_all(&self, vectors: &[&Self::Ext], r: QM31) -> Vec<Self::Ext> {
        vectors.iter().map(|v| self.bind(v, r)).collect()
    }

    /// Encodes one message.
    fn encode_ext(&self, message: &Self::Ext, code: CodeShape) -> Self::ExtWord;
    /// Like [`Self::encode_ext`], but appends `tail` to the message.
    fn encode_tailed(&self, message: &Self::Ext, tail: &[QM31], code: CodeShape) -> Self::ExtWord;
    /// Applies folding round `round`, with the challenge `alpha`, to a codeword whose original
    /// length was `2^code.log_n()`. This halves its length.
    fn fold_word(
        &self,
        word: &Self::ExtWord,
        code: CodeShape,
        round: u32,
        alpha: QM31,
    ) -> Self::ExtWord;
    /// Builds a Merkle tree over blocks of `2^step` adjacent elements. A leaf holds the coordinates
    /// of a block's elements in order.
    fn blocks_tree<S: HashSuite>(&self, word: &Self::ExtWord, step: u32) -> Self::Tree;
    /// Returns the blocks with the given indices, concatenated.
    fn blocks_at(&self, word: &Self::ExtWord, step: u32, blocks: &[usize]) -> Vec<QM31>;
    /// Returns the blocks and nodes of several codewords in one batch, so that a GPU is synchronised
    /// only once.
    fn open_blocks(&self, queries: &[BlockQueries<'_, Self>], step: u32) -> Vec<TreeOpening<QM31>> {
        let open = |query: &BlockQueries<'_, Self>| TreeOpening {
            symbols: self.blocks_at(query.word, step, &query.blocks),
            nodes: self.nodes(query.tree, &query.nodes),
        };
        queries.iter().map(open).collect()
    }

    /// Returns the smallest nonce whose proof-of-work hash with `prefix` has `bits` zero bits.
    fn grind<S: HashSuite>(&self, prefix: &Digest, bits: u32) -> u64;
}
