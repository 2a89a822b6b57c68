//! Defines the groups of a registration. Each segment lists the root of the tree that holds its
//! weights, so a group is a run of segments with the same root.

use crate::circuit::{BuildError, segment_count};
use crate::transcript::Digest;
use crate::verifier::registered::Registered;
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
    pub(super) fn from_ends(ends: impl IntoIterator<Item = usize>) -> Self {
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

impl Registered {
    /// Returns whether the registration has several layer groups, and so proofs of format 4.
    #[must_use]
    pub fn is_grouped(&self) -> bool {
        self.later_group_starts().next().is_some()
    }

    /// Returns the layer groups. A registration of an earlier format has one.
    #[must_use]
    pub fn groups(&self) -> Groups {
        let end = segment_count(&self.descriptor);
        Groups::from_ends(self.later_group_starts().chain([end]))
    }

    /// Returns the first segment of every group but the first. A segment without weights stays in
    /// the group before it.
    fn later_group_starts(&self) -> impl Iterator<Item = usize> {
        let roots = if self.is_joint() {
            self.segment_roots()
        } else {
            &[]
        };
        let mut current = None;
        roots.iter().enumerate().filter_map(move |(segment, root)| {
            let root = root.as_ref()?;
            (current.replace(root)? != root).then_some(segment)
        })
    }

    /// Returns the root of each group's joint tree of weights. Separate trees have none.
    #[must_use]
    pub fn group_roots(&self) -> Vec<Digest> {
        let roots = self.segment_roots().iter().flatten().copied();
        let mut roots: Vec<Digest> = roots.filter(|_| self.is_joint()).collect();
        roots.dedup();
        roots
    }

    /// Returns this registration with these groups. Each group's root replaces the root of every
    /// segment in it that has one. A single group gives proof format 3.
    ///
    /// # Errors
    /// [`GroupsError::Roots`] unless the groups cover the model, each starts with a segment that has
    /// weights, and neighbours have different roots.
    pub fn with_group_roots(
        mut self,
        groups: &Groups,
        roots: &[Digest],
    ) -> Result<Self, GroupsError> {
        self.security = self.security.joint();
        for (range, &root) in groups.ranges.iter().zip(roots) {
            let members = self
                .roots
                .get_mut(range.clone())
                .ok_or(GroupsError::Roots)?;
            members
                .iter_mut()
                .flatten()
                .for_each(|member| *member = root);
        }
        let is_valid = self.groups() == *groups && self.group_roots() == roots;
        is_valid.then_some(self).ok_or(GroupsError::Roots)
    }

    /// Like [`Self::with_group_roots`], with roots that commit to nothing. The result serves to
    /// compute sizes, costs and security levels before any weights are committed.
    ///
    /// # Errors
    /// As [`Self::with_group_roots`].
    pub fn with_blank_groups(self, groups: &Groups) -> Result<Self, GroupsError> {
        let blank_root = |group: u32| {
            let mut root = Digest::default();
            root[8..12].copy_from_slice(&group.to_le_bytes());
            root
        };
        let roots: Vec<Digest> = (1..).take(groups.count()).map(blank_root).collect();
        self.with_group_roots(groups, &roots)
    }
}
