//! Lays out gates as a [`Circuit`], whose lookups form one *bus*.
//!
//! A tuple on the bus is an address and four coordinates. Each reader adds `1 / (β - tuple)` to the
//! LogUp sum, and the writer subtracts that once for every reader. The sum is 0 only if every
//! tuple that was read was also written. A wire's address has one writer, so its readers agree.
//!
//! | Columns | In this order |
//! |---|---|
//! | witness | each block's cells; each relation's numerators; the readers of each public wire |
//! | fixed | each block's coefficient, and its ports' addresses and numerators; the byte table |

use crate::GateError;
use crate::gate::{Gate, Role, Value, limbs};
use crate::table::{BYTE_COLUMNS, BYTE_RELATIONS, Relation, TABLE_COLUMNS, TABLE_LOG};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Column, Constraint, Lookup};
use obelysk_protocol::circuit::table::{MAX_TUPLE, RowIndex, Table, TableColumn};
use obelysk_protocol::transcript::Digest;
use std::ops::Range;
use std::sync::Arc;

/// Number of wires that the verifier writes: 0, 1, the output's eight words, and further zeros.
pub(crate) const PUBLIC_WIRES: u32 = 16;
/// The address of the output's first word.
pub(crate) const OUTPUT_ADDRESS: u32 = 2;
/// log2 of the most leaves on the bus. With p readers of a false tuple, its fractions would cancel.
pub(crate) const MAX_LEAVES_LOG: usize = 30;
/// The rows of the shortest block, which fill a SIMD register.
const MIN_BLOCK_ROWS: u64 = 16;
/// The most blocks of one gate. Each adds its columns to a proof, and with three, at most an eighth
/// of the rows of a large circuit are padding.
const MAX_BLOCKS: u32 = 3;

/// The number of rows of each gate, which is all that a verifier knows about a computation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape([u32; Gate::ALL.len()]);

/// Rows of one gate that share their columns. Their number is a power of two.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Block {
    /// The kind of gate.
    pub gate: Gate,
    /// The rows, among all of that kind.
    pub rows: Range<usize>,
}

impl Shape {
    /// The shape of every compressed proof. It holds a join of two proofs of up to 2^28 cells.
    pub const STANDARD: Self = Self([5 << 18, 1 << 17, 1 << 17, 5 << 17, 5 << 16, 3 << 20, 0, 0]);
    /// The shape of the circuit that verifies a compressed proof for the contract.
    pub(crate) const WRAP: Self =
        Self([9 << 16, 1 << 16, 1 << 16, 1 << 18, 5 << 15, 3 << 19, 0, 0]);

    /// Returns the smallest shape that holds this many of each of [`Gate::ALL`].
    ///
    /// # Errors
    /// [`GateError::TooLarge`] if the bus would have too many leaves.
    pub(crate) fn holding(gates: [usize; Gate::ALL.len()]) -> Result<Self, GateError> {
        let mut shape = Self([0; _]);
        for (padded, count) in shape.0.iter_mut().zip(gates) {
            let mut rows = (count.min(1 << MAX_LEAVES_LOG) as u64).next_multiple_of(MIN_BLOCK_ROWS);
            while rows.count_ones() > MAX_BLOCKS {
                rows += 1 << rows.trailing_zeros();
            }
            *padded = rows as u32;
        }
        let fits = GateCircuit::new(shape, &Digest::default()).whole.tree_log() <= MAX_LEAVES_LOG;
        fits.then_some(shape).ok_or(GateError::TooLarge)
    }

    /// Returns the number of rows of each of [`Gate::ALL`], without those for sampling if it has none.
    #[must_use]
    pub fn rows(&self) -> &[u32] {
        match self.has_sampling() {
            true => &self.0,
            false => &self.0[..Gate::FROZEN],
        }
    }

    /// Returns the number of rows of one gate.
    #[must_use]
    pub(crate) const fn rows_of(&self, gate: Gate) -> u32 {
        self.0[gate as usize]
    }

    fn has_sampling(&self) -> bool {
        self.0[Gate::FROZEN..].iter().any(|&rows| rows > 0)
    }

