//! Verifies a segment that is too large for one transaction, in *parts*
//! (`docs/specification/chain-format.md`, "Divided segments"). Together, the parts perform the
//! checks of `segment.cairo` on the same proof.
//!
//! With the first part, the caller fixes the segment's `Context`: the hashes of the *pages* of its
//! claims, and its challenges. Every part reads claims only from pages with these hashes. The parts
//! that run the transcript compare the challenges with those that they draw. The other parts add
//! their items to the last equations of the two sumchecks, which the last part checks.
//!
//! The descriptor has the hash of the first part, and each part's hash covers that of the next. No
//! part can therefore be changed, left out, repeated or moved.

use core::poseidon::poseidon_hash_span;
use crate::aggregate::{segment_fork, start_grinding};
use crate::field::{QM31, one, pack2, unpack2, zero};
use crate::final_sumcheck::{check_shape, rounds, stack_value};
use crate::opening::packed::{take_felts, take_values, unpack_many};
use crate::opening::summary::write_summary;
use crate::plan::{Lookups, Values, target, total};
use crate::points::{Points, Rows};
use crate::product;
use crate::program::{Circuit, Header, open};
use crate::registry::segment_of;
use crate::segment::{SegmentInput, claims, environment, opening_claims};
use crate::soundness::check_lookups;
use crate::statement::{Statement, take_u32};
use crate::stream::StreamTrait;
use crate::transcript::{Transcript, TranscriptTrait};
use crate::verdict::{reduce_rows, segment_input};
use crate::words::{Words, WordsTrait};

/// Number of felts in a page of claims.
const PAGE_FELTS: u32 = 16;
/// Number of challenges before the points.
const SCALARS: u32 = 8;

/// What all parts of a segment assume.
#[derive(Copy, Drop, Serde)]
pub struct Context {
    pub index: u32,
    /// The seed or, in a chained fork, the previous segment's closing digest.
    pub start: felt252,
    /// The packed point at which the segment is summarised.
    pub zeta: Span<felt252>,
    /// The packed [`Challenges`].
    pub challenges: Span<felt252>,
    pub page_hashes: Span<felt252>,
}

/// One part of a segment.
#[derive(Copy, Drop, Serde)]
pub struct Part {
    /// The hash of the next part, or zero after the last.
    pub next: felt252,
    /// The part's directions, which say what it does and reads, and then its program.
    pub code: Span<felt252>,
    /// The pages that it reads, and then any nonces or row rounds.
    pub data: Span<felt252>,
}

/// The state of a segment between two calls. It is all zeros before the first.
#[derive(Copy, Drop, Serde)]
pub struct Progress {
    /// A hash of the context and of the part that must follow.
    pub expected: felt252,
    /// The state of the segment's fork.
    pub transcript: felt252,
    /// For the product sumcheck and the final one, the difference so far between the two sides of
    /// its last equation, packed.
    pub sums: felt252,
}

/// The challenges of a segment's fork, and the values that follow from its rounds.
#[derive(Copy, Drop)]
struct Challenges {
    /// Without the claims on function tables, which are read from pages.
    lookups: Lookups,
    product_lambda: QM31,
    final_lambda: QM31,
    /// The factor by which the final rounds multiply their claim.
    slope: QM31,
    /// The value of the stacked columns at r.
    value: QM31,
    points: Box<Points>,
    r: Span<QM31>,
}

/// A part whose code and pages have been checked against their hashes.
#[derive(Copy, Drop)]
struct Loaded {
    kind: u32,
    /// The directions after the list of pages.
    directions: Words,
    circuit: Box<Circuit>,
    /// The program's words from its products on.
    items: Words,
    pages: Span<felt252>,
    /// The data after the pages.
    rest: Span<felt252>,
    input: Box<SegmentInput>,
    assumed: Box<Challenges>,
}

/// Verifies the next parts of a segment. Returns its progress, and the hash of its summary, which
/// is zero until the last part is verified.
///
/// # Soundness
/// `progress` must be what the previous call returned for this session and segment.
#[inline(never)]
pub fn verify(
    s: Box<Statement>, seed: felt252, context: Box<Context>, parts: Span<Part>, progress: Progress,
) -> (Progress, felt252) {
    let Progress { mut expected, transcript, mut sums } = progress;
    let mut t = Transcript { state: transcript };
    let context_hash = hash_context(context);
    if expected == 0 {
        let (_, first) = segment_of(s.model, context.index);
        expected = hash([context_hash, first].span());
        t = segment_fork(s, context.start, context.index);
    }
    let input = segment_input(s, seed, context.index);
    let mut summary = 0;
    for part in parts {
        let own = hash(['program part', hash(*part.code), *part.next].span());
        assert(hash([context_hash, own].span()) == expected, 'part: not expected');
        expected = hash([context_hash, *part.next].span());
        let loaded = load(*part.code, *part.data, context, input);
        match loaded.kind {
            0 => product_rounds(ref t, ref sums, s, loaded),
            1 => final_rounds(ref t, ref sums, loaded),
            2 => items(ref sums, loaded),
            _ => {
                assert(loaded.kind == 3 && *part.next == 0, 'kind of part');
                summary = rows(t, sums, s, context, loaded);
            },
        }
    }
    (Progress { expected, transcript: t.state, sums }, summary)
}

