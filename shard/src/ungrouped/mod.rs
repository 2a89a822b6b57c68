//! Holds what only proof formats 2 and 3, modes 0 and 1, and int8 decoders need. Skip it on a first
//! reading.
//!
//! | Format | Merkle trees | Openings | Registered by |
//! |---|---|---|---|
//! | 4, [layer groups](crate::group) | joint, per group | one per group | [`crate::registration`] |
//! | 3 | joint, for the whole model | one | [`single_tree`] |
//! | 2 | separate, per segment | one per segment; one in mode 2 | [`separate_trees`] |
//!
//! One process proves a model without layer groups as a single group, with [`group`] or, for hidden
//! weights, [`masking`]. A cluster proves it with the steps of [`segment`]. Other modules export the
//! public items of this one.

pub(crate) mod aggregate;
pub(crate) mod group;
pub(crate) mod hiding;
pub(crate) mod int8_decoder;
pub(crate) mod masking;
pub(crate) mod modes;
mod pipeline;
pub(crate) mod segment;
pub(crate) mod separate_trees;
pub(crate) mod single_tree;
