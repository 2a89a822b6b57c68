//! Defines what a job costs the coordinator. `bench scale` measures it, and `bench fleet` estimates
//! it.

use crate::cli::common::output::format_size;
use serde::Serialize;
use std::fmt;

/// The coordinator's use of resources.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct CoordinatorCost {
    pub core_seconds: f64,
    /// Bytes sent and received.
    pub traffic_bytes: u64,
    /// `None` if the system does not count them.
    pub disk_write_bytes: Option<u64>,
    pub peak_memory_bytes: u64,
}

impl CoordinatorCost {
    /// Returns the use since an earlier reading. The peak remains that of the whole process.
    pub(crate) fn since(self, earlier: Self) -> Self {
        let writes = self.disk_write_bytes.zip(earlier.disk_write_bytes);
        Self {
            core_seconds: self.core_seconds - earlier.core_seconds,
            traffic_bytes: self.traffic_bytes.saturating_sub(earlier.traffic_bytes),
            disk_write_bytes: writes.map(|(now, before)| now.saturating_sub(before)),
            ..self
        }
    }
}

impl fmt::Display for CoordinatorCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.1} core-s, {} of traffic, ",
            self.core_seconds,
            format_size(self.traffic_bytes)
        )?;
        if let Some(bytes) = self.disk_write_bytes {
            write!(f, "{} of disk writes, ", format_size(bytes))?;
        }
        write!(f, "peak memory {}", format_size(self.peak_memory_bytes))
    }
}
