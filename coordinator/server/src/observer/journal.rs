//! Writes each job's events to a file of its own, one JSON line per event, and reads back how past
//! jobs ended.
//!
//! A dedicated thread does the writing, so it never delays a job. A full queue, a full disk or an
//! unwritable folder only loses lines, which shows as a gap in their numbers and causes one
//! warning.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use obelysk_coordinator_core::JobId;
use obelysk_wire::BlobRef;
use serde::{Deserialize, Serialize};

/// Maximum size of a log file; one rotated file is kept beside it. A job of 100 groups on healthy
/// nodes writes a tenth of this.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Maximum number of jobs whose logs are retained. Beyond it, the oldest are deleted.
pub(crate) const MAX_RETAINED_JOBS: usize = 1000;
/// Capacity of the write queue: several seconds' worth of lines on a busy cluster.
const MAX_QUEUED_LINES: usize = 8192;
/// Maximum length of a line that is read back: enough for every text field at its limit, escaped.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// Number of bytes at the end of a file that are searched for its last line.
const TAIL_BYTES: u64 = MAX_LINE_BYTES;

/// One event in a job's log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Sequence number, starting at 1. A gap means that events were dropped.
    pub number: u64,
    /// Milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// One-word name of the event. See [`Entry::is_last`] for the events that end a job.
    pub event: String,
    /// The work item, as `kind/group`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub work: String,
    /// The lease's epoch: the unique number of one assignment of a work item to a node.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// Name and number of the node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The node's id, in hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// BLAKE3 digest of the result, in hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// Size of the result in bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bytes: u64,
    /// Human-readable details.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub text: String,
    /// Summary of the job, present on its first and last line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobSummary>,
}

/// Summary statistics of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSummary {
    /// Id of the model that the job proves.
    pub model: Id,
    /// Number of layer groups.
    #[serde(rename = "segments")]
    pub groups: u32,
    /// Submission time, in seconds since the Unix epoch.
    pub submitted_unix_s: u64,
    /// Number of accepted work items of each kind: forward, commit, prove and open.
    pub accepted: [u32; 4],
    /// Core-microseconds spent on each kind of work.
    pub core_us: [u64; 4],
}

/// A 32-byte id that is serialised in hexadecimal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Id(pub [u8; 32]);

impl From<Id> for String {
    fn from(id: Id) -> Self {
        hex::encode(id.0)
    }
}

impl TryFrom<String> for Id {
    type Error = String;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        parse_hex32(&text)
            .map(Self)
            .ok_or_else(|| "not 64 hexadecimal digits".to_owned())
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn parse_hex32(text: &str) -> Option<[u8; 32]> {
    let mut out = [0; 32];
    hex::decode_to_slice(text, &mut out).ok()?;
    Some(out)
}

impl Entry {
    /// Returns whether this event ends the job.
    #[must_use]
    pub fn is_last(&self) -> bool {
        matches!(self.event.as_str(), DONE | FAILED)
    }

    /// Returns the reference to the event's result.
    #[must_use]
    pub fn result(&self) -> BlobRef {
        BlobRef {
            digest: parse_hex32(&self.digest).unwrap_or_default(),
            length: self.bytes,
        }
    }

    /// Returns the node's id.
    #[must_use]
    pub(crate) fn node_id(&self) -> [u8; 32] {
        parse_hex32(&self.id).unwrap_or_default()
    }
}

/// Event name for a job that was proved.
pub const DONE: &str = "done";
/// Event name for a job that failed.
pub const FAILED: &str = "failed";

/// Event name for a coordinator resuming a job, either from another coordinator or from before its
/// own restart. Of the results accepted earlier, only those in the [`CARRIED_OVER`] events that
/// follow remain valid.
pub(crate) const TAKEN_OVER: &str = "taken_over";
/// Event name for a result that was accepted before a takeover and remains valid.
pub(crate) const CARRIED_OVER: &str = "stands";

/// Event name, only in stored logs, for the start of a step that all nodes computed together.
/// The first step invalidates the nodes' contributions to any earlier attempt.
pub(crate) const JOINING: &str = "joining";

/// Returns the text of a [`JOINING`] event.
#[must_use]
pub(crate) fn aggregated_step_text(number: u32) -> String {
    format!("joint step {number}")
}

/// The final state of a job according to its log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replay {
    /// The results that are still valid, in order of acceptance, as (work item, node, digest).
    pub pieces: Vec<(String, String, String)>,
    /// The event that ended the job, if it has ended.
    pub end: Option<Entry>,
}

