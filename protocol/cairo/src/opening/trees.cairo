//! Verifies step 5 of an opening (the queries), one Merkle tree at a time: first the oracles, then
//! the fold layers, then the clear message, all at the same positions.
//!
//! It rejects symbols that do not match their Merkle root, a fold layer that is not the fold of the
//! previous codeword, and steps in any other order.
//!
//! `theta` is an oracle's weight in the combination of all oracles, and `beta` holds the challenges
//! that combine its rows. A fold layer is a committed codeword (`word` in the code), whose leaves
//! are blocks of eight symbols.

use core::hash::HashStateTrait;
use core::poseidon::HashState;
use obelysk_bounded::{Counting, range};
use crate::field::QM31;
use crate::field::kernel::{split, unpack_eight};
use crate::merkle;
use super::code::{encode_at, fold_blocks, roots};
use super::lanes::{Lanes, LanesTrait};
use super::packed::{pack_words, take, take_felts, take_many, take_values, take_words, unpack_many};
use super::shape::{BLOCK, STEP, row_vars};
use super::state::Opening;

/// The domain separator in a leaf's tag. The leaf's number of symbols is added in the low bits.
pub const LEAF: felt252 = 0x1000000000;
/// Number of symbols in one felt.
pub const PER_FELT: u32 = 8;
/// Number of symbols in a fold layer's leaf: four coordinates for each value in a block.
const SYMBOLS: u32 = 4 * BLOCK;
/// Number of felts in a fold layer's leaf.
const FELTS: u32 = BLOCK / 2;

/// Opens the next oracle tree at its next `run` positions, or at all remaining positions if `run`
/// is 0. For every oracle that shares the tree, it adds `theta sum_row coefficient symbol` to the
/// combined symbol at each position. Consumes the leaves' symbols, with each leaf starting in a new
/// felt, and then the Merkle nodes for these leaves.
///
/// # Soundness
/// A run always starts where the previous run ended, whatever the caller passes, and a tree is
/// complete only once its last position has been opened.
#[inline(never)]
pub fn tree(ref o: Opening, run: u32, ref data: Span<felt252>) {
    assert(o.n_trees != 0, 'no tree left');
    let mut trees = o.trees;
    let root = take(ref trees);
    let mut numbers = take_words(ref trees, 3).span();
    let [rows, n_shares, opened] = (*numbers.multi_pop_front::<3>().unwrap()).unbox();
    let shares = trees;
    let coefficients = coefficients(rows, n_shares, ref trees);
    let left = o.positions.len() - opened;
    assert(run < left, 'run of positions');
    let count = if run == 0 {
        o.n_trees -= 1;
        o.trees = trees;
        left
    } else {
        let mut next = array![root];
        pack_words(ref next, [rows, n_shares, opened + run].span());
        next.append_span(shares);
        o.trees = next.span();
        run
    };
    let (mut after, mut combined) = (o.symbols, array![]);
    combined.append_span(take_values(ref after, opened));
    let last = felt_bound(rows);
    let mut digests = array![];
    for sum in take_values(ref after, count) {
        let (digest, symbol) = leaf(ref data, rows, coefficients, last);
        digests.append(digest);
        combined.append(*sum + symbol);
    }
    combined.append_span(after);
    merkle::verify(root, o.log_n, o.positions.slice(opened, count), digests.span(), ref data);
    o.symbols = combined.span();
}

/// Returns `sum theta eq(beta, row)` over a tree's oracles for every row, padded with zeros to a
/// multiple of `PER_FELT`. `n_shares` is the number of oracles that share the tree.
fn coefficients(rows: u32, n_shares: u32, ref trees: Span<felt252>) -> Span<Lanes> {
    let vars = row_vars(rows);
    let mut shares = take_many(ref trees, n_shares * (vars + 1));
    let mut lanes: Array<Lanes> = array![];
    while let Some(theta) = shares.pop_front() {
        let mut eq = scaled_eq(*theta, take_values(ref shares, vars)).slice(0, rows);
        let mut before = lanes.span();
        lanes = array![];
        while let Some(e) = eq.pop_front() {
            let sum = match before.pop_front() {
                Some(sum) => *sum,
                None => LanesTrait::zero(),
            };
            lanes.append(LanesTrait::wide(*e).plus(sum));
        }
    }
    while lanes.len() % PER_FELT != 0 {
        lanes.append(LanesTrait::zero());
    }
    lanes.span()
}

/// Returns `theta eq(beta, row)` for all rows.
pub fn scaled_eq(theta: QM31, mut beta: Span<QM31>) -> Span<QM31> {
    let mut out = array![theta].span();
    while let Some(b) = beta.pop_back() {
        let mut next = array![];
        while let Some(a) = out.pop_front() {
            let (low, high) = split(*a, *b);
            next.append(low);
            next.append(high);
        }
        out = next.span();
    }
    out
}

/// Returns the exclusive upper bound on a leaf's last felt, which holds the remaining symbols and
/// must have no bits set above them.
fn felt_bound(rows: u32) -> u256 {
    let held = rows % PER_FELT;
    let symbols = if held == 0 {
        PER_FELT
    } else {
        held
    };
    let mut bound = 1;
    let mut turns = range(0, symbols);
    while let Some(_) = turns.step() {
        bound *= 0x80000000;
    }
    bound
}

