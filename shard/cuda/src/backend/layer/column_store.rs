//! Storage for a segment's witness columns while the forward pass writes them. A commitment covers
//! all columns concatenated and cut into rows (the stacked rows). Committed columns are views into
//! these rows from the start, so they never need to be copied.

use super::super::CudaBackend;
use super::super::jobs::Jobs;
use super::super::launch::{Buffer, Column};
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::segment::{Circuit, Column as CircuitColumn};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_shard::kernels::layer::WitnessBuffers;
use std::collections::{BTreeMap, BTreeSet};

/// Instructions that a thread needs to clear one word.
const CLEAR_COST: usize = 6;

/// A circuit's committed columns and its uncommitted sum columns, looked up by name. Tracks the
/// columns that have not been written yet. An array of values (cells) is split into equal blocks,
/// each with its own columns.
pub(super) struct ColumnStore<'a, D: Device> {
    backend: &'a CudaBackend<D>,
    ids: BTreeMap<&'a str, usize>,
    unwritten: BTreeSet<usize>,
    columns: Vec<Column<D>>,
    stacked_rows: Column<D>,
}

/// Destination columns to which a kernel writes an array; see `columns.cuh`.
pub(super) struct ColumnTargets<D: Device> {
    /// Device addresses of the columns.
    pub(super) addresses: Buffer<D>,
    /// log2 of the number of cells per block.
    pub(super) block_log: u32,
    /// Number of columns per block.
    pub(super) kinds: usize,
}

impl<D: Device> ColumnTargets<D> {
    pub(super) fn args(&self) -> [Arg; 2] {
        [self.addresses.arg(), Arg::U32(self.block_log)]
    }
}

impl<'a, D: Device> ColumnStore<'a, D> {
    /// Starts a witness as [`allocate_witness`] lays it out.
    pub(super) fn new(
        backend: &'a CudaBackend<D>,
        circuit: &'a Circuit,
        row_log: usize,
        spare_rows: usize,
    ) -> Self {
        let WitnessBuffers { columns, rows, .. } =
            allocate_witness(backend, circuit, row_log, spare_rows);
        let names = circuit
            .columns
            .iter()
            .map(|column| column.name.as_str())
            .chain(circuit.sums.iter().map(|sum| sum.name.as_str()));
        let ids = names.zip(0..).collect();
        // Lookup multiplicities are counted after the forward pass, so no step has to write them.
        let multiplicities: BTreeSet<usize> = circuit
            .tables
            .iter()
            .map(|t| t.multiplicity as usize)
            .collect();
        let unwritten = (0..columns.len())
            .filter(|i| !multiplicities.contains(i))
            .collect();
        Self {
            backend,
            ids,
            unwritten,
            columns,
            stacked_rows: rows,
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.ids.contains_key(name)
    }

    /// Returns the destination columns of an array of `cells` cells and marks them as written.
    /// `names` lists `per_block` columns for the first block, then for the next, and so on. Blocks may
    /// differ in size. Kernels skip the columns that the circuit lacks.
    ///
    /// Returns `None` if a block has no column, or if the sizes do not match.
    pub(super) fn take_targets(
        &mut self,
        names: &[String],
        per_block: usize,
        cells: usize,
    ) -> Option<ColumnTargets<D>> {
        let ids: Vec<_> = (names.iter())
            .map(|name| self.ids.get(name.as_str()).copied())
            .collect();
        let block_len = |ids: &[Option<usize>]| {
            let mut lens = ids.iter().flatten().map(|&id| self.columns[id].len);
            lens.next().filter(|&len| lens.all(|other| other == len))
        };
        let lens: Vec<usize> = (ids.chunks(per_block).map(block_len)).collect::<Option<_>>()?;
        if lens.iter().sum::<usize>() != cells {
            return None;
        }
        // Kernels know one size, so a longer block counts as several of the shortest.
        let shortest = lens.iter().copied().min()?;
        let mut addresses = Vec::new();
        for (ids, len) in ids.chunks(per_block).zip(lens) {
            for first in (0..len).step_by(shortest) {
                let address = |id: usize| self.columns[id].data.address() + 4 * first as u64;
                addresses.extend(ids.iter().map(|id| id.map_or(0, address)));
            }
        }
        for id in ids.iter().flatten() {
            self.unwritten.remove(id);
        }
        Some(ColumnTargets {
            addresses: self.backend.upload_u64(&addresses),
            block_log: shortest.trailing_zeros(),
            kinds: per_block,
        })
    }

    /// Returns all columns and the stacked rows, or `None` if a column was never written.
    pub(super) fn finish(self) -> Option<(Vec<Column<D>>, Column<D>)> {
        self.unwritten
            .is_empty()
            .then_some((self.columns, self.stacked_rows))
    }
}

/// Allocates rows of `2^row_log` elements each, and lays the circuit's columns out in them.
/// `spare_rows` more rows follow them. Only the multiplicities and the space after the last column
/// start as zeros.
pub(super) fn allocate_witness<D: Device>(
    backend: &CudaBackend<D>,
    circuit: &Circuit,
    row_log: usize,
    spare_rows: usize,
) -> WitnessBuffers<CudaBackend<D>> {
    let len = (value_rows(circuit, row_log) + spare_rows) << row_log;
    let stacked = Column {
        data: backend.buffer(4 * len),
        len,
    };
    let column = |(column, offset): (&CircuitColumn, usize)| {
        let len = 1 << column.log_size;
        Column {
            data: stacked.data.slice(4 * offset, 4 * len),
            len,
        }
    };
    let (offsets, used) = circuit.stack();
    let mut columns: Vec<Column<D>> = circuit.columns.iter().zip(offsets).map(column).collect();
    let padding = stacked.data.slice(4 * used, 4 * (len - used));
    let counts = (circuit.tables.iter()).map(|table| &columns[table.multiplicity as usize].data);
    let mut jobs = Jobs::default();
    for zeros in counts.chain([&padding]) {
        let words = zeros.len() / 4;
        jobs.push([zeros.address(), words as u64], words, CLEAR_COST);
    }
    backend.launch_jobs("clear_ranges", &jobs, &[]);
    columns.extend(circuit.sums.iter().map(|sum| Column {
        data: backend.buffer(4 << sum.log_size),
        len: 1 << sum.log_size,
    }));
    WitnessBuffers {
        columns,
        rows: stacked,
        beside: circuit.sums.iter().map(|sum| 4 << sum.log_size).sum(),
    }
}

/// Returns the block names `{name}.0` up to `{name}.{count - 1}`.
pub(super) fn block_names(name: &str, count: usize) -> Vec<String> {
    (0..count).map(|i| format!("{name}.{i}")).collect()
}

/// Returns the block names `{name}.{part}.{block}` for `count` blocks in each part.
pub(super) fn part_block_names(name: &str, parts: usize, count: usize) -> Vec<String> {
    (0..parts)
        .flat_map(|p| block_names(&format!("{name}.{p}"), count))
        .collect()
}

/// Returns the column names `{block}{suffix}`, block by block.
pub(super) fn column_names<K: AsRef<str>>(blocks: &[String], suffixes: &[K]) -> Vec<String> {
    blocks
        .iter()
        .flat_map(|block| {
            suffixes
                .iter()
                .map(move |suffix| format!("{block}{}", suffix.as_ref()))
        })
        .collect()
}
