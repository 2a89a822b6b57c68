//! Estimates the time of moving data between GPUs, and to them.

use super::assumptions::COPY_BYTES_PER_SECOND;
use super::range::{BANDWIDTH_SLOWDOWN, TimeRange};
use super::spec::GpuSpec;
use crate::device::LinkSpeed;

/// The time of a ring all-reduce besides its steps, in NCCL's own model (`src/graph/tuning.cc`).
const ALL_REDUCE_SECONDS: f64 = 6.6e-6;
/// The time of one step of a ring over PCIe, from the same model.
const PCIE_LATENCY_SECONDS: f64 = 1e-6;
/// Bytes of weights that one core rearranges and uploads in a second. Release builds have taken
/// from 1 to 2.2 s for a layer of Llama 3 70B.
const UPLOAD_BYTES_PER_SECOND: [f64; 2] = [1.7e9, 0.78e9];

/// A connection in one direction.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Link {
    /// The time until the first byte arrives.
    pub latency_seconds: f64,
    /// The bandwidth.
    pub bytes_per_second: f64,
}

impl Link {
    /// Creates a link.
    #[must_use]
    pub const fn new(latency_seconds: f64, bytes_per_second: f64) -> Self {
        Self {
            latency_seconds,
            bytes_per_second,
        }
    }

    /// Returns the link between GPUs without NVLink, whose copies pass through the host.
    #[must_use]
    pub const fn pcie() -> Self {
        Self::new(PCIE_LATENCY_SECONDS, COPY_BYTES_PER_SECOND)
    }

    /// Returns the time of one message.
    #[must_use]
    pub fn seconds(&self, bytes: usize) -> f64 {
        self.latency_seconds + bytes as f64 / self.bytes_per_second
    }

    /// Returns the speed of an all-reduce in a ring of such links. It takes `2 (gpus - 1)` steps,
    /// and each moves one GPU's share of the array.
    pub(super) fn all_reduce(&self, gpus: usize) -> LinkSpeed {
        let steps = 2.0 * gpus.saturating_sub(1) as f64;
        LinkSpeed::new(
            ALL_REDUCE_SECONDS + steps * self.latency_seconds,
            self.bytes_per_second * gpus as f64 / steps,
        )
    }
}

/// Returns the time in which one of `gpus` GPUs gathers `bytes` of weights for proving, of which
/// each GPU holds an equal slice.
#[must_use]
pub fn gather_time(spec: &GpuSpec, bytes: usize, gpus: usize) -> TimeRange {
    let remote_bytes = bytes - bytes / gpus.max(1);
    // A kernel reads and writes all weights to rearrange them, and the remote ones are copied into
    // and out of a buffer before that.
    let memory_bytes = 2.0 * bytes as f64 + 4.0 * remote_bytes as f64;
    let seconds = spec.link().seconds(remote_bytes) + memory_bytes / spec.memory_bytes_per_second();
    TimeRange::up_to(seconds, BANDWIDTH_SLOWDOWN)
}

/// Returns the time in which the host prepares `bytes` of weights for proving, and uploads them.
#[must_use]
pub fn upload_time(bytes: usize) -> TimeRange {
    let [low, high] = UPLOAD_BYTES_PER_SECOND.map(|rate| bytes as f64 / rate);
    TimeRange::new(low, high)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_reduce_follows_the_ring_of_nccl() {
        let h100 = GpuSpec::named("h100").unwrap();
        let speed = h100.link().all_reduce(8);
        assert_eq!((speed.seconds(0) * 1e6).round(), 15.0);
        // The bus bandwidth of nccl-tests is 2 (n - 1) / n times the array's.
        assert_eq!((speed.bytes_per_second() * 1.75 / 1e9).round(), 370.0);
    }

    #[test]
    fn gathering_is_bound_by_the_link() {
        let h100 = GpuSpec::named("h100").unwrap();
        let milliseconds =
            |spec: &GpuSpec, gpus| (gather_time(spec, 1 << 30, gpus).low * 1e3).round();
        assert_eq!([1, 8].map(|gpus| milliseconds(h100, gpus)), [1.0, 5.0]);
        assert_eq!(milliseconds(&h100.with_link(Link::pcie()), 8), 80.0);
    }
}
