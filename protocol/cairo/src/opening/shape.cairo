//! Defines the public description of an opening: its parameters, claims and fold schedule. Nothing
//! here comes from a proof.
//!
//! An oracle is a Merkle-committed stack of encoded rows. In the registered oracles, each row is
//! divided into `2^s` slots, and each slot holds one tile: a block of a weight matrix or table.
//!
//! In formulas, `P` is an oracle's rows before encoding, `R` is their number and `2^h` is their
//! length. The challenges `beta` combine the rows of one oracle, `theta` combines the oracles, and
//! `zeta` is the point at which their joint sumcheck ends.

use obelysk_bounded::{Counting, range};
use crate::field::QM31;
use crate::mle::{eq_eval, eq_vector, inner};
use crate::transcript::{Transcript, TranscriptTrait, pack, power};
use super::packed::{pack_words, take, take_many, take_values, take_words};

/// Number of folds between two fold layers (committed codewords), so that one Merkle path covers
/// three rounds.
pub const STEP: u32 = 3;
/// Number of positions in a leaf of a fold layer: `2^STEP`.
pub const BLOCK: u32 = 8;
/// The message is sent in the clear once it has at most `2^CLEAR_LOG` entries, after a multiple of
/// `STEP` folds.
pub const CLEAR_LOG: u32 = 4;
/// Maximum number of rows in an oracle.
pub const MAX_ROWS: u32 = 0x400000;
/// Maximum number of oracles in an opening.
pub const MAX_ORACLES: u32 = 0x1000;
/// Maximum number of queries.
pub const MAX_QUERIES: u32 = 0x400;
/// Maximum number of grinding bits.
pub const MAX_POW: u32 = 40;

/// The registered parameters that all openings of a model use.
#[derive(Copy, Drop, PartialEq)]
pub struct OpeningParams {
    /// log2 of the length of a message row, which is the same for every oracle.
    pub h: u32,
    /// `b`: the code has rate `2^-b`.
    pub blowup_log: u32,
    /// Number of query positions, drawn with replacement.
    pub queries: u32,
    /// Grinding bits before each row, theta and fold challenge.
    pub g_fold: u32,
    /// Grinding bits before the query positions are drawn.
    pub g_query: u32,
}

#[generate_trait]
pub impl OpeningParamsImpl of OpeningParamsTrait {
    /// Returns log2 of the codeword length.
    fn log_n(self: @OpeningParams) -> u32 {
        *self.h + *self.blowup_log
    }

    /// Returns the number of folds before the message is sent in the clear: the smallest multiple
    /// of `STEP` that leaves at most `2^CLEAR_LOG` entries.
    fn folds(self: @OpeningParams) -> u32 {
        STEP * self.layers()
    }

    /// Returns the number of fold layers, of which the combined codeword is the first. It is zero
    /// if the message is short enough to be sent without folding.
    #[inline(never)]
    fn layers(self: @OpeningParams) -> u32 {
        if *self.h <= CLEAR_LOG {
            0
        } else {
            (*self.h - CLEAR_LOG + STEP - 1) / STEP
        }
    }

    /// Returns the number of entries in the message that is sent in the clear.
    #[inline(never)]
    fn clear_len(self: @OpeningParams) -> u32 {
        power(*self.h - self.folds())
    }

    /// Panics if a parameter is outside its supported range.
    #[inline(never)]
    fn validate(self: @OpeningParams) {
        let OpeningParams { h, blowup_log, queries, g_fold, g_query } = *self;
        let sizes = h >= 2 && h <= 24 && blowup_log >= 1 && blowup_log <= 4 && queries >= 1 && queries <= MAX_QUERIES;
        assert(sizes && g_fold <= MAX_POW && g_query <= MAX_POW, 'opening params');
    }
}

/// Returns the number of row variables of an oracle: log2 of `rows`, rounded up.
#[inline(never)]
pub fn row_vars(rows: u32) -> u32 {
    let (mut vars, mut power) = (0, 1);
    while power < rows {
        power *= 2;
        vars += 1;
    }
    vars
}

/// A Point claim: the extension of the stacked rows at `r` (length `h + row_vars`) is `value`.
///
/// # Soundness
/// The caller must have checked `g_fold` bits of grinding directly before each `r[j]` with
/// `j >= h`, because these are the row challenges.
#[derive(Copy, Drop)]
pub struct PointClaim {
    /// The point, column variables first.
    pub r: Span<QM31>,
    /// The claimed value.
    pub value: QM31,
}

