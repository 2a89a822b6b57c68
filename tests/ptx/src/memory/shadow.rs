//! Detects races and reads of unwritten memory.
//!
//! Every cell of memory has a stamp for its last write and one for its reads. Stamps come from a
//! clock that advances whenever a warp starts, resumes after a barrier, or synchronises its lanes.
//! Blocks run one after another, and so do the warps between two barriers. A stamp's value thus
//! tells whether it is from an earlier launch, another block, an earlier barrier interval, another
//! warp, or another lane, and therefore whether the GPU would order it before the current access.

use crate::row::{LANES, predicate};

/// The write stamp of a cell that nothing has written.
pub(crate) const UNWRITTEN: u32 = 0;
/// The stamp of a write that precedes every launch.
pub(crate) const SETTLED: u32 = 2;
/// Set in the stamp of an atomic or volatile write. Stamps are otherwise even.
pub(crate) const STRONG: u32 = 1;
/// The lane number that stands for several lanes.
pub(crate) const SEVERAL_LANES: usize = LANES;
/// The stamps that a warp uses until it next synchronises.
const STAMPS_PER_TICK: u32 = 2 * (LANES as u32 + 1);

/// The first stamp of each of the nested periods that the running warp is in.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    /// Writes with a lower stamp do not count.
    pub(crate) written: u32,
    pub(crate) launch: u32,
    pub(crate) block: u32,
    /// Since the block's last barrier.
    pub(crate) interval: u32,
    /// Since the warp resumed in this interval.
    pub(crate) warp: u32,
    /// Since the warp's lanes last synchronised.
    pub(crate) lanes: u32,
}

impl Clock {
    pub(crate) const START: Self = Self {
        written: SETTLED,
        launch: 2 * SETTLED,
        block: 2 * SETTLED,
        interval: 2 * SETTLED,
        warp: 2 * SETTLED,
        lanes: 2 * SETTLED,
    };

    /// Checks whether the stamps should be reset before the next block. The other half of their
    /// range is left for that block.
    pub(crate) fn is_running_out(&self) -> bool {
        self.lanes > u32::MAX / 2
    }

    pub(crate) fn synchronise_lanes(&mut self) {
        self.lanes += STAMPS_PER_TICK;
    }

    pub(crate) fn start_warp(&mut self) {
        self.synchronise_lanes();
        self.warp = self.lanes;
    }

    pub(crate) fn start_interval(&mut self) {
        self.start_warp();
        self.interval = self.lanes;
    }

    pub(crate) fn start_block(&mut self) {
        self.start_interval();
        self.block = self.lanes;
    }

    pub(crate) fn start_launch(&mut self) {
        self.start_block();
        self.launch = self.lanes;
    }

    /// Returns the clock for shared and local memory, whose contents end with each block.
    #[inline(always)]
    pub(crate) fn for_block_memory(self) -> Self {
        Self {
            written: self.block,
            launch: self.block,
            ..self
        }
    }

    #[inline(always)]
    pub(crate) fn stamp(&self, lane: usize) -> u32 {
        self.lanes + 2 * lane as u32
    }

    #[inline(always)]
    pub(crate) fn is_from_other_block(&self, stamp: u32) -> bool {
        stamp.wrapping_sub(self.launch) < self.block - self.launch
    }

    #[inline(always)]
    pub(crate) fn is_from_other_warp(&self, stamp: u32) -> bool {
        self.is_from_other_block(stamp)
            | (stamp.wrapping_sub(self.interval) < self.warp - self.interval)
    }

    #[inline(always)]
    fn is_from_other_lane(&self, stamp: u32, own: u32) -> bool {
        (stamp >= self.lanes) & (stamp & !STRONG != own)
    }

    /// Checks whether nothing orders the access with `stamp` before the one with stamp `own`.
    #[inline(always)]
    pub(crate) fn is_concurrent(&self, stamp: u32, own: u32) -> bool {
        self.is_from_other_warp(stamp) | self.is_from_other_lane(stamp, own)
    }

    /// Returns one stamp for two accesses that may coexist. It is concurrent with every later
    /// access with which either is.
    #[inline(always)]
    pub(crate) fn merge(&self, stamp: u32, own: u32) -> u32 {
        let several = predicate(self.is_from_other_lane(stamp, own));
        let keeps = predicate(self.is_from_other_warp(stamp));
        stamp & keeps | (self.stamp(SEVERAL_LANES) & several | own & !several) & !keeps
    }
}

/// The stamps of a buffer. A cell is a word, until a narrower access splits all cells.
#[derive(Default)]
pub(crate) struct Shadow {
    pub(crate) cell_log: u32,
    pub(crate) writes: Vec<u32>,
    pub(crate) reads: Vec<u32>,
}

impl Shadow {
    pub(crate) fn new(words: usize) -> Self {
        Self {
            cell_log: 2,
            writes: vec![UNWRITTEN; words],
            reads: vec![0; words],
        }
    }

    /// Splits the cells until `boundary` is a multiple of their size.
    #[inline(always)]
    pub(crate) fn align_cells(&mut self, boundary: usize) {
        if boundary.trailing_zeros() < self.cell_log {
            self.split_cells(boundary.trailing_zeros());
        }
    }

    #[cold]
    fn split_cells(&mut self, cell_log: u32) {
        let parts_log = self.cell_log - cell_log;
        for stamps in [&mut self.writes, &mut self.reads] {
            *stamps = (0..stamps.len() << parts_log)
                .map(|cell| stamps[cell >> parts_log])
                .collect();
        }
        self.cell_log = cell_log;
    }

    /// Forgets everything except which cells have been written.
    pub(crate) fn settle(&mut self) {
        self.reads.fill(0);
        for stamp in &mut self.writes {
            *stamp = SETTLED.min(*stamp);
        }
    }
}
