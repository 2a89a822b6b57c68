//! Runs the row step of a divided segment, with the transcript of `opening/rows.cairo`. Only the
//! weights of the matrices' tiles are many, so they are absorbed and evaluated in runs.

use core::cmp::min;
use crate::blocks::{BlocksTrait, after_zeros};
use crate::field::{QM31, unpack2, zero};
use crate::mle::{eq_eval, eq_vector, inner};
use crate::opening::packed::{take_values, unpack_many};
use crate::opening::rows::{reduce_oracles, rounds};
use crate::opening::shape::{absorb_numbers, absorb_oracles, check_claims, label};
use crate::opening::summary::{Oracle, WEIGHTS, summarise, write_summary};
use crate::program::Header;
use crate::segment::{OpeningClaims, draw_gammas, join_tables};
use crate::statement::Statement;
use crate::tiles::{tile_point, tile_weights, weight_slots};
use crate::transcript::{Transcript, TranscriptTrait};
use crate::verdict::{opening_params, oracle_claims, weight_root};
use crate::words::WordsTrait;
use super::{Context, Loaded, Progress, absorb_run, add, check_equal, hash, read_lists};

/// A run starts at a multiple of `2^BLOCK_LOG` tiles.
const BLOCK_LOG: u32 = 5;

/// Absorbs the weights of a run of tiles, and adds them to the extension of all tile weights at the
/// slot coordinates of zeta and the assumed row challenges.
#[inline(never)]
pub fn tiles(ref progress: Progress, s: Box<Statement>, context: Box<Context>, part: Box<Loaded>) {
    assert(part.rest.is_empty(), 'part: surplus');
    let (header, h) = (part.circuit.header, part.input.h);
    let mut directions = part.directions;
    let (first, end) = (directions.next2(), directions.next2());
    directions.end();
    let (t, gamma, _) = replay_start(progress.transcript, s, context.index, header);
    let weights = tile_weights(part.circuit, part.assumed.points, gamma, h, first, end);
    absorb_run(ref progress.sponge, t, 'tiles', weight_slots(header, h), first, weights);
    let mut point = unpack_many(context.zeta, h);
    point.append_span(part.assumed.rows);
    let mut point = point.span();
    let _within_tile = take_values(ref point, header.tile_k_log + header.tile_n_log);
    add(ref progress.evaluations, zero(), run_at(point, first, weights));
}

/// Returns the extension at `z` of a list that has `values` from index `first` on, and else zeros.
#[inline(never)]
fn run_at(mut z: Span<QM31>, first: u32, mut values: Span<QM31>) -> QM31 {
    let low = min(z.len(), BLOCK_LOG);
    let eq = eq_vector(take_values(ref z, low)).span();
    assert(first % eq.len() == 0, 'part: start of a run');
    let mut blocks = after_zeros(z, first / eq.len());
    while !values.is_empty() {
        let count = min(values.len(), eq.len());
        blocks.push(0, inner(take_values(ref values, count), eq));
    }
    blocks.value()
}

/// Runs the transcript from the end of the final sumcheck to the tile weights. Returns it, with the
/// batching weights of the matrices and of the functions. Every part of the row step repeats this.
#[inline(never)]
fn replay_start(state: felt252, s: Box<Statement>, index: u32, header: Box<Header>) -> (Transcript, Span<QM31>, Span<QM31>) {
    let mut t = Transcript { state };
    let (gamma, tables_gamma) = draw_gammas(ref t, header);
    let oracles = min(header.matrices, 1) + min(header.tables, 1) + 1;
    absorb_numbers(ref t, 'opening', @opening_params(s.model.security), oracles);
    let root = weight_root(s, index, header.matrices != 0);
    if header.matrices != 0 {
        t.absorb_digest('root', root);
        t.absorb_u64('rows', header.weight_rows.into());
    }
    (t, gamma, tables_gamma)
}

/// Completes the row step after the last run of tiles. Returns the hash of the segment's summary.
#[inline(never)]
pub fn finish(progress: Progress, s: Box<Statement>, context: Box<Context>, part: Box<Loaded>) -> felt252 {
    let (c, assumed, params) = (part.circuit, part.assumed, opening_params(s.model.security));
    assert(progress.sponge.s2 == 0, 'part: end of a run');
    let lists = read_lists(part, part.directions, 2);
    let (stack, tile_sum) = unpack2(progress.evaluations);
    let zeta = unpack_many(context.zeta, params.h).span();
    let (mut t, gamma, tables_gamma) = replay_start(progress.transcript, s, context.index, c.header);

    // The claims on the tables and the values are those of a whole segment.
    let tables = join_tables(c, assumed.points, params.h, *lists.at(0), tables_gamma);
    let claims = OpeningClaims { r: assumed.r, value: stack, value_rows: c.header.value_rows, weights: None, tables };
    let others = oracle_claims(s, context.index, 0, BoxTrait::new(claims)).span();
    check_claims(@params, others);

    let (mut data, mut oracles) = (part.rest, array![]);
    if c.header.matrices == 0 {
        absorb_oracles(ref t, others);
    } else {
        // The transcript continues after the tile weights.
        t = Transcript { state: progress.sponge.s0 };
        let (point, claim) = (tile_point(c, assumed.points).span(), inner(*lists.at(1), gamma));
        t.absorb_felts('tile point', point);
        t.absorb_felts('value', [claim].span());
        absorb_oracles(ref t, others);

        // The weights' row sumcheck must end at the challenges that the runs assumed.
        let mut beta = array![];
        let value = rounds(ref t, claim, assumed.rows.len(), Some(params.g_fold), label::ROW_POLY, label::ROW, ref data, ref beta);
        check_equal(beta.span(), assumed.rows);
        let kernel = tile_sum * eq_eval(point, zeta.slice(0, point.len()));
        oracles.append(Oracle { kind: WEIGHTS, rows: c.header.weight_rows, value, kernel, beta: assumed.rows });
    }
    summarise(ref oracles, reduce_oracles(ref t, @params, others, ref data).span(), s.model.tables, zeta);
    assert(data.is_empty(), 'part: surplus');
    hash(write_summary(t.digest(), oracles.span()).span())
}
