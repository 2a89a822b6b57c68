//! Generates with delta slices (`docs/specification/delta-rule.md`).
//!
//! A sequence has *records* in place of keys and values: of the state that enters a chunk, and of each
//! row of its open chunk. `kernels/generation/delta.cu` defines their bytes. A GPU gets whole
//! *groups*, each a key head with the value heads that read it, so only the output projection needs a
//! sum over the GPUs.

mod caches;
mod launch;
mod records;
mod runs;
mod weights;

pub(super) use caches::RecurrentCaches;
pub(crate) use records::DeltaSize;
pub(super) use records::RecordLayout;
pub(super) use runs::{RunLayout, Scratch};
pub(super) use weights::{DeltaLayout, function_offsets};
