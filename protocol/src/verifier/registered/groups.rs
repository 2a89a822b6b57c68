//! Finds and sets a registration's layer groups. Each segment lists the root of the tree that holds
//! its weights, so a group is a run of segments with the same root.

use super::Registered;
use crate::circuit::segment_count;
use crate::transcript::Digest;
use crate::verifier::groups::{Groups, GroupsError};
use std::ops::Range;

impl Registered {
    /// Returns whether the registration has several layer groups.
    #[must_use]
    pub fn is_grouped(&self) -> bool {
        self.later_group_starts().next().is_some()
    }

    /// Returns the layer groups. A model without groups counts as one.
    #[must_use]
    pub fn groups(&self) -> Groups {
        let end = segment_count(&self.descriptor);
        Groups::from_ends(self.later_group_starts().chain([end]))
    }

    /// Returns the segments of a layer group. The embedding is segment 0.
    ///
    /// # Panics
    /// If there is no such group.
    #[must_use]
    pub fn group_segments(&self, group: usize) -> Range<usize> {
        self.groups().ranges()[group].clone()
    }

    /// Returns the first segment of every group but the first. A segment without weights stays in
    /// the group before it.
    fn later_group_starts(&self) -> impl Iterator<Item = usize> {
        let roots = if self.is_joint() {
            self.roots.as_slice()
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
        let roots = self.roots.iter().flatten().copied();
        let mut roots: Vec<Digest> = roots.filter(|_| self.is_joint()).collect();
        roots.dedup();
        roots
    }

    /// Returns the root of one group's joint tree of weights.
    #[must_use]
    pub fn group_root(&self, group: usize) -> Option<Digest> {
        self.group_roots().get(group).copied()
    }

    /// Returns this registration with these groups. Each group's root replaces the root of every
    /// segment in it that has one.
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
        for (range, &root) in groups.ranges().iter().zip(roots) {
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
