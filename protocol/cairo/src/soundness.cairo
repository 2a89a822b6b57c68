//! The floor on security, twin of `verifier/soundness.rs` and `opening/bits.rs`: a model whose proofs could be forged with
//! less than `2^96` work is not registered, and a segment whose lookups ask for more than the field gives is refused.
//!
//! Everything is integer arithmetic: an error `a / p^4` protected by `g` bits of grinding is small enough iff
//! `a 2^floor <= p^4 2^g`. The table of `docs/onchain.md` lists the smallest numbers of queries that pass.

use obelysk_bounded::{Counting, range};

/// Bits below which no proof is accepted.
pub const MINIMUM_SECURITY_BITS: u32 = 96;
/// Most grinding bits: a prover could not find more in reasonable time.
const MAX_POW: u32 = 40;
/// Most queries; far above what any rate needs.
const MAX_QUERIES: u32 = 1024;
/// Most oracles of one opening.
const MAX_ORACLES: u32 = 4096;
/// Most entries of a lookup's tuple.
const MAX_TUPLE: u128 = 5;
/// `p^4`, the size of the challenge field.
const FIELD: u256 = 21267647892944572736998860269687930881;
/// One bit in the units of `query_bits`.
const BIT: u64 = 1000000000000;

/// Parameters of every opening of a model.
#[derive(Copy, Drop, Debug, PartialEq)]
pub struct Security {
    /// Log length of a message row.
    pub h: u32,
    /// The code has rate `2^-blowup_log`.
    pub blowup_log: u32,
    /// Positions drawn per opening.
    pub queries: u32,
    /// Grinding before the seed.
    pub g_seed: u32,
    /// Grinding before each row, theta and fold challenge.
    pub g_fold: u32,
    /// Grinding before the positions.
    pub g_query: u32,
}

/// Refuses parameters outside the ranges, or below `floor` bits in an opening of `oracles` oracles.
#[inline(never)]
pub fn check_parameters(s: Security, oracles: u32, floor: u32) {
    assert(s.h >= 2 && s.h <= 24, 'security: row length');
    assert(s.blowup_log >= 1 && s.blowup_log <= 4, 'security: rate');
    assert(s.queries >= 1 && s.queries <= MAX_QUERIES, 'security: queries');
    assert(s.g_seed <= MAX_POW && s.g_fold <= MAX_POW && s.g_query <= MAX_POW, 'security: grinding');
    assert(oracles >= 1 && oracles <= MAX_ORACLES, 'security: oracles');
    // (1 - delta)^queries with 1 - delta = (1 + rate) / 2: unique decoding, no conjecture.
    let queries: u64 = s.queries.into() * query_bits(s.blowup_log) + s.g_query.into() * BIT;
    assert(queries >= floor.into() * BIT, 'security: queries are too few');
    // Row and fold challenges: (n + 2) / q; theta: log2(oracles) (n + 1) / q.
    let n: u128 = power(s.h + s.blowup_log);
    assert(enough(n + 2, s.g_fold, floor), 'security: fold grinding');
    assert(enough((n + 1) * log2_ceil(oracles).into(), s.g_fold, floor), 'security: theta grinding');
}

/// Refuses a segment whose lookup challenges, `(tuple + 1) leaves / q` after `grinding` bits, are below the floor.
pub fn check_lookups(tree_log: u32, grinding: u32) {
    assert(tree_log <= 96, 'security: leaves');
    assert(enough((MAX_TUPLE + 1) * power(tree_log), grinding, MINIMUM_SECURITY_BITS), 'security: lookups');
}

/// What a query is worth, in units of 1e-12 bits, rounded down: `-log2((1 + 2^-blowup_log) / 2)`.
fn query_bits(blowup_log: u32) -> u64 {
    match blowup_log {
        0 => 0,
        1 => 415037499278,
        2 => 678071905112,
        3 => 830074998557,
        _ => 912537158749,
    }
}

/// Whether `numerator / p^4` after `grinding` bits is at most `2^-floor`.
#[inline(never)]
fn enough(numerator: u128, grinding: u32, floor: u32) -> bool {
    let left: u256 = numerator.into() * power(floor).into();
    left <= FIELD * power(grinding).into()
}

/// `2^n`, `n < 128`.
#[inline(never)]
pub fn power(n: u32) -> u128 {
    assert(n < 128, 'power of two');
    let mut out: u128 = 1;
    let mut turns = range(0, n);
    while let Some(_) = turns.step() {
        out *= 2;
    }
    out
}

/// The smallest `n` with `2^n >= value`; zero for 0 and 1.
#[inline(never)]
pub fn log2_ceil(value: u32) -> u32 {
    let mut n: u32 = 0;
    let mut reach: u64 = 1;
    while reach < value.into() {
        reach *= 2;
        n += 1;
    }
    n
}
