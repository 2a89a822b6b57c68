//! Verifies step 5 of an opening (the queries) for a joint tree, whose leaf hashes one *part* for
//! each of its oracles. Mirrors `protocol/src/verifier/joint.rs`.
//!
//! A part is the oracle's symbols at the position, packed into one felt if there are at most eight,
//! and otherwise their leaf hash. In calldata, a leaf is the symbols of all its oracles as one
//! list, so only its last felt can be partly empty.

use core::hash::HashStateTrait;
use core::poseidon::HashState;
use obelysk_bounded::upcast;
use crate::field::QM31;
use crate::field::kernel::unpack_eight;
use crate::merkle;
use super::lanes::{Lanes, LanesTrait};
use super::packed::{pack_words, take, take_felts, take_many, take_values, take_words};
use super::shape::row_vars;
use super::state::Opening;
use super::trees::{LEAF, PER_FELT, scaled_eq};

/// Marks a joint tree in an opening's state, in place of a number of rows.
pub const JOINT: u32 = 0;
/// The domain separator in a joint leaf's tag. The number of parts is added in the low bits.
const JOINT_LEAF: felt252 = 17 * 0x100000000;
/// `2^31`: the factor between two symbols of a felt.
const SYMBOL: felt252 = 0x80000000;

/// Returns whether the next tree of an opening is a joint tree.
pub fn is_joint(o: @Opening) -> bool {
    let mut numbers = (*o.trees).slice(1, 1);
    *take_words(ref numbers, 3).at(0) == JOINT
}

/// Works like `trees::tree`, for a joint tree.
#[inline(never)]
pub fn joint_tree(ref o: Opening, run: u32, ref data: Span<felt252>) {
    let mut trees = o.trees;
    let root = take(ref trees);
    let mut numbers = take_words(ref trees, 3).span();
    let [_, n_parts, opened] = (*numbers.multi_pop_front::<3>().unwrap()).unbox();
    let description = trees;
    let rows = take_words(ref trees, n_parts).span();
    let coefficients = coefficients(rows, ref trees);
    let left = o.positions.len() - opened;
    assert(run < left, 'run of positions');
    let count = if run == 0 {
        o.n_trees -= 1;
        o.trees = trees;
        left
    } else {
        let mut next = array![root];
        pack_words(ref next, [JOINT, n_parts, opened + run].span());
        next.append_span(description);
        o.trees = next.span();
        run
    };
    let (mut after, mut combined) = (o.symbols, array![]);
    combined.append_span(take_values(ref after, opened));
    let mut digests = array![];
    for sum in take_values(ref after, count) {
        let (symbols, symbol) = read_leaf(take_felts(ref data, coefficients.len() / PER_FELT), coefficients);
        digests.append(leaf_digest(symbols, rows));
        combined.append(*sum + symbol);
    }
    combined.append_span(after);
    merkle::verify(root, o.log_n, o.positions.slice(opened, count), digests.span(), ref data);
    o.symbols = combined.span();
}

/// Returns `theta eq(beta, row)` for every row of every oracle, padded with zeros to a multiple of
/// `PER_FELT`.
fn coefficients(rows: Span<u32>, ref trees: Span<felt252>) -> Span<Lanes> {
    let mut length = 0;
    for count in rows {
        length += 1 + row_vars(*count);
    }
    let mut shares = take_many(ref trees, length);
    let mut lanes: Array<Lanes> = array![];
    for count in rows {
        let theta = *shares.pop_front().unwrap();
        for e in scaled_eq(theta, take_values(ref shares, row_vars(*count))).slice(0, *count) {
            lanes.append(LanesTrait::wide(*e));
        }
    }
    while lanes.len() % PER_FELT != 0 {
        lanes.append(LanesTrait::zero());
    }
    lanes.span()
}

/// Unpacks a leaf. Returns its symbols, with the padding of the last felt, and their sum under the
/// coefficients.
fn read_leaf(mut felts: Span<felt252>, mut coefficients: Span<Lanes>) -> (Span<felt252>, QM31) {
    let mut symbols: Array<felt252> = array![];
    let mut sum = LanesTrait::zero();
    while let Some(eight) = coefficients.multi_pop_front::<8>() {
        let [c0, c1, c2, c3, c4, c5, c6, c7] = (*eight).unbox();
        let (x0, x1, x2, x3, x4, x5, x6, x7) = unpack_eight(*felts.pop_front().unwrap());
        sum = c3.times(x3, c2.times(x2, c1.times(x1, c0.times(x0, sum))));
        sum = c7.times(x7, c6.times(x6, c5.times(x5, c4.times(x4, sum))));
        symbols.append(upcast(x0));
        symbols.append(upcast(x1));
        symbols.append(upcast(x2));
        symbols.append(upcast(x3));
        symbols.append(upcast(x4));
        symbols.append(upcast(x5));
        symbols.append(upcast(x6));
        symbols.append(upcast(x7));
    }
    (symbols.span(), sum.reduce())
}

/// Hashes the parts of a leaf. The symbols after the last oracle's must be zero.
fn leaf_digest(mut symbols: Span<felt252>, rows: Span<u32>) -> felt252 {
    let mut hash = HashState { s0: JOINT_LEAF + rows.len().into(), s1: 0, s2: 0, odd: true };
    for count in rows {
        let own = symbols.slice(0, *count);
        symbols = symbols.slice(*count, symbols.len() - *count);
        hash = hash.update(if *count <= PER_FELT {
            packed(own)
        } else {
            hashed(own)
        });
    }
    assert(packed(symbols) == 0, 'leaf padding');
    hash.finalize()
}

/// Packs at most eight symbols into a felt, lowest first.
fn packed(mut symbols: Span<felt252>) -> felt252 {
    let mut felt = 0;
    while let Some(x) = symbols.pop_back() {
        felt = felt * SYMBOL + *x;
    }
    felt
}

/// Returns the leaf hash of one oracle's symbols.
fn hashed(mut symbols: Span<felt252>) -> felt252 {
    let mut hash = HashState { s0: LEAF + symbols.len().into(), s1: 0, s2: 0, odd: true };
    while let Some(eight) = symbols.multi_pop_front::<8>() {
        let [x0, x1, x2, x3, x4, x5, x6, x7] = (*eight).unbox();
        let high = ((x7 * SYMBOL + x6) * SYMBOL + x5) * SYMBOL + x4;
        hash = hash.update((((high * SYMBOL + x3) * SYMBOL + x2) * SYMBOL + x1) * SYMBOL + x0);
    }
    if !symbols.is_empty() {
        hash = hash.update(packed(symbols));
    }
    hash.finalize()
}
