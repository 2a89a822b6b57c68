//! Defines lookup tables. A table column either has a closed form that the verifier evaluates in
//! O(log n), or is a registered function that it evaluates entry by entry. The R1 tables serve the
//! rounding and clipping of accumulators, which [`super::linear`] describes.
//!
//! Tables with different content have different tags, so tuples of different tables never match
//! (`docs/specification/soundness.md` §4.1).

use crate::field::mle::{eq_at_index, identity_mle, mle_eval_ints};
use crate::field::{Element, M31, QM31, signed, signed_ext};
use std::sync::Arc;

/// Maximum number of entries in a tuple. A tuple's fingerprint is a polynomial of this degree in
/// the LogUp challenge `alpha`, which the soundness budget accounts for.
pub const MAX_TUPLE: usize = 5;

/// A weighted bit field of the row index: `scale` times the number in the `len` bits that start at
/// bit `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// Lowest bit.
    pub from: u8,
    /// Number of bits.
    pub len: u8,
    /// Multiplier of the field's value.
    pub scale: i64,
}

/// One column of a table of `2^log_size` rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableColumn {
    /// The value `index + offset`.
    Identity {
        /// Added to the row index.
        offset: i64,
    },
    /// Column `v` of the R1 table: `2^(16+e) H + r`, where `index = r + 2^e (H + 2^(14-e))`. `r` is
    /// the rounding remainder, and `H` is the part of the rounded accumulator beyond 16 bits.
    R1Value {
        /// The rounding shift.
        e: u8,
    },
    /// Column `s` of the R1 table, the saturation flag: 0 where `H = 0`, otherwise 1.
    R1Saturated {
        /// The rounding shift.
        e: u8,
    },
    /// Column `c` of the R1 table, the clip value: 0 where `H = 0`.
    R1Clip {
        /// The rounding shift.
        e: u8,
    },
    /// `offset` plus a sum of weighted bit fields of the index. Each field's scale exceeds the
    /// largest total of the fields before it.
    Fields {
        /// Value in row 0.
        offset: i64,
        /// The fields.
        fields: Vec<Field>,
    },
    /// The low `log_size - 1` bits of the index.
    LowBits,
    /// The top bit of the index.
    TopBit,
    /// A registered function of the low bits, zero where the top bit is set; `2^(log_size-1)`
    /// entries.
    HalfFunction(Arc<Vec<i32>>),
    /// A registered function; `2^log_size` entries.
    Function(Arc<Vec<i32>>),
    /// Another column with its first row replaced by a copy of the second, which removes the first
    /// row from the table.
    Later(Box<Self>),
}

/// A rule for finding a tuple's row from its entries. Only provers need it, but it is defined next
/// to the columns that it inverts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowIndex {
    /// The first entry minus an offset.
    First {
        /// Value in row 0.
        offset: i64,
    },
    /// The R1 table for `e`: the row is computed from `v`.
    R1 {
        /// The rounding shift.
        e: u8,
    },
    /// The first entry gives the low bits of the row, and the second gives the top bit.
    Split {
        /// Number of bits of the first entry.
        low: u8,
    },
    /// The first entry is `w = 2^high hi - r` with `r < 2^low`, and the row is `r + 2^low hi`.
    Over {
        /// log2 of the weight of `hi`.
        high: u8,
        /// Number of bits of `r`.
        low: u8,
    },
    /// Every entry is a sum of bit fields, and all the fields together make up the index.
    Fields {
        /// Offset and fields of each entry.
        columns: Vec<(i64, Vec<Field>)>,
    },
    /// Rows are grouped in consecutive runs. The first entry selects the run, and the second the
    /// offset within it.
    Runs {
        /// First row of each run, followed by the end of the last run.
        starts: Arc<Vec<usize>>,
    },
}

