//! Fills the score, probability and per-row columns of one block of attention heads. Score rows are
//! indexed by (query, head, key).
//!
//! The softmax needs no division. A pair's probability `p` is the entry of a decreasing exponential
//! table at index `lambda - (score >> shift)`, and `p_before` is the previous entry. The offset
//! `lambda` is the smallest for which a query's probabilities sum to at most `2^18`. Column names
//! that end in 0 and 1 hold a value's low 16 bits and its remaining bits.

use super::ColumnBuilder;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::field::{M31, signed};

/// The attention scores of one block of heads.
pub(crate) struct Scores<'a> {
    /// The values from which the index into the exponential table is derived, as
    /// `[key][head][query]`.
    pub(crate) values: &'a [i32],
    /// The softmax offsets lambda, as `[head][query]`.
    pub(crate) lambda: &'a [i32],
    /// The right shift g that is applied to each value.
    pub(crate) shift: u32,
}

/// Transposes each block of `heads` heads from `[head][key][query]` to `[key][head][query]`, the
/// order of the score rows.
pub(crate) fn transpose_by_key(values: &[i32], heads: usize, rows: usize) -> Vec<i32> {
    let block = |values: &[i32]| {
        let offset = |k: usize| (k % heads * rows + k / heads) * rows;
        (0..heads * rows)
            .flat_map(|k| values[offset(k)..offset(k) + rows].to_vec())
            .collect::<Vec<_>>()
    };
    values.par_chunks(heads * rows * rows).concat_map(block)
}

impl Scores<'_> {
    /// Fills `{score}.*` and `{softmax}.*`. The attention mask comes from the circuit's `visible`
    /// list.
    pub(crate) fn fill(
        &self,
        builder: &mut ColumnBuilder<'_>,
        score: &str,
        softmax: &str,
        tables: &ExpTables,
    ) {
        let rows = 1usize << builder.circuit.token_log;
        let heads = self.lambda.len() / rows;
        let mut columns: [Vec<M31>; 5] =
            std::array::from_fn(|_| Vec::with_capacity(self.values.len()));
        // For each (head, query): the sums of `p` and of `p_before` over the keys.
        let mut sums = vec![(0i64, 0i64); self.lambda.len()];
        for key in 0..rows {
            for head in 0..heads {
                for (query, &(first, end)) in builder.circuit.visible.iter().enumerate() {
                    let value = i64::from(self.values[(key * heads + head) * rows + query]);
                    let lambda = i64::from(self.lambda[head * rows + query]);
                    let pair_cells = if (first as usize..end as usize).contains(&key) {
                        score_cells(lambda, value, self.shift, tables)
                    } else {
                        // Masked pair: only the score equation constrains idx and w, so idx is 0
                        // and w absorbs the remainder.
                        [0, 0, 0, (lambda << self.shift) - value, 0]
                    };
                    for (column, v) in columns.iter_mut().zip(pair_cells) {
                        column.push(signed(v));
                    }
                    let sum = &mut sums[head * rows + query];
                    sum.0 += pair_cells[1];
                    sum.1 += pair_cells[2];
                }
            }
        }
        for (name, column) in ["idx", "p", "p_before", "w", "z"].iter().zip(columns) {
            builder.set_elements(&format!("{score}.{name}"), column);
        }
        builder.set(
            &format!("{score}.lambda0"),
            self.lambda.iter().map(|&l| i64::from(l) & 0xffff),
        );
        builder.set(
            &format!("{score}.lambda1"),
            self.lambda.iter().map(|&l| i64::from(l) >> 16),
        );
        // The slack in the softmax bounds: the sum of `p` is at most 2^18, and the sum of
        // `p_before` exceeds it.
        for (name, value) in [
            ("d", (|s| (1 << 18) - s.0) as fn(&(i64, i64)) -> i64),
            ("e", |s| s.1 - (1 << 18) - 1),
        ] {
            builder.set(
                &format!("{softmax}.{name}0"),
                sums.iter().map(|s| value(s) & 0xffff),
            );
            builder.set(
                &format!("{softmax}.{name}1"),
                sums.iter().map(|s| value(s) >> 16),
            );
        }
    }
}

/// Computes the columns of one unmasked (query, key) pair: the index `idx` into the exponential
/// table, the entries `p` and `p_before` that it selects, the overflow and rounding remainder `w`,
/// and the flag `z`, which is 1 if the index is beyond the table.
fn score_cells(lambda: i64, value: i64, shift: u32, tables: &ExpTables) -> [i64; 5] {
    let quotient = value >> shift;
    let remainder = value & ((1 << shift) - 1);
    let index = lambda - quotient;
    let idx = index & 0xffff;
    let overflow = index >> 16;
    let w = (overflow << (16 + shift)) - remainder;
    let lookup = |table: &[i32]| i64::from(table[idx as usize]);
    if overflow == 0 {
        [idx, lookup(&tables.at), lookup(&tables.before), w, 0]
    } else {
        [idx, 0, 0, w, 1]
    }
}