/// Runs the transcript from the boundaries to the end of the product sumcheck. Its claims begin
/// with the first page.
#[inline(never)]
fn product_rounds(ref t: Transcript, ref sums: felt252, s: Box<Statement>, part: Box<Loaded>) {
    assert(part.rest.is_empty(), 'part: surplus');
    let mut directions = part.directions;
    // The program has no products, so the directions give their number.
    let products = directions.next();
    let header = BoxTrait::new(Header { products, ..part.circuit.header.unbox() });
    check_lookups(header.tree_log, start_grinding(s));
    let mut stream = StreamTrait::new(part.pages);
    let found = claims(ref t, header, part.input, ref stream);
    let assumed = part.assumed;
    check_equal(scalars(found.lookups.unbox(), found.lambda), scalars(assumed.lookups, assumed.product_lambda));
    check_equal(found.points.rho, assumed.points.rho);
    check_equal(found.points.kappa, assumed.points.kappa);
    add(ref sums, -found.end, zero());
}

/// Runs the rounds of the final sumcheck, and evaluates the stacked columns.
#[inline(never)]
fn final_rounds(ref t: Transcript, ref sums: felt252, part: Box<Loaded>) {
    let (c, assumed) = (part.circuit, part.assumed);
    check_shape(c, part.input.h);
    let lists = read_lists(part, part.directions, 3);
    let (polys, columns) = (*lists.at(0), *lists.at(1));
    for padding in *lists.at(2) {
        assert(*padding == zero(), 'padding');
    }
    let lambda = t.draw('final.lambda');
    let found = rounds(ref t, c, part.input.h, part.input.g_fold, polys, columns, part.rest);
    let value = stack_value(c.groups, found.r, columns);
    check_equal([lambda, found.slope, value].span(), [assumed.final_lambda, assumed.slope, assumed.value].span());
    check_equal(found.r, assumed.r);
    add(ref sums, zero(), -target(BoxTrait::new(assumed.lookups), assumed.final_lambda, found));
}

/// Adds a run of products, leaves, constraints and relations, each with the weight that it has in
/// the whole segment.
#[inline(never)]
fn items(ref sums: felt252, part: Box<Loaded>) {
    assert(part.rest.is_empty(), 'part: surplus');
    let (c, input, assumed) = (part.circuit, part.input, part.assumed);
    let mut directions = part.directions;
    let (first_product, first_leaf, first_equation) = (directions.next2(), directions.next2(), directions.next2());
    let mut lists = read_lists(part, directions, 5);
    let [tables, accumulators, claims, weights, columns] = (*lists.multi_pop_front::<5>().unwrap()).unbox();
    let lookups = BoxTrait::new(Lookups { tables, ..assumed.lookups });
    let values = BoxTrait::new(
        Values { accumulators, claims, boundary_in: input.boundary_in.values, boundary_out: input.boundary_out.values },
    );
    let mut w = part.items;
    let rows = Rows { ids: input.ids, targets: input.targets };
    let products = product::sum(ref w, c, rows, assumed.points, assumed.product_lambda, claims, weights);
    add(ref sums, products * pow(assumed.product_lambda, first_product), zero());
    let env = environment(c, input, assumed.points, values, columns, assumed.r, assumed.slope);
    let power = pow(assumed.final_lambda, first_equation + 1);
    add(ref sums, zero(), total(w, env, lookups, values, assumed.final_lambda, first_leaf, power));
}

