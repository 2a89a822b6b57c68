//! The specifications of known GPUs (`configs/gpu-specs.toml`), and the rates derived from them.

use super::link::Link;
use crate::gpu::preset;
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;

/// The memory budget of a GPU that has no preset: that of an H200.
pub const DEFAULT_BUDGET_BYTES: usize = 128 << 30;
const FILE: &str = include_str!("../../../../configs/gpu-specs.toml");
/// The GPU that stands in for one that the cost model does not know.
const REFERENCE_GPU: &str = "h100";
/// Share of the advertised memory bandwidth that kernels reach: 2.8 of an H100's 3.35 TB/s.
const MEMORY_EFFICIENCY: f64 = 2.8 / 3.35;
/// Bytes that the L2 cache delivers per multiprocessor and cycle, which is 4 TB/s on an H100.
const L2_BYTES_PER_CYCLE: f64 = 17.3;

/// What the cost model knows about a GPU.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GpuSpec {
    /// Short name, such as `h100`.
    pub name: String,
    /// The name that the driver reports.
    pub device_name: String,
    /// Architecture, 90 for sm_90.
    pub architecture: u32,
    /// Number of streaming multiprocessors.
    pub multiprocessors: u32,
    /// Sustained clock in GHz.
    pub clock_ghz: f64,
    /// Advertised memory bandwidth in GB/s.
    pub memory_gb_s: u32,
    /// Size of the L2 cache in MiB.
    pub l2_mib: u32,
    /// Products of bytes on tensor cores, per multiprocessor and cycle.
    pub tensor_products: u32,
    /// The most threads that a multiprocessor runs at once.
    pub resident_threads: u32,
    /// The most blocks that a multiprocessor runs at once.
    pub resident_blocks: u32,
    /// Shared memory of a multiprocessor in KiB.
    pub shared_kib: u32,
    /// Latency from one GPU of a machine to the next, in microseconds.
    pub link_latency_us: f64,
    /// Bandwidth from one GPU of a machine to the next, in GB/s.
    pub link_gb_s: f64,
}

#[derive(Deserialize)]
struct SpecFile {
    gpu: Vec<GpuSpec>,
}

impl GpuSpec {
    /// Returns all known GPUs. A test checks that their file parses.
    #[must_use]
    pub fn all() -> &'static [Self] {
        static SPECS: OnceLock<Vec<GpuSpec>> = OnceLock::new();
        SPECS.get_or_init(|| {
            toml::from_str::<SpecFile>(FILE).map_or_else(|_| Vec::new(), |file| file.gpu)
        })
    }

    /// Finds a GPU by its short name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        Self::all()
            .iter()
            .find(|spec| spec.name.eq_ignore_ascii_case(name))
    }

    /// Finds a GPU by the name and architecture that its driver reports.
    #[must_use]
    pub fn of_device(name: &str, architecture: u32) -> Option<&'static Self> {
        let preset = preset::find(name, architecture)?;
        Self::all()
            .iter()
            .find(|spec| preset::find(&spec.device_name, spec.architecture) == Some(preset))
    }

    /// Like [`Self::of_device`], but takes an unknown GPU for an H100.
    #[must_use]
    pub fn of_device_or_reference(name: &str, architecture: u32) -> Option<&'static Self> {
        Self::of_device(name, architecture).or_else(|| Self::named(REFERENCE_GPU))
    }

    /// Returns the memory budget in bytes.
    #[must_use]
    pub fn budget(&self) -> usize {
        preset::find(&self.device_name, self.architecture)
            .map_or(DEFAULT_BUDGET_BYTES, |preset| preset.budget_bytes)
    }

    /// Returns the link between two such GPUs of one machine.
    #[must_use]
    pub fn link(&self) -> Link {
        Link::new(self.link_latency_us * 1e-6, self.link_gb_s * 1e9)
    }

    /// Returns the same GPU with another link.
    #[must_use]
    pub fn with_link(&self, link: Link) -> Self {
        Self {
            link_latency_us: link.latency_seconds * 1e6,
            link_gb_s: link.bytes_per_second / 1e9,
            ..self.clone()
        }
    }

    /// Returns the clock rate of a multiprocessor.
    #[must_use]
    pub fn cycles_per_second(&self) -> f64 {
        self.clock_ghz * 1e9
    }

    /// Returns the memory bandwidth that kernels reach.
    #[must_use]
    pub fn memory_bytes_per_second(&self) -> f64 {
        f64::from(self.memory_gb_s) * 1e9 * MEMORY_EFFICIENCY
    }

    /// Returns the bandwidth of the L2 cache.
    #[must_use]
    pub fn l2_bytes_per_second(&self) -> f64 {
        let rate = L2_BYTES_PER_CYCLE * f64::from(self.multiprocessors) * self.cycles_per_second();
        rate.max(self.memory_bytes_per_second())
    }

    /// Returns the size of the L2 cache.
    #[must_use]
    pub fn l2_bytes(&self) -> f64 {
        f64::from(self.l2_mib) * f64::from(1 << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_preset_has_a_specification() {
        assert_eq!(GpuSpec::all().len(), preset::presets().len());
        for spec in GpuSpec::all() {
            assert_eq!(
                GpuSpec::of_device(&spec.device_name, spec.architecture),
                Some(spec)
            );
        }
        assert_eq!(
            GpuSpec::of_device("NVIDIA H100 80GB HBM3", 90),
            GpuSpec::named("H100")
        );
        assert_eq!(GpuSpec::of_device("NVIDIA L40", 89), None);
    }
}
