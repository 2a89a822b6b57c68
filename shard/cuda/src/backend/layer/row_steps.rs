//! Translates a table's rule for finding a tuple's row into the steps that `count.cu` runs. Each
//! step evaluates one entry of the tuple, and either adds to the row or compares the entry with it.

use super::super::CudaBackend;
use super::super::launch::Buffer;
use crate::device::Device;
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::circuit::segment::Lookup;
use obelysk_protocol::circuit::table::{Field, RowIndex, Table, TableColumn};

/// The largest centred representative. Adding it in the field gives the representative plus this.
const CENTRE: i64 = (1 << 30) - 1;

/// The use that a step makes of its value. Must match `count.cu`.
#[derive(Clone, Copy)]
enum StepKind {
    /// Skips the tuples in which the value is 0.
    Mask,
    /// Adds the value to the row.
    Add,
    /// Subtracts the step's number, and adds the digits of the rest to the row.
    Digits,
    /// Like `Digits`, and requires that nothing remains.
    ExactDigits,
    /// Adds the listed number that the value selects. The step's number is the last index.
    List,
    /// Requires that a column of the table has the value in the row.
    Compare,
}

/// Must match `count.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct RowDigit {
    scale_log: u32,
    max: u32,
    weight: i32,
}

/// Must match `count.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RowStep {
    kind: u32,
    number: u32,
    /// The address of the list or of the table's column.
    values: u64,
    /// The highest digit comes first.
    digits: [RowDigit; 2],
    unused: u64,
}

impl RowStep {
    fn new(kind: StepKind, number: u32, values: u64) -> Self {
        Self {
            kind: kind as u32,
            number,
            values,
            ..Self::zeroed()
        }
    }
}

/// The value of a step: an entry of the tuple, plus a constant.
struct StepInput {
    entry: usize,
    addend: i64,
}

/// The steps for one table.
pub(super) struct RowSteps<D: Device> {
    /// The step for a mask, and then one for each of `inputs`.
    pub(super) steps: Vec<RowStep>,
    /// The row to which the steps add.
    pub(super) base_row: u32,
    inputs: Vec<StepInput>,
    /// The entries that equal the table's whenever the steps find a row. Not comparing them spares
    /// a random read.
    implied: Vec<usize>,
    list: Option<Buffer<D>>,
}

impl<D: Device> RowSteps<D> {
    /// Returns the steps that find a row, or `None` if the kernel lacks the table's rule. For a
    /// tuple of the table, they give the same row as [`RowIndex::row`].
    pub(super) fn new(backend: &CudaBackend<D>, table: &Table) -> Option<Self> {
        let mut this = Self {
            steps: vec![RowStep::new(StepKind::Mask, 0, 0)],
            base_row: 0,
            inputs: Vec::new(),
            implied: Vec::new(),
            list: None,
        };
        let log = table.log_size as u8;
        let field = |from, end: u8, scale_log: u8| Field {
            from,
            len: end.saturating_sub(from),
            scale: 1 << scale_log,
        };
        let add = RowStep::new(StepKind::Add, 0, 0);
        match table.index {
            RowIndex::First { offset } => {
                this.push(add, 0, -offset);
                if table.columns.first() == Some(&TableColumn::Identity { offset }) {
                    this.implied.push(0);
                }
            }
            RowIndex::R1 { e } => {
                this.push_digits(
                    table,
                    0,
                    -(1 << 30),
                    &[field(0, e, 0), field(e, log, 16 + e)],
                )?;
            }
            RowIndex::Split { low } => {
                this.push_digits(table, 0, 0, &[field(0, low, 0)])?;
                this.push_digits(table, 1, 0, &[field(low, log, 0)])?;
            }
            RowIndex::Over { high, low } => {
                // The low digit is `2^low - 1 - r`, so it is subtracted.
                let fields = [field(0, low, 0), field(low, log, high)];
                this.push_digits(table, 0, 1 - (1 << low), &fields)?;
                this.steps.last_mut()?.digits[1].weight = -1;
                this.base_row = (1 << low) - 1;
            }
            RowIndex::Fields { ref columns } => {
                for (entry, (offset, fields)) in columns.iter().enumerate() {
                    this.push_digits(table, entry, *offset, fields)?;
                }
            }
            RowIndex::Runs { ref starts } => {
                let starts: Vec<u32> = starts.iter().map(|&start| start as u32).collect();
                let list = backend.constant(cast_slice(&starts));
                let last = starts.len().checked_sub(1)? as u32;
                this.push(RowStep::new(StepKind::List, last, list.address()), 0, 0);
                this.push(add, 1, 0);
                this.list = Some(list);
            }
        }
        Some(this)
    }

    fn push(&mut self, step: RowStep, entry: usize, addend: i64) {
        self.steps.push(step);
        self.inputs.push(StepInput { entry, addend });
    }

    /// Appends the step for an entry that is `offset` plus bit fields of the row. Returns `None`
    /// unless there are at most two, whose scales are powers of two.
    ///
    /// The offset is subtracted from the centred entry, and not in the field, so that the GPU
    /// refuses the same tuples as the CPU.
    fn push_digits(
        &mut self,
        table: &Table,
        entry: usize,
        offset: i64,
        fields: &[Field],
    ) -> Option<()> {
        let is_exact = matches!(
            table.columns.get(entry),
            Some(TableColumn::Fields { offset: o, fields: f }) if *o == offset && f == fields
        );
        let kind = if is_exact {
            self.implied.push(entry);
            StepKind::ExactDigits
        } else {
            StepKind::Digits
        };
        let mut step = RowStep::new(kind, (CENTRE + offset) as u32, 0);
        for (i, field) in fields.iter().rev().enumerate() {
            let scale = u32::try_from(field.scale).ok()?;
            *step.digits.get_mut(i)? = RowDigit {
                scale_log: scale.is_power_of_two().then(|| scale.ilog2())?,
                max: (1 << field.len) - 1,
                weight: 1 << field.from,
            };
        }
        self.push(step, entry, CENTRE);
        Some(())
    }

    /// Returns whether [`Self::push_comparisons`] must follow.
    pub(super) const fn needs_values(&self, table: &Table) -> bool {
        self.implied.len() < table.columns.len()
    }

    /// Appends the steps that compare a tuple with the table, whose columns are `values`.
    pub(super) fn push_comparisons(&mut self, table: &Table, values: &Buffer<D>) {
        for entry in 0..table.columns.len() {
            if !self.implied.contains(&entry) {
                let column = values.address() + ((4 * entry as u64) << table.log_size);
                self.push(RowStep::new(StepKind::Compare, 0, column), entry, 0);
            }
        }
    }

    /// Returns the lookup with the value of each step in place of its tuple.
    pub(super) fn inputs_of(&self, lookup: &Lookup) -> Option<Lookup> {
        let value = |input: &StepInput| {
            Some(lookup.inputs.get(input.entry)?.clone() + Expr::constant(input.addend))
        };
        Some(Lookup {
            inputs: self.inputs.iter().map(value).collect::<Option<_>>()?,
            ..*lookup
        })
    }
}
