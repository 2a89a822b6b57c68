//! Runs: the stored results of the jobs that compress or register, and the entries that change them.
//!
//! A result is stored under its task's id, which is a hash of what it was computed from. So it outlasts its
//! job's graph, and a repeated command finds it again.

use std::collections::BTreeMap;

use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::{Blob, MAX_OUTPUTS, TaskId, TaskResult};
use obelysk_wire::{BlobRef, MAX_TEXT_BYTES};

use super::bytes::{Reader, Writer};
use crate::fact::RunChange;
use crate::task_messages::TaskRecord;
use crate::types::JobId;

/// Maximum number of runs. The leader retains far fewer, so this only limits a faulty leader.
const MAX_RUNS: usize = 4096;
/// Maximum number of results in a run: three tasks for each of 2,000 segments, each done twice,
/// plus a margin for retries.
const MAX_RESULTS: usize = 1 << 14;
/// Maximum size of all runs in a snapshot, which is half of the size that Raft sends. It fits 16 registrations
/// of 2,000 segments, whose results have about 200 bytes each.
pub(super) const MAX_RUNS_BYTES: usize = 64 << 20;
/// Size in a snapshot of a run's entry without its change: length, version, kind, job and time.
const ENTRY_BYTES: usize = 4 + 2 + 32 + 8;
/// Maximum number of a run's files: its job's specification and result.
const MAX_FILES: usize = 2;

// The ids of the kinds of change.
const OPENED: u8 = 1;
const DONE: u8 = 2;
const RETRACTED: u8 = 3;
const FINISHED: u8 = 4;
const FORGOTTEN: u8 = 5;

/// The stored work of one job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Run {
    /// The name of the model that is being registered, or of the compression.
    pub name: String,
    /// The checkpoint that is being registered, such as `hf:org/model`.
    pub source: String,
    /// Unix time of the last change, by the clock of the leader at that time.
    pub updated_unix_s: u64,
    /// The job's specification or its result, if it has one.
    pub files: Vec<BlobRef>,
    /// The results, by task and node.
    pub results: BTreeMap<(TaskId, NodeKeyId), TaskRecord>,
    /// The size of `results` in a snapshot.
    results_bytes: usize,
}

impl Run {
    /// The beginning of the name of a compression's run.
    pub const COMPRESSION_PREFIX: &str = "job:";

    /// Returns the cost of all its results.
    #[must_use]
    pub fn spent(&self) -> Spent {
        let add = |sum: Spent, record: &TaskRecord| Spent {
            cpu_us: sum.cpu_us.saturating_add(record.spent.cpu_us),
            gpu_us: sum.gpu_us.saturating_add(record.spent.gpu_us),
        };
        self.results.values().fold(Spent::default(), add)
    }

    /// Returns the blobs that it retains.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        let outputs = self
            .results
            .values()
            .flat_map(|record| &record.result.outputs);
        outputs
            .map(|blob| BlobRef::from(*blob))
            .chain(self.files.iter().copied())
    }

    /// Returns the changes that rebuild it.
    pub(super) fn changes(&self) -> impl Iterator<Item = RunChange> {
        let opened = RunChange::Opened {
            name: self.name.clone(),
            source: self.source.clone(),
            files: self.files.clone(),
        };
        std::iter::once(opened).chain(self.results.values().cloned().map(RunChange::Done))
    }

    /// Returns its size in a snapshot.
    fn snapshot_bytes(&self) -> usize {
        // The change that opens it has an id and three lengths, and a digest and a length for each file.
        let opened_bytes =
            1 + 3 * 4 + self.name.len() + self.source.len() + (32 + 8) * self.files.len();
        ENTRY_BYTES + opened_bytes + self.results_bytes
    }

    /// Removes a result, and returns its size in a snapshot.
    fn remove_result(&mut self, key: (TaskId, NodeKeyId)) -> usize {
        let bytes = self.results.remove(&key).map_or(0, |it| result_bytes(&it));
        self.results_bytes -= bytes;
        bytes
    }

    /// Removes the result with the least id, and returns its size in a snapshot.
    fn evict_result(&mut self) -> Option<usize> {
        let key = *self.results.keys().next()?;
        Some(self.remove_result(key))
    }
}

fn result_bytes(record: &TaskRecord) -> usize {
    let mut writer = Writer::default();
    write_result(&mut writer, record);
    ENTRY_BYTES + writer.0.len()
}