    /// Returns the relations of its byte table, and the number of that table's columns.
    #[must_use]
    pub fn table(&self) -> (&'static [Relation], usize) {
        match self.has_sampling() {
            true => (&Relation::ALL, TABLE_COLUMNS),
            false => (&Relation::ALL[..BYTE_RELATIONS], BYTE_COLUMNS),
        }
    }

    /// Returns the number of cells in all columns, by which a prover's time and memory grow.
    #[must_use]
    pub fn cells(self) -> u64 {
        GateCircuit::new(self, &Digest::default())
            .whole
            .placement()
            .1
    }

    /// Returns the number of gates that multiply and add.
    #[must_use]
    pub const fn products(&self) -> u32 {
        self.0[Gate::MulAdd as usize]
    }

    /// Returns the blocks, in the order of their columns.
    #[must_use]
    pub fn blocks(self) -> Vec<Block> {
        let mut blocks = Vec::new();
        for (gate, count) in Gate::ALL.into_iter().zip(self.0) {
            let mut start = 0;
            while let Some(log_size) = (count as usize - start).checked_ilog2() {
                let rows = start..start + (1 << log_size);
                start = rows.end;
                blocks.push(Block { gate, rows });
            }
        }
        blocks
    }
}

/// Returns a digest's little-endian words.
#[must_use]
pub fn words_of(digest: &Digest) -> [u32; 8] {
    std::array::from_fn(|i| u32::from_le_bytes(digest.as_chunks().0[i]))
}

/// Returns the values of the public wires.
pub(crate) fn public_values(output: &Digest) -> Vec<Value> {
    let mut values = vec![limbs(0), limbs(1)];
    values.extend(words_of(output).map(limbs));
    values.resize(PUBLIC_WIRES as usize, Value::default());
    values
}

/// The circuit of a shape and an output.
#[derive(Clone, Debug)]
pub struct GateCircuit {
    shape: Shape,
    whole: Circuit,
    /// Number of witness columns. The fixed ones follow them.
    witness_columns: usize,
}

impl GateCircuit {
    /// Builds the circuit.
    #[must_use]
    pub fn new(shape: Shape, output: &Digest) -> Self {
        let mut builder = Builder::default();
        let blocks = shape.blocks();
        let first_cells: Vec<u32> = blocks
            .iter()
            .map(|block| builder.add_cells(block))
            .collect();
        let (relations, table_columns) = shape.table();
        let first_numerator = builder.add_columns(relations.len(), TABLE_LOG);
        builder.add_public_wires(output);
        let witness_columns = builder.0.columns.len();

        for (block, first_cell) in blocks.iter().zip(first_cells) {
            builder.add_gates(block, first_cell);
        }
        let table = builder.add_columns(table_columns, TABLE_LOG);
        for (&relation, numerator) in relations.iter().zip(first_numerator..) {
            let tuple = renumbered(relation.tuple(), |column| table + column);
            builder.add_leaves(address_of(relation), tuple, Some(numerator), TABLE_LOG);
        }
        Self {
            shape,
            whole: builder.0,
            witness_columns,
        }
    }

    /// Returns the number of rows of each gate.
    #[must_use]
    pub const fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the circuit with all columns.
    #[must_use]
    pub const fn whole(&self) -> &Circuit {
        &self.whole
    }

    /// Returns the witness columns and the fixed columns, which are committed separately.
    #[must_use]
    pub fn stacks(&self) -> [Circuit; 2] {
        let (witness, fixed) = self.whole.columns.split_at(self.witness_columns);
        [witness, fixed].map(|columns| Circuit {
            columns: columns.to_vec(),
            ..Circuit::default()
        })
    }
}

#[derive(Default)]
struct Builder(Circuit);

impl Builder {
    /// Adds columns, and returns the id of the first.
    fn add_columns(&mut self, count: usize, log_size: usize) -> u32 {
        let first = self.0.columns.len();
        self.0
            .columns
            .extend((first..first + count).map(|id| Column {
                name: id.to_string(),
                log_size,
            }));
        first as u32
    }

