//! Counts how often each row of a lookup table is used (its LogUp multiplicity), on the GPU that
//! stores the columns.

use super::super::CudaBackend;
use super::super::launch::{Buffer, Column, WARP_SIZE};
use super::super::program::{ProgramBuilder, ROWS_PER_THREAD};
use super::super::sources::RowShard;
use super::retained::RetainedSteps;
use super::row_steps::RowSteps;
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::circuit::segment::Lookup;
use obelysk_protocol::circuit::table::Table;
use obelysk_protocol::field::M31;

/// Size of a thread block's counters, which every supported GPU allows. Must match `count.cu`.
const COUNTER_BYTES: usize = 64 << 10;
/// The registers of a multiprocessor suffice for two such blocks.
const THREADS: u32 = 384;
/// Number of shares into which long lookups are divided: about three for each block that the
/// largest GPU runs at once. Every share ends with an atomic addition for each row that it met.
const SHARES: usize = 768;
/// Minimum cost of a share, which is that of about 2^16 typical lookups.
const MIN_SHARE_COST: usize = 1 << 19;

/// A table whose lookups are counted. Must match `count.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct CountedTable {
    counts: u64,
    log_size: u32,
    first_step: u32,
    base_row: u32,
    unused: u32,
}

/// The positions of the program that one thread block counts. Must match `count.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct CountedShare {
    start: u64,
    len: u32,
    first_block: u32,
}

/// Returns the approximate cost of counting one row of a lookup, in loads of an operand.
fn row_cost(lookup: &Lookup) -> usize {
    let terms = lookup.inputs.iter().flat_map(Expr::terms);
    3 + 2 * lookup.inputs.len() + terms.map(|term| term.factors.len()).sum::<usize>()
}

/// Divides lookups, which are sorted by table, into shares of about equal cost.
fn shares(lookups: &[Lookup]) -> Vec<CountedShare> {
    let total: usize = lookups.iter().map(|it| row_cost(it) << it.log_size).sum();
    let share_cost = (total / SHARES).max(MIN_SHARE_COST);
    let mut shares = Vec::new();
    let mut position = 0;
    let mut budget = 0;
    for (block, lookup) in lookups.iter().enumerate() {
        if block > 0 && lookups[block - 1].table != lookup.table {
            budget = 0;
        }
        let cost = row_cost(lookup);
        let end = position + ROWS_PER_THREAD.max(1 << lookup.log_size);
        while position < end {
            if budget == 0 {
                budget = share_cost;
                shares.push(CountedShare {
                    start: position as u64,
                    len: 0,
                    first_block: block as u32,
                });
            }
            let rows = (budget.div_ceil(cost))
                .next_multiple_of(ROWS_PER_THREAD * WARP_SIZE as usize)
                .min(end - position);
            if let Some(share) = shares.last_mut() {
                share.len += rows as u32;
            }
            position += rows;
            budget = budget.saturating_sub(rows * cost);
        }
    }
    shares
}

impl<D: Device> CudaBackend<D> {
    /// Like [`Self::count_multiplicities`], but copies the counts if they were retained.
    pub(super) fn write_multiplicities(
        &self,
        circuit: &Circuit,
        columns: &[Column<D>],
        missing: Arg,
        retained: Option<&RetainedSteps<'_, D>>,
    ) -> Option<()> {
        let counts: Vec<_> = (circuit.tables.iter())
            .map(|table| columns[table.multiplicity as usize].data.clone())
            .collect();
        if let Some(all) = retained.and_then(RetainedSteps::reuse) {
            let mut offset = 0;
            for column in counts {
                self.copy(&all.slice(offset, column.len()), column.arg());
                offset += column.len();
            }
            return Some(());
        }
        self.count_multiplicities(circuit, columns, missing)?;
        if let Some(retained) = retained {
            retained.retain(&self.concatenate_local(&counts));
        }
        Some(())
    }

    /// Returns the multiplicities of each table, whose columns must be zero, or `None` if a tuple is
    /// not in its table. Tests can thus count values that no forward pass computes.
    #[must_use]
    pub fn count_lookups(&self, circuit: &Circuit, columns: &[Vec<M31>]) -> Option<Vec<Vec<M31>>> {
        let upload = |values: &Vec<M31>| Column {
            data: self.upload_base(values),
            len: values.len(),
        };
        let columns: Vec<_> = columns.iter().map(upload).collect();
        let missing = self.zeros(1);
        self.count_multiplicities(circuit, &columns, missing.arg())?;
        let counts = |table: &Table| columns[table.multiplicity as usize].to_host();
        (missing.read_words(0, 1) == [0]).then(|| circuit.tables.iter().map(counts).collect())
    }

    /// Counts every lookup into its table's multiplicity column, which must start at zero. Sets the
    /// flag `missing` if a table lacks a tuple, and returns `None` if the kernel lacks a table's rule.
    fn count_multiplicities(
        &self,
        circuit: &Circuit,
        columns: &[Column<D>],
        missing: Arg,
    ) -> Option<()> {
        let rules = circuit.tables.iter().map(|it| RowSteps::new(self, it));
        let mut rules: Vec<_> = rules.collect::<Option<_>>()?;
        let (compared_tables, compared_rules): (Vec<&Table>, Vec<_>) = (circuit.tables.iter())
            .zip(&mut rules)
            .filter(|(table, rule)| rule.needs_values(table))
            .unzip();
        let values = self.build_tables(&compared_tables);
        for (i, rule) in compared_rules.into_iter().enumerate() {
            rule.push_comparisons(compared_tables[i], &values[i]);
        }
        let mut tables = Vec::new();
        let mut steps = Vec::new();
        for (table, rule) in circuit.tables.iter().zip(&rules) {
            tables.push(CountedTable {
                counts: columns[table.multiplicity as usize].data.address(),
                log_size: table.log_size as u32,
                first_step: steps.len() as u32,
                base_row: rule.base_row,
                unused: 0,
            });
            steps.extend_from_slice(&rule.steps);
        }
        let lookups = circuit
            .lookups
            .iter()
            .map(|it| rules[it.table].inputs_of(it));
        let mut lookups: Vec<_> = lookups.collect::<Option<_>>()?;
        lookups.sort_by_key(|lookup| lookup.table);
        let mut builder = ProgramBuilder::new(self, circuit, columns);
        for lookup in &lookups {
            builder.push_lookup(lookup, &RowShard::full(lookup.log_size));
            builder.align();
        }
        let program = builder.finish();
        let [operands, blocks, _block_count] = program.args();
        let shares = shares(&lookups);
        let inputs = [cast_slice(&shares), cast_slice(&tables), cast_slice(&steps)]
            .map(|bytes| self.constant(bytes));
        let mut args = vec![operands, blocks];
        args.extend(inputs.iter().map(Buffer::arg));
        args.push(missing);
        self.launch_grid(
            "count_rows",
            shares.len() as u64,
            THREADS,
            COUNTER_BYTES,
            &args,
        );
        Some(())
    }
}