/// Replays a job's events to determine which results are still valid, which nodes produced them,
/// and in which order.
pub fn replay<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Replay {
    let mut replay = Replay::default();
    for entry in entries {
        match entry.event.as_str() {
            TAKEN_OVER => replay.pieces.clear(),
            "accepted" | CARRIED_OVER => {
                replay
                    .pieces
                    .push((entry.work.clone(), entry.node.clone(), entry.digest.clone()))
            }
            "redo" => replay.pieces.retain(|(work, ..)| *work != entry.work),
            JOINING if entry.text == aggregated_step_text(0) => replay
                .pieces
                .retain(|(work, ..)| !work.starts_with("joint/")),
            DONE | FAILED => replay.end = Some(entry.clone()),
            _ => {}
        }
    }
    replay
}

/// The logs of all jobs. The default value has logging disabled.
#[derive(Debug, Clone, Default)]
pub struct Journal(Option<Arc<LogQueue>>);

#[derive(Debug)]
struct LogQueue {
    folder: PathBuf,
    lines: mpsc::SyncSender<(JobId, Entry)>,
    dropped_events: AtomicU64,
}

/// The information read from the first and last lines of a job's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSummary {
    /// The job's statistics, from the last line that has them.
    pub summary: JobSummary,
    /// The line that ended the job, or the last line if the job has not ended.
    pub final_entry: Entry,
    /// Sequence number of the last line.
    pub last_number: u64,
}

impl Journal {
    /// Opens a log folder, creating it if needed, and reads how the jobs in it ended.
    ///
    /// # Errors
    /// The folder cannot be created or read.
    pub fn open(folder: &Path) -> io::Result<(Self, BTreeMap<JobId, LogSummary>)> {
        fs::create_dir_all(folder)?;
        let mut logs: Vec<(std::time::SystemTime, JobId)> = Vec::new();
        for file in fs::read_dir(folder)?.flatten() {
            let name = file.file_name();
            let job = name
                .to_str()
                .and_then(|n| n.strip_suffix(".jsonl"))
                .and_then(parse_hex32);
            if let (Some(job), Ok(data)) = (job, file.metadata()) {
                logs.push((data.modified().unwrap_or(std::time::UNIX_EPOCH), JobId(job)));
            }
        }
        logs.sort();
        let summaries = logs
            .iter()
            .filter_map(|(_, job)| Some((*job, read_summary(&current_path(folder, *job))?)))
            .collect();
        let (lines, inbox) = mpsc::sync_channel(MAX_QUEUED_LINES);
        let queue = Arc::new(LogQueue {
            folder: folder.to_owned(),
            lines,
            dropped_events: AtomicU64::new(0),
        });
        let jobs = logs.into_iter().map(|(_, job)| job).collect();
        let writer = Writer {
            folder: folder.to_owned(),
            jobs,
            has_warned: false,
        };
        std::thread::Builder::new()
            .name("job logs".to_owned())
            .spawn(move || writer.run(&inbox))?;
        Ok((Self(Some(queue)), summaries))
    }