    fn add_cells(&mut self, block: &Block) -> u32 {
        self.add_columns(
            block.gate.row().cells.len(),
            block.rows.len().ilog2() as usize,
        )
    }

    /// Adds the circuit's only table, whose rows the verifier writes to the bus.
    fn add_public_wires(&mut self, output: &Digest) {
        let log_size = PUBLIC_WIRES.ilog2() as usize;
        let values = public_values(output);
        let mut columns = vec![TableColumn::Identity { offset: 0 }];
        columns.extend((0..4).map(|i| {
            let coordinates = values.iter().map(|value| value[i].cast_signed());
            TableColumn::Function(Arc::new(coordinates.collect()))
        }));
        let multiplicity = self.add_columns(1, log_size);
        self.0.tables.push(Table {
            name: "bus".to_owned(),
            tag: 0,
            log_size,
            columns,
            index: RowIndex::First { offset: 0 },
            multiplicity,
        });
    }

    /// Adds a block's fixed columns, ports, lookups and constraints.
    fn add_gates(&mut self, block: &Block, first_cell: u32) {
        let row = block.gate.row();
        let log_size = block.rows.len().ilog2() as usize;
        let coefficient = self.add_columns(row.has_coefficient.into(), log_size);
        let cells = row.cells.len() as u32;
        let id = |column: u32| {
            if column < cells {
                first_cell + column
            } else {
                coefficient
            }
        };

        let mut address = Expr::default();
        let mut numerator = None;
        for port in row.ports {
            if port.role == Role::Following {
                address = address + Expr::constant(1);
            } else {
                address = Expr::col(self.add_columns(1, log_size));
                numerator = (port.role == Role::ReadOrWrite).then(|| self.add_columns(1, log_size));
            }
            self.add_leaves(
                address.clone(),
                renumbered(port.value, id),
                numerator,
                log_size,
            );
        }
        for (relation, tuple) in row.lookups {
            self.add_leaves(address_of(relation), renumbered(tuple, id), None, log_size);
        }
        for expr in renumbered(row.constraints, id) {
            let name = format!("{:?}", block.gate);
            self.0.constraints.push(Constraint {
                name,
                expr,
                log_size,
            });
        }
    }

    /// Puts a tuple of every row on the bus. Without a column of numerators, they are all 1.
    fn add_leaves(
        &mut self,
        address: Expr,
        value: Vec<Expr>,
        numerator: Option<u32>,
        log_size: usize,
    ) {
        let mut inputs = vec![address];
        inputs.extend(value);
        inputs.resize(MAX_TUPLE, Expr::default());
        self.0.lookups.push(Lookup {
            table: 0,
            inputs,
            log_size,
            masked: numerator.map(Source::Col),
        });
    }
}

fn address_of(relation: Relation) -> Expr {
    Expr::constant(relation.address().into())
}

/// Replaces the columns of a row with those of the circuit.
fn renumbered(expressions: Vec<Expr>, id: impl Fn(u32) -> u32) -> Vec<Expr> {
    let renumber = |source| match source {
        Source::Col(column) => Source::Col(id(column)),
        other => other,
    };
    expressions
        .into_iter()
        .map(|expr| expr.map_sources(renumber))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_cover_the_gates_with_little_padding() {
        for count in (0..3000).step_by(97).chain([(7 << 20) + 1, 80 << 15]) {
            let blocks = Shape::holding([count, 0, 0, 0, 0, 0, 0, 0])
                .unwrap()
                .blocks();
            let rows = blocks.iter().fold(0, |end, block| {
                assert!(block.rows.start == end && block.rows.len().is_power_of_two());
                block.rows.end
            });
            assert!(
                blocks.len() <= 3 && rows - count < 16.max(rows / 8),
                "{count}"
            );
        }
    }

    #[test]
    fn a_bus_with_too_many_readers_is_refused() {
        assert!(Shape::holding([7 << 25, 0, 0, 0, 0, 0, 0, 0]).is_ok());
        for count in [1 << 28, usize::MAX] {
            let refused = Shape::holding([count, 0, 0, 0, 0, 0, 0, 0]);
            assert!(matches!(refused, Err(GateError::TooLarge)));
        }
    }
}
