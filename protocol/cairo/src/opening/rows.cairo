//! Verifies step 1 of an opening, which reduces each oracle's claim to a claim about a linear
//! combination of its rows.
//!
//! A Point claim is an evaluation of the stacked rows. A Tiles claim is a weighted sum of
//! evaluations of tiles (blocks of a matrix or table), each of which fills one slot of a row.

use obelysk_bounded::{Counting, range};
use crate::field::kernel::{sum_mul, sum_reduce};
use crate::field::{QM31, no_sum, one, unpack2};
use crate::mle::eq_vector;
use crate::sumcheck::reduce2;
use crate::transcript::{Transcript, TranscriptTrait, power};
use super::packed::{take, take_u64, take_values};
use super::shape::{Claim, OpeningParams, OracleClaim, Reduced, TilesClaim, absorb_statement, check_claims, label, row_vars};

/// Runs step 1 for the oracles of one segment: every claim becomes `<F_o, K_o> = value`. `F_o` is
/// the combination of oracle `o`'s rows under the row challenges `beta`, and `K_o` is a public
/// vector of the same length, `2^h`. For each round of a Tiles claim, it consumes one felt with the
/// round polynomial and one with the nonce.
///
/// # Soundness
/// The reduced claims are proven only once `join` and all later steps accept them in a transcript
/// that is bound to `t`: either `t` itself, or a transcript that has absorbed its digest.
pub fn verify_rows(
    ref t: Transcript, params: @OpeningParams, oracles: Span<OracleClaim>, ref data: Span<felt252>,
) -> Array<Reduced> {
    check_claims(params, oracles);
    absorb_statement(ref t, params, oracles);
    reduce_oracles(ref t, params, oracles, ref data)
}

/// Runs step 1 for oracles whose claims have been checked and absorbed.
pub fn reduce_oracles(
    ref t: Transcript, params: @OpeningParams, oracles: Span<OracleClaim>, ref data: Span<felt252>,
) -> Array<Reduced> {
    let mut reduced = array![];
    for o in oracles {
        reduced.append(row_phase(ref t, params, o, ref data));
    }
    reduced
}

/// Runs step 1 for one oracle. A Point claim needs no rounds, while a Tiles claim has a sumcheck
/// over its row variables.
fn row_phase(ref t: Transcript, params: @OpeningParams, o: @OracleClaim, ref data: Span<felt252>) -> Reduced {
    let OracleClaim { root, rows, claim } = *o;
    match claim {
        Claim::Point(c) => {
            let mut beta = c.r;
            let point = take_values(ref beta, *params.h);
            Reduced { root, rows, beta, slots: array![one()].span(), point, value: c.value }
        },
        Claim::Tiles(c) => {
            let (beta, slots, value) = tiles_phase(ref t, params, rows, c, ref data);
            Reduced { root, rows, beta, slots, point: c.point, value }
        },
    }
}

/// Runs step 1 for a Tiles claim. Returns the row challenges, the weights of the slots and the
/// reduced claim.
fn tiles_phase(
    ref t: Transcript, params: @OpeningParams, rows: u32, c: TilesClaim, ref data: Span<felt252>,
) -> (Span<QM31>, Span<QM31>, QM31) {
    let mut beta = array![];
    let bits = Some(*params.g_fold);
    let value = rounds(ref t, c.value, row_vars(rows), bits, label::ROW_POLY, label::ROW, ref data, ref beta);
    let slots = slot_weights(c.weights, power(*params.h - c.point.len()), beta.span()).span();
    (beta.span(), slots, value)
}

/// Runs sumcheck rounds of degree 2, appends the challenges to `point` and returns the reduced
/// claim. Each round consumes one felt with the polynomial and, if `bits` requires grinding, one
/// with the nonce. `absorbed` and `drawn` are the transcript labels of the polynomials and the
/// challenges.
#[inline(never)]
pub fn rounds(
    ref t: Transcript,
    claim: QM31,
    count: u32,
    bits: Option<u32>,
    absorbed: felt252,
    drawn: felt252,
    ref data: Span<felt252>,
    ref point: Array<QM31>,
) -> QM31 {
    let mut claim = claim;
    let mut turns = range(0, count);
    while let Some(_) = turns.step() {
        let poly = take(ref data);
        let (at0, at2) = unpack2(poly);
        t.absorb_one(absorbed, 2, poly);
        if let Some(bits) = bits {
            t.accept_pow(bits, take_u64(ref data));
        }
        let r = t.draw(drawn);
        claim = reduce2(claim, at0, at2, r);
        point.append(r);
    }
    claim
}

/// Returns `w'(slot) = sum_row eq(beta, row) weights[row slots + slot]` for a Tiles claim.
fn slot_weights(weights: Span<QM31>, slots: u32, beta: Span<QM31>) -> Array<QM31> {
    let eq = eq_vector(beta).span();
    let rows = weights.len() / slots;
    let mut out = array![];
    let mut each_slot = range(0, slots);
    while let Some(slot) = each_slot.step() {
        let mut sum = no_sum();
        let mut at = slot;
        let mut each_row = range(0, rows);
        while let Some(row) = each_row.step() {
            sum = sum_mul(sum, *eq.at(row), *weights.at(at));
            at += slots;
        }
        out.append(sum_reduce(sum));
    }
    out
}
