//! Finds the table rows of many lookup tuples at once.
//!
//! The result equals that of [`RowIndex::row`] if that finds a row. The common rules have their
//! own loops, which vectorise in 32 bits.

use super::centred;
use obelysk_model::wide;
use obelysk_protocol::circuit::table::{Field, RowIndex};
use obelysk_protocol::field::{M31, P};

/// Writes the only row that could hold each tuple. The caller must still compare them, except for
/// the entry that [`RowIndex::First`] reads. `entries` has one slice per entry of the tuples, each
/// as long as `rows`.
pub(super) fn find_rows(index: &RowIndex, entries: &[&[M31]], rows: &mut [i32]) {
    // Subtracting such a number from a centred entry cannot overflow.
    let is_small = |offset: i64| offset.unsigned_abs() <= 1 << 30;
    let is_shift = |field: &Field| field.scale.count_ones() == 1 && is_small(field.scale);
    match (index, entries) {
        (&RowIndex::First { offset }, [first, ..]) if is_small(offset) => {
            map_first(first, rows, move |v| v - offset as i32);
        }
        (&RowIndex::Over { high, low }, [first, ..]) if high.max(low) < 30 => {
            map_first(first, rows, move |v| {
                let hi = (v + (1 << low) - 1) >> high;
                ((hi << high) - v).wrapping_add(hi << low)
            })
        }
        (&RowIndex::Split { low }, [first, second, ..]) => wide!(for ((row, &first), &second) in
            rows.iter_mut().zip(*first).zip(*second)
        {
            *row = centred_word(first).wrapping_add(centred_word(second) << low);
        }),
        (RowIndex::Fields { columns }, [_, ..])
            if columns
                .iter()
                .all(|(offset, fields)| is_small(*offset) && fields.iter().all(is_shift)) =>
        {
            rows.fill(0);
            let mut remainders = vec![0; rows.len()];
            for (entry, &(offset, ref fields)) in entries.iter().zip(columns) {
                map_first(entry, &mut remainders, move |v| v - offset as i32);
                for field in fields.iter().rev() {
                    take_digits(*field, &mut remainders, rows);
                }
            }
        }
        _ => {
            let mut tuple = vec![0; entries.len()];
            for (i, row) in rows.iter_mut().enumerate() {
                for (value, entry) in tuple.iter_mut().zip(entries) {
                    *value = centred(entry[i]);
                }
                *row = index
                    .row(&tuple)
                    .and_then(|row| row.try_into().ok())
                    .unwrap_or(-1);
            }
        }
    }
}

/// Like [`centred`], in 32 bits.
#[inline(always)]
pub(crate) fn centred_word(v: M31) -> i32 {
    v.0.cast_signed() - if v.0 > P / 2 { P.cast_signed() } else { 0 }
}

/// Applies a rule that reads only one entry.
fn map_first(entry: &[M31], out: &mut [i32], rule: impl Fn(i32) -> i32) {
    wide!(for (out, &v) in out.iter_mut().zip(entry) {
        *out = rule(centred_word(v));
    });
}

/// Moves a bit field whose scale is a power of two from each remainder into its row.
fn take_digits(field: Field, remainders: &mut [i32], rows: &mut [i32]) {
    let shift = field.scale.trailing_zeros();
    let max_digit = (1 << field.len) - 1;
    wide!(for (remainder, row) in remainders.iter_mut().zip(rows) {
        let digit = (*remainder >> shift).max(0).min(max_digit);
        *remainder -= digit << shift;
        *row += digit << field.from;
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prover::tests::Rng;
    use obelysk_protocol::field::signed;

    #[test]
    fn rows_equal_those_of_the_protocol_for_valid_and_invalid_tuples() {
        let field = |from, len, scale| Field { from, len, scale };
        let fields = |scale| RowIndex::Fields {
            columns: vec![
                (-(1 << 30), vec![field(0, 2, 1), field(2, 5, scale)]),
                (-128, vec![field(7, 8, 1)]),
            ],
        };
        let mut rng = Rng::new(5);
        let half = i64::from(P / 2);
        let entries = [0, 1].map(|_| {
            let random = (0..2000).map(|i| signed(rng.next().cast_signed() >> (33 + i % 31)));
            let extremes = [0, 1, -1, half, -half].map(signed);
            random.chain(extremes).collect::<Vec<M31>>()
        });
        for index in [
            RowIndex::First { offset: -7 },
            RowIndex::Over { high: 23, low: 9 },
            RowIndex::Split { low: 14 },
            RowIndex::R1 { e: 5 },
            fields(1 << 26),
            fields(1000),
        ] {
            let mut rows = vec![0; entries[0].len()];
            find_rows(&index, &[&entries[0], &entries[1]], &mut rows);
            for (i, row) in rows.into_iter().enumerate() {
                let tuple = entries.each_ref().map(|entry| centred(entry[i]));
                let expected = index.row(&tuple).and_then(|row| i32::try_from(row).ok());
                // Only this rule can wrap around into a row, which then differs from the tuple.
                if expected.is_some() || !matches!(index, RowIndex::Split { .. }) {
                    assert_eq!((row >= 0).then_some(row), expected, "{index:?} {tuple:?}");
                }
            }
        }
    }
}
