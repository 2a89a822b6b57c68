//! Reads the journal in which release 0.2.2 stored the results of tasks: a blob of JSON, to which a line in the
//! document of models points. The first leader turns it into entries of the ledger.

use std::collections::BTreeMap;

use obelysk_coordinator_blobs::{BlobError, Blobs};
use obelysk_coordinator_core::ledger::Entry;
use obelysk_coordinator_core::{JobId, RunChange, TaskRecord};
use obelysk_net::identity::Id;
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::{Blob, TaskResult};
use obelysk_wire::BlobRef;
use serde::Deserialize;

use super::ids::registration_id;

#[derive(Deserialize)]
struct Journal {
    version: u32,
    /// By the model's name, or by `job:` and a compression's id.
    runs: BTreeMap<String, Run>,
}

#[derive(Deserialize)]
struct Run {
    source: String,
    updated_unix_s: u64,
    results: Vec<StoredResult>,
    #[serde(default)]
    files: Vec<Blob>,
}

#[derive(Deserialize)]
struct StoredResult {
    #[serde(flatten)]
    result: TaskResult,
    #[serde(default)]
    spent: Spent,
    /// Whether its node verified each gate proof before it returned it.
    #[serde(default)]
    is_self_checked: bool,
}

/// Bytes that are not a journal of version 1 have no runs.
fn decode(bytes: &[u8]) -> BTreeMap<String, Run> {
    let journal = serde_json::from_slice::<Journal>(bytes).ok();
    journal
        .filter(|it| it.version == 1)
        .map(|it| it.runs)
        .unwrap_or_default()
}

fn entries(bytes: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (name, run) in decode(bytes) {
        let compression = name
            .strip_prefix("job:")
            .and_then(|id| id.parse::<Id<32>>().ok());
        let job = compression.map_or_else(|| registration_id(&name), |id| JobId(id.0));
        let opened = RunChange::Opened {
            name,
            source: run.source,
            files: run.files.into_iter().map(BlobRef::from).collect(),
        };
        // A false proof gets its node quarantined, which is fair only if the node has verified it.
        let results = (run.results.into_iter())
            .filter(|it| compression.is_none() || it.is_self_checked)
            .map(|StoredResult { result, spent, .. }| {
                RunChange::Done(TaskRecord { result, spent })
            });
        let unix_s = run.updated_unix_s;
        let changes = std::iter::once(opened).chain(results);
        entries.extend(changes.map(|change| Entry::Run {
            job,
            change,
            unix_s,
        }));
    }
    entries
}

/// Returns the entries that replace a journal. A lost one has none, so that its tasks are run again.
pub(super) async fn read_entries(blobs: &Blobs, journal: BlobRef) -> Result<Vec<Entry>, BlobError> {
    match blobs.get(journal).await {
        Ok(bytes) => Ok(entries(&bytes)),
        Err(BlobError::Missing { .. } | BlobError::Damaged { .. }) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Returns the outputs that the journal `blob` references, reading only this coordinator's store. A
/// journal that is missing there is an error, not empty: it may still be in transit from the
/// leader, and its outputs must not be collected meanwhile.
pub(crate) async fn referenced_outputs(
    blobs: &Blobs,
    blob: BlobRef,
) -> Result<Vec<BlobRef>, BlobError> {
    let runs = decode(&blobs.get_local(blob).await?).into_values();
    let outputs = runs.flat_map(|run| {
        let outputs = run.results.into_iter().flat_map(|it| it.result.outputs);
        outputs.chain(run.files)
    });
    Ok(outputs.map(BlobRef::from).collect())
}

#[cfg(test)]
mod tests {
    use obelysk_coordinator_consensus::Machine as _;
    use obelysk_coordinator_core::ledger::Ledger;

    use super::*;

    const GOLDEN: &str = include_str!("journal-1.json");

    #[test]
    fn a_stored_journal_becomes_runs_of_the_ledger() {
        let compression = format!("job:{}", Id([7; 32]));
        let is_checked = GOLDEN.replace(r#""name":"a""#, r#""name":"a","is_self_checked":true"#);
        for (journal, name, job, results) in [
            (GOLDEN, "model", registration_id("model"), 1),
            (GOLDEN, &compression, JobId([7; 32]), 0),
            (&is_checked, &compression, JobId([7; 32]), 1),
        ] {
            let journal = journal.replace(r#""model":"#, &format!(r#""{name}":"#));
            let mut ledger = Ledger::default();
            for entry in entries(journal.as_bytes()) {
                ledger.apply(0, &entry.encode());
            }
            let run = &ledger.runs()[&job];
            assert_eq!([&run.name, &run.source], [name, "hf:org/model"]);
            assert_eq!(run.updated_unix_s, 1000);
            assert_eq!(run.results.len(), results);
            assert!(run.blobs().all(|blob| blob.digest == [3; 32]));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn outputs_of_an_unfinished_run_are_not_collected() {
        use obelysk_coordinator_identity::{Document, Storage as _};
        let folder = tempfile::tempdir().unwrap();
        let blobs = Blobs::local(folder.path(), 0).unwrap();
        let journal = blobs.put(GOLDEN.as_bytes().to_vec()).await.unwrap();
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