/// A Tiles claim: `sum over row, slot of weights[row 2^s + slot] <P(row, slot 2^(h-s) + .),
/// eq(point)> = value`.
#[derive(Copy, Drop)]
pub struct TilesClaim {
    /// One weight per row and slot, with the slot index varying fastest. The length is `R 2^s`.
    pub weights: Span<QM31>,
    /// The point inside a slot, length `h - s`.
    pub point: Span<QM31>,
    /// The claimed value.
    pub value: QM31,
}

/// A claim about one committed stack of rows (index = `row 2^h + col`, low variable first).
#[derive(Copy, Drop)]
pub enum Claim {
    Point: PointClaim,
    Tiles: TilesClaim,
}

/// One oracle with its claim.
#[derive(Copy, Drop)]
pub struct OracleClaim {
    /// Root of the Merkle tree over the oracle's codewords.
    pub root: felt252,
    /// Number of rows, `R >= 1`. The rows that pad it to a power of two are zero and are never
    /// stored.
    pub rows: u32,
    /// The claim.
    pub claim: Claim,
}

/// Checks that the parameters are valid and that the claims are consistent with them.
pub fn check_claims(params: @OpeningParams, oracles: Span<OracleClaim>) {
    params.validate();
    assert(!oracles.is_empty() && oracles.len() <= MAX_ORACLES, 'opening oracles');
    let h = *params.h;
    for o in oracles {
        assert(*o.rows >= 1 && *o.rows <= MAX_ROWS, 'opening rows');
        match o.claim {
            Claim::Point(c) => assert((*c.r).len() == h + row_vars(*o.rows), 'opening point'),
            Claim::Tiles(c) => {
                assert((*c.point).len() <= h, 'opening tiles');
                assert((*c.weights).len() == *o.rows * power(h - (*c.point).len()), 'opening tiles');
            },
        }
    }
}

/// Absorbs parameters, roots and claims.
///
/// The claims follow from what the caller has already absorbed. Absorbing them again makes the
/// opening sound on its own.
pub fn absorb_statement(ref t: Transcript, params: @OpeningParams, oracles: Span<OracleClaim>) {
    absorb_numbers(ref t, 'opening', params, oracles.len());
    absorb_oracles(ref t, oracles);
}

/// Absorbs each oracle's root, rows and claim.
pub fn absorb_oracles(ref t: Transcript, oracles: Span<OracleClaim>) {
    for o in oracles {
        t.absorb_digest('root', *o.root);
        t.absorb_u64('rows', (*o.rows).into());
        let value = match o.claim {
            Claim::Point(c) => {
                t.absorb_felts('point', *c.r);
                *c.value
            },
            Claim::Tiles(c) => {
                t.absorb_felts('tiles', *c.weights);
                t.absorb_felts('tile point', *c.point);
                *c.value
            },
        };
        t.absorb_felts('value', [value].span());
    }
}

/// Starts the combined opening of all segments' oracles, after every fork's closing digest has been
/// absorbed.
///
/// # Soundness
/// Roots and claims are not absorbed again, because the closing digests commit to them. The caller
/// must therefore have absorbed every closing digest.
pub fn absorb_all(ref t: Transcript, params: @OpeningParams, oracles: u32) {
    absorb_numbers(ref t, 'opening/all', params, oracles);
}

/// Absorbs the parameters and the number of oracles.
pub fn absorb_numbers(ref t: Transcript, label: felt252, params: @OpeningParams, oracles: u32) {
    let p = *params;
    t.absorb_u32s(label, [p.h, p.blowup_log, p.queries, p.g_fold, p.g_query, oracles].span());
}

/// The claim about an oracle after its rows have been combined: `<F, K> = value` with
/// `F = sum_row eq(beta, row) P_row`. The public vector `K` (the kernel) is
/// `slots[slot] eq(point, i)` at entry `i` of each slot.
#[derive(Copy, Drop)]
pub struct Reduced {
    /// Root of the Merkle tree over the oracle's codewords.
    pub root: felt252,
    /// Number of stored rows.
    pub rows: u32,
    /// Row challenges, `row_vars(rows)` of them.
    pub beta: Span<QM31>,
    /// The weight of each slot after the rows are combined, length `2^s` (one entry, equal to 1,
    /// for a Point claim).
    pub slots: Span<QM31>,
    /// The point inside a slot, length `h - s`.
    pub point: Span<QM31>,
    /// The claimed inner product.
    pub value: QM31,
}

