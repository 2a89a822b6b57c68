//! Records each GPU node's one second chance. Its first wrong result may be a fault of the hardware,
//! so that quarantine ends if the node passes a *retest*: a self-test of its GPU, and a new trial.
//!
//! The record belongs to the node's key and is replicated, so neither a restart nor a new leader
//! gives another chance.

use obelysk_coordinator_identity::Admissions;
use obelysk_net::identity::NodeKeyId;
use serde::{Deserialize, Serialize};

use crate::limits::MAX_NODES;
use crate::records::{Record, Records};

/// Maximum number of records: one for each node of a full fleet. Beyond it, no node gets a retest.
const MAX_RETESTS: usize = MAX_NODES;

/// The state of a node's retest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retest {
    /// The evidence of the wrong result.
    pub(crate) reason: String,
    pub(crate) has_passed: bool,
}

impl Record for Retest {
    const TABLE: &'static str = "retest-1";
}

/// Returns a node's retest, if it has ever had one.
pub(crate) fn find(records: &Records, key: NodeKeyId) -> Option<Retest> {
    records.lock().get(&key.to_string())
}

/// Returns whether a node can be given a retest that later leaders will know of. If the table is
/// full, the records of keys that can no longer join are removed first.
pub(crate) fn can_grant(records: &Records, admissions: &Admissions, key: NodeKeyId) -> bool {
    if find(records, key).is_some() {
        return false;
    }
    let keys = records.lock().keys_from::<Retest>("");
    if keys.len() < MAX_RETESTS {
        return true;
    }
    let is_current = |key: &&String| key.parse().is_ok_and(|id| admissions.is_current(id));
    let departed = keys.iter().find(|key| !is_current(key));
    departed
        .inspect(|key| records.lock().remove::<Retest>(key))
        .is_some()
}

/// Records that a node has passed. If the leader changes before that is committed, the node is
/// tested once more.
pub(super) async fn record_pass(records: &Records, key: NodeKeyId, retest: Retest) {
    let passed = Retest {
        has_passed: true,
        ..retest
    };
    records.lock().set(&key.to_string(), &passed);
    let _ = records.commit().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retest_keeps_its_format() {
        let golden = r#"{"reason":"why","has_passed":false}"#;
        let record: Retest = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), golden);
    }
}
