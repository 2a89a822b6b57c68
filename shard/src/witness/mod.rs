//! Generates a segment's witness: computes the column values from the integer execution trace, then
//! the multiplicities of every lookup.
//!
//! In a trace, the row index varies fastest and the channel index slowest, so the column of a block
//! of channels is a contiguous slice.

pub(crate) mod attention;
pub mod encoder;
pub mod int16;
mod multiplicity;
pub(crate) mod norm;
pub(crate) mod rounding;
mod short_block;
mod table_rows;

use multiplicity::{CountedLookups, count_remaining};
use obelysk_model::wide;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, Lookup};
use obelysk_protocol::field::{M31, P, signed};
use std::collections::{BTreeMap, BTreeSet};

pub use crate::ungrouped::int8_decoder::witness as decoder;
pub use multiplicity::{centred, count};
pub use short_block::shorten_columns;
pub(crate) use table_rows::centred_word;

/// Number of cells that one parallel task writes.
const CELLS_PER_TASK: usize = 1 << 12;

/// The reason why a trace cannot be turned into a witness.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WitnessError {
    /// The circuit has a column that the trace does not fill, or the lengths differ.
    #[error(
        "column `{0}` has no values of the right length: the circuit and the trace belong to \
         different models"
    )]
    Column(String),
    /// A lookup's tuple is not in its table.
    #[error(
        "row {row} of a lookup into `{table}` holds {tuple:?}, which is not in the table: the \
         model has not passed the registration check"
    )]
    Lookup {
        /// Name of the table.
        table: String,
        /// Row of the lookup.
        row: usize,
        /// The tuple that was looked up.
        tuple: Vec<i64>,
    },
}

/// The optional parts of a witness. The columns of a part that is left out may be empty.
#[derive(Clone, Copy)]
pub(crate) struct WitnessParts {
    pub has_multiplicities: bool,
    pub has_sums: bool,
}

impl WitnessParts {
    pub(crate) const ALL: Self = Self {
        has_multiplicities: true,
        has_sums: true,
    };
    pub(crate) const UNCOUNTED: Self = Self {
        has_multiplicities: false,
        has_sums: true,
    };
}

/// Collects a segment's committed columns by name, followed by the rows of its sums (values such as
/// matrix products, which are proved by sumcheck instead of being committed).
pub(crate) struct ColumnBuilder<'a> {
    pub(crate) circuit: &'a Circuit,
    /// The index in `columns` of each name.
    column_indices: BTreeMap<&'a str, usize>,
    columns: Vec<Vec<M31>>,
    /// Name of the first array whose values did not exactly fill the circuit's blocks.
    mismatch: Option<String>,
    parts: WitnessParts,
    counted: CountedLookups,
}

impl<'a> ColumnBuilder<'a> {
    /// Creates a builder that leaves the multiplicities empty.
    pub(crate) fn new(circuit: &'a Circuit) -> Self {
        Self::with_parts(circuit, WitnessParts::UNCOUNTED)
    }

    fn with_parts(circuit: &'a Circuit, parts: WitnessParts) -> Self {
        let names = circuit
            .columns
            .iter()
            .map(|col| col.name.as_str())
            .chain(circuit.sums.iter().map(|sum| sum.name.as_str()));
        let ids: BTreeMap<&str, usize> = names.enumerate().map(|(i, name)| (name, i)).collect();
        Self {
            circuit,
            column_indices: ids,
            columns: vec![Vec::new(); circuit.columns.len() + circuit.sums.len()],
            mismatch: None,
            parts,
            counted: CountedLookups::default(),
        }
    }

    /// Sets a column. A name that the circuit does not have is a bug; it is ignored here, and
    /// `finish` then reports the unfilled column.
    pub(crate) fn set(&mut self, name: &str, values: impl Iterator<Item = i64>) {
        self.set_elements(name, values.map(signed).collect());
    }

    /// Like [`Self::set`], for values that are already field elements.
    fn set_elements(&mut self, name: &str, values: Vec<M31>) {
        if let Some(&i) = self.column_indices.get(name) {
            self.columns[i] = values;
        }
    }

    /// Sets the blocks `{prefix}.0{suffix}`, `{prefix}.1{suffix}`, … from the `count` cells of a
    /// logical array.
    pub(crate) fn fill(
        &mut self,
        prefix: &str,
        suffix: &str,
        count: usize,
        value: impl Fn(usize) -> i64 + Sync,
    ) {
        let mut from = 0;
        for block in 0.. {
            let Some(&i) = self
                .column_indices
                .get(format!("{prefix}.{block}{suffix}").as_str())
            else {
                break;
            };
            let to = from + (1usize << self.circuit.columns[i].log_size);
            if to > count {
                break;
            }
            self.columns[i] = column(to - from, |k| value(from + k));
            from = to;
        }
        if from != count {
            self.mismatch
                .get_or_insert_with(|| format!("{prefix}.*{suffix}"));
        }
    }

