//! Registers models without layer groups.

pub(super) mod separate_trees;
pub(super) mod single_tree;
