//! Computes the LogUp multiplicities: the number of times that each table row is looked up.

use super::WitnessError;
use super::table_rows::find_rows;
use crate::kernels::rows::{derived_rows, table_column};
use crate::kernels::simd::Monomials;
use crate::packed::Registers;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Lookup};
use obelysk_protocol::circuit::table::{RowIndex, Table, TableColumn};
use obelysk_protocol::field::{M31, P, signed};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the representative of a field element in `(-p/2, p/2]`.
#[inline]
#[must_use]
pub fn centred(v: M31) -> i64 {
    let v = i64::from(v.0);
    if v > i64::from(P) / 2 {
        v - i64::from(P)
    } else {
        v
    }
}

/// Returns one multiplicity column per table.
///
/// # Errors
/// [`WitnessError::Lookup`] with a tuple that is not in its table.
pub fn count(circuit: &Circuit, columns: &[Vec<M31>]) -> Result<Vec<Vec<M31>>, WitnessError> {
    count_remaining(circuit, columns, &CountedLookups::default())
}

/// The lookups that were counted while their columns were filled.
#[derive(Default)]
pub(super) struct CountedLookups {
    /// Their indices in the circuit.
    pub lookups: BTreeSet<usize>,
    /// Their multiplicities, by table.
    pub hits: BTreeMap<usize, Vec<u32>>,
}

/// Like [`count`], but takes the multiplicities of some lookups from `counted`.
pub(super) fn count_remaining(
    circuit: &Circuit,
    columns: &[Vec<M31>],
    counted: &CountedLookups,
) -> Result<Vec<Vec<M31>>, WitnessError> {
    let lookups = circuit.lookups.iter().enumerate();
    let remaining: Vec<&Lookup> = lookups
        .filter_map(|(i, lookup)| (!counted.lookups.contains(&i)).then_some(lookup))
        .collect();
    let derived = DerivedRows::new(circuit, &remaining);
    let sources = LookupSources {
        columns,
        derived: &derived,
    };
    let multiplicities = |table: usize| {
        let mut lookups = remaining.clone();
        lookups.retain(|lookup| lookup.table == table);
        let mut counts = count_table(circuit, sources, table, &lookups)?;
        if let Some(hits) = counted.hits.get(&table) {
            add_values(&mut counts, hits);
        }
        // A circuit has fewer than p lookups into one table.
        Ok(bytemuck::cast_vec(counts))
    };
    let tables = (0..circuit.tables.len()).into_par_iter();
    tables.map(multiplicities).collect()
}

/// Adds `values` to `sums`, element by element.
#[inline(always)]
pub(super) fn add_values(sums: &mut [u32], values: &[u32]) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += value;
    }
}

/// The rows that are derived from the circuit alone, for every source and length that a lookup
/// reads.
struct DerivedRows(BTreeMap<(Source, usize), Vec<M31>>);

impl DerivedRows {
    fn new(circuit: &Circuit, lookups: &[&Lookup]) -> Self {
        let sources = |lookup: &&Lookup| {
            let factors = lookup
                .inputs
                .iter()
                .flat_map(Expr::terms)
                .flat_map(|t| t.factors)
                .copied();
            factors
                .chain(lookup.masked)
                .map(|source| (source, lookup.log_size))
                .collect::<Vec<_>>()
        };
        let mut needed: Vec<(Source, usize)> = lookups
            .iter()
            .flat_map(sources)
            .filter(|(s, _)| circuit.witness_index(*s).is_none())
            .collect();
        needed.sort_unstable();
        needed.dedup();
        Self(
            needed
                .into_par_iter()
                .map(|(source, log)| ((source, log), derived_rows(circuit, source, log)))
                .collect(),
        )
    }

    fn rows(&self, source: Source, log: usize) -> &[M31] {
        self.0.get(&(source, log)).map_or(&[], Vec::as_slice)
    }
}