    /// Queues an event without blocking. The event is dropped if the queue is full.
    pub fn write(&self, job: JobId, entry: Entry) {
        let Some(queue) = &self.0 else { return };
        if queue.lines.try_send((job, entry)).is_err() {
            queue.dropped_events.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Like [`Journal::write`], but blocks while the queue is full. Use it for events whose loss
    /// would change the meaning of the rest of the log.
    pub(crate) fn write_blocking(&self, job: JobId, entry: Entry) {
        if let Some(queue) = &self.0 {
            let _ = queue.lines.send((job, entry));
        }
    }

    /// Returns the number of events lost to a full queue.
    pub fn dropped(&self) -> u64 {
        self.0
            .as_ref()
            .map_or(0, |queue| queue.dropped_events.load(Ordering::Relaxed))
    }

    /// Returns at most `limit` events of a job with numbers above `after`, oldest first. Returns
    /// `None` if logging is disabled or the job has no log. Blocks on disk I/O.
    pub fn read(&self, job: JobId, after: u64, limit: usize) -> Option<Vec<Entry>> {
        let queue = self.0.as_ref()?;
        let files = [
            rotated_path(&queue.folder, job),
            current_path(&queue.folder, job),
        ]
        .map(|path| File::open(path).ok());
        if files.iter().all(Option::is_none) {
            return None;
        }
        let entries = files.into_iter().flatten().flat_map(read_entries);
        Some(
            entries
                .filter(|entry| entry.number > after)
                .take(limit)
                .collect(),
        )
    }
}

fn current_path(folder: &Path, job: JobId) -> PathBuf {
    folder.join(format!("{}.jsonl", hex::encode(job.0)))
}

fn rotated_path(folder: &Path, job: JobId) -> PathBuf {
    folder.join(format!("{}.1.jsonl", hex::encode(job.0)))
}

/// Iterates over the complete lines of a file, skipping damaged ones.
fn read_entries(file: File) -> impl Iterator<Item = Entry> {
    let mut reader = BufReader::new(file);
    std::iter::from_fn(move || {
        let mut line = Vec::new();
        let read = reader
            .by_ref()
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line)
            .ok()?;
        (read > 0).then_some(line)
    })
    .filter_map(|line| serde_json::from_slice(&line).ok())
}

fn read_summary(path: &Path) -> Option<LogSummary> {
    let first = read_entries(File::open(path).ok()?).find_map(|entry| entry.job);
    let mut file = File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))
        .ok()?;
    // Events about the proof's submission can follow the event that ended the job.
    let tail: Vec<Entry> = read_entries(file).collect();
    let end = tail.iter().rfind(|entry| entry.is_last()).or(tail.last())?;
    let number = tail.last()?.number;
    Some(LogSummary {
        summary: end.job.or(first)?,
        final_entry: end.clone(),
        last_number: number,
    })
}

/// The writer thread's state. Only this thread modifies the files.
struct Writer {
    folder: PathBuf,
    /// Jobs with files, oldest first.
    jobs: VecDeque<JobId>,
    /// Whether the current run of write failures has been logged.
    has_warned: bool,
}

impl Writer {
    fn run(mut self, inbox: &mpsc::Receiver<(JobId, Entry)>) {
        while let Ok((job, entry)) = inbox.recv() {
            match self.append(job, &entry) {
                Ok(()) => self.has_warned = false,
                Err(error) if !self.has_warned => {
                    tracing::warn!(%error, folder = %self.folder.display(), "cannot write job logs; jobs continue");
                    self.has_warned = true;
                }
                Err(_) => {}
            }
        }
    }

