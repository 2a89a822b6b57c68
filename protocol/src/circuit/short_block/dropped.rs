//! Defines a set of variables that are fixed to 0, and the numbering of those that remain.

use std::ops::Range;

/// The variables of a column or a point that are fixed to 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DroppedVariables(u64);

impl DroppedVariables {
    pub(super) fn range(variables: Range<usize>) -> Self {
        let from = |first: usize| u64::MAX.unbounded_shl(first as u32);
        Self(from(variables.start) & !from(variables.end))
    }

    /// Returns the set as a mask, in which bit k stands for variable k.
    #[must_use]
    pub const fn mask(self) -> u64 {
        self.0
    }

    /// Returns whether every variable remains.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the number of dropped variables.
    #[must_use]
    pub const fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns the position that cell `index` of a shortened column has in the whole one.
    #[must_use]
    #[inline]
    pub const fn whole_index(self, mut index: u64) -> u64 {
        let mut left = self.0;
        while left != 0 {
            // Doubling the bits from the lowest dropped variable on inserts a 0 there.
            index += index & (u64::MAX << left.trailing_zeros());
            left &= left - 1;
        }
        index
    }

    pub(super) const fn contains(self, variable: usize) -> bool {
        self.0.unbounded_shr(variable as u32) & 1 == 1
    }

    pub(super) fn within(self, variables: Range<usize>) -> Self {
        Self(self.0 & Self::range(variables).0)
    }

    /// Returns how many of the first `count` variables remain.
    pub(super) fn remaining(self, count: usize) -> usize {
        count - self.within(0..count).count()
    }

    /// Returns the members among `variables`, renumbered so that the range starts at `start`.
    pub(super) fn moved(self, variables: Range<usize>, start: usize) -> Self {
        let first = variables.start as u32;
        Self(
            self.within(variables)
                .0
                .unbounded_shr(first)
                .unbounded_shl(start as u32),
        )
    }

    /// Adds variables, and returns whether any is new.
    pub(super) const fn insert(&mut self, other: Self) -> bool {
        let is_new = other.0 & !self.0 != 0;
        self.0 |= other.0;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_cells_are_those_whose_dropped_bits_are_zero() {
        for mask in 0..256 {
            let dropped = DroppedVariables(mask);
            let cells = (0..1 << dropped.remaining(8)).map(|index| dropped.whole_index(index));
            assert!(
                cells.eq((0..256).filter(|cell| cell & mask == 0)),
                "{mask:#b}"
            );
        }
    }
}