    /// Like [`Self::fill`], with the values from a slice.
    pub(crate) fn set_blocks<T: Copy + Into<i64> + Sync>(
        &mut self,
        prefix: &str,
        suffix: &str,
        values: &[T],
    ) {
        self.fill(prefix, suffix, values.len(), |k| values[k].into());
    }

    /// Sets the per-row column `{name}.row.{column}`.
    pub(crate) fn set_row(
        &mut self,
        name: &str,
        column: &str,
        rows: usize,
        value: impl Fn(usize) -> i64,
    ) {
        self.set(&format!("{name}.row.{column}"), (0..rows).map(value));
    }

    fn has_column(&self, name: &str) -> bool {
        self.column_indices.contains_key(name)
    }

    /// Returns whether the column or sum with this index must be filled.
    fn needs(&self, index: usize) -> bool {
        self.parts.has_sums || index < self.circuit.columns.len()
    }

    /// Returns the indices of the lookups whose first entry reads one of these committed columns,
    /// or none if no multiplicities are wanted.
    fn lookups_to_count(&self, names: impl Iterator<Item = String>) -> Vec<usize> {
        if !self.parts.has_multiplicities {
            return Vec::new();
        }
        let columns: BTreeSet<Source> = names
            .filter_map(|name| self.column_indices.get(name.as_str()))
            .map(|&index| Source::Col(index as u32))
            .collect();
        let reads_column = |lookup: &Lookup| {
            let mut factors = lookup.inputs[0].terms().flat_map(|term| term.factors);
            factors.any(|factor| columns.contains(factor))
        };
        let lookups = &self.circuit.lookups;
        (0..lookups.len())
            .filter(|&i| reads_column(&lookups[i]))
            .collect()
    }

    /// Returns the columns, or an error if one has the wrong length or a lookup is false.
    pub(crate) fn finish(self) -> Result<Vec<Vec<M31>>, WitnessError> {
        if let Some(name) = self.mismatch {
            return Err(WitnessError::Column(name));
        }
        let columns = self
            .circuit
            .columns
            .iter()
            .map(|col| (&col.name, col.log_size));
        for (i, (name, log_size)) in columns
            .chain(
                self.circuit
                    .sums
                    .iter()
                    .map(|sum| (&sum.name, sum.log_size)),
            )
            .enumerate()
        {
            let is_multiplicity = self
                .circuit
                .tables
                .iter()
                .any(|table| table.multiplicity as usize == i);
            if !is_multiplicity && self.needs(i) && self.columns[i].len() != 1 << log_size {
                return Err(WitnessError::Column(name.clone()));
            }
        }
        if self.parts.has_multiplicities {
            let counts = count_remaining(self.circuit, &self.columns, &self.counted)?;
            return Ok(with_multiplicities(self.circuit, self.columns, counts));
        }
        Ok(self.columns)
    }
}

/// Builds a column of `len` values that are computed from their index.
fn column(len: usize, value: impl Fn(usize) -> i64 + Sync) -> Vec<M31> {
    write_in_parallel(len, &|first, cells| write_cells(cells, first, &value))
}

/// Writes the values with consecutive indices from `first` on.
fn write_cells(cells: &mut [M31], first: usize, value: &impl Fn(usize) -> i64) {
    // Almost all values are between -p and p. A loop that assumes so has no branch and vectorises.
    let are_small = wide!({
        let mut are_small = true;
        for (cell, k) in cells.iter_mut().zip(first..) {
            let v = value(k);
            let positive = v + (v >> 63 & i64::from(P));
            are_small &= positive.cast_unsigned() < u64::from(P);
            *cell = M31::from_u32_unchecked(positive as u32);
        }
        are_small
    });
    if !are_small {
        for (cell, k) in cells.iter_mut().zip(first..) {
            *cell = signed(value(k));
        }
    }
}

/// Builds a column on all cores; `write` must fill each chunk, and gets the index of its first cell. This
/// function is not generic, so that the threading code is not compiled once per column.
fn write_in_parallel(len: usize, write: &(dyn Fn(usize, &mut [M31]) + Sync)) -> Vec<M31> {
    let mut cells: Vec<M31> = crate::unfilled::vec(len);
    cells
        .par_chunks_mut(CELLS_PER_TASK)
        .enumerate()
        .for_each(|(task, cells)| write(task * CELLS_PER_TASK, cells));
    cells
}

/// Adds the multiplicity columns.
pub(crate) fn add_multiplicities(
    circuit: &Circuit,
    columns: Vec<Vec<M31>>,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    let counts = count(circuit, &columns)?;
    Ok(with_multiplicities(circuit, columns, counts))
}

/// Sets the multiplicity column of each table.
fn with_multiplicities(
    circuit: &Circuit,
    mut columns: Vec<Vec<M31>>,
    multiplicities: Vec<Vec<M31>>,
) -> Vec<Vec<M31>> {
    for (table, column) in circuit.tables.iter().zip(multiplicities) {
        columns[table.multiplicity as usize] = column;
    }
    columns
}