impl RowIndex {
    /// Returns the only row that could hold `tuple`, or `None`. The caller must still compare the
    /// row's entries with the tuple.
    #[must_use]
    pub fn row(&self, tuple: &[i64]) -> Option<usize> {
        let first = *tuple.first()?;
        let row = match self {
            Self::First { offset } => first - offset,
            Self::R1 { e } => {
                (first & ((1 << e) - 1)) + (((first >> (16 + e)) + (1 << (14 - e))) << e)
            }
            Self::Split { low } => first + (*tuple.get(1)? << low),
            Self::Over { high, low } => {
                let hi = (first + (1 << low) - 1) >> high;
                ((hi << high) - first) + (hi << low)
            }
            Self::Fields { columns } => {
                let index_bits = |(&entry, (offset, fields)): (&i64, &(i64, Vec<Field>))| {
                    let mut remainder = entry - offset;
                    fields.iter().rev().fold(0, |row, f| {
                        let digit = (remainder / f.scale).clamp(0, (1 << f.len) - 1);
                        remainder -= digit * f.scale;
                        row + (digit << f.from)
                    })
                };
                tuple.iter().zip(columns).map(index_bits).sum()
            }
            Self::Runs { starts } => {
                let run = usize::try_from(first).ok()?;
                let offset = usize::try_from(*tuple.get(1)?).ok()?;
                let start = *starts.get(run)?;
                return (start + offset < *starts.get(run + 1)?).then_some(start + offset);
            }
        };
        usize::try_from(row).ok()
    }
}

/// A lookup table with its tag, its columns and the column id of its multiplicities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Human-readable name.
    pub name: String,
    /// Constant term of every fingerprint, which separates this table from the others.
    pub tag: u32,
    /// log2 of the number of rows.
    pub log_size: usize,
    /// Columns, in tuple order.
    pub columns: Vec<TableColumn>,
    /// The rule for finding a tuple's row.
    pub index: RowIndex,
    /// The committed column of multiplicities.
    pub multiplicity: u32,
}

impl TableColumn {
    /// Compares two definitions, except for a function's entry that is in no row.
    fn has_same_rows(&self, other: &Self) -> bool {
        if let (Self::Later(a), Self::Later(b)) = (self, other)
            && let (Self::Function(a), Self::Function(b)) = (&**a, &**b)
        {
            return a.get(1..) == b.get(1..);
        }
        self == other
    }

    /// Returns the value in row `index` of a table with `2^log_size` rows.
    #[must_use]
    pub fn value(&self, index: usize, log_size: usize) -> i64 {
        let half = 1usize << log_size.saturating_sub(1);
        match self {
            Self::Identity { offset } => index as i64 + offset,
            Self::R1Value { e } => {
                let (r, h) = r1_split(index, *e);
                (h << (16 + e)) + r
            }
            Self::R1Saturated { e } => i64::from(r1_split(index, *e).1 != 0),
            Self::R1Clip { e } => match r1_split(index, *e).1 {
                0 => 0,
                h if h > 0 => i64::from(i16::MAX),
                _ => i64::from(i16::MIN),
            },
            Self::Fields { offset, fields } => {
                offset
                    + fields
                        .iter()
                        .map(|f| f.scale * ((index >> f.from) & ((1 << f.len) - 1)) as i64)
                        .sum::<i64>()
            }
            Self::LowBits => (index % half) as i64,
            Self::TopBit => i64::from(index >= half),
            Self::HalfFunction(f) => f.get(index).map_or(0, |&v| i64::from(v)),
            Self::Function(f) => f.get(index).map_or(0, |&v| i64::from(v)),
            Self::Later(column) => column.value(index.max(1), log_size),
        }
    }

    /// Returns the smallest and largest value. For a [`Self::Later`] column the bounds may be
    /// slightly loose.
    #[must_use]
    pub(crate) fn window(&self, log_size: usize) -> (i64, i64) {
        let rows = 1i64 << log_size;
        let min_max = |f: &[i32]| {
            let (low, high) = f.iter().fold((i32::MAX, i32::MIN), |(low, high), &v| {
                (
                    if v < low { v } else { low },
                    if v > high { v } else { high },
                )
            });
            (i64::from(low), i64::from(high))
        };
        match self {
            Self::Identity { offset } => (*offset, offset + rows - 1),
            Self::Fields { offset, fields } => (
                *offset,
                offset
                    + fields
                        .iter()
                        .map(|f| f.scale * ((1 << f.len) - 1))
                        .sum::<i64>(),
            ),
            Self::LowBits => (0, (rows / 2 - 1).max(0)),
            Self::TopBit | Self::R1Saturated { .. } => (0, 1),
            Self::R1Value { e } => {
                let half = 1i64 << (14 - e);
                (-(half << (16 + e)), ((half - 1) << (16 + e)) + (1 << e) - 1)
            }
            Self::R1Clip { .. } => (i64::from(i16::MIN), i64::from(i16::MAX)),
            Self::HalfFunction(f) => {
                let (low, high) = min_max(f);
                (low.min(0), high.max(0))
            }
            Self::Function(f) => min_max(f),
            Self::Later(column) => column.window(log_size),
        }
    }

