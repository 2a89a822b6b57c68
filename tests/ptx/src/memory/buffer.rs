//! A range of memory with its contents and its shadow.

use super::shadow::{SETTLED, Shadow, UNWRITTEN};
use std::ops::Range;

#[derive(Default)]
pub(crate) struct Buffer {
    /// Size in bytes.
    pub(crate) size: usize,
    pub(crate) words: Vec<u32>,
    pub(crate) shadow: Shadow,
}

impl Buffer {
    pub(crate) fn new(size: usize) -> Self {
        let words = size.div_ceil(4);
        Self {
            size,
            words: vec![0; words],
            shadow: Shadow::new(words),
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        bytemuck::cast_slice(&self.words)
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        bytemuck::cast_slice_mut(&mut self.words)
    }

    /// Returns the cells that overlap a range of bytes.
    fn cells(&self, range: &Range<usize>) -> Range<usize> {
        let log = self.shadow.cell_log;
        if range.is_empty() {
            0..0
        } else {
            range.start >> log..range.end.div_ceil(1 << log)
        }
    }

    /// Sets the write stamp of exactly these bytes.
    pub(crate) fn stamp(&mut self, range: Range<usize>, stamp: u32) {
        let end = if range.end == self.size { 0 } else { range.end };
        self.shadow.align_cells(range.start | end);
        let cells = self.cells(&range);
        self.shadow.writes[cells].fill(stamp);
    }

    pub(crate) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let range = offset..offset + bytes.len();
        self.bytes_mut()[range.clone()].copy_from_slice(bytes);
        self.stamp(range, SETTLED);
    }

    /// Returns the runs of unwritten bytes in a range.
    pub(crate) fn unwritten(&self, range: Range<usize>) -> Vec<Range<usize>> {
        let cells = self.cells(&range);
        let stamps = &self.shadow.writes[cells.clone()];
        let mut runs = Vec::new();
        if !stamps.contains(&UNWRITTEN) {
            return runs;
        }
        let mut start = cells.start << self.shadow.cell_log;
        for run in stamps.chunk_by(|a, b| (*a == UNWRITTEN) == (*b == UNWRITTEN)) {
            let end = start + (run.len() << self.shadow.cell_log);
            if run[0] == UNWRITTEN {
                runs.push(start.max(range.start)..end.min(range.end));
            }
            start = end;
        }
        runs
    }
}
