//! Generates tokens with an int16 decoder on GPUs, with the same results as the CPU, bit for bit.
//!
//! A [`Generator`] is the [`Accelerator`](obelysk_model::infer::int16::accelerator::Accelerator) of
//! one model, or of one stage of it. Weights and KV caches stay on the GPUs, so a step is one small
//! upload, one graph of twelve launches for each plain layer, and one download. Any logits that
//! requests want are a second download. Several GPUs share a model with either kind of
//! [`Parallelism`]. The kernels are a module of their own, which is compiled and checked against
//! the CPU when a [`GenerationGpu`] is first used.

pub(crate) mod attention;
mod cache_transfer;
mod check;
mod choice;
pub(crate) mod delta;
mod driver;
pub(crate) mod experts;
mod generator;
pub(crate) mod gpu;
mod inputs;
pub(crate) mod kernels;
mod layer_weights;
mod layout;
mod output_gate;
mod outputs;
pub(crate) mod overflow;
mod part;
mod pass;
mod placement;
pub(crate) mod product;
mod rank;
pub(crate) mod resident;
mod slice;
mod state;
mod weight_cache;
mod weights;
mod workspace;

pub(crate) use check::matches_cpu_together;
pub use generator::Generator;
pub use gpu::{GenerationGpu, GpuSet};
pub(crate) use inputs::MAX_GRAPH_ROWS;
pub use kernels::{kernel_names, text};
pub use placement::{Parallelism, Placement, Share};
pub(crate) use slice::Slice;

use crate::DeviceError;
use obelysk_model::infer::int16::accelerator::GenerationError;
use std::sync::Arc;

impl From<DeviceError> for GenerationError {
    fn from(error: DeviceError) -> Self {
        Self::Accelerator(Arc::new(error))
    }
}

/// Returns the GPU's error if that is what stopped generation.
#[must_use]
pub fn device_error(error: &GenerationError) -> Option<&DeviceError> {
    match error {
        GenerationError::Accelerator(cause) => cause.downcast_ref(),
        _ => None,
    }
}
