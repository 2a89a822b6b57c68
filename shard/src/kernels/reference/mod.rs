//! Implements every kernel in the simplest way: on one thread, one element at a time. All other
//! backends must return the same results.

pub(crate) mod code;
mod commit;
mod indices;
mod proof;

/// The reference backend.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reference;

pub use commit::{BaseCodewords, join_digit_planes};

impl super::layer::LayerKernels for Reference {}