    /// Evaluates the column's multilinear extension at `z`, which has `log_size` coordinates.
    #[must_use]
    pub fn evaluate(&self, z: &[QM31]) -> QM31 {
        self.evaluate_at(z)
    }

    /// Like [`Self::evaluate`], on any machine.
    pub(crate) fn evaluate_at<E: Element>(&self, z: &[E]) -> E {
        let n = z.len();
        let int = |value: i64| E::from(signed_ext(value));
        match self {
            Self::Identity { offset } => identity_mle(z) + int(*offset),
            Self::R1Value { e } => {
                let e = *e as usize;
                let h = identity_mle(&z[e..]) - int(1 << (14 - e));
                identity_mle(&z[..e]) + h * int(1 << (16 + e))
            }
            Self::R1Saturated { e } => E::ONE - r1_unsaturated_mle(z, *e),
            Self::R1Clip { e } => {
                let top = z[n - 1];
                let max = int(i64::from(i16::MAX));
                let min = int(i64::from(i16::MIN));
                top * max + (E::ONE - top) * min - r1_unsaturated_mle(z, *e) * max
            }
            Self::Fields { offset, fields } => fields.iter().fold(int(*offset), |sum, f| {
                let (from, len) = (usize::from(f.from), usize::from(f.len));
                sum + identity_mle(z.get(from..from + len).unwrap_or(&[])) * int(f.scale)
            }),
            Self::LowBits => identity_mle(&z[..n - 1]),
            Self::TopBit => z[n - 1],
            Self::HalfFunction(f) => (E::ONE - z[n - 1]) * mle_eval_ints(f, &z[..n - 1]),
            Self::Function(f) => mle_eval_ints(f, z),
            Self::Later(column) => {
                let [first, second] = [0, 1].map(|row| column.value(row, n));
                column.evaluate_at(z) + int(second - first) * eq_at_index(0, z)
            }
        }
    }
}

/// Splits row `index` into `(r, H)`: `r` is the low `e` bits and `H` is the signed remainder of the
/// index.
fn r1_split(index: usize, e: u8) -> (i64, i64) {
    let r = index & ((1 << e) - 1);
    ((r as i64), (index >> e) as i64 - (1 << (14 - e)))
}

/// Evaluates the multilinear extension of `[H = 0]`, which holds where the bits above the low `e`
/// are `10..0`.
fn r1_unsaturated_mle<E: Element>(z: &[E], e: u8) -> E {
    eq_at_index(1 << (14 - e), &z[e as usize..])
}

impl Table {
    /// Returns whether both tables define their rows in the same way, whatever their names and tags.
    #[must_use]
    pub(crate) fn has_same_rows(&self, other: &Self) -> bool {
        let is_same = |(a, b): (&TableColumn, &TableColumn)| a.has_same_rows(b);
        self.log_size == other.log_size
            && self.columns.len() == other.columns.len()
            && self.columns.iter().zip(&other.columns).all(is_same)
    }

    /// Returns whether this is a plain range table `[0, 2^log_size)`.
    #[must_use]
    pub fn is_range(&self) -> bool {
        matches!(
            self.columns.as_slice(),
            [TableColumn::Identity { offset: 0 }]
        )
    }

    /// Returns the row rule and columns of a table whose entries are bit fields of the row index.
    /// Each column is given as `(offset, fields)`.
    #[must_use]
    pub(crate) fn of_fields(columns: &[(i64, Vec<Field>)]) -> (RowIndex, Vec<TableColumn>) {
        let column = |(offset, fields): &(i64, Vec<Field>)| TableColumn::Fields {
            offset: *offset,
            fields: fields.clone(),
        };
        (
            RowIndex::Fields {
                columns: columns.to_vec(),
            },
            columns.iter().map(column).collect(),
        )
    }

