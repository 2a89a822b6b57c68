//! Runs a divided segment's transcript from the boundaries to the end of the final sumcheck. It
//! absorbs numbered *lists* of claims, each after a few rounds, and may pause within any list.

use crate::aggregate::start_grinding;
use crate::blocks::{BlocksTrait, after_zeros};
use crate::field::{QM31, one, pack2, unpack2, zero};
use crate::final_sumcheck::Reduced;
use crate::opening::packed::take_u64;
use crate::plan::{Lookups, target};
use crate::product::batched;
use crate::segment::{check_output, lookups};
use crate::soundness::check_lookups;
use crate::statement::Statement;
use crate::stream::{Stream, StreamTrait};
use crate::sumcheck::{affine4, rounds3};
use crate::transcript::{Transcript, TranscriptTrait};
use crate::words::WordsTrait;
use super::{Loaded, Progress, absorb_run, add, check_equal, pow};

const FUNCTIONS: u32 = 0;
const ACCUMULATORS: u32 = 1;
const INPUTS: u32 = 2;
/// List `COLUMNS + j` has the columns of `2^j` rows. The matrices precede the first.
const COLUMNS: u32 = 4;

/// Absorbs the runs of claims that a part's directions name. They are consecutive in its pages.
#[inline(never)]
pub fn absorb(ref progress: Progress, s: Box<Statement>, part: Box<Loaded>) {
    let (mut directions, mut nonces) = (part.directions, part.rest);
    let mut stream = StreamTrait::new(part.pages);
    let _earlier_claims = stream.qm31s(directions.next());
    let mut runs = directions.list();
    while let Some(run) = runs.multi_pop_front::<6>() {
        let [list, length, first, count, block, block_high] = (*run).unbox();
        let mut t = Transcript { state: progress.transcript };

        // The rounds before the list.
        if first == 0 {
            if list == FUNCTIONS {
                logup(ref t, s, part, ref stream);
            } else if list == INPUTS {
                product_rounds(ref t, ref progress.sums, part, ref stream);
            } else if list >= COLUMNS {
                final_round(ref t, ref progress.claim, part, list - COLUMNS, ref stream, ref nonces);
            }
        }

        // The run's share of the sums.
        let values = stream.qm31s(count);
        if list == ACCUMULATORS {
            assert(part.circuit.header.pooled <= length, 'output');
            add_accumulators(ref progress.sums, part, first, values);
        } else if list >= COLUMNS && count != 0 {
            add_columns(ref progress.evaluations, part.assumed.r, list - COLUMNS, block + 0x10000 * block_high, values);
        }

        if absorb_run(ref progress.sponge, t, label(list), length, first, values) {
            progress.transcript = progress.sponge.s0;
            if list == COLUMNS + part.circuit.header.point_len {
                subtract_target(ref progress.sums, progress.claim, part);
            }
        }
    }
    for padding in stream.qm31s(directions.next()) {
        assert(*padding == zero(), 'padding');
    }
    directions.end();
    assert(nonces.is_empty(), 'part: surplus');
}

#[inline(never)]
fn label(list: u32) -> felt252 {
    match list {
        0 => 'tables',
        1 => 'product.accumulators',
        2 => 'product.claims',
        3 => 'product.weights',
        _ => 'final.columns',
    }
}

#[inline(never)]
fn logup(ref t: Transcript, s: Box<Statement>, part: Box<Loaded>, ref stream: Stream) {
    let header = part.circuit.header;
    check_lookups(header.tree_log, start_grinding(s));
    let (found, rho) = lookups(ref t, header, part.input, ref stream);
    check_equal(scalars(found.unbox()), scalars(part.assumed.lookups));
    check_equal(rho, part.assumed.points.rho);
}

#[inline(never)]
fn scalars(l: Lookups) -> Span<QM31> {
    [l.alpha, l.beta, l.numerator, l.denominator].span()
}

/// Adds the accumulators from index `first` on to the product sumcheck's initial claim.
#[inline(never)]
fn add_accumulators(ref sums: felt252, part: Box<Loaded>, first: u32, values: Span<QM31>) {
    let (header, lambda) = (part.circuit.header, part.assumed.product_lambda);
    if first < header.pooled && header.pooled <= first + values.len() {
        check_output(header, part.assumed.points.rho, part.input.output, *values.at(header.pooled - 1 - first));
    }
    add(ref sums, batched(values, lambda) * pow(lambda, first), zero());
}

/// Reduces the product sumcheck's initial claim, which is all that `sums` holds so far.
#[inline(never)]
fn product_rounds(ref t: Transcript, ref sums: felt252, part: Box<Loaded>, ref stream: Stream) {
    check_draw(ref t, 'product.lambda', part.assumed.product_lambda);
    let (claim, _) = unpack2(sums);
    let (kappa, end) = rounds3(ref t, 'product.round', ref stream, part.circuit.header.product_vars, claim);
    check_equal(kappa, part.assumed.points.kappa);
    sums = pack2(-end, zero());
}

/// Draws the challenge before round `j` of the final sumcheck, and absorbs the round's polynomial.
/// The claim is reduced at the assumed `r[j]`, which the next round checks.
#[inline(never)]
fn final_round(ref t: Transcript, ref claim: felt252, part: Box<Loaded>, j: u32, ref stream: Stream, ref nonces: Span<felt252>) {
    let r = part.assumed.r;
    if j == 0 {
        check_draw(ref t, 'final.lambda', part.assumed.final_lambda);
        claim = pack2(one(), zero());
    } else {
        if j > part.input.h {
            t.accept_pow(part.input.g_fold, take_u64(ref nonces));
        }
        check_draw(ref t, 'final.r', *r.at(j - 1));
    }
    if j < part.circuit.header.max_log {
        let poly = stream.qm31s(4);
        t.absorb_felts('final.round', poly);
        let (slope, intercept) = unpack2(claim);
        let (slope, intercept) = affine4(poly, *r.at(j), slope, intercept);
        claim = pack2(slope, intercept);
    }
}

/// Adds columns of `2^log` rows to the stack's value at r. The first starts at cell `block 2^log`.
#[inline(never)]
fn add_columns(ref evaluations: felt252, r: Span<QM31>, log: u32, block: u32, values: Span<QM31>) {
    let mut stack = after_zeros(r.slice(log, r.len() - log), block);
    for value in values {
        stack.push(0, *value);
    }
    add(ref evaluations, stack.value(), zero());
}

/// Subtracts the value that the items must sum to, once all final rounds have run.
#[inline(never)]
fn subtract_target(ref sums: felt252, claim: felt252, part: Box<Loaded>) {
    let assumed = part.assumed;
    let (slope, intercept) = unpack2(claim);
    assert(slope == assumed.slope, 'part: challenges');
    let rounds = BoxTrait::new(Reduced { r: assumed.r, slope, intercept });
    add(ref sums, zero(), -target(BoxTrait::new(assumed.lookups), assumed.final_lambda, rounds));
}

#[inline(never)]
fn check_draw(ref t: Transcript, label: felt252, assumed: QM31) {
    assert(t.draw(label) == assumed, 'part: challenges');
}
