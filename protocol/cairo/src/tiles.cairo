//! Computes the tile weights in the claims about the registered oracles, which hold the matrices
//! and the function tables. Mirrors part of `protocol/src/verifier/points.rs`.
//!
//! A tile is a fixed-size block of a matrix or table, and fills one slot of an oracle's row of
//! `2^h` entries. Tiles that overlap or extend beyond their oracle are rejected.
//!
//! `gamma` holds the weights that batch the claims about the matrices `W_m` or the function tables
//! `T_j`. A matrix's input coordinates come from `kappa`, the product sumcheck's end point. Its
//! output coordinates `rho_n` are those of the random point `rho` after the token coordinates.

use core::cmp::{max, min};
use crate::field::{QM31, m31, mul_base, mul_m31, zero};
use crate::mle::eq_vector;
use crate::points::{Points, range, rows_of};
use crate::program::{Circuit, Function, Header, next_function};
use crate::soundness::log2_ceil;
use crate::transcript::power;

/// Returns the number of slots in all rows of the weight oracle.
#[inline(never)]
pub fn weight_slots(header: Box<Header>, h: u32) -> u32 {
    header.weight_rows * power(h - header.tile_k_log - header.tile_n_log)
}

/// Returns the weights of the tiles `first..end` in the combined claim
/// `sum_m gamma_m W_m(kappa, rho_n)`. The slot index varies fastest, and weights beyond the last
/// tile are zero.
///
/// A matrix's tiles are ordered by output tile, then by input tile. Within a tile, the input (k) is
/// the low axis.
#[inline(never)]
pub fn tile_weights(c: Box<Circuit>, p: Box<Points>, mut gamma: Span<QM31>, h: u32, first: u32, end: u32) -> Span<QM31> {
    let header = c.header;
    let mut out: Array<QM31> = array![];
    let mut matrices = c.matrices;
    // `tk` and `tn` count a matrix's tiles along the inputs and the outputs, and `ek` and `en` are
    // their eq weights. Consecutive blocks of one matrix share them.
    let (mut ek, mut en): (Span<QM31>, Span<QM31>) = (array![].span(), array![].span());
    // The numbers of tiles in the matrices so far, and before `out`.
    let (mut tiles, mut skipped) = (0, 0);
    while let Option::Some(m) = matrices.multi_pop_front::<2>() {
        let [tk, tn] = (*m).unbox();
        let g = *gamma.pop_front().expect('weights of matrices');
        // Only the output tiles `from..to` overlap the range.
        let from = min((max(first, tiles) - tiles) / tk, tn);
        let to = min((max(end, tiles) - tiles + tk - 1) / tk, tn);
        tiles += tk * tn;
        skipped += tk * from;
        if from != to {
            if tk != ek.len() {
                ek = axis_weights(p.kappa, header.tile_k_log, tk);
            }
            if tn != en.len() {
                en = axis_weights(p.rho, header.token_log + header.tile_n_log, tn);
            }
            append_products(ref out, g, en.slice(from, to - from), ek);
        }
    }
    assert(rows_of(tiles, h - header.tile_k_log - header.tile_n_log) == header.weight_rows, 'rows of weights');
    if first >= tiles {
        skipped = first;
    }
    if end > tiles {
        fill(ref out, end - skipped);
    }
    out.span().slice(first - skipped, end - first)
}

/// Returns the eq weights of `count` tiles along an axis whose coordinates start at `z[from]`.
#[inline(never)]
fn axis_weights(z: Span<QM31>, from: u32, count: u32) -> Span<QM31> {
    eq_vector(range(z, from, log2_ceil(count))).span().slice(0, count)
}

/// Appends `g en[n] ek[k]` for all n and k, with k varying fastest.
#[inline(never)]
fn append_products(ref out: Array<QM31>, g: QM31, mut en: Span<QM31>, ek: Span<QM31>) {
    while let Option::Some(wn) = en.pop_front() {
        let row = g * *wn;
        let mut ek = ek;
        while let Option::Some(wk) = ek.pop_front() {
            out.append(row * *wk);
        }
    }
}