/// The data that lookups read.
#[derive(Clone, Copy)]
struct LookupSources<'a> {
    /// The committed columns, followed by the virtual columns of `Circuit::sums`, each of which is
    /// a sum of products.
    columns: &'a [Vec<M31>],
    derived: &'a DerivedRows,
}

/// Number of lookups for each row of a table from which a task's own counts pay off.
const MIN_LOOKUPS_PER_ROW: usize = 4;

fn count_table(
    circuit: &Circuit,
    sources: LookupSources<'_>,
    table: usize,
    lookups: &[&Lookup],
) -> Result<Vec<u32>, WitnessError> {
    let zero_counts = || vec![0u32; 1 << circuit.tables[table].log_size];
    if lookups.is_empty() {
        return Ok(zero_counts());
    }
    let rows = columns_to_compare(&circuit.tables[table]);
    let add = |mut a: Vec<u32>, b: Vec<u32>| {
        add_values(&mut a, &b);
        Ok(a)
    };
    let add_lookup = |counts: Result<Vec<u32>, WitnessError>, lookup: &&Lookup| {
        counts.and_then(|mut counts| {
            count_lookup(circuit, sources, lookup, &rows, &mut counts).map(|()| counts)
        })
    };
    // Each parallel task counts into its own table; the tables are summed at the end.
    let lookup_rows: usize = lookups.iter().map(|lookup| 1 << lookup.log_size).sum();
    let max_tasks = (lookup_rows >> circuit.tables[table].log_size) / MIN_LOOKUPS_PER_ROW;
    let tasks = lookups
        .par_iter()
        .with_min_len(lookups.len() / max_tasks.clamp(1, 4 * rayon::current_num_threads()));
    tasks
        .fold(|| Ok(zero_counts()), add_lookup)
        .reduce(|a, b| add(a?, b?))
        .unwrap_or_else(|| Ok(zero_counts()))
}

/// Returns the contents of a table's columns, with an empty vector for a column that a tuple cannot
/// differ from, because its row is computed from that entry alone.
fn columns_to_compare(table: &Table) -> Vec<Vec<M31>> {
    let contents = |(i, column): (usize, &TableColumn)| match (column, &table.index) {
        (TableColumn::Identity { offset: a }, RowIndex::First { offset: b })
            if i == 0 && a == b =>
        {
            Vec::new()
        }
        _ => table_column(column, table.log_size),
    };
    table.columns.iter().enumerate().map(contents).collect()
}

/// Number of rows that are looked up together, chosen so that their tuples stay in the L1 cache.
const ROWS_PER_CHUNK: usize = 1 << 10;

/// Adds one lookup's hits to `counts`. `columns` comes from [`columns_to_compare`].
fn count_lookup(
    circuit: &Circuit,
    sources: LookupSources<'_>,
    lookup: &Lookup,
    columns: &[Vec<M31>],
    counts: &mut [u32],
) -> Result<(), WitnessError> {
    let table = &circuit.tables[lookup.table];
    let size = 1usize << lookup.log_size;
    let inputs: Vec<Expression<'_>> = lookup
        .inputs
        .iter()
        .map(|expr| Expression::new(circuit, sources, expr, lookup.log_size))
        .collect();
    let mask_rows = lookup
        .masked
        .map(|mask| sources.derived.rows(mask, lookup.log_size));
    let count = ROWS_PER_CHUNK.min(size);
    let mut buffers = vec![vec![signed(0); count]; inputs.len()];
    let mut rows = vec![0i32; count];
    for from in (0..size).step_by(count) {
        let entries = inputs.iter().zip(&mut buffers);
        let entries: Vec<&[M31]> = entries
            .map(|(input, buffer)| input.evaluate(from, buffer))
            .collect();
        find_rows(&table.index, &entries, &mut rows);
        let mask = mask_rows.map(|mask| &mask[from..from + count]);
        let mut first_invalid = add_hits(&rows, mask, counts);
        for (column, entry) in columns.iter().zip(&entries).filter(|(c, _)| !c.is_empty()) {
            first_invalid = first_invalid.min(first_difference(&rows, mask, column, entry));
        }
        if first_invalid < count {
            return Err(WitnessError::Lookup {
                table: table.name.clone(),
                row: from + first_invalid,
                tuple: entries
                    .iter()
                    .map(|entry| centred(entry[first_invalid]))
                    .collect(),
            });
        }
    }
    Ok(())
}