    fn append(&mut self, job: JobId, entry: &Entry) -> io::Result<()> {
        let path = current_path(&self.folder, job);
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .read(true)
            .open(&path)?;
        let length = file.metadata()?.len();
        let mut line = serde_json::to_vec(entry)?;
        line.push(b'\n');
        if length + line.len() as u64 > MAX_FILE_BYTES {
            fs::rename(&path, rotated_path(&self.folder, job))?;
            file = OpenOptions::new().create(true).append(true).open(&path)?;
        } else if length > 0 && !ends_with_newline(&mut file, length)? {
            // Terminate a line that a crash cut off, so that it does not corrupt this one.
            line.insert(0, b'\n');
        }
        // Write in one call, so that a line is either complete or truncated, but never interleaved.
        file.write_all(&line)?;
        if !self.jobs.contains(&job) {
            self.jobs.push_back(job);
            while self.jobs.len() > MAX_RETAINED_JOBS {
                let Some(old) = self.jobs.pop_front() else {
                    break;
                };
                let _ = fs::remove_file(rotated_path(&self.folder, old));
                let _ = fs::remove_file(current_path(&self.folder, old));
            }
        }
        Ok(())
    }
}

fn ends_with_newline(file: &mut File, length: u64) -> io::Result<bool> {
    let mut last = [0];
    file.seek(SeekFrom::Start(length - 1))?;
    file.read_exact(&mut last)?;
    Ok(last == *b"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: JobId = JobId([3; 32]);

    fn entry(number: u64, event: &str, work: &str) -> Entry {
        Entry {
            number,
            event: event.to_owned(),
            work: work.to_owned(),
            node: "n (node 1)".to_owned(),
            ..Entry::default()
        }
    }

    fn writer(folder: &Path) -> Writer {
        Writer {
            folder: folder.to_owned(),
            jobs: VecDeque::new(),
            has_warned: false,
        }
    }

    fn reader(folder: &Path) -> Journal {
        Journal::open(folder).expect("opens").0
    }

    #[test]
    fn restarting_the_aggregated_opening_discards_its_earlier_parts() {
        let step = |number, step_number| Entry {
            text: aggregated_step_text(step_number),
            ..entry(number, JOINING, "")
        };
        let accepted = |number, work| entry(number, "accepted", work);
        let log = [
            accepted(1, "open/0"),
            step(2, 0),
            accepted(3, "joint/0"),
            step(4, 1),
            accepted(5, "joint/0"),
        ];
        let items = |log: &[Entry]| {
            replay(log)
                .pieces
                .iter()
                .map(|(work, ..)| work.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            items(&log),
            ["open/0", "joint/0", "joint/0"],
            "a part of each step"
        );
        let again = [&log[..], &[step(6, 0), accepted(7, "joint/0")]].concat();
        assert_eq!(items(&again), ["open/0", "joint/0"]);
    }

    #[test]
    fn a_takeover_restates_the_valid_results() {
        let log = [
            entry(1, "accepted", "forward/0"),
            entry(2, TAKEN_OVER, ""),
            entry(3, CARRIED_OVER, "forward/0"),
            entry(4, CARRIED_OVER, "forward/1"),
            entry(5, "accepted", "commit/0"),
        ];
        let items = |log: &[Entry]| {
            replay(log)
                .pieces
                .iter()
                .map(|(work, ..)| work.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(items(&log), ["forward/0", "forward/1", "commit/0"]);
        assert_eq!(
            items(&log[1..]),
            items(&log),
            "the same holds when another coordinator has the earlier lines"
        );
    }

    #[test]
    fn lines_after_a_torn_write_are_readable() {
        let folder = tempfile::tempdir().expect("folder");
        let mut writer = writer(folder.path());
        let summary = JobSummary {
            model: Id([5; 32]),
            groups: 6,
            ..JobSummary::default()
        };
        writer
            .append(
                JOB,
                &Entry {
                    job: Some(summary),
                    ..entry(1, "submitted", "")
                },
            )
            .expect("written");
        writer
            .append(JOB, &entry(2, "accepted", "forward/0"))
            .expect("written");
        let path = current_path(folder.path(), JOB);
        OpenOptions::new()
            .append(true)
            .open(&path)
            .expect("opens")
            .write_all(b"{\"number\":3,\"ev")
            .expect("torn");
        writer
            .append(JOB, &entry(4, "accepted", "forward/1"))
            .expect("written");
        let journal = reader(folder.path());
        let read = |after, limit| {
            journal
                .read(JOB, after, limit)
                .expect("kept")
                .iter()
                .map(|e| e.number)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (read(0, 9), read(1, 1), read(4, 9)),
            (vec![1, 2, 4], vec![2], vec![])
        );
        assert_eq!(journal.read(JobId([4; 32]), 0, 9), None);
        let summaries = Journal::open(folder.path()).expect("opens").1;
        assert_eq!(
            summaries[&JOB],
            LogSummary {
                summary,
                final_entry: entry(4, "accepted", "forward/1"),
                last_number: 4
            }
        );
        writer.append(JOB, &entry(5, DONE, "")).expect("written");
        writer
            .append(JOB, &entry(6, "verified", ""))
            .expect("written");
        let summaries = Journal::open(folder.path()).expect("opens").1;
        assert_eq!(
            summaries[&JOB],
            LogSummary {
                summary,
                final_entry: entry(5, DONE, ""),
                last_number: 6
            },
            "events after the end do not change how the job ended"
        );
    }

    #[test]
    fn files_rotate_and_the_oldest_jobs_are_deleted() {
        let folder = tempfile::tempdir().expect("folder");
        let mut writer = writer(folder.path());
        let long = "x".repeat(60_000);
        for number in 1..=300 {
            writer
                .append(
                    JOB,
                    &Entry {
                        text: long.clone(),
                        ..entry(number, "lost", "open/1")
                    },
                )
                .expect("written");
        }
        let size = |path: PathBuf| fs::metadata(path).expect("there").len();
        assert!(
            size(current_path(folder.path(), JOB)) <= MAX_FILE_BYTES
                && size(rotated_path(folder.path(), JOB)) <= MAX_FILE_BYTES
        );
        let retained = reader(folder.path()).read(JOB, 0, 1000).expect("kept");
        assert!(retained.len() > 60 && retained.last().is_some_and(|e| e.number == 300));
        assert!(
            retained.windows(2).all(|w| w[0].number + 1 == w[1].number),
            "no gap in what is left"
        );
        for i in 0..MAX_RETAINED_JOBS as u64 {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&i.to_le_bytes());
            writer
                .append(JobId(id), &entry(1, "submitted", ""))
                .expect("written");
        }
        assert!(
            !current_path(folder.path(), JOB).exists()
                && !rotated_path(folder.path(), JOB).exists()
        );
        assert_eq!(
            fs::read_dir(folder.path()).expect("folder").count(),
            MAX_RETAINED_JOBS
        );
    }

    #[test]
    fn an_unwritable_folder_only_loses_lines() {
        let folder = tempfile::tempdir().expect("folder");
        let (journal, _) = Journal::open(&folder.path().join("jobs")).expect("opens");
        fs::remove_dir_all(folder.path().join("jobs")).expect("gone");
        (0..20_000).for_each(|number| journal.write(JOB, entry(number, "lost", "")));
        assert_eq!(journal.read(JOB, 0, 9), None);
        assert!(Journal::open(Path::new("/dev/null/jobs")).is_err());
    }

    #[test]
    fn replay_returns_valid_results_in_order_of_acceptance() {
        let log = [
            entry(1, "accepted", "forward/0"),
            entry(2, "accepted", "forward/1"),
            entry(3, "accepted", "commit/0"),
            entry(4, "redo", "forward/0"),
            entry(5, "quarantined", ""),
            entry(6, "accepted", "forward/0"),
            entry(7, DONE, ""),
        ];
        let replay = replay(&log);
        let items: Vec<&str> = replay
            .pieces
            .iter()
            .map(|(work, ..)| work.as_str())
            .collect();
        assert_eq!(items, ["forward/1", "commit/0", "forward/0"]);
        assert_eq!(replay.end.map(|e| e.number), Some(7));
    }
}
