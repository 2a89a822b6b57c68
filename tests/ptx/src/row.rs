//! A register of a warp: one 32-bit word for each lane. The loops over lanes have a fixed length
//! and are always inlined, so that the compiler vectorises them for the caller's instruction set.

use std::ops::{Index, IndexMut};

/// Number of threads in a warp.
pub(crate) const LANES: usize = 32;
/// The lane mask of a whole warp.
pub(crate) const ALL_LANES: u32 = u32::MAX;

/// A word for each lane. A 64-bit register takes two rows. A predicate has all bits set or none.
#[derive(Clone, Copy)]
#[repr(align(64))]
pub(crate) struct Row(pub(crate) [u32; LANES]);

/// Builds a row from an expression for each lane.
macro_rules! row {
    ($lane:ident => $value:expr) => {{
        let mut out = $crate::row::Row::ZERO;
        let mut $lane = 0;
        while $lane < $crate::row::LANES {
            out.0[$lane] = $value;
            $lane += 1;
        }
        out
    }};
}
pub(crate) use row;

/// The bit of each lane in a lane mask.
const LANE_BITS: Row = row!(lane => 1 << lane);

impl Row {
    pub(crate) const ZERO: Self = Self::splat(0);

    #[inline(always)]
    pub(crate) const fn splat(value: u32) -> Self {
        Self([value; LANES])
    }

    /// Returns the predicate that is true in the lanes of `mask`.
    #[inline(always)]
    pub(crate) fn from_mask(mask: u32) -> Self {
        row!(lane => predicate(mask & LANE_BITS[lane] != 0))
    }

    /// Returns the lanes in which this predicate is true.
    #[inline(always)]
    pub(crate) fn mask(&self) -> u32 {
        row!(lane => self[lane] & LANE_BITS[lane]).union()
    }

    /// Returns the bitwise OR of all lanes.
    #[inline(always)]
    pub(crate) fn union(&self) -> u32 {
        let mut union = 0;
        for word in self.0 {
            union |= word;
        }
        union
    }

    /// Returns the lanes that hold `value`.
    #[inline(always)]
    pub(crate) fn lanes_with(&self, value: u32) -> u32 {
        row!(lane => predicate(self[lane] == value)).mask()
    }

    /// Takes the bits of `self` where `choice` has ones, and those of `other` elsewhere.
    #[inline(always)]
    pub(crate) fn select(&self, other: &Self, choice: &Self) -> Self {
        row!(lane => self[lane] & choice[lane] | other[lane] & !choice[lane])
    }
}

impl Index<usize> for Row {
    type Output = u32;

    #[inline(always)]
    fn index(&self, lane: usize) -> &u32 {
        &self.0[lane]
    }
}

impl IndexMut<usize> for Row {
    #[inline(always)]
    fn index_mut(&mut self, lane: usize) -> &mut u32 {
        &mut self.0[lane]
    }
}

#[inline(always)]
pub(crate) fn predicate(is_true: bool) -> u32 {
    u32::from(is_true).wrapping_neg()
}

#[inline(always)]
pub(crate) fn join(low: u32, high: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

/// Returns the lowest lane of a mask that is not empty.
#[inline(always)]
pub(crate) fn first_lane(mask: u32) -> usize {
    mask.trailing_zeros() as usize % LANES
}

/// Iterates over the lanes of a mask, in ascending order.
#[inline(always)]
pub(crate) fn lanes_of(mut mask: u32) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lane = (mask != 0).then_some(first_lane(mask));
        mask &= mask.wrapping_sub(1);
        lane
    })
}
