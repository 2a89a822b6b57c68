//! Encodes the expressions of many lookups and tables as one program, which the kernels that count
//! multiplicities and compute leaves interpret (see `program.cuh`).

use super::CudaBackend;
use super::launch::{Buffer, Column};
use super::layout::Source as SourceAccess;
use super::sources::{RowShard, SourceList, cyclic_access};
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Lookup};
use obelysk_protocol::field::signed;
use std::ops::Range;

/// The most adjacent rows that a thread evaluates together.
pub(super) const ROWS_PER_THREAD: usize = 8;
/// Number of terms that fit in a 64-bit sum between two partial reductions.
const TERMS_PER_SUM: usize = 4;

// The flags of an operand, which `program.cuh` describes.
const READS_ADJACENT: u32 = 1;
const READS_ONE: u32 = 2;
const READS_ANY: u32 = 4;
const IS_ALONE: u32 = 8;
const HAS_FACTOR: u32 = 16;
const FILLS_SUMS: u32 = 32;
const ENDS_EXPRESSION: u32 = 64;

/// A factor of a term, with all that a thread needs to load it. Must match `program.cuh`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct Operand {
    /// The address that element 0 has, or would have if this GPU held it.
    data: u64,
    low_mask: u32,
    flags: u32,
    shift: u32,
    high_mask: u32,
    coef: u32,
    constant: u32,
}

impl Operand {
    fn new(access: &SourceAccess, rows: &RowShard) -> Self {
        let data = access.data.wrapping_sub(4 * u64::from(access.first));
        let shift = access.shift - access.place;
        let high_mask = access.high_mask << access.place;
        let thread_bits = ROWS_PER_THREAD as u32 - 1;
        let is_whole = (rows.range.start | rows.range.end).is_multiple_of(ROWS_PER_THREAD);
        let reads = if (access.low_mask | high_mask.unbounded_shl(shift)) & thread_bits == 0 {
            READS_ONE
        } else if is_whole && access.low_mask >= thread_bits && data.is_multiple_of(16) {
            READS_ADJACENT
        } else {
            READS_ANY
        };
        Self {
            data,
            low_mask: access.low_mask,
            flags: reads,
            shift,
            high_mask,
            ..Self::zeroed()
        }
    }
}

/// A range of rows of one lookup or table. Must match `program.cuh`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct RowBlock {
    /// The position of the first row among the rows of all blocks.
    start: u64,
    first_row: u32,
    rows: u32,
    first_operand: u32,
    /// Number of expressions after the numerator's.
    inputs: u32,
    has_numerator: u32,
    /// The index of the table in the circuit.
    table: u32,
}

/// A program in device memory.
pub(super) struct Program<D: Device> {
    operands: Buffer<D>,
    blocks: Buffer<D>,
    /// The position of each block's first row.
    starts: Vec<usize>,
    /// The position after the last block.
    pub(super) len: usize,
    /// Keeps alive the buffers that the expressions read, including the circuit's columns.
    _buffers: Vec<Buffer<D>>,
}

impl<D: Device> Program<D> {
    /// Returns the first arguments of a kernel that interprets the program.
    pub(super) fn args(&self) -> [Arg; 3] {
        self.args_for(&(0..self.len))
    }

    /// Like [`Self::args`], for a kernel that reads only these positions. Every thread searches for
    /// its block, so the others are left out.
    pub(super) fn args_for(&self, positions: &Range<usize>) -> [Arg; 3] {
        let blocks_before = |position| self.starts.partition_point(|&start| start < position);
        let first = blocks_before(positions.start + 1).saturating_sub(1);
        let count = blocks_before(positions.end).saturating_sub(first);
        [
            self.operands.arg(),
            self.blocks.arg_at(size_of::<RowBlock>() * first),
            Arg::U32(count as u32),
        ]
    }
}

/// Builds a [`Program`] from consecutive blocks of rows.
pub(super) struct ProgramBuilder<'a, D: Device> {
    backend: &'a CudaBackend<D>,
    circuit: &'a Circuit,
    sources: SourceList<'a, D>,
    operands: Vec<Operand>,
    blocks: Vec<RowBlock>,
    len: usize,
}

