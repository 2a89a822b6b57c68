//! Fills the columns of a gate circuit, in the order that [`obelysk_gates::circuit`] gives.

use obelysk_gates::Recording;
use obelysk_gates::circuit::Block;
use obelysk_gates::gate::Row;
use obelysk_gates::table::{TABLE_LOG, table_row};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::field::{M31, P, signed};

/// Number of rows that are computed together. Their registers stay in the cache.
const CHUNK_ROWS: usize = 1024;
const TABLE_ROWS: usize = 1 << TABLE_LOG;

/// Returns the fixed columns, to which a key commits.
#[must_use]
pub fn fixed(recording: &Recording) -> Vec<Vec<M31>> {
    let blocks = recording.shape().blocks();
    let wiring = blocks
        .par_iter()
        .map(|block| recording.fixed_columns(block));
    let (_, table_columns) = recording.shape().table();
    let rows: Vec<_> = (0..TABLE_ROWS as u32).map(table_row).collect();
    let table = (0..table_columns).map(|column| {
        let cells = rows.iter().map(|row| M31::from_u32_unchecked(row[column]));
        cells.collect()
    });
    wiring
        .into_vec()
        .into_iter()
        .flatten()
        .chain(table)
        .collect()
}

/// Returns the witness columns.
pub(crate) fn witness(recording: &Recording) -> Vec<Vec<M31>> {
    let mut columns = Vec::new();
    let (relations, _) = recording.shape().table();
    let mut numerators = vec![vec![signed(0); TABLE_ROWS]; relations.len()];
    for block in recording.shape().blocks() {
        let row = block.gate.row();
        let cells = cells(recording, &block, &row);
        let counts = row.lookups.par_iter().map(|(relation, tuple)| {
            (*relation, count_table_rows(&relation.row_of(tuple), &cells))
        });
        for (relation, counts) in counts.into_vec() {
            let pairs = numerators[relation as usize].iter_mut().zip(counts);
            for (numerator, count) in pairs.filter(|(_, count)| *count > 0) {
                *numerator -= M31::from_u32_unchecked(count);
            }
        }
        columns.extend(cells);
    }
    columns.extend(numerators);
    let readers = recording.public_readers().iter().copied();
    columns.push(readers.map(M31::from_u32_unchecked).collect());
    columns
}

/// Returns a column for each cell of a block's row.
fn cells(recording: &Recording, block: &Block, row: &Row) -> Vec<Vec<M31>> {
    let new_column = |_| vec![signed(0); block.rows.len()];
    let mut columns = row.cells.par_iter().map(new_column).into_vec();
    let starts = block.rows.clone().step_by(CHUNK_ROWS);
    let mut chunks: Vec<(usize, Vec<&mut [M31]>)> =
        starts.map(|start| (start, Vec::new())).collect();
    for column in &mut columns {
        for ((_, parts), part) in chunks.iter_mut().zip(column.chunks_mut(CHUNK_ROWS)) {
            parts.push(part);
        }
    }
    chunks.into_par_iter().for_each(|(start, parts)| {
        let gate = block.gate;
        let rows = (start..block.rows.end).take(CHUNK_ROWS);
        let mut registers = Vec::new();
        let count = rows.len();
        rows.for_each(|i| gate.push_registers(&recording.wires(gate, i), &mut registers));
        let rows = registers.chunks_exact(registers.len() / count);
        for (part, &cell) in parts.into_iter().zip(&row.cells) {
            for (out, registers) in part.iter_mut().zip(rows.clone()) {
                out.0 = cell.of(registers);
            }
        }
    });
    columns
}

/// Counts how often a linear expression of the cells names each row of the byte table.
fn count_table_rows(table_row: &Expr, cells: &[Vec<M31>]) -> Vec<u32> {
    let mut counts = vec![0; TABLE_ROWS];
    let rows = cells[0].len();
    // The cells of a lookup have at most 25 bits, so these sums cannot overflow.
    let mut sums = vec![0u64; rows.min(CHUNK_ROWS)];
    for start in (0..rows).step_by(CHUNK_ROWS) {
        let mut constant = 0;
        for term in table_row.terms() {
            let coefficient = u64::from(signed(term.coef).0);
            let [Source::Col(column)] = *term.factors else {
                constant += coefficient;
                continue;
            };
            for (sum, cell) in sums.iter_mut().zip(&cells[column as usize][start..]) {
                *sum += coefficient * u64::from(cell.0);
            }
        }
        for sum in &mut sums {
            let value = (std::mem::take(sum) + constant) % u64::from(P);
            counts[value as usize % TABLE_ROWS] += 1;
        }
    }
    counts
}