#[generate_trait]
pub impl ReducedImpl of ReducedTrait {
    /// Returns whether the slots and the point describe a row of length `2^h`, and the number of
    /// rows is valid and matches the row challenges.
    fn fits(self: @Reduced, h: u32) -> bool {
        let rows = *self.rows;
        let inside = (*self.point).len() <= h && rows >= 1 && rows <= MAX_ROWS;
        inside && (*self.slots).len() == power(h - (*self.point).len()) && (*self.beta).len() == row_vars(rows)
    }

    /// Returns `K(zeta)` for `zeta` of length `h`.
    fn kernel_at(self: @Reduced, zeta: Span<QM31>) -> QM31 {
        let vars = (*self.point).len();
        let high = eq_vector(zeta.slice(vars, zeta.len() - vars));
        inner(*self.slots, high.span()) * eq_eval(*self.point, zeta.slice(0, vars))
    }
}

/// Serialises reduced claims, whose hash a session stores. For each oracle it writes the root; the
/// numbers of rows, row challenges, slots and coordinates; and then all field values as one packed
/// stream.
#[inline(never)]
pub fn write_reduced(reduced: Span<Reduced>) -> Array<felt252> {
    let mut out = array![];
    for o in reduced {
        let Reduced { root, rows, beta, slots, point, value } = *o;
        out.append(root);
        pack_words(ref out, [rows, beta.len(), slots.len(), point.len()].span());
        let mut values: Array<QM31> = array![];
        values.append_span(beta);
        values.append_span(slots);
        values.append_span(point);
        values.append(value);
        out.append_span(pack(values.span()).span());
    }
    out
}

/// Reads the next `n` reduced claims as written by `write_reduced`. Their shapes are validated
/// later, by `join`.
#[inline(never)]
pub fn read_reduced(ref data: Span<felt252>, n: u32) -> Array<Reduced> {
    let mut out = array![];
    let mut turns = range(0, n);
    while let Some(_) = turns.step() {
        let root = take(ref data);
        let mut counts = take_words(ref data, 4).span();
        let [rows, betas, slots, points] = (*counts.multi_pop_front::<4>().unwrap()).unbox();
        let mut point = take_many(ref data, betas + slots + points + 1);
        let beta = take_values(ref point, betas);
        let slots = take_values(ref point, slots);
        let value = *point.pop_back().unwrap();
        out.append(Reduced { root, rows, beta, slots, point, value });
    }
    out
}

/// Serialises a segment's reduced claims, prefixed with their number.
pub fn write_numbered(reduced: Span<Reduced>) -> Array<felt252> {
    let mut out: Array<felt252> = array![reduced.len().into()];
    out.append_span(write_reduced(reduced).span());
    out
}

/// Inverse of [`write_numbered`].
pub fn read_numbered(mut felts: Span<felt252>) -> Span<Reduced> {
    let n: u32 = take(ref felts).try_into().expect('join: reduced');
    let reduced = read_reduced(ref felts, n);
    assert(felts.is_empty(), 'join: reduced');
    reduced.span()
}

/// Transcript labels of the opening, one per step.
pub mod label {
    /// Row sumcheck of a Tiles claim: round polynomial.
    pub const ROW_POLY: felt252 = 'opening/row';
    /// Row challenge.
    pub const ROW: felt252 = 'opening/beta';
    /// Weights of the oracles in the joint sumcheck.
    pub const DELTA: felt252 = 'opening/delta';
    /// Joint sumcheck: round polynomial.
    pub const JOINT_POLY: felt252 = 'opening/joint';
    /// Joint challenge.
    pub const ZETA: felt252 = 'opening/zeta';
    /// Values of all folded rows at zeta.
    pub const VALUES: felt252 = 'opening/values';
    /// Weights of the oracles in the combined word.
    pub const THETA: felt252 = 'opening/theta';
    /// Root of a fold layer.
    pub const ROOT: felt252 = 'opening/layer';
    /// Fold sumcheck: round polynomial.
    pub const FOLD_POLY: felt252 = 'opening/fold';
    /// Fold challenge.
    pub const ALPHA: felt252 = 'opening/alpha';
    /// The message that is sent in the clear.
    pub const MESSAGE: felt252 = 'opening/message';
    /// Queried positions.
    pub const QUERY: felt252 = 'opening/query';
}