impl<'a, D: Device> ProgramBuilder<'a, D> {
    pub(super) fn new(
        backend: &'a CudaBackend<D>,
        circuit: &'a Circuit,
        columns: &'a [Column<D>],
    ) -> Self {
        Self {
            backend,
            circuit,
            sources: SourceList::new(backend, circuit, columns),
            operands: Vec::new(),
            blocks: Vec::new(),
            len: 0,
        }
    }

    /// Appends a block with these rows of a lookup. Its numerators are its mask, if it has one.
    pub(super) fn push_lookup(&mut self, lookup: &Lookup, rows: &RowShard) {
        self.push_block(lookup.table, lookup.inputs.len(), rows);
        if let Some(mask) = lookup.masked {
            self.push_numerator(&Expr::source(mask), rows);
        }
        for input in &lookup.inputs {
            self.push_expression(input, rows);
        }
    }

    /// Appends a block with these rows of table number `index`, whose concatenated columns are
    /// `values`. Its numerators are the negated multiplicities.
    pub(super) fn push_table(&mut self, index: usize, values: &Buffer<D>, rows: &RowShard) {
        let table = &self.circuit.tables[index];
        self.push_block(index, table.columns.len(), rows);
        self.push_numerator(&Expr::col(table.multiplicity).scale(-1), rows);
        for column in 0..table.columns.len() as u64 {
            let data = values.address() + ((4 * column) << table.log_size);
            let mut operand = Operand::new(&cyclic_access(data, 1 << table.log_size), rows);
            operand.flags |= IS_ALONE;
            self.operands.push(operand);
        }
        self.sources.buffers.push(values.clone());
    }

    /// Makes the next block start at a multiple of [`ROWS_PER_THREAD`].
    pub(super) const fn align(&mut self) {
        self.len = self.len.next_multiple_of(ROWS_PER_THREAD);
    }

    /// Appends a block, whose expressions must follow.
    fn push_block(&mut self, table: usize, inputs: usize, rows: &RowShard) {
        self.blocks.push(RowBlock {
            start: self.len as u64,
            first_row: rows.range.start as u32,
            rows: rows.range.len() as u32,
            first_operand: self.operands.len() as u32,
            inputs: inputs as u32,
            has_numerator: 0,
            table: table as u32,
        });
        self.len += rows.range.len();
    }

    fn push_numerator(&mut self, numerator: &Expr, rows: &RowShard) {
        if let Some(block) = self.blocks.last_mut() {
            block.has_numerator = 1;
        }
        self.push_expression(numerator, rows);
    }

    fn operand(&mut self, source: Source, rows: &RowShard) -> Operand {
        let index = self.sources.index_of(source, rows);
        Operand::new(&self.sources.accesses[index as usize], rows)
    }

    fn push_expression(&mut self, expression: &Expr, rows: &RowShard) {
        let first = self.operands.len();
        let mut constant = 0;
        let mut terms: usize = 0;
        for term in expression.terms() {
            let coef = signed(term.coef).0;
            let Some((&last, others)) = term.factors.split_last() else {
                constant = coef;
                continue;
            };
            for &factor in others {
                let mut operand = self.operand(factor, rows);
                operand.flags |= HAS_FACTOR;
                self.operands.push(operand);
            }
            let mut operand = self.operand(last, rows);
            operand.coef = coef;
            terms += 1;
            if terms.is_multiple_of(TERMS_PER_SUM) {
                operand.flags |= FILLS_SUMS;
            }
            self.operands.push(operand);
        }
        if terms == 0 {
            self.operands.push(Operand::zeroed());
        }
        self.operands[first].constant = constant;
        match &mut self.operands[first..] {
            [only] if only.coef == 1 || terms == 0 => only.flags |= IS_ALONE,
            [.., last] => last.flags |= ENDS_EXPRESSION,
            [] => {}
        }
    }

    /// Uploads the program.
    pub(super) fn finish(self) -> Program<D> {
        Program {
            operands: self.backend.constant(cast_slice(&self.operands)),
            blocks: self.backend.constant(cast_slice(&self.blocks)),
            starts: self.blocks.iter().map(|b| b.start as usize).collect(),
            len: self.len,
            _buffers: self.sources.buffers,
        }
    }
}