/// Reads one leaf. Returns its digest and the sum of its symbols times their coefficients.
fn leaf(ref data: Span<felt252>, rows: u32, mut coefficients: Span<Lanes>, last: u256) -> (felt252, QM31) {
    let mut hash = HashState { s0: LEAF + rows.into(), s1: 0, s2: 0, odd: true };
    let mut sum = LanesTrait::zero();
    let mut felt = 0;
    while let Some(eight) = coefficients.multi_pop_front::<8>() {
        felt = *data.pop_front().expect('calldata too short');
        hash = hash.update(felt);
        let [c0, c1, c2, c3, c4, c5, c6, c7] = (*eight).unbox();
        let (x0, x1, x2, x3, x4, x5, x6, x7) = unpack_eight(felt);
        sum = c3.times(x3, c2.times(x2, c1.times(x1, c0.times(x0, sum))));
        sum = c7.times(x7, c6.times(x6, c5.times(x5, c4.times(x4, sum))));
    }
    assert(felt.into() < last, 'leaf padding');
    (hash.finalize(), sum.reduce())
}

/// Opens the next fold layer at the blocks that contain the positions, compares it with the
/// expected symbols, and folds it `STEP` times. Consumes the blocks' symbols, four felts per block,
/// and then the Merkle nodes.
#[inline(never)]
pub fn layer(ref o: Opening, ref data: Span<felt252>) {
    assert(o.n_trees == 0, 'trees left');
    let root = *o.roots.pop_front().expect('no word left');
    let (positions, symbols) = folded(root, o.log_n, o.layer, o.positions, o.symbols, ref o.alphas, ref data);
    o.positions = positions;
    o.symbols = symbols;
    o.layer += 1;
}

/// Opens and folds the fold layer with index `layer`. Returns the positions and symbols in the
/// folded codeword.
fn folded(
    root: felt252,
    log_n: u32,
    layer: u32,
    positions: Span<u32>,
    symbols: Span<QM31>,
    ref alphas: Span<QM31>,
    ref data: Span<felt252>,
) -> (Span<u32>, Span<QM31>) {
    let round = STEP * layer;
    let (blocks, values) = word(root, log_n - round - STEP, positions, symbols, ref data);
    (blocks, fold_blocks(log_n, round, blocks, values, take_values(ref alphas, STEP)).span())
}

/// Opens a fold layer at the blocks that contain the positions, and compares it with the expected
/// symbols. Returns the blocks' indices and symbols.
fn word(
    root: felt252, depth: u32, positions: Span<u32>, mut symbols: Span<QM31>, ref data: Span<felt252>,
) -> (Span<u32>, Span<QM31>) {
    let (blocks, places) = blocks(positions);
    let count = blocks.len();
    let packed = take_felts(ref data, FELTS * count);
    let values = unpack_many(packed, BLOCK * count).span();
    for place in places {
        assert(values.at(*place) == symbols.pop_front().unwrap(), 'word is not the fold');
    }
    let (mut digests, mut leaves) = (array![], packed);
    while !leaves.is_empty() {
        digests.append(merkle::leaf(SYMBOLS, take_felts(ref leaves, FELTS)));
    }
    merkle::verify(root, depth, blocks, digests.span(), ref data);
    (blocks, values)
}

/// Returns the blocks that contain the positions, and each position's index within the concatenated
/// symbols of these blocks.
fn blocks(positions: Span<u32>) -> (Span<u32>, Span<u32>) {
    let (mut blocks, mut places) = (array![], array![]);
    // `next` is the block after the last one found. `start` is the index at which the next block's
    // symbols will begin.
    let (mut next, mut start) = (0, 0);
    for position in positions {
        let (block, offset) = DivRem::div_rem(*position, 8);
        if block >= next {
            blocks.append(block);
            next = block + 1;
            start += BLOCK;
        }
        places.append(start - BLOCK + offset);
    }
    (blocks.span(), places.span())
}

/// Compares the final symbols with the encoding of the clear message. If this returns, the opening
/// is valid.
pub fn finish(o: @Opening) {
    assert(*o.n_trees == 0, 'trees left');
    assert((*o.roots).is_empty(), 'words left');
    let mut chunks = array![];
    let mut message = *o.message;
    while let Some(four) = message.multi_pop_front::<4>() {
        let [a, b, c, d] = (*four).unbox();
        chunks.append([LanesTrait::wide(a), LanesTrait::wide(b), LanesTrait::wide(c), LanesTrait::wide(d)]);
    }
    assert(message.is_empty(), 'message length');
    let (chunks, roots, round) = (chunks.span(), roots(), STEP * *o.layer);
    let (mut positions, mut symbols) = (*o.positions, *o.symbols);
    while let Some(position) = positions.pop_front() {
        let encoded = encode_at(roots, *o.log_n, round, *position, chunks);
        assert(encoded == *symbols.pop_front().unwrap(), 'message is not the fold');
    }
}
