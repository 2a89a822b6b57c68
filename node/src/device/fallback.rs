//! Records why a GPU's work moved to the CPU, for `node list`.

use super::{DeviceEngine, GpuEngine};
use obelysk_cuda::{Device, DeviceError};
use obelysk_net::service::devices::ProvingFallback;
use obelysk_protocol::transcript::HashSuite;
use std::sync::PoisonError;

impl<S: HashSuite, D: Device> DeviceEngine<S, D> {
    /// Returns the work that the CPU has taken over from the GPU, if there is any.
    pub(crate) fn proving_fallback(&self) -> Option<ProvingFallback> {
        let Self::Gpu(engine) = self else {
            return None;
        };
        let recorded = engine.fallback.lock();
        let mut fallback = recorded.unwrap_or_else(PoisonError::into_inner).clone();
        fallback.is_permanent = engine.is_lost();
        (fallback.is_permanent || (fallback.failures > 0 && !engine.gpu_only)).then_some(fallback)
    }

    /// Marks the GPU as lost if it fails its self-test. Blocking.
    pub(crate) fn check_gpus(&self) {
        if let Self::Gpu(engine) = self
            && !engine.is_lost()
            && let Err(error) = engine.gpu.backend().test_again()
            && !error.is_full()
        {
            engine.record_fallback(&error);
            engine.mark_lost();
        }
    }
}

impl<S: HashSuite, D: Device> GpuEngine<S, D> {
    pub(super) fn record_fallback(&self, error: &DeviceError) {
        let mut fallback = self.fallback.lock().unwrap_or_else(PoisonError::into_inner);
        fallback.failures += 1;
        fallback.reason = error.to_string();
    }
}
