//! Verifies a segment that is too large for one transaction, in *parts*
//! (`docs/specification/chain-format.md`, "Divided segments"). Together, the parts perform the
//! checks of `segment.cairo` on the same proof.
//!
//! With the first part, the caller fixes the segment's `Context`: the hashes of the *pages* of its
//! claims, and its challenges. Every part reads claims only from pages with these hashes. The parts
//! that run the transcript compare the challenges with those that they draw. Everything else is a
//! sum to which each part adds its share, and which the last part checks.
//!
//! The descriptor has the hash of the first part, and each part's hash covers that of the next. No
//! part can therefore be changed, left out, repeated or moved.

mod claims;
mod rows;
use core::poseidon::poseidon_hash_span;
use crate::aggregate::segment_fork;
use crate::field::{QM31, one, pack2, unpack2, zero};
use crate::opening::packed::{take_felts, take_values, unpack_many};
use crate::opening::shape::row_vars;
use crate::plan::{Lookups, Values, total};
use crate::points::{Points, Rows};
use crate::product;
use crate::program::{Circuit, Header, open};
use crate::registry::segment_of;
use crate::segment::{SegmentInput, environment};
use crate::statement::{Statement, take_u32};
use crate::transcript::{Sponge, Transcript, TranscriptTrait, continue_list, finish_list};
use crate::verdict::segment_input;
use crate::words::{Words, WordsTrait};

/// Number of felts in a serialised [`Progress`].
pub const PROGRESS_FELTS: u32 = 8;
/// Number of felts in a page of claims.
const PAGE_FELTS: u32 = 16;
/// Number of challenges before the points.
const SCALARS: u32 = 7;

/// The values that all parts of a segment assume.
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
    /// The slope and the intercept of the final sumcheck's claim after the rounds so far, packed.
    pub claim: felt252,
    /// The stacked columns at r, and the tile weights at zeta and the row challenges, as far as they
    /// have been absorbed, packed.
    pub evaluations: felt252,
    /// The hash of the list that is being absorbed.
    pub sponge: Sponge,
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
    points: Box<Points>,
    r: Span<QM31>,
    /// The row challenges of the weights.
    rows: Span<QM31>,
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
    s: Box<Statement>, seed: felt252, context: Box<Context>, parts: Span<Part>, mut progress: Progress,
) -> (Progress, felt252) {
    let context_hash = hash_context(context);
    if progress.expected == 0 {
        let (_, first) = segment_of(s.model, context.index);
        progress.expected = hash([context_hash, first].span());
        progress.transcript = segment_fork(s, context.start, context.index).state;
    }
    let input = segment_input(s, seed, context.index);
    let mut summary = 0;
    for part in parts {
        let own = hash(['program part', hash(*part.code), *part.next].span());
        assert(hash([context_hash, own].span()) == progress.expected, 'part: not expected');
        progress.expected = hash([context_hash, *part.next].span());
        let loaded = load(*part.code, *part.data, context, input);
        match loaded.kind {
            0 => claims::absorb(ref progress, s, loaded),
            1 => items(ref progress.sums, loaded),
            2 => rows::tiles(ref progress, s, context, loaded),
            _ => {
                assert(loaded.kind == 3 && *part.next == 0, 'kind of part');
                let (products, last) = unpack2(progress.sums);
                assert(products == zero(), 'products');
                assert(last == zero(), 'final claim');
                summary = rows::finish(progress, s, context, loaded);
            },
        }
    }
    (progress, summary)
}

/// Absorbs `values`, which start at position `first` of a list of `length` elements. `t` is the
/// transcript before the list. Returns whether the list is complete, in which case `sponge.s0` is
/// the transcript's state after it.
#[inline(never)]
fn absorb_run(ref sponge: Sponge, t: Transcript, label: felt252, length: u32, first: u32, mut values: Span<QM31>) -> bool {
    // Between two lists, the sponge holds only a digest.
    assert((first == 0) == (sponge.s2 == 0), 'part: start of a run');
    if first == 0 {
        sponge = t.begin_list(label, length);
    }
    if first + values.len() == length {
        sponge = Sponge { s0: finish_list(sponge, values), s1: 0, s2: 0 };
        return true;
    }
    sponge = continue_list(sponge, ref values);
    assert(values.is_empty(), 'part: end of a run');
    false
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
    let mut all = unpack_many(felts, SCALARS + rho_len + header.product_vars + header.point_len + row_vars(header.weight_rows)).span();
    let scalars = *all.multi_pop_front::<7>().unwrap();
    let rho = take_values(ref all, rho_len);
    let kappa = take_values(ref all, header.product_vars);
    let r = take_values(ref all, header.point_len);
    let points = Points { rho, kappa, boundary_in: input.boundary_in.point, boundary_out: input.boundary_out.point };
    let [alpha, beta, numerator, denominator, product_lambda, final_lambda, slope] = scalars.unbox();
    let lookups = Lookups { alpha, beta, numerator, denominator, tables: array![].span() };
    BoxTrait::new(
        Challenges { lookups, product_lambda, final_lambda, slope, points: BoxTrait::new(points), r, rows: all },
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
fn check_equal(found: Span<QM31>, mut assumed: Span<QM31>) {
    assert(found.len() == assumed.len(), 'part: challenges');
    for value in found {
        assert(value == assumed.pop_front().unwrap(), 'part: challenges');
    }
}

/// Adds to a packed pair of sums.
#[inline(never)]
fn add(ref sums: felt252, low: QM31, high: QM31) {
    let (a, b) = unpack2(sums);
    sums = pack2(a + low, b + high);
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
