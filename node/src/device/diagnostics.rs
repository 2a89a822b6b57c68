//! Measures the speed of a node's GPU, and tests it again after a wrong result.

use super::{DeviceEngine, engine_error};
use obelysk_cuda::Device;
use obelysk_net::engine::EngineError;
use obelysk_net::service::gpu::GpuReport;
use obelysk_protocol::transcript::HashSuite;

impl<S: HashSuite, D: Device> DeviceEngine<S, D> {
    /// Measures the GPU's peak rates, and returns [`GpuReport::layer_us`].
    pub(crate) fn measure_gpu(&self) -> Option<u64> {
        let Self::Gpu(engine) = self else {
            return None;
        };
        match engine.gpu.backend().estimate_layer_seconds() {
            Ok(seconds) => {
                let layer_us = (seconds * 1e6) as u64;
                tracing::info!(layer_us, "estimated the GPU's speed from its peak rates");
                Some(layer_us)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot measure the GPU's peak rates");
                engine.handle_failure(&error);
                None
            }
        }
    }

    /// Returns the report on this engine's GPU, if it has one.
    pub(crate) fn describe_gpu(&self, layer_us: Option<u64>) -> Option<GpuReport> {
        match self {
            Self::Cpu(_) => None,
            Self::Gpu(engine) => Some(GpuReport::new(layer_us, engine.is_lost())),
        }
    }

    /// Drops the weights and values that a GPU node holds, on the GPU and in host memory.
    pub(crate) fn forget_all(&self) {
        if let Self::Gpu(engine) = self {
            engine.gpu.forget_all();
            engine.cpu.forget_all();
        }
    }

    /// Repeats the self-test of a GPU that is in use. One that fails is not used again.
    pub(crate) fn test_gpu(&self) -> Result<(), EngineError> {
        match self {
            Self::Gpu(engine) if !engine.is_lost() => {
                engine.gpu.backend().test_again().map_err(|error| {
                    if !error.is_full() {
                        engine.mark_lost();
                    }
                    engine_error(&error, "")
                })
            }
            Self::Gpu(_) | Self::Cpu(_) => Ok(()),
        }
    }
}
