//! Persists the results of runs (registrations and compressions). The journal is a blob
//! that the replicated log points to, so the journal and the outputs that it references survive a
//! restart or a leader change and are not garbage-collected.

use std::collections::BTreeMap;

use obelysk_coordinator_blobs::{BlobError, Blobs};
use obelysk_net::identity::unix_now;
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::{Blob, TaskResult};
use obelysk_wire::BlobRef;
use serde::{Deserialize, Serialize};

const VERSION: u32 = 1;
/// A run that has not been resumed for two weeks is dropped, and its outputs are garbage-collected.
const MAX_IDLE_S: u64 = 14 * 24 * 3600;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Journal {
    version: u32,
    pub(super) runs: BTreeMap<String, Run>,
}

/// The stored work of one job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    /// The checkpoint that is being registered, such as `hf:org/model`.
    pub(super) source: String,
    pub(super) updated_unix_s: u64,
    pub(super) results: Vec<StoredResult>,
    /// The job's specification or its result, if it has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) files: Vec<Blob>,
}

/// A result with what it has cost. They are stored together, so that a new leader bills it exactly once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredResult {
    #[serde(flatten)]
    pub(super) result: TaskResult,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) spent: Option<Spent>,
    /// Whether its node verifies each gate proof before it returns it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_self_checked: bool,
}

impl Run {
    /// Returns the cost of all its results.
    pub(super) fn spent(&self) -> Spent {
        let add = |sum: Spent, spent: Spent| Spent {
            cpu_us: sum.cpu_us.saturating_add(spent.cpu_us),
            gpu_us: sum.gpu_us.saturating_add(spent.gpu_us),
        };
        let costs = self.results.iter().filter_map(|result| result.spent);
        costs.fold(Spent::default(), add)
    }
}

impl Journal {
    /// Decodes the runs that have not expired. Bytes that are not a journal of this version yield
    /// no runs.
    pub(super) fn decode(bytes: &[u8], now_unix_s: u64) -> Self {
        let journal = serde_json::from_slice(bytes)
            .ok()
            .filter(|journal: &Self| journal.version == VERSION);
        let mut runs = journal.map(|journal| journal.runs).unwrap_or_default();
        runs.retain(|_, run| now_unix_s.saturating_sub(run.updated_unix_s) < MAX_IDLE_S);
        Self {
            version: VERSION,
            runs,
        }
    }

    /// Treats a lost journal as empty, so that its tasks are run again.
    pub(super) fn from_read(
        read: Result<std::sync::Arc<Vec<u8>>, BlobError>,
    ) -> Result<Self, BlobError> {
        match read {
            Ok(bytes) => Ok(Self::decode(&bytes, unix_now())),
            Err(BlobError::Missing { .. } | BlobError::Damaged { .. }) => Ok(Self::decode(&[], 0)),
            Err(error) => Err(error),
        }
    }
}

/// Returns the outputs that the journal `blob` references, reading only this coordinator's store. A
/// journal that is missing there is an error, not empty: it may still be in transit from the
/// leader, and its outputs must not be collected meanwhile.
pub(crate) async fn referenced_outputs(
    blobs: &Blobs,
    blob: BlobRef,
) -> Result<Vec<BlobRef>, BlobError> {
    let runs = Journal::decode(&blobs.get_local(blob).await?, unix_now()).runs;
    Ok(runs
        .into_values()
        .flat_map(|run| {
            let outputs = run.results.into_iter().flat_map(|it| it.result.outputs);
            outputs.chain(run.files)
        })
        .map(BlobRef::from)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_net::identity::Id;
    use obelysk_net::service::tasks::Blob;

    const GOLDEN: &str = include_str!("journal-1.json");

    #[test]
    fn a_stored_journal_is_read_until_it_expires() {
        let outputs = vec![Blob {
            digest: Id([3; 32]),
            length: 4,
        }];
        let result = TaskResult {
            task: Id([1; 32]),
            node: Id([2; 32]),
            name: "a".to_owned(),
            outputs,
            first_node: None,
        };
        let run = Run {
            source: "hf:org/model".to_owned(),
            updated_unix_s: 1000,
            results: vec![StoredResult {
                result,
                spent: None,
                is_self_checked: false,
            }],
            files: Vec::new(),
        };
        let journal = Journal {
            version: VERSION,
            runs: BTreeMap::from([("model".to_owned(), run)]),
        };
        assert_eq!(serde_json::to_string(&journal).unwrap(), GOLDEN.trim_end());
        assert_eq!(
            Journal::decode(GOLDEN.as_bytes(), 999 + MAX_IDLE_S),
            journal
        );
        assert!(
            Journal::decode(GOLDEN.as_bytes(), 1000 + MAX_IDLE_S)
                .runs
                .is_empty()
        );
        assert!(
            Journal::decode(
                GOLDEN.replace("\"version\":1", "\"version\":2").as_bytes(),
                1000
            )
            .runs
            .is_empty()
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn outputs_of_an_unfinished_run_are_not_collected() {
        use obelysk_coordinator_identity::{Document, Storage as _};
        let folder = tempfile::tempdir().unwrap();
        let blobs = Blobs::local(folder.path(), 0).unwrap();
        let current = GOLDEN.replace("1000", &unix_now().to_string());
        let journal = blobs.put(current.into_bytes()).await.unwrap();
        let state = crate::state::CoordinatorState::in_memory();
        let storage = state.storage();
        let line = format!("tasks {} {}\n", Id(journal.digest), journal.length);
        tokio::task::spawn_blocking(move || storage.write(Document::Models, line.as_bytes()))
            .await
            .unwrap()
            .unwrap();
        let referenced = crate::models::referenced_blobs(&state.ledger, &blobs).await;
        assert_eq!(
            referenced.blobs,
            [
                journal,
                BlobRef {
                    digest: [3; 32],
                    length: 4
                }
            ]
            .into()
        );
        assert!(referenced.is_complete());
    }
}
