//! Verifies one segment's proof (lookups, products and final sumcheck) in its fork, the segment's
//! own Fiat-Shamir transcript. Returns the claims that remain for the opening. Mirrors
//! `protocol/src/verifier/segment.rs`.
//!
//! The order of the steps is part of the protocol: boundary values, alpha, beta, LogUp, tables,
//! accumulators, products, lambda, final sumcheck, gamma. Claims whose length does not match the
//! circuit are rejected. Any calldata after the claims is left for the caller.
//!
//! `alpha` and `beta` are the lookup challenges, `lambda` batches a sumcheck's claims, and `gamma`
//! batches the claims about matrices or tables. LogUp ends at the point `rho`, the product sumcheck
//! at `kappa` and the final sumcheck at `r`. The program is the segment's encoded circuit, and `P`
//! is an oracle's rows before encoding.

use crate::field::{QM31, mul_add, zero};
use crate::final_sumcheck::{check_shape, rounds, stack_value};
use crate::logup;
use crate::mle::{eq_vector, inner};
use crate::plan::{Column, Env, Lookups, Values, eq_prefixes, signed_ext, target, total};
use crate::points::{Points, Rows, range, row_point, rows_of};
use crate::product;
use crate::product::corners;
use crate::program::{Circuit, Header, column_logs, open};
use crate::soundness::log2_ceil;
use crate::stream::{Stream, StreamTrait};
use crate::sumcheck::rounds3;
use crate::tiles::{table_weights, tile_point, tile_weights, weight_slots};
use crate::transcript::{Transcript, TranscriptTrait};

/// A boundary between two segments: its random point, and the values that both segments must open
/// to, one per limb.
#[derive(Copy, Drop)]
pub struct Boundary {
    pub point: Span<QM31>,
    pub values: Span<QM31>,
}

/// The public data of a segment at the start of its fork.
#[derive(Copy, Drop)]
pub struct SegmentInput {
    /// log2 of the row length.
    pub h: u32,
    /// Grinding bits before each coordinate that becomes a row coefficient.
    pub g_fold: u32,
    /// The token id of each real (non-padding) row of the token axis.
    pub ids: Span<u32>,
    /// The target token of each checked row. Empty for encoders.
    pub targets: Span<u32>,
    /// The boundary with the previous segment. Empty for the first segment.
    pub boundary_in: Boundary,
    /// The boundary with the next segment. Empty for the last segment.
    pub boundary_out: Boundary,
    /// Claimed pooled output, two's complement (used by an encoder's last segment).
    pub output: Span<u64>,
}

/// The claims that remain for the openings.
#[derive(Copy, Drop)]
pub struct OpeningClaims {
    /// The point r. `value` is the claimed P(r) on this proof's value oracle, which has
    /// `value_rows` rows.
    pub r: Span<QM31>,
    pub value: QM31,
    pub value_rows: u32,
    /// The claim about the registered weight oracle, or `None` if the segment has no matrices.
    pub weights: Option<TileClaim>,
    /// The claim about the registered tables oracle, or `None` if the segment has no functions.
    pub tables: Option<TileClaim>,
}

/// A claim about the tiles (blocks of a matrix or table) that fill the slots of an oracle's rows:
/// `sum_{row, slot} weights P(row, slot, .) eq(point) = value`.
#[derive(Copy, Drop)]
pub struct TileClaim {
    pub rows: u32,
    /// The tile weights, with the slot index varying fastest.
    pub weights: Span<QM31>,
    /// Column point inside a tile.
    pub point: Span<QM31>,
    pub value: QM31,
}

/// The values read and the challenges drawn up to the end of the product sumcheck.
#[derive(Copy, Drop)]
struct Claimed {
    lookups: Box<Lookups>,
    points: Box<Points>,
    values: Box<Values>,
    /// Values of the matrices at (kappa, rho).
    weights: Span<QM31>,
    /// The products' batching challenge. `end` is the reduced claim after their rounds.
    lambda: QM31,
    end: QM31,
}

/// Verifies everything up to the openings, consuming the claims and nonces from the front of
/// `data`. The caller must check the program's hash first.
///
/// # Soundness
/// The caller must open the returned claims on the roots absorbed before the seed.
#[inline(never)]
pub fn verify_claims(
    ref t: Transcript, program: Span<felt252>, input: Box<SegmentInput>, ref data: Span<felt252>,
) -> Box<OpeningClaims> {
    let (mut w, c) = open(program);
    let (header, h) = (c.header, input.h);
    check_shape(c, h);
    let mut stream = StreamTrait::new(take(ref data, felts_of_elements(header)));
    let nonces = take(ref data, felts_of_nonces(header, h));
    let claimed = claims(ref t, header, input, ref stream);
    let polys = stream.qm31s(4 * header.max_log);
    let columns = stream.qm31s(header.columns);
    stream.close();
    let rows = Rows { ids: input.ids, targets: input.targets };
    let products = product::sum(ref w, c, rows, claimed.points, claimed.lambda, claimed.values.claims, claimed.weights);
    assert(products == claimed.end, 'products');

    // The final sumcheck: the rounds, then all leaves, constraints and relations at their end point.
    let lambda = t.draw('final.lambda');
    let reduced = rounds(ref t, c, h, input.g_fold, polys, columns, nonces);
    let env = environment(c, input, claimed.points, claimed.values, columns, reduced.r, reduced.slope);
    let sum = total(w, env, claimed.lookups, claimed.values, lambda, 0, lambda);
    assert(sum == target(claimed.lookups, lambda, reduced), 'final claim');

    let value = stack_value(c.groups, reduced.r, columns);
    let (gamma, tables_gamma) = draw_gammas(ref t, header);
    let weights = join_tiles(c, claimed.points, h, claimed.weights, gamma);
    let tables = join_tables(c, claimed.points, h, claimed.lookups.tables, tables_gamma);
    BoxTrait::new(OpeningClaims { r: reduced.r, value, value_rows: header.value_rows, weights, tables })
}

