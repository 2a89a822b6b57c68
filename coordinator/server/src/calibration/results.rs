//! Caches the nodes' calibration results, and limits concurrent calibrations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use obelysk_net::identity::NodeKeyId;
use tokio::sync::Semaphore;

/// Maximum number of concurrent calibrations. The coordinator checks their results in addition to
/// those of the nodes that are already connected.
const MAX_CONCURRENT: usize = 4;

/// The CPU time and memory that a node used for the calibration job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Calibration {
    /// Core-microseconds by kind of work (forward, commit, prove, open), over all segments.
    pub(crate) core_us: [u64; 4],
    /// Largest peak memory of any step.
    pub(crate) peak_bytes: u64,
}

/// The calibration results since this coordinator started, and the limits on concurrent
/// calibrations.
#[derive(Debug)]
pub(crate) struct Calibrations {
    /// Each node's result, with the number of cores that it was calibrated with.
    results: Mutex<BTreeMap<NodeKeyId, (u32, Calibration)>>,
    pub(super) permits: Arc<Semaphore>,
    /// Nodes that are being calibrated or are queued for it. Each appears only once, so that one
    /// node cannot take every slot.
    in_progress: Mutex<BTreeSet<NodeKeyId>>,
}

impl Default for Calibrations {
    fn default() -> Self {
        Self {
            results: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT)),
            in_progress: Mutex::default(),
        }
    }
}

impl Calibrations {
    /// Marks a node's calibration as in progress. Returns `None` if it already is.
    pub(super) fn try_begin(&self, key: NodeKeyId) -> Option<InProgressGuard<'_>> {
        self.in_progress()
            .insert(key)
            .then(|| InProgressGuard(self, key))
    }

    fn in_progress(&self) -> std::sync::MutexGuard<'_, BTreeSet<NodeKeyId>> {
        self.in_progress
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn results(
        &self,
    ) -> std::sync::MutexGuard<'_, BTreeMap<NodeKeyId, (u32, Calibration)>> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Marks a node's calibration as in progress until dropped.
pub(super) struct InProgressGuard<'a>(&'a Calibrations, NodeKeyId);

impl Drop for InProgressGuard<'_> {
    fn drop(&mut self) {
        self.0.in_progress().remove(&self.1);
    }
}
