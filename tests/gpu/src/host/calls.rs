//! The counters of the calls that a device receives.

use serde::Serialize;
use std::collections::BTreeMap;

/// Counters of the operations requested from a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Number of kernel launches.
    pub launches: usize,
    /// Number of calls that block until the device is idle: downloads, and uploads larger than
    /// [`QUEUED_BYTES`](obelysk_cuda::device::QUEUED_BYTES).
    pub waits: usize,
    /// Number of uploads of any size.
    pub uploads: usize,
    /// Bytes copied from the host to the device.
    pub uploaded_bytes: usize,
    /// Uploaded bytes that repeat an earlier upload. Only uploads of at least 4 KiB are counted.
    pub uploaded_twice_bytes: usize,
    /// Bytes copied from the device to the host.
    pub downloaded_bytes: usize,
    /// Bytes of codewords produced by encoding values.
    pub encoded_bytes: usize,
    /// Bytes of codewords hashed into Merkle trees.
    pub committed_bytes: usize,
    /// Total bytes allocated, however briefly. Kernels write each allocation once, so this is a
    /// measure of their work.
    pub allocated_bytes: usize,
    /// Number of direct copies to another device.
    pub sends: usize,
    /// Bytes copied directly to other devices.
    pub sent_bytes: usize,
}

impl Counts {
    /// Adds the counters of `other` to these.
    pub fn add(&mut self, other: &Self) {
        self.launches += other.launches;
        self.waits += other.waits;
        self.uploads += other.uploads;
        self.uploaded_bytes += other.uploaded_bytes;
        self.uploaded_twice_bytes += other.uploaded_twice_bytes;
        self.downloaded_bytes += other.downloaded_bytes;
        self.encoded_bytes += other.encoded_bytes;
        self.committed_bytes += other.committed_bytes;
        self.allocated_bytes += other.allocated_bytes;
        self.sends += other.sends;
        self.sent_bytes += other.sent_bytes;
    }

    /// Returns the bytes copied between host and device, in both directions.
    #[must_use]
    pub const fn copied_bytes(&self) -> usize {
        self.uploaded_bytes + self.downloaded_bytes
    }
}

/// Calls that a device received, each of which is one call of the CUDA driver on a GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DriverCalls {
    /// Number of launches of each kernel.
    pub launches: BTreeMap<&'static str, usize>,
    /// Number of allocations. Each is also freed, which is a second call.
    pub allocations: usize,
    /// Number of uploads.
    pub uploads: usize,
    /// Number of downloads.
    pub downloads: usize,
}

impl DriverCalls {
    /// Adds the counters of `other` to these.
    pub fn add(&mut self, other: &Self) {
        for (kernel, count) in &other.launches {
            *self.launches.entry(kernel).or_default() += count;
        }
        self.allocations += other.allocations;
        self.uploads += other.uploads;
        self.downloads += other.downloads;
    }

    /// Returns the number of launches of all kernels.
    #[must_use]
    pub fn launch_count(&self) -> usize {
        self.launches.values().sum()
    }

    /// Returns the number of calls of all kinds, including the frees.
    #[must_use]
    pub fn total(&self) -> usize {
        self.launch_count() + 2 * self.allocations + self.uploads + self.downloads
    }
}
