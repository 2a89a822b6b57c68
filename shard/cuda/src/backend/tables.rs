//! Builds lookup tables on the device. The host sends the rule for a column that has a closed form,
//! and the values of any other column.

use super::CudaBackend;
use super::jobs::Jobs;
use super::launch::Buffer;
use crate::device::Device;
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::table::{Field, Table, TableColumn};
use obelysk_protocol::field::signed;
use std::borrow::Cow;

/// Maximum number of bit fields in a closed form. Must match `logup.cu`.
const MAX_FIELDS: usize = 2;
/// Approximate number of instructions that one table entry takes.
const ENTRY_COST: usize = 32;

/// `scale` times the bits `mask` of the row index, shifted right by `from`.
#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
struct BitField {
    from: u32,
    mask: u32,
    scale: u32,
}

/// A column for the kernel to write. Must match `TableColumn` in `logup.cu`.
#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
struct ColumnJob {
    out: u64,
    listed: u64,
    rows: u32,
    listed_rows: u32,
    offset: u32,
    first_row: u32,
    fields: [BitField; MAX_FIELDS],
}

/// A column as the sum of a constant, of bit fields of the row index, and of listed values.
#[derive(Default)]
struct ColumnRule<'a> {
    offset: i64,
    fields: Vec<Field>,
    listed: Cow<'a, [i32]>,
    /// Earlier rows repeat this one.
    first_row: u32,
}

impl<'a> ColumnRule<'a> {
    fn new(column: &'a TableColumn, log_size: usize) -> Self {
        let bits = |from: usize, len: usize| Self {
            fields: vec![Field {
                from: from as u8,
                len: len as u8,
                scale: 1,
            }],
            ..Self::default()
        };
        let list = |listed| Self {
            listed,
            ..Self::default()
        };
        match column {
            TableColumn::Identity { offset } => Self {
                offset: *offset,
                ..bits(0, log_size)
            },
            TableColumn::LowBits => bits(0, log_size.saturating_sub(1)),
            TableColumn::TopBit => bits(log_size.saturating_sub(1), 1),
            TableColumn::Fields { offset, fields } if fields.len() <= MAX_FIELDS => Self {
                offset: *offset,
                fields: fields.clone(),
                ..Self::default()
            },
            TableColumn::Function(values) | TableColumn::HalfFunction(values) => {
                list(Cow::Borrowed(values))
            }
            TableColumn::Later(column) => Self {
                first_row: 1,
                ..Self::new(column, log_size)
            },
            _ => list(
                (0..1 << log_size)
                    .map(|row| signed(column.value(row, log_size)).0 as i32)
                    .collect(),
            ),
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Returns each table's columns, concatenated. One launch writes all of them.
    pub(super) fn build_tables(&self, tables: &[&Table]) -> Vec<Buffer<D>> {
        let bytes = |table: &&Table| (4 * table.columns.len()) << table.log_size;
        // Every table starts at a multiple of 16 bytes, so that kernels can load four rows at once.
        let padded_bytes = |table: &&Table| bytes(table).next_multiple_of(16);
        let all = self.buffer(tables.iter().map(padded_bytes).sum());
        let mut built = Vec::new();
        let mut lists = Vec::new();
        let mut jobs = Jobs::default();
        let mut start = 0;
        for table in tables {
            let values = all.slice(start, bytes(table));
            start += padded_bytes(table);
            let rows = 1u32 << table.log_size;
            for (i, column) in table.columns.iter().enumerate() {
                let rule = ColumnRule::new(column, table.log_size);
                let mut job = ColumnJob {
                    out: values.address() + ((4 * i as u64) << table.log_size),
                    rows,
                    listed_rows: rule.listed.len() as u32,
                    offset: signed(rule.offset).0,
                    first_row: rule.first_row,
                    ..ColumnJob::default()
                };
                for (slot, field) in job.fields.iter_mut().zip(&rule.fields) {
                    *slot = BitField {
                        from: field.from.into(),
                        mask: (1 << field.len) - 1,
                        scale: signed(field.scale).0,
                    };
                }
                if !rule.listed.is_empty() {
                    let listed = self.constant(cast_slice(&rule.listed));
                    job.listed = listed.address();
                    lists.push(listed);
                }
                jobs.push(job, rows as usize, ENTRY_COST);
            }
            built.push(values);
        }
        self.launch_jobs("table_columns", &jobs, &[]);
        drop(lists);
        built
    }
}