/// Counts the rows that the mask leaves active. Returns the index of the first that is outside the
/// table, or the number of rows.
#[inline(never)]
fn add_hits(rows: &[i32], mask: Option<&[M31]>, counts: &mut [u32]) -> usize {
    // A negative row becomes an index past the end of every table.
    let mut misses = |&row: &i32| {
        counts
            .get_mut(row as usize)
            .map(|hits| *hits += 1)
            .is_none()
    };
    let first = match mask {
        None => rows.iter().position(misses),
        Some(mask) => rows
            .iter()
            .zip(mask)
            .position(|(row, bit)| bit.0 != 0 && misses(row)),
    };
    first.unwrap_or(rows.len())
}

/// Returns the index of the first active entry that differs from its row of a table's column, or
/// the number of rows.
#[inline(never)]
fn first_difference(rows: &[i32], mask: Option<&[M31]>, column: &[M31], entries: &[M31]) -> usize {
    // An honest witness has no difference, which a loop without branches shows sooner. Rows outside
    // the table are found by `add_hits`.
    let last_row = column.len() - 1;
    let column = &column[..=last_row];
    let differences = rows
        .iter()
        .zip(entries)
        .map(|(&row, entry)| column[row as usize & last_row].0 ^ entry.0);
    let any = match mask {
        None => differences.fold(0, |any, bits| any | bits),
        Some(mask) => differences
            .zip(mask)
            .fold(0, |any, (bits, bit)| any | bits & bit.0.wrapping_neg()),
    };
    if any == 0 {
        return rows.len();
    }
    let differs = |(i, (&row, entry)): (usize, (&i32, &M31))| {
        column.get(row as usize) != Some(entry) && mask.is_none_or(|mask| mask[i].0 != 0)
    };
    rows.iter()
        .zip(entries)
        .enumerate()
        .position(differs)
        .unwrap_or(rows.len())
}

/// A lookup's input expression, prepared for evaluation chunk by chunk. Short factors are repeated
/// to the length of a chunk, or of the whole lookup if that is shorter.
struct Expression<'a>(Vec<(M31, Vec<Cow<'a, [M31]>>)>);

impl<'a> Expression<'a> {
    fn new(circuit: &Circuit, sources: LookupSources<'a>, expr: &Expr, log: usize) -> Self {
        let LookupSources { columns, derived } = sources;
        let factor = |&source: &Source| {
            let rows = circuit
                .witness_index(source)
                .map_or_else(|| derived.rows(source, log), |index| &columns[index]);
            let min_len = ROWS_PER_CHUNK.min(1 << log);
            if rows.len() < min_len {
                Cow::Owned(rows.repeat(min_len / rows.len().max(1)))
            } else {
                Cow::Borrowed(rows)
            }
        };
        Self(
            expr.terms()
                .map(|t| (signed(t.coef), t.factors.iter().map(factor).collect()))
                .collect(),
        )
    }

    /// Evaluates the expression on `buffer.len()` rows, starting at row `from`. A plain column is
    /// returned without a copy.
    fn evaluate<'b>(&'b self, from: usize, buffer: &'b mut [M31]) -> &'b [M31] {
        let len = buffer.len();
        let chunk = |factor: &'b Cow<'a, [M31]>| &factor[from & (factor.len() - 1)..][..len];
        if let [(coef, factors)] = self.0.as_slice()
            && let (1, [column]) = (coef.0, factors.as_slice())
        {
            return chunk(column);
        }
        let mut sum = Monomials::default();
        for (coef, factors) in &self.0 {
            sum.push(*coef, factors.iter().map(chunk));
        }
        sum.write(Registers::best(), buffer);
        buffer
    }
}
