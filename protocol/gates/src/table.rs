//! Defines the byte table, which has a row `a + 256 b` for each pair of bytes. Gates look up XORs
//! and ranges in it.
//!
//! The table is in fixed columns, so a verifier never evaluates it. Each [`Relation`] writes other
//! expressions of those columns to the bus. A circuit with sampling gates has further columns and
//! relations.

use crate::circuit::PUBLIC_WIRES;
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::circuit::sampling::gumbel_tables;
use obelysk_protocol::field::{P, signed};

/// log2 of the number of rows.
pub const TABLE_LOG: usize = 16;
/// Number of fixed columns without those for sampling.
pub(crate) const BYTE_COLUMNS: usize = 7;
/// Number of all fixed columns.
pub(crate) const TABLE_COLUMNS: usize = 12;
/// Number of relations without those for sampling.
pub(crate) const BYTE_RELATIONS: usize = 6;
/// Number of intervals of the Gumbel quantile function in each half of (0, 1).
pub(crate) const GUMBEL_INTERVALS: u32 = 4096;
/// Makes every Gumbel sample positive. It is 4, with 20 fractional bits.
pub(crate) const GUMBEL_OFFSET: i64 = 4 << 20;

/// Returns a row. It has the nibbles of `a`, of `b` and of `a ^ b`, and the top bit of `a ^ b`. Then follow
/// the values of the relations for sampling.
#[must_use]
pub fn table_row(row: u32) -> [u32; TABLE_COLUMNS] {
    let [a, b] = [row & 0xff, row >> 8];
    let xor = a ^ b;
    let [power, shift] = leading_zeros(row);
    let [start, rise] = gumbel_interval(row).map(|value| signed(value).0);
    [
        a & 15,
        a >> 4,
        b & 15,
        b >> 4,
        xor & 15,
        xor >> 4,
        xor >> 7,
        row & 1023,
        power,
        shift,
        start,
        rise,
    ]
}

/// Returns `2^n` and `n`, for a limb with `n` leading zeros. Both are 0 for the limb 0.
pub(crate) fn leading_zeros(limb: u32) -> [u32; 2] {
    let zeros = limb.checked_ilog2().map(|top_bit| 15 - top_bit);
    zeros.map_or([0; 2], |zeros| [1 << zeros, zeros])
}

/// Returns the Gumbel sample at an interval's start, plus [`GUMBEL_OFFSET`], and its rise over the interval.
/// Those of the lower half come first. Both are 0 beyond the last interval.
pub(crate) fn gumbel_interval(index: u32) -> [i64; 2] {
    let half = gumbel_tables().get((index / GUMBEL_INTERVALS) as usize);
    half.map_or([0; 2], |nodes| {
        let [start, end] =
            [0, 1].map(|k| i64::from(nodes[(index % GUMBEL_INTERVALS) as usize + k]));
        [start + GUMBEL_OFFSET, end - start]
    })
}

/// A set of tuples that a gate can look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Relation {
    /// A number below 2^16.
    Limb,
    /// Two bytes.
    Bytes,
    /// Four numbers below 16.
    Nibbles,
    /// Two bytes and their XOR.
    Xor,
    /// Two bytes, and the low and the high nibble of their XOR.
    XorNibbles,
    /// Two bytes, and the low seven bits and the top bit of their XOR.
    XorTopBit,
    /// A number below 2^10.
    TenBits,
    /// A limb, `2^n`, and the number `n` of its leading zeros.
    LeadingZeros,
    /// An interval of the Gumbel quantile function: its index, its start and its rise.
    Gumbel,
}

impl Relation {
    /// All relations, in the order of their columns.
    pub const ALL: [Self; 9] = [
        Self::Limb,
        Self::Bytes,
        Self::Nibbles,
        Self::Xor,
        Self::XorNibbles,
        Self::XorTopBit,
        Self::TenBits,
        Self::LeadingZeros,
        Self::Gumbel,
    ];

    /// Returns the address of all its tuples on the bus. Those for sampling are above every wire's.
    pub(crate) const fn address(self) -> u32 {
        match self as usize {
            ..BYTE_RELATIONS => PUBLIC_WIRES + self as u32,
            _ => P - Self::ALL.len() as u32 + self as u32,
        }
    }

    /// Returns a row's tuple. Column `i` is entry `i` of [`table_row`].
    pub(crate) fn tuple(self) -> Vec<Expr> {
        let [a, b, xor] = [0, 2, 4].map(|low| Expr::weighted([(low, 1), (low + 1, 16)]));
        let top_bit = Expr::col(6);
        let limb = a.clone() + b.clone().scale(256);
        match self {
            Self::Limb => vec![limb],
            Self::Bytes => vec![a, b],
            Self::Nibbles => (0..4).map(Expr::col).collect(),
            Self::Xor => vec![a, b, xor],
            Self::XorNibbles => vec![a, b, Expr::col(4), Expr::col(5)],
            Self::XorTopBit => vec![a, b, xor - top_bit.clone().scale(128), top_bit],
            Self::TenBits => vec![Expr::col(7)],
            Self::LeadingZeros => vec![limb, Expr::col(8), Expr::col(9)],
            Self::Gumbel => vec![limb, Expr::col(10), Expr::col(11)],
        }
    }

    /// Returns the only row that could hold `tuple`.
    #[must_use]
    pub fn row_of(self, tuple: &[Expr]) -> Expr {
        let weights: &[i64] = match self {
            Self::Limb | Self::TenBits | Self::LeadingZeros | Self::Gumbel => &[1],
            Self::Nibbles => &[1, 1 << 4, 1 << 8, 1 << 12],
            Self::Bytes | Self::Xor | Self::XorNibbles | Self::XorTopBit => &[1, 1 << 8],
        };
        let terms = tuple.iter().zip(weights);
        terms
            .map(|(entry, &weight)| entry.clone().scale(weight))
            .sum()
    }
}
