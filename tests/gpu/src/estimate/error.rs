//! The error of an estimate.

use obelysk_cuda::DeviceError;

/// Why a layer could not be estimated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EstimateError {
    /// The kernels do not compile or run, or the layer does not fit the GPU.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The model cannot be registered, or the input cannot be proved with it.
    #[error("the layer cannot be proved: {0}")]
    Job(String),
}

pub(super) fn job_error(error: impl std::fmt::Display) -> EstimateError {
    EstimateError::Job(error.to_string())
}