/// Pads `out` with zeros to length `n`. Panics if it is already longer.
#[inline(never)]
fn fill(ref out: Array<QM31>, n: u32) {
    assert(out.len() <= n, 'tiles overlap');
    let mut left = n - out.len();
    while left != 0 {
        out.append(zero());
        left -= 1;
    }
}

/// Returns the column point that all tiles share: the first `tile_k_log` coordinates of `kappa`,
/// then the first `tile_n_log` of `rho_n`.
pub fn tile_point(c: Box<Circuit>, p: Box<Points>) -> Array<QM31> {
    let mut out: Array<QM31> = array![];
    out.append_span(range(p.kappa, 0, c.header.tile_k_log));
    out.append_span(range(p.rho, c.header.token_log, c.header.tile_n_log));
    out
}

/// Returns the weights of all tiles of the tables oracle in the combined claim
/// `sum_j gamma_j T_j(rho)`. The slot index varies fastest, and weights beyond the last tile are
/// zero.
///
/// A function's tiles are ordered by limb, low first, then by index. Limb l has the weight `256^l`.
#[inline(never)]
pub fn table_weights(c: Box<Circuit>, p: Box<Points>, gamma: Span<QM31>, h: u32) -> Array<QM31> {
    let header = c.header;
    let slots_log = h - header.table_tile_log;
    let mut out: Array<QM31> = array![];
    let mut next = nearest(c.functions, 0);
    while let Option::Some(f) = next {
        fill(ref out, f.first);
        // A function that is smaller than a tile is repeated to fill the tile.
        let n = f.tiles_log;
        let size = n + header.table_tile_log;
        assert(f.n == size || n == 0 && f.n < size, 'tiles of a function');
        let mut weights: Array<QM31> = array![];
        let mut eq = eq_vector(range(p.rho, header.table_tile_log, n)).span();
        let g = weight_of(f, c.functions, gamma);
        while let Option::Some(e) = eq.pop_front() {
            weights.append(g * *e);
        }
        append_limbs(ref out, weights.span(), f.limbs);
        next = nearest(c.functions, f.first + 1);
    }
    assert(out.len() <= header.table_tiles, 'tiles beyond the tables');
    fill(ref out, rows_of(header.table_tiles, slots_log) * power(slots_log));
    out
}

/// Returns the function whose first tile is the lowest at or after `start`.
fn nearest(mut functions: Span<u32>, start: u32) -> Option<Function> {
    let mut found: Option<Function> = Option::None;
    while let Option::Some(f) = next_function(ref functions) {
        let nearer = match found {
            Option::Some(g) => f.first < g.first,
            Option::None => true,
        };
        if f.first >= start && nearer {
            found = Option::Some(f);
        }
    }
    found
}

/// Returns the sum of the weights of all claims about function `f`.
fn weight_of(f: Function, mut functions: Span<u32>, mut gamma: Span<QM31>) -> QM31 {
    let mut sum = zero();
    while let Option::Some(other) = next_function(ref functions) {
        let g = *gamma.pop_front().expect('weights of functions');
        if other.first == f.first {
            let same = other.limbs == f.limbs && other.n == f.n && other.tiles_log == f.tiles_log;
            assert(same, 'two functions in one place');
            sum = sum + g;
        }
    }
    sum
}

/// Appends the weights once for each limb, scaled by `256^limb`.
fn append_limbs(ref out: Array<QM31>, weights: Span<QM31>, limbs: u32) {
    let (base, mut scale, mut left) = (m31(256), m31(1), limbs);
    while left != 0 {
        let mut weights = weights;
        while let Option::Some(w) = weights.pop_front() {
            out.append(mul_base(*w, scale));
        }
        scale = mul_m31(scale, base);
        left -= 1;
    }
}