    /// Returns all columns as vectors of field elements, for the prover and tests.
    #[must_use]
    pub fn materialise(&self) -> Vec<Vec<M31>> {
        self.columns
            .iter()
            .map(|c| {
                (0..1usize << self.log_size)
                    .map(|i| signed(c.value(i, self.log_size)))
                    .collect()
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::mle_eval_base;

    #[test]
    fn closed_forms_equal_their_rows() {
        let f = Arc::new(
            (0..1 << 14)
                .map(|i: i32| i * i % 1000 - 500)
                .collect::<Vec<_>>(),
        );
        let g = Arc::new((0..1 << 15).map(|i: i32| 7 - i).collect::<Vec<_>>());
        let z: Vec<QM31> = (0..15)
            .map(|k| QM31::from_u32_unchecked(k * 91 + 5, 3 * k, k + 1, 77))
            .collect();
        let mut columns = vec![
            TableColumn::Identity { offset: -9 },
            TableColumn::LowBits,
            TableColumn::TopBit,
            TableColumn::HalfFunction(f),
        ];
        columns.push(TableColumn::Function(g));
        let field = |from, len, scale| Field { from, len, scale };
        columns.push(TableColumn::Fields {
            offset: -5,
            fields: vec![field(0, 4, 1), field(10, 5, 1 << 26)],
        });
        columns.push(TableColumn::Fields {
            offset: 0,
            fields: vec![field(4, 6, 1)],
        });
        for e in [1u8, 4, 8, 12, 13] {
            columns.extend([
                TableColumn::R1Value { e },
                TableColumn::R1Saturated { e },
                TableColumn::R1Clip { e },
            ]);
        }
        for column in columns {
            let rows: Vec<M31> = (0..1usize << 15)
                .map(|i| signed(column.value(i, 15)))
                .collect();
            assert_eq!(column.evaluate(&z), mle_eval_base(&rows, &z), "{column:?}");
            let values = || (0..1usize << 15).map(|i| column.value(i, 15));
            assert_eq!(
                Some(column.window(15)),
                values().min().zip(values().max()),
                "{column:?}"
            );
            let without_first_row = TableColumn::Later(Box::new(column));
            let rows: Vec<M31> = (0..1usize << 15)
                .map(|i| signed(without_first_row.value(i, 15)))
                .collect();
            assert_eq!(
                (without_first_row.evaluate(&z), rows[0]),
                (mle_eval_base(&rows, &z), rows[1]),
                "{without_first_row:?}"
            );
        }
    }

    #[test]
    fn only_a_replaced_entry_is_ignored_when_columns_are_compared() {
        let function = |values: [i32; 2]| TableColumn::Function(Arc::new(values.into()));
        let later = |values| TableColumn::Later(Box::new(function(values)));
        assert!(later([1, 5]).has_same_rows(&later([2, 5])));
        assert!(!later([1, 5]).has_same_rows(&later([1, 6])));
        assert!(!later([1, 5]).has_same_rows(&function([1, 5])));
        assert!(!function([1, 5]).has_same_rows(&function([2, 5])));
    }

    #[test]
    fn row_index_inverts_bit_field_columns() {
        let field = |from, len, scale| Field { from, len, scale };
        let columns = [
            (-3 << 26, vec![field(0, 2, 1), field(2, 3, 1 << 26)]),
            (-64, vec![field(5, 7, 1)]),
        ];
        let (index, columns) = Table::of_fields(&columns);
        for row in 0..1usize << 12 {
            let tuple: Vec<i64> = columns.iter().map(|c| c.value(row, 12)).collect();
            assert_eq!(index.row(&tuple), Some(row), "{tuple:?}");
        }
        // A tuple that is not in the table still maps to a row, so the caller must compare the
        // entries.
        assert!(
            index
                .row(&[1 << 40, 0])
                .is_some_and(|row| columns[0].value(row, 12) != 1 << 40)
        );
        assert!(
            index
                .row(&[-1 << 40, -1000])
                .is_some_and(|row| columns[0].value(row, 12) != -1 << 40)
        );
    }
}
