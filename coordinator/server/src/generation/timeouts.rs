//! Derives generation's timeouts from the coordinator's settings.

use std::time::Duration;

use crate::config::CoordinatorConfig;

/// Minimum silence after which a stage counts as stalled, however short leases are.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// Maximum silence of a node with a response outstanding.
    pub(super) stall: Duration,
    /// Maximum time that a request waits for a node that can hold its model.
    pub(super) wait_for_nodes: Duration,
}

impl Timeouts {
    pub(super) fn from_config(config: &CoordinatorConfig) -> Self {
        // Allow two lease periods. The cap keeps the multiplication from overflowing.
        let stall =
            Duration::from_millis(config.lease_ms.min(u32::MAX.into()) * 2).max(MIN_STALL_TIMEOUT);
        Self {
            stall,
            wait_for_nodes: Duration::from_millis(config.wait_deadline_ms),
        }
    }
}