/// Absorbs the boundaries and verifies LogUp. Returns its result, without claims on tables, and rho.
#[inline(never)]
pub fn lookups(ref t: Transcript, header: Box<Header>, input: Box<SegmentInput>, ref stream: Stream) -> (Box<Lookups>, Span<QM31>) {
    check_boundary(input.boundary_in, header.in_vars, header.in_limbs);
    check_boundary(input.boundary_out, header.out_vars, header.out_limbs);
    t.absorb_felts('boundary.in', input.boundary_in.values);
    t.absorb_felts('boundary.out', input.boundary_out.values);
    let alpha = t.draw('alpha');
    let beta = t.draw('beta');
    let leaf = logup::verify(ref t, ref stream, header.tree_log);
    let rho = extend_rho(ref t, header, leaf.point);
    let tables = array![].span();
    (BoxTrait::new(Lookups { alpha, beta, numerator: leaf.numerator, denominator: leaf.denominator, tables }), rho)
}

/// Runs the steps up to and including the product rounds (boundaries, LogUp, tables and
/// accumulators), and absorbs the claims on the products' factors.
///
/// # Soundness
/// The caller must compare the products at kappa with the returned `end`.
#[inline(never)]
fn claims(ref t: Transcript, header: Box<Header>, input: Box<SegmentInput>, ref stream: Stream) -> Box<Claimed> {
    let (found, rho) = lookups(ref t, header, input, ref stream);
    let mut part = stream.qm31s(header.tables + header.products);
    let tables = take_elements(ref part, header.tables);
    t.absorb_felts('tables', tables);
    if header.pooled != 0 {
        check_output(header, rho, input.output, *part.at(header.pooled - 1));
    }
    let (lambda, claim) = product::claim(ref t, part);
    let (kappa, end) = rounds3(ref t, 'product.round', ref stream, header.product_vars, claim);
    let accumulators = part;
    let claims = stream.qm31s(header.claims);
    let weights = stream.qm31s(header.matrices);
    t.absorb_felts('product.claims', claims);
    t.absorb_felts('product.weights', weights);
    let lookups = Lookups { tables, ..found.unbox() };
    let points = Points { rho, kappa, boundary_in: input.boundary_in.point, boundary_out: input.boundary_out.point };
    let values = Values {
        accumulators, claims, boundary_in: input.boundary_in.values, boundary_out: input.boundary_out.values,
    };
    BoxTrait::new(
        Claimed {
            lookups: BoxTrait::new(lookups),
            points: BoxTrait::new(points),
            values: BoxTrait::new(values),
            weights,
            lambda,
            end,
        },
    )
}

/// Returns the environment in which items are evaluated, given the columns' values `at_r`.
#[inline(never)]
pub fn environment(
    c: Box<Circuit>,
    input: Box<SegmentInput>,
    points: Box<Points>,
    values: Box<Values>,
    at_r: Span<QM31>,
    r: Span<QM31>,
    slope: QM31,
) -> Box<Env> {
    let header = c.header;
    let corners = corners(range(r, 0, header.max_log));
    let eq = eq_prefixes(points.rho, r, corners, header.max_log);
    let columns = columns(column_logs(c.groups, header.columns), at_r, eq);
    BoxTrait::new(
        Env {
            circuit: c,
            points,
            rows: Rows { ids: input.ids, targets: input.targets },
            columns,
            accumulators: values.accumulators,
            rho: row_point(c, points.rho),
            r: row_point(c, r),
            slope,
            eq,
            corners,
        },
    )
}

/// Checks that a boundary has exactly the numbers of coordinates and limbs that the circuit
/// specifies.
#[inline(never)]
fn check_boundary(b: Boundary, vars: u32, limbs: u32) {
    assert(b.point.len() == vars, 'coordinates of a boundary');
    assert(b.values.len() == limbs, 'limbs of a boundary');
}

