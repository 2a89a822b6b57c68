//! Lets generation use the devices of a backend while it proves.

use super::CudaBackend;
use crate::device::Device;
use crate::generation::GenerationGpu;
use crate::sharing::SharedGpus;

impl<D: Device> CudaBackend<D> {
    /// Returns the backend's devices for generation. Memory that generation takes or is about to
    /// take counts against the same budgets, so the backend sees that much less as free.
    #[must_use]
    pub fn generation_gpus(&self) -> Vec<GenerationGpu> {
        let share =
            |gpu: &Self| GenerationGpu::new(gpu.device.clone()).counted_in(&gpu.memory.sharing);
        self.gpus().iter().map(share).collect()
    }

    /// Returns a handle to the state that this backend shares with generation.
    #[must_use]
    pub fn shared_gpus(&self) -> SharedGpus {
        let gpus = self.gpus().iter().map(|gpu| gpu.memory.sharing.clone());
        SharedGpus {
            gpus: gpus.collect(),
        }
    }

    /// Returns the memory that the pools retain for later buffers, and that of retained products and
    /// cached pages, to the devices.
    pub fn release_pooled_memory(&self) {
        for gpu in self.gpus() {
            gpu.retained.clear();
            gpu.pages.clear();
            gpu.memory.release();
        }
    }
}
