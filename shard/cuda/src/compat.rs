//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::BenchmarkSize as Effort;
    pub use crate::backend::evaluator_text;
    pub use crate::gpu as card;
    pub use crate::is_responsive as answers;
    pub use crate::self_test as compared;
}

pub(crate) mod backend {
    pub use crate::backend::BenchmarkSize as Effort;
    pub use crate::backend::self_test as compared;
    use obelysk_protocol::circuit::expr::Source;
    use obelysk_protocol::field::QM31;

    /// Returns the CUDA source that evaluates a chip. The built-in kernels evaluate every chip.
    #[must_use]
    pub fn evaluator_text(_terms: &[(QM31, Vec<Source>)]) -> String {
        crate::source::text().to_owned()
    }
}

pub(crate) mod gpu_cache {
    pub use crate::gpu::cache::load_or_compile as loaded;
}

pub(crate) mod gpu_compile {
    pub use crate::gpu::compile::MIN_ARCHITECTURE as OLDEST;
}

pub(crate) mod gpu_preset {
    pub use crate::gpu::preset::find as of;
}

pub(crate) mod gpu_probe {
    pub use crate::gpu::probe::GpuInfo as Found;
    pub use crate::gpu::probe::gpus as cards;
}

pub(crate) mod gpu {
    pub use crate::gpu::Gpu as Card;
    pub use crate::gpu::GpuMemory as CardMemory;
    pub use crate::gpu::GpuModule as CardModule;
    pub use crate::gpu::MIN_FREE_BYTES as LEAST_FREE_BYTES;
}

pub(crate) mod counts {
    pub use crate::counts::GpuCounts as CardCounts;
    pub use crate::counts::prove_counted as counted;
    pub use crate::counts::prove_counted_by_gpu as counted_by_card;
}

pub(crate) mod device {
    pub use crate::device::DeviceInfo as Facts;
    pub use crate::device::LaunchShape as Shape;
    pub use crate::device::is_responsive as answers;
}

pub(crate) mod groups {
    pub use crate::groups::form_groups as grouped;
    pub use crate::groups::gpus_per_segment as cards_per_segment;
}

pub(crate) mod metered {
    pub use crate::metered::CallStats as Spent;
}

pub(crate) mod source {
    pub use crate::source::ParamKind as Kind;
}

impl<D: crate::Device> crate::CudaBackend<D> {
    /// Returns a backend on the same devices. The built-in kernels evaluate chips of every size.
    #[doc(hidden)]
    #[must_use]
    pub fn with_evaluator_threshold(&self, _log: usize) -> Self {
        self.clone()
    }

    /// Ensures that no work waits for a chip to compile, which holds for every backend.
    #[doc(hidden)]
    pub const fn compile_in_background(&self) {}

    /// Returns the number of chips that are being compiled. No chip needs compiling.
    #[doc(hidden)]
    #[must_use]
    pub const fn compiling(&self) -> usize {
        0
    }

    #[doc(hidden)]
    pub const fn compile_beside(&self) {
        Self::compile_in_background(self)
    }

    #[doc(hidden)]
    pub fn evaluating_from(&self, log: usize) -> Self {
        Self::with_evaluator_threshold(self, log)
    }

    #[doc(hidden)]
    pub fn sparing(&self, memory_limit: usize) -> Self {
        Self::with_memory_limit(self, memory_limit)
    }

    #[doc(hidden)]
    pub fn with(&self, others: &[Self]) -> Self {
        Self::with_peers(self, others)
    }

    #[doc(hidden)]
    pub fn sharing_from(&self, log: usize) -> Self {
        Self::with_shard_threshold(self, log)
    }
}

impl crate::BenchmarkSize {
    #[doc(hidden)]
    pub fn of(facts: &crate::device::DeviceInfo) -> Self {
        Self::for_device(facts)
    }
}

impl crate::ceilings::Work {
    #[doc(hidden)]
    pub fn least(&self, ceilings: &crate::ceilings::Ceilings) -> (f64, &'static str) {
        Self::min_seconds(self, ceilings)
    }

    #[doc(hidden)]
    pub fn and(&self, other: &Self) -> Self {
        Self::plus(self, other)
    }
}

impl crate::host::Host {
    #[doc(hidden)]
    pub fn of_text(
        folder: &std::path::Path,
        text: &str,
        order: u64,
    ) -> Result<Self, crate::DeviceError> {
        Self::from_source(folder, text, order)
    }

    #[doc(hidden)]
    pub fn in_order(&self, order: u64) -> Self {
        Self::with_thread_order(self, order)
    }

    #[doc(hidden)]
    pub fn within(&self, budget: usize) -> Self {
        Self::with_budget(self, budget)
    }

    #[doc(hidden)]
    pub fn several(&self, count: usize, failing_copy: usize) -> Vec<Self> {
        Self::linked_devices(self, count, failing_copy)
    }

    #[doc(hidden)]
    pub fn gone(&self) -> Self {
        Self::as_lost(self)
    }

    #[doc(hidden)]
    pub fn most_used(&self) -> usize {
        Self::peak_bytes(self)
    }
}
