//! Committed rows while a layer fills them: columns lie in their stack from the start, so that nothing is copied.

use super::super::CudaBackend;
use super::super::run::{Buffer, Column};
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::segment::{Circuit, Column as Committed};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use std::collections::{BTreeMap, BTreeSet};

/// Columns and rows of sums by name, and which of them nobody has asked for yet.
pub(super) struct Filling<'a, D: Device> {
    backend: &'a CudaBackend<D>,
    ids: BTreeMap<&'a str, usize>,
    left: BTreeSet<usize>,
    columns: Vec<Column<D>>,
    stacked: Column<D>,
}

/// Where kernels write the columns of an array, see `columns.cuh`.
pub(super) struct Places<D: Device> {
    /// Addresses.
    pub(super) at: Buffer<D>,
    /// log2 of a block's cells.
    pub(super) log: u32,
}

impl<D: Device> Places<D> {
    pub(super) fn args(&self) -> [Arg; 2] {
        [self.at.arg(), Arg::U32(self.log)]
    }
}

impl<'a, D: Device> Filling<'a, D> {
    /// Rows of zeros, `2^row_log` elements each.
    pub(super) fn new(backend: &'a CudaBackend<D>, c: &'a Circuit, row_log: usize) -> Self {
        let len = value_rows(c, row_log) << row_log;
        let stacked = Column { data: backend.zeros(len), len };
        let column = |(column, at): (&Committed, usize)| {
            let len = 1 << column.log_size;
            Column { data: stacked.data.piece(4 * at, 4 * len), len }
        };
        let mut columns: Vec<Column<D>> = c.columns.iter().zip(c.stack().0).map(column).collect();
        columns.extend(c.sums.iter().map(|sum| Column { data: backend.buffer(4 << sum.log_size), len: 1 << sum.log_size }));
        let names = c.columns.iter().map(|column| column.name.as_str()).chain(c.sums.iter().map(|sum| sum.name.as_str()));
        let ids = names.zip(0..).collect();
        let counted: BTreeSet<usize> = c.tables.iter().map(|t| t.multiplicity as usize).collect();
        let left = (0..columns.len()).filter(|i| !counted.contains(i)).collect();
        Self { backend, ids, left, columns, stacked }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.ids.contains_key(name)
    }

    /// Columns of an array of `cells` cells: those of its first block, then those of the next one, `kinds` each. Nothing if the
    /// circuit does not have them, or not in this size.
    pub(super) fn places(&mut self, names: &[String], kinds: usize, cells: usize) -> Option<Places<D>> {
        let ids = names.iter().map(|name| self.ids.get(name.as_str()).copied()).collect::<Option<Vec<usize>>>()?;
        let len = self.columns[*ids.first()?].len;
        if ids.iter().any(|&i| self.columns[i].len != len) || names.len() / kinds * len != cells {
            return None;
        }
        ids.iter().for_each(|i| {
            self.left.remove(i);
        });
        let addresses: Vec<u64> = ids.iter().map(|&i| self.columns[i].data.address()).collect();
        Some(Places { at: self.backend.upload_u64(&addresses), log: len.trailing_zeros() })
    }

    /// All columns, and their stack; nothing if one was left out.
    pub(super) fn finish(self) -> Option<(Vec<Column<D>>, Column<D>)> {
        self.left.is_empty().then_some((self.columns, self.stacked))
    }
}

/// Names of blocks `0..count`.
pub(super) fn blocks(name: &str, count: usize) -> Vec<String> {
    (0..count).map(|i| format!("{name}.{i}")).collect()
}

/// Names of blocks `0..count` of every part.
pub(super) fn parts(name: &str, parts: usize, count: usize) -> Vec<String> {
    (0..parts).flat_map(|p| blocks(&format!("{name}.{p}"), count)).collect()
}

/// Every block's columns.
pub(super) fn named<K: AsRef<str>>(blocks: &[String], kinds: &[K]) -> Vec<String> {
    blocks.iter().flat_map(|block| kinds.iter().map(move |kind| format!("{block}{}", kind.as_ref()))).collect()
}
