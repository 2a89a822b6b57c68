//! Caches the nodes' calibration results, and limits concurrent calibrations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use obelysk_coordinator_identity::Admissions;
use obelysk_net::identity::NodeKeyId;
use obelysk_wire::NodeHello;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::limits::MAX_NODES;
use crate::records::{Record, Records};

/// Maximum number of concurrent calibrations. The coordinator checks their results in addition to
/// those of the nodes that are already connected.
const MAX_CONCURRENT: usize = 4;
/// Maximum number of recorded results: those of a full fleet, and of as many departed machines.
const MAX_RECORDED: usize = 2 * MAX_NODES;

/// The CPU time and memory that a node used for the calibration job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Calibration {
    /// Core-microseconds by kind of work (forward, commit, prove, open), over all groups.
    pub(crate) core_us: [u64; 4],
    /// Largest peak memory of any step.
    pub(crate) peak_bytes: u64,
}

/// A result that later leaders use for as long as the node's process runs. Otherwise all work would
/// wait for the fleet's calibration after each failover.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecordedCalibration {
    process: String,
    result: Calibration,
}

impl Record for RecordedCalibration {
    const TABLE: &'static str = "calibration-1";
}

/// Returns the result that any leader recorded for this process of the node.
pub(super) fn recorded(
    records: &Records,
    key: NodeKeyId,
    hello: &NodeHello,
) -> Option<Calibration> {
    let record: RecordedCalibration = records.lock().get(&key.to_string())?;
    (record.process == hex::encode(hello.identity)).then_some(record.result)
}

/// Records a result for later leaders.
pub(super) fn record(
    records: &Records,
    admissions: &Admissions,
    key: NodeKeyId,
    hello: &NodeHello,
    result: Calibration,
) {
    let mut keys = records.lock().keys_from::<RecordedCalibration>("");
    if keys.len() >= MAX_RECORDED {
        let is_current = |key: &String| key.parse().is_ok_and(|id| admissions.is_current(id));
        keys.sort_by_cached_key(is_current);
        // Departed machines go first. Any other only has to be calibrated again after a failover.
        let mut records = records.lock();
        for key in &keys[..MAX_RECORDED / 8] {
            records.remove::<RecordedCalibration>(key);
        }
    }
    let process = hex::encode(hello.identity);
    let record = RecordedCalibration { process, result };
    records.lock().set(&key.to_string(), &record);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_calibration_keeps_its_format() {
        let golden = r#"{"process":"0a","result":{"core_us":[1,2,3,4],"peak_bytes":5}}"#;
        let record: RecordedCalibration = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), golden);
    }
}
