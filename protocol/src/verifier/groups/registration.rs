//! Defines the division of a model's segments into groups, which a registrar chooses.

use crate::circuit::BuildError;
use std::ops::Range;

/// A division of a model's segments into consecutive, non-empty ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Groups {
    ranges: Vec<Range<usize>>,
}

/// The reason why a model cannot have the requested groups.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupsError {
    /// There are no groups, or more than segments with weights.
    #[error("this model can have 1 to {max} groups, not {requested}")]
    Count {
        /// The requested number of groups.
        requested: usize,
        /// The number of segments with weights.
        max: usize,
    },
    /// The roots do not tell the groups apart.
    #[error(
        "every group must have weights of its own, which differ from those of the next group: \
         choose another number with --groups"
    )]
    Roots,
    /// The model has no valid circuits.
    #[error(transparent)]
    Circuit(#[from] BuildError),
}

impl Groups {
    /// Returns the groups with these numbers of segments, or `None` if one is empty or there is none.
    #[must_use]
    pub fn from_sizes(sizes: impl IntoIterator<Item = usize>) -> Option<Self> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        for size in sizes {
            let start = ranges.last().map_or(0, |range| range.end);
            ranges.push(start..start.checked_add(size).filter(|_| size > 0)?);
        }
        (!ranges.is_empty()).then_some(Self { ranges })
    }

    /// Returns the groups that end before these ascending segments.
    pub(in crate::verifier) fn from_ends(ends: impl IntoIterator<Item = usize>) -> Self {
        let mut start = 0;
        let range = |end| std::mem::replace(&mut start, end)..end;
        Self {
            ranges: ends.into_iter().map(range).collect(),
        }
    }

    /// Returns the number of groups.
    #[must_use]
    pub fn count(&self) -> usize {
        self.ranges.len()
    }

    /// Returns the segments of each group. The embedding is segment 0.
    #[must_use]
    pub fn ranges(&self) -> &[Range<usize>] {
        &self.ranges
    }

    /// Returns the index of the group that has this segment.
    #[must_use]
    pub fn group_of(&self, segment: usize) -> Option<usize> {
        self.ranges
            .iter()
            .position(|range| range.contains(&segment))
    }
}
