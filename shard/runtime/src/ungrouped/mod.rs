//! Registers and proves models without layer groups, which have separate trees for every segment or
//! one joint tree for all. Models for a contract have them, and so do some stored ones.
//!
//! A registration decides its format once, in `choice`, and a job its mode, in [`modes`]. Nothing
//! else in this folder is needed to follow a model with layer groups.

pub(crate) mod choice;
pub(crate) mod commit;
pub mod modes;
pub(crate) mod on_cluster;
pub(crate) mod purposes;
pub mod trees;