/// Returns the number of felts in the packed claims. The counts are 16-bit words, so the felt
/// arithmetic cannot wrap.
fn felts_of_elements(header: Box<Header>) -> u32 {
    let layers: felt252 = header.tree_log.into();
    // Layer d has d rounds of three values, plus four more values. The first d layers therefore
    // have 3 d (d - 1) / 2 + 4 d values.
    let logup = (3 * layers * layers + 5 * layers).try_into().unwrap() / 2_u32;
    let sums: felt252 = 3 * header.product_vars.into() + 4 * header.max_log.into() + header.columns.into();
    let counts: felt252 = header.tables.into() + header.products.into() + header.claims.into() + header.matrices.into();
    let elements: felt252 = logup.into() + sums + counts + 1;
    elements.try_into().unwrap() / 2_u32
}

/// Returns the number of felts in the packed nonces. There is one nonce for each coordinate of r
/// from index `h` on.
fn felts_of_nonces(header: Box<Header>, h: u32) -> u32 {
    (header.point_len - h + 2) / 3
}

#[inline(never)]
fn take(ref data: Span<felt252>, n: u32) -> Span<felt252> {
    assert(n <= data.len(), 'calldata ends');
    let taken = data.slice(0, n);
    data = data.slice(n, data.len() - n);
    taken
}

#[inline(never)]
fn take_elements(ref data: Span<QM31>, n: u32) -> Span<QM31> {
    let taken = data.slice(0, n);
    data = data.slice(n, data.len() - n);
    taken
}

/// Extends rho beyond the LogUp tree's point by drawing the remaining coordinates that the circuit
/// uses.
#[inline(never)]
fn extend_rho(ref t: Transcript, header: Box<Header>, point: Span<QM31>) -> Span<QM31> {
    let missing = if header.rho_len > point.len() {
        header.rho_len - point.len()
    } else {
        0
    };
    let mut rho: Array<QM31> = array![];
    rho.append_span(point);
    rho.append_span(t.draw_many('rho.extend', missing).span());
    rho.span()
}

/// The pooled product's value must be the claimed output's extension at `rho[token_log..]`.
#[inline(never)]
pub fn check_output(header: Box<Header>, rho: Span<QM31>, mut output: Span<u64>, pooled: QM31) {
    let vars = log2_ceil(output.len());
    let mut weights = eq_vector(range(rho, header.token_log, vars)).span();
    let mut expected = zero();
    while let Option::Some(v) = output.pop_front() {
        expected = mul_add(signed_ext(*v), *weights.pop_front().unwrap(), expected);
    }
    assert(pooled == expected, 'output');
}

/// Builds the list of columns, indexed by id, with the values that expressions need.
fn columns(mut logs: Span<u32>, mut values: Span<QM31>, eq: Span<QM31>) -> Span<Column> {
    let mut out: Array<Column> = array![];
    while let Option::Some(log) = logs.pop_front() {
        let (log, value) = (*log, *values.pop_front().unwrap());
        // `eq[n]` is the weight of a column of `2^n` rows (`E_n` in `plan.cairo`). It is undefined
        // for columns with more variables than rho, so no expression may read their scaled value.
        let scaled = if log < eq.len() {
            *eq.at(log) * value
        } else {
            zero()
        };
        out.append(Column { log, value, scaled });
    }
    out.span()
}

/// Draws a gamma for the matrices and one for the functions, and returns their eq weights.
#[inline(never)]
pub fn draw_gammas(ref t: Transcript, header: Box<Header>) -> (Span<QM31>, Span<QM31>) {
    let gamma = draw_gamma(ref t, 'gamma', header.matrices);
    (gamma, draw_gamma(ref t, 'tables.gamma', header.tables))
}

#[inline(never)]
fn draw_gamma(ref t: Transcript, label: felt252, claims: u32) -> Span<QM31> {
    if claims == 0 {
        return array![].span();
    }
    eq_vector(t.draw_many(label, log2_ceil(claims)).span()).span()
}

/// Combines the matrices' claims with the weights `gamma`. Returns `None` if there are no matrices.
#[inline(never)]
fn join_tiles(c: Box<Circuit>, p: Box<Points>, h: u32, values: Span<QM31>, gamma: Span<QM31>) -> Option<TileClaim> {
    let header = c.header;
    if header.matrices == 0 {
        assert(header.weight_rows == 0, 'rows of weights');
        return Option::None;
    }
    let weights = tile_weights(c, p, gamma, h, 0, weight_slots(header, h));
    Option::Some(
        TileClaim { rows: header.weight_rows, weights, point: tile_point(c, p).span(), value: inner(values, gamma) },
    )
}

/// Combines the functions' claims with the weights `gamma`. Returns `None` if there are no functions.
#[inline(never)]
pub fn join_tables(c: Box<Circuit>, p: Box<Points>, h: u32, values: Span<QM31>, gamma: Span<QM31>) -> Option<TileClaim> {
    let header = c.header;
    if header.tables == 0 {
        assert(header.table_tiles == 0, 'tiles of tables');
        return Option::None;
    }
    let weights = table_weights(c, p, gamma, h).span();
    let rows = rows_of(header.table_tiles, h - header.table_tile_log);
    Option::Some(
        TileClaim { rows, weights, point: range(p.rho, 0, header.table_tile_log), value: inner(values, gamma) },
    )
}
