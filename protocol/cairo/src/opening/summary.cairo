//! Encodes a segment's *summary*: all that an opening of joint trees needs to know about the
//! segment, once zeta, the point at which the joint sumcheck ends, is known.
//!
//! A summary is the segment's closing digest; a felt with the numbers of rows of its weight, table
//! and value oracles, where 0 means that there is no such oracle; and one packed stream. For each
//! oracle, the stream holds the reduced claim's value, its kernel at zeta and the row challenges.
//! Unlike a reduced claim, a summary does not grow with the length of a row.

use crate::field::QM31;
use crate::transcript::pack;
use super::packed::{pack_words, take, take_values, take_words, unpack_many};
use super::shape::{MAX_ROWS, Reduced, ReducedTrait, row_vars};

/// The kinds of oracle, in the order in which a segment has them.
pub const WEIGHTS: u32 = 0;
pub const TABLES: u32 = 1;
pub const VALUES: u32 = 2;

/// One oracle of a summary.
#[derive(Copy, Drop)]
pub struct Oracle {
    /// `WEIGHTS`, `TABLES` or `VALUES`.
    pub kind: u32,
    pub rows: u32,
    /// The claimed inner product of the combined row with its kernel.
    pub value: QM31,
    /// The kernel's extension at zeta.
    pub kernel: QM31,
    /// The row challenges.
    pub beta: Span<QM31>,
}

/// Appends the oracles of a segment's reduced claims, of which the last is about the values.
/// `tables` is the root of the function tables, which a descriptor keeps distinct from the weights'.
pub fn summarise(ref oracles: Array<Oracle>, mut reduced: Span<Reduced>, tables: felt252, zeta: Span<QM31>) {
    while let Some(o) = reduced.pop_front() {
        assert(o.fits(zeta.len()), 'reduced claim');
        let kind = if reduced.is_empty() {
            VALUES
        } else if *o.root == tables {
            TABLES
        } else {
            WEIGHTS
        };
        oracles.append(Oracle { kind, rows: *o.rows, value: *o.value, kernel: o.kernel_at(zeta), beta: *o.beta });
    }
}

/// Returns the summary of a verified segment.
#[inline(never)]
pub fn write_summary(closing: felt252, oracles: Span<Oracle>) -> Array<felt252> {
    let (mut weight_rows, mut table_rows, mut value_rows) = (0, 0, 0);
    let mut values: Array<QM31> = array![];
    for o in oracles {
        if *o.kind == VALUES {
            value_rows = *o.rows;
        } else if *o.kind == TABLES {
            table_rows = *o.rows;
        } else {
            weight_rows = *o.rows;
        }
        values.append(*o.value);
        values.append(*o.kernel);
        values.append_span(*o.beta);
    }
    let mut out = array![closing];
    pack_words(ref out, [weight_rows, table_rows, value_rows].span());
    out.append_span(pack(values.span()).span());
    out
}

/// Appends the oracles of a summary to `oracles`.
pub fn read_summary(mut felts: Span<felt252>, ref oracles: Array<Oracle>) {
    let _closing = take(ref felts);
    let counts = take_words(ref felts, 3).span();
    let mut length = 0;
    for rows in counts {
        assert(*rows <= MAX_ROWS, 'opening rows');
        if *rows != 0 {
            length += 2 + row_vars(*rows);
        }
    }
    let mut values = unpack_many(felts, length).span();
    let mut kind = WEIGHTS;
    for rows in counts {
        if *rows != 0 {
            let value = *values.pop_front().unwrap();
            let kernel = *values.pop_front().unwrap();
            oracles.append(Oracle { kind, rows: *rows, value, kernel, beta: take_values(ref values, row_vars(*rows)) });
        }
        kind += 1;
    }
}
