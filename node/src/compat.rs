//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod config;

pub(crate) mod root {
    pub use super::config::NodeConfig;
    pub use crate::JoinOutcome as Joined;
    pub use crate::local_prover as whole;
    pub use crate::model_cache as library;

    #[doc(hidden)]
    pub mod joint_bytes {
        pub use crate::aggregated_bytes::{
            AggregatedRecord as JointRecord, AggregatedStep as JointStep, Payload, part, read_part,
        };
    }
}

pub(crate) mod calibration {
    pub use crate::calibration::is_calibration_model as is;
    pub use crate::calibration::open_or_create as folder;
}

pub(crate) mod device {
    pub use crate::device::GpuEngine as CardEngine;
}

pub(crate) mod model_cache {
    pub use crate::model_cache::ModelCache as Library;
    pub use crate::model_cache::ModelStorage as Shelf;
    pub use crate::model_cache::PinnedSegment as Held;
}

pub(crate) mod metrics {
    pub use crate::metrics::advance_to as raise;
}

pub(crate) mod preempt {
    pub use crate::preempt::HOOK_TIMEOUT as ANSWER;
    pub use crate::preempt::POLL_INTERVAL as POLL;
    pub use crate::preempt::run_hook as asked;
    pub use crate::preempt::wait_for_notice as notice;
}

pub(crate) mod worker {
    #[doc(hidden)]
    pub fn told(config: &crate::NodeConfig) -> impl Future<Output = crate::Leave> + Send + use<> {
        crate::worker::shutdown_signal(&config.into())
    }
}

impl<S: obelysk_protocol::transcript::HashSuite, D: obelysk_cuda::Device>
    crate::DeviceEngine<S, D>
{
    #[doc(hidden)]
    pub fn beside<T: obelysk_protocol::transcript::HashSuite>(&self) -> crate::DeviceEngine<T, D> {
        Self::for_suite::<T>(self)
    }
}

impl crate::aggregated_bytes::AggregatedRecord {
    #[doc(hidden)]
    pub fn own<'a>(
        &self,
        entries: &'a [obelysk_protocol::field::QM31],
        segment: usize,
    ) -> &'a [obelysk_protocol::field::QM31] {
        Self::segment_entries(self, entries, segment)
    }
}

impl crate::model_cache::PinnedSegment {
    #[doc(hidden)]
    pub fn doubt(&self) {
        Self::invalidate(self)
    }
}

impl crate::model_cache::ModelCache {
    #[doc(hidden)]
    pub async fn learn(
        &self,
        connection: &quinn::Connection,
        known: &[[u8; 32]],
    ) -> Result<usize, obelysk_net::error::TransportError> {
        Self::sync_models(self, connection, known).await
    }

    #[doc(hidden)]
    pub async fn ready(
        self: &std::sync::Arc<Self>,
        connection: &quinn::Connection,
        key: ([u8; 32], u32),
        progress: &crate::model_cache::FetchProgress<'_>,
    ) -> Result<Option<crate::model_cache::PinnedSegment>, obelysk_net::error::TransportError> {
        Self::acquire(self, connection, key, progress).await
    }
}

impl crate::metrics::NodeMetrics {
    #[doc(hidden)]
    pub fn work(
        &self,
        kind: obelysk_protocol::wire::WorkKind,
        run: impl FnOnce() -> Result<obelysk_net::engine::WorkOutput, obelysk_net::engine::EngineError>,
    ) -> Result<obelysk_net::engine::WorkOutput, obelysk_net::engine::EngineError> {
        Self::measure_item(self, kind, run)
    }

    #[doc(hidden)]
    pub fn joined(&self) {
        Self::record_connected(self)
    }

    #[doc(hidden)]
    pub fn parted(&self) {
        Self::record_disconnected(self)
    }

    #[doc(hidden)]
    pub fn certified_until(&self, unix_s: u64) {
        Self::set_certificate_expiry(self, unix_s)
    }
}

impl<S: obelysk_protocol::transcript::HashSuite, B: obelysk_shard::job::Backend>
    crate::ProverEngine<S, B>
{
    #[doc(hidden)]
    pub fn beside<T: obelysk_protocol::transcript::HashSuite>(&self) -> crate::ProverEngine<T, B> {
        Self::for_suite::<T>(self)
    }

    #[doc(hidden)]
    pub fn with_own_memory(self, bytes: usize) -> Self {
        Self::with_device_memory(self, bytes)
    }
}

impl crate::SuiteEngine {
    #[doc(hidden)]
    pub fn on(
        gpu: Option<obelysk_cuda::gpu::Gpu>,
        gpu_only: bool,
        folders: Vec<crate::ModelFolder>,
        weight_bytes: usize,
    ) -> std::sync::Arc<dyn crate::suites::ModelEngine> {
        Self::shared(gpu, gpu_only, folders, weight_bytes)
    }

    #[doc(hidden)]
    pub fn on_processors(folders: impl IntoIterator<Item = crate::ModelFolder>) -> Self {
        Self::on_cpu(folders)
    }
}