/// Evicts results until the runs fit [`MAX_RUNS_BYTES`], first from the run that has been idle longest.
/// If that run is resumed, their tasks are done again.
fn evict_excess(runs: &mut BTreeMap<JobId, Run>) {
    let total: usize = runs.values().map(Run::snapshot_bytes).sum();
    let mut excess = total.saturating_sub(MAX_RUNS_BYTES);
    while excess > 0
        && let Some(bytes) = (runs.values_mut())
            .filter(|run| !run.results.is_empty())
            .min_by_key(|run| run.updated_unix_s)
            .and_then(Run::evict_result)
    {
        excess = excess.saturating_sub(bytes);
    }
}

pub(super) fn apply(runs: &mut BTreeMap<JobId, Run>, job: JobId, change: RunChange, unix_s: u64) {
    if matches!(change, RunChange::Opened { .. }) && runs.len() < MAX_RUNS {
        runs.entry(job).or_default();
    }
    // A run may be published while a redundant copy of one of its tasks is still running.
    let Some(run) = runs.get_mut(&job) else {
        return;
    };
    run.updated_unix_s = unix_s;
    match change {
        RunChange::Opened {
            name,
            source,
            files,
        } => {
            run.name = name;
            run.source = source;
            run.files = files;
        }
        RunChange::Done(mut record) => {
            // A compression's task needs one result, so a second, for a slow node or a lost output, is free.
            let (task, node) = (record.result.task, record.result.node);
            let mut earlier = run
                .results
                .range((task, Id([0; 32]))..=(task, Id([u8::MAX; 32])));
            if run.name.starts_with(Run::COMPRESSION_PREFIX)
                && earlier.any(|(key, it)| key.1 != node && it.spent != Spent::default())
            {
                record.spent = Spent::default();
            }
            let key = (task, node);
            run.remove_result(key);
            if run.results.len() >= MAX_RESULTS {
                run.evict_result();
            }
            run.results_bytes += result_bytes(&record);
            run.results.insert(key, record);
        }
        RunChange::Retracted { task, node } => {
            run.remove_result((task, node));
        }
        RunChange::Finished(result) => {
            run.results.clear();
            run.results_bytes = 0;
            run.files = vec![result];
        }
        RunChange::Forgotten => drop(runs.remove(&job)),
    }
    evict_excess(runs);
}

fn write_text(writer: &mut Writer, text: &str) {
    writer.bytes(&text.as_bytes()[..text.floor_char_boundary(MAX_TEXT_BYTES)]);
}

fn write_result(writer: &mut Writer, TaskRecord { result, spent }: &TaskRecord) {
    writer.u8(DONE);
    writer.raw(&result.task.0);
    writer.raw(&result.node.0);
    write_text(writer, &result.name);
    writer.length_prefix(result.outputs.len());
    result
        .outputs
        .iter()
        .for_each(|blob| writer.blob((*blob).into()));
    // The first node of the author's machine is a list of at most one id.
    writer.length_prefix(usize::from(result.first_node.is_some()));
    result
        .first_node
        .iter()
        .for_each(|node| writer.raw(&node.0));
    writer.u64(spent.cpu_us);
    writer.u64(spent.gpu_us);
}

pub(super) fn write_change(writer: &mut Writer, change: &RunChange) {
    match change {
        RunChange::Opened {
            name,
            source,
            files,
        } => {
            writer.u8(OPENED);
            write_text(writer, name);
            write_text(writer, source);
            writer.blobs(files);
        }
        RunChange::Done(record) => write_result(writer, record),
        RunChange::Retracted { task, node } => {
            writer.u8(RETRACTED);
            writer.raw(&task.0);
            writer.raw(&node.0);
        }
        RunChange::Finished(result) => {
            writer.u8(FINISHED);
            writer.blob(*result);
        }
        RunChange::Forgotten => writer.u8(FORGOTTEN),
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Option<RunChange> {
    Some(match reader.u8()? {
        OPENED => RunChange::Opened {
            name: reader.text(MAX_TEXT_BYTES)?,
            source: reader.text(MAX_TEXT_BYTES)?,
            files: reader.blobs(MAX_FILES)?,
        },
        DONE => RunChange::Done(TaskRecord {
            result: TaskResult {
                task: Id(reader.array()?),
                node: Id(reader.array()?),
                name: reader.text(MAX_TEXT_BYTES)?,
                outputs: reader.list(MAX_OUTPUTS, |reader| reader.blob().map(Blob::from))?,
                first_node: reader.list(1, |reader| reader.array().map(Id))?.pop(),
            },
            spent: Spent {
                cpu_us: reader.u64()?,
                gpu_us: reader.u64()?,
            },
        }),
        RETRACTED => RunChange::Retracted {
            task: Id(reader.array()?),
            node: Id(reader.array()?),
        },
        FINISHED => RunChange::Finished(reader.blob()?),
        FORGOTTEN => RunChange::Forgotten,
        _ => return None,
    })
}
