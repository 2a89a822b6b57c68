//! Enforces the minimum security level. A model cannot be registered if its proofs could be forged
//! with less than `2^96` work, and a segment is rejected if it has too many lookups for the field's
//! size. Mirrors `verifier/soundness.rs` and `opening/bits.rs`.
//!
//! Everything is integer arithmetic: an error `a / p^4` protected by `g` bits of grinding is small
//! enough iff `a 2^floor <= p^4 2^g`. The table in `docs/reference/onchain.md` lists the smallest
//! numbers of queries that pass.

use obelysk_bounded::{Counting, range};

/// The minimum security level, in bits, of an accepted proof.
pub const MINIMUM_SECURITY_BITS: u32 = 96;
/// Maximum number of grinding bits. A prover could not grind more in reasonable time.
const MAX_POW: u32 = 40;
/// Maximum number of queries, far above what any code rate needs.
const MAX_QUERIES: u32 = 1024;
/// Maximum number of oracles in an opening.
const MAX_ORACLES: u32 = 4096;
/// Maximum number of entries in a lookup's tuple.
const MAX_TUPLE: u128 = 5;
/// `p^4`, the size of the challenge field.
const FIELD: u256 = 21267647892944572736998860269687930881;
/// One bit in the units of `query_bits`.
const BIT: u64 = 1000000000000;

/// Parameters of every opening of a model.
#[derive(Copy, Drop, Debug, PartialEq, Serde)]
pub struct Security {
    /// log2 of the length of a message row.
    pub h: u32,
    /// The code has rate `2^-blowup_log`.
    pub blowup_log: u32,
    /// Number of query positions drawn per opening.
    pub queries: u32,
    /// Grinding bits before the seed.
    pub g_seed: u32,
    /// Grinding bits before each row, theta and fold challenge.
    pub g_fold: u32,
    /// Grinding bits before the query positions.
    pub g_query: u32,
}

/// Rejects parameters that are out of range, or that give an opening of `oracles` oracles fewer
/// than `floor` bits of security.
#[inline(never)]
pub fn check_parameters(s: Security, oracles: u32, floor: u32) {
    assert(s.h >= 2 && s.h <= 24, 'security: row length');
    assert(s.blowup_log >= 1 && s.blowup_log <= 4, 'security: rate');
    assert(s.queries >= 1 && s.queries <= MAX_QUERIES, 'security: queries');
    assert(s.g_seed <= MAX_POW && s.g_fold <= MAX_POW && s.g_query <= MAX_POW, 'security: grinding');
    assert(oracles >= 1 && oracles <= MAX_ORACLES, 'security: oracles');
    // The query error is (1 - delta)^queries with 1 - delta = (1 + rate) / 2. This is the
    // unique-decoding bound, which needs no conjecture.
    let queries: u64 = s.queries.into() * query_bits(s.blowup_log) + s.g_query.into() * BIT;
    assert(queries >= floor.into() * BIT, 'security: queries are too few');
    // For the codeword length n and the field size `q = p^4`, the error is (n + 2) / q for each row
    // and fold challenge. It is log2(oracles) (n + 1) / q for theta, the challenges that combine
    // the oracles.
    let n: u128 = power(s.h + s.blowup_log);
    assert(enough(n + 2, s.g_fold, floor), 'security: fold grinding');
    assert(enough((n + 1) * log2_ceil(oracles).into(), s.g_fold, floor), 'security: theta grinding');
}

/// Rejects a segment whose lookup challenges fall below the minimum security level. Their error is
/// `(MAX_TUPLE + 1) 2^tree_log / p^4` for a lookup tree of `2^tree_log` leaves, protected by
/// `grinding` bits.
pub fn check_lookups(tree_log: u32, grinding: u32) {
    assert(tree_log <= 96, 'security: leaves');
    assert(enough((MAX_TUPLE + 1) * power(tree_log), grinding, MINIMUM_SECURITY_BITS), 'security: lookups');
}

/// Returns the security that one query adds, `-log2((1 + 2^-blowup_log) / 2)`, in units of 1e-12
/// bits and rounded down.
fn query_bits(blowup_log: u32) -> u64 {
    match blowup_log {
        0 => 0,
        1 => 415037499278,
        2 => 678071905112,
        3 => 830074998557,
        _ => 912537158749,
    }
}

/// Returns whether the error `numerator / p^4`, protected by `grinding` bits, is at most
/// `2^-floor`.
#[inline(never)]
fn enough(numerator: u128, grinding: u32, floor: u32) -> bool {
    let left: u256 = numerator.into() * power(floor).into();
    left <= FIELD * power(grinding).into()
}

/// Returns `2^n` for `n < 128`.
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

/// Returns the smallest `n` with `2^n >= value`, which is zero for 0 and 1.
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