/// Checks the last equations of both sumchecks, and runs the row step. Returns the hash of the
/// segment's summary.
#[inline(never)]
fn rows(mut t: Transcript, sums: felt252, s: Box<Statement>, context: Box<Context>, part: Box<Loaded>) -> felt252 {
    let (products, last) = unpack2(sums);
    assert(products == zero(), 'products');
    assert(last == zero(), 'final claim');
    let (h, assumed) = (part.input.h, part.assumed);
    let lists = read_lists(part, part.directions, 2);
    let (tables, weights) = (*lists.at(0), *lists.at(1));
    let claims = opening_claims(ref t, part.circuit, assumed.points, h, weights, tables, assumed.r, assumed.value);
    let mut data = part.rest;
    let reduced = reduce_rows(ref t, s, context.index, claims, ref data);
    assert(data.is_empty(), 'part: surplus');
    hash(write_summary(t.digest(), reduced.span(), s.model.tables, unpack_many(context.zeta, h).span()).span())
}

/// Decodes a part, and checks that its data begin with the pages that it names.
#[inline(never)]
fn load(mut code: Span<felt252>, data: Span<felt252>, context: Box<Context>, input: Box<SegmentInput>) -> Box<Loaded> {
    let length = take_u32(ref code);
    let mut directions = WordsTrait::new(take_felts(ref code, length));
    let kind = directions.next();
    let mut rest = data;
    for page in directions.list() {
        assert(hash(take_felts(ref rest, PAGE_FELTS)) == *context.page_hashes.at(*page), 'part: page');
    }
    let pages = data.slice(0, data.len() - rest.len());
    let (items, circuit) = open(code);
    let assumed = read_challenges(context.challenges, circuit.header, input);
    BoxTrait::new(Loaded { kind, directions, circuit, items, pages, rest, input, assumed })
}

#[inline(never)]
fn read_challenges(felts: Span<felt252>, header: Box<Header>, input: Box<SegmentInput>) -> Box<Challenges> {
    let rho_len = if header.rho_len < header.tree_log {
        header.tree_log
    } else {
        header.rho_len
    };
    let mut all = unpack_many(felts, SCALARS + rho_len + header.product_vars + header.point_len).span();
    let scalars = *all.multi_pop_front::<8>().unwrap();
    let rho = take_values(ref all, rho_len);
    let kappa = take_values(ref all, header.product_vars);
    let points = Points { rho, kappa, boundary_in: input.boundary_in.point, boundary_out: input.boundary_out.point };
    let [alpha, beta, numerator, denominator, product_lambda, final_lambda, slope, value] = scalars.unbox();
    let lookups = Lookups { alpha, beta, numerator, denominator, tables: array![].span() };
    BoxTrait::new(
        Challenges { lookups, product_lambda, final_lambda, slope, value, points: BoxTrait::new(points), r: all },
    )
}

/// Reads `count` lists of claims from a part's pages. The directions end with the runs of each
/// list: a position in these pages, and a length.
#[inline(never)]
fn read_lists(part: Box<Loaded>, mut directions: Words, count: u32) -> Span<Span<QM31>> {
    let elements = unpack_many(part.pages, 2 * part.pages.len()).span();
    let mut lists = array![];
    while lists.len() != count {
        let mut runs = directions.list();
        let mut list: Array<QM31> = array![];
        while let Some(run) = runs.multi_pop_front::<2>() {
            let [first, length] = (*run).unbox();
            list.append_span(elements.slice(first, length));
        }
        lists.append(list.span());
    }
    directions.end();
    lists.span()
}

#[inline(never)]
fn hash_context(c: Box<Context>) -> felt252 {
    hash([c.start, hash(c.zeta), hash(c.challenges), hash(c.page_hashes)].span())
}

/// Keeps the hash function from being inlined at every use.
#[inline(never)]
fn hash(felts: Span<felt252>) -> felt252 {
    poseidon_hash_span(felts)
}

#[inline(never)]
fn scalars(l: Lookups, lambda: QM31) -> Span<QM31> {
    [l.alpha, l.beta, l.numerator, l.denominator, lambda].span()
}

#[inline(never)]
fn check_equal(found: Span<QM31>, mut assumed: Span<QM31>) {
    assert(found.len() == assumed.len(), 'part: challenges');
    for value in found {
        assert(value == assumed.pop_front().unwrap(), 'part: challenges');
    }
}

/// Adds to the packed sums of the product sumcheck and of the final one.
#[inline(never)]
fn add(ref sums: felt252, products: QM31, last: QM31) {
    let (a, b) = unpack2(sums);
    sums = pack2(a + products, b + last);
}

/// Returns `x^n`.
#[inline(never)]
fn pow(mut x: QM31, mut n: u32) -> QM31 {
    let mut out = one();
    while n != 0 {
        let (rest, bit) = DivRem::div_rem(n, 2);
        if bit == 1 {
            out = out * x;
        }
        x = x * x;
        n = rest;
    }
    out
}
