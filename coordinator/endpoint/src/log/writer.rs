//! Appends answers to the log files: first the bodies, then the lines that commit to them, and only
//! then reports success. A partial write, for example on a full disk, is rolled back.

use super::encryption::{DataKey, body_context};
use super::line::{
    Answer, Body, BodyExtension, Line, VERSION, VERSION_DECODING, VERSION_DERIVED_SEED, body_hash,
    leaf,
};
use super::requester::StoredRequester;
use super::{AnswerDecoding, BODIES_FOLDER, BODIES_PER_FILE, Bill, CHAIN_FILE, body_file};
use crate::id::random;
use crate::sampling_json::SamplingJson;
use crate::scope::Requester;
use crate::seed::Derivation;
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Size of the test write that checks whether a full disk has space again.
const PROBE_BYTES: usize = 64 << 10;

/// An append-only file and its committed length.
struct AppendFile {
    file: File,
    length: u64,
}

impl AppendFile {
    /// Opens a file and truncates it to the committed length.
    fn open(path: &Path, length: u64) -> Result<Self> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        file.set_len(length)?;
        Ok(Self { file, length })
    }

    /// Writes text at an offset and returns the new end. The caller commits it by updating
    /// `length`.
    fn write_at(&self, offset: u64, text: &str) -> Result<u64> {
        self.file.write_all_at(text.as_bytes(), offset)?;
        Ok(offset + text.len() as u64)
    }

    /// Discards everything after the committed length.
    fn roll_back(&self) {
        // If truncation fails now, it is done when the log is next opened.
        let _ = self.file.set_len(self.length);
    }
}

/// An answer to be written, with the derivation of its seed if it has one.
#[derive(Clone)]
pub struct Record {
    pub answer: Answer,
    pub derivation: Option<Derivation>,
    pub decoding: AnswerDecoding,
    pub requester: Requester,
    /// The line's [`Line::bill`].
    pub bill: Option<Bill>,
}

impl Record {
    /// Describes a plain answer that is billed by itself.
    pub fn new(answer: Answer, requester: Requester) -> Self {
        Self {
            answer,
            derivation: None,
            decoding: AnswerDecoding::default(),
            requester,
            bill: None,
        }
    }
}

/// One line of a body file.
#[derive(Serialize)]
struct StoredBody {
    #[serde(flatten)]
    body: Body,
    #[serde(flatten)]
    extension: Option<BodyExtension>,
    #[serde(skip_serializing_if = "AnswerDecoding::is_default")]
    decoding: AnswerDecoding,
    #[serde(skip_serializing_if = "Option::is_none")]
    requester: Option<StoredRequester>,
}

/// An answer's two lines as the log's files have them, without their newlines.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredEntry {
    pub line: String,
    /// The body, which is sealed in an encrypted log, and blank once it is erased.
    pub body: String,
}

impl StoredEntry {
    pub(crate) fn is_erased(&self) -> bool {
        self.body.trim().is_empty()
    }
}

/// The committed sizes of a log's files, in bytes.
#[derive(Clone, Copy)]
pub struct CommittedLengths {
    /// The size of the chain file.
    pub lines: u64,
    /// The size of the newest body file.
    pub bodies: u64,
}

/// Appends to the end of a log.
pub struct Writer {
    folder: PathBuf,
    lines: AppendFile,
    /// The newest body file.
    bodies: AppendFile,
    /// Number of the next entry.
    next_number: u64,
    /// Hash of the last committed line; zeros for an empty log.
    last_hash: Digest,
    /// The key of an encrypted log.
    key: Option<DataKey>,
}

/// The position and hash of a logged answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry number.
    pub number: u64,
    /// [`leaf`] of its line.
    pub hash: Digest,
}

impl Writer {
    /// Opens the log for appending after `next_number` lines, the last of which has the hash
    /// `previous_hash`.
    pub fn open(
        folder: &Path,
        next_number: u64,
        previous_hash: Digest,
        lengths: CommittedLengths,
        key: Option<DataKey>,
    ) -> Result<Self> {
        std::fs::create_dir_all(folder.join(BODIES_FOLDER))?;
        Ok(Self {
            lines: AppendFile::open(&folder.join(CHAIN_FILE), lengths.lines)?,
            bodies: AppendFile::open(&body_file(folder, next_number), lengths.bodies)?,
            folder: folder.to_owned(),
            next_number,
            last_hash: previous_hash,
            key,
        })
    }

    /// Checks with a temporary write whether the disk has free space.
    pub(crate) fn has_disk_space(&mut self) -> bool {
        let probe = self
            .lines
            .write_at(self.lines.length, &" ".repeat(PROBE_BYTES))
            .and_then(|_| self.lines.file.sync_data());
        self.lines.roll_back();
        probe.is_ok()
    }

    /// Returns the number of answers that still fit in the current body file, which bounds one
    /// append.
    pub(crate) fn remaining_in_file(&self) -> usize {
        (BODIES_PER_FILE - self.next_number % BODIES_PER_FILE) as usize
    }

    /// Returns whether a line continues the chain.
    pub fn is_next(&self, line: &Line) -> bool {
        line.n == self.next_number && line.prev == hex::encode(self.last_hash)
    }

    /// Writes and syncs all of the entries, or none of them. They must continue the chain, and fit in
    /// the current body file.
    pub fn append(&mut self, entries: &[StoredEntry]) -> Result<Vec<Entry>> {
        if self.next_number > 0 && self.next_number.is_multiple_of(BODIES_PER_FILE) {
            self.bodies = AppendFile::open(&body_file(&self.folder, self.next_number), 0)?;
        }
        let written = self.write(entries);
        if written.is_err() {
            self.lines.roll_back();
            self.bodies.roll_back();
        }
        written
    }

    fn write(&mut self, stored: &[StoredEntry]) -> Result<Vec<Entry>> {
        let mut offset = self.bodies.length;
        let mut text = String::new();
        let mut entries = Vec::new();
        for (number, StoredEntry { line, body }) in (self.next_number..).zip(stored) {
            offset = self.bodies.write_at(offset, &format!("{body}\n"))?;
            let hash = leaf(line);
            entries.push(Entry { number, hash });
            text += line;
            text.push('\n');
        }
        self.bodies.file.sync_data()?;
        let length = self.lines.write_at(self.lines.length, &text)?;
        self.lines.file.sync_data()?;
        self.lines.length = length;
        self.bodies.length = offset;
        self.next_number += entries.len() as u64;
        self.last_hash = entries.last().map_or(self.last_hash, |entry| entry.hash);
        Ok(entries)
    }

    /// Returns the entries with which these answers would continue the chain now.
    pub fn encode(&self, answers: &[Record]) -> Result<Vec<StoredEntry>> {
        let mut previous_hash = self.last_hash;
        let mut entries = Vec::new();
        for (number, record) in (self.next_number..).zip(answers) {
            let Record {
                answer,
                derivation,
                decoding,
                requester,
                bill,
            } = record;
            let extension = derivation
                .clone()
                .map(|seed_derivation| BodyExtension { seed_derivation });
            let version = if !decoding.is_default() {
                VERSION_DECODING
            } else if extension.is_some() {
                VERSION_DERIVED_SEED
            } else {
                VERSION
            };
            let body = to_json(&StoredBody {
                body: build_body(answer, number)?,
                extension,
                decoding: decoding.clone(),
                requester: StoredRequester::new(answer, requester),
            })?;
            let line = to_json(&Line {
                v: version,
                bill: *bill,
                ..build_line(answer, number, &previous_hash, &body)
            })?;
            let body = match &self.key {
                Some(key) => key.seal_line(&body_context(number), &body)?,
                None => body,
            };
            previous_hash = leaf(&line);
            entries.push(StoredEntry { line, body });
        }
        Ok(entries)
    }
}

fn to_json(value: &impl Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(Error::other)
}

fn build_body(answer: &Answer, n: u64) -> Result<Body> {
    let nonce = random::<32>()
        .ok_or_else(|| Error::new(ErrorKind::Unsupported, "the system has no randomness"))?;
    let user = answer.user.clone();
    let asked = answer.asked.clone();
    let text = answer.text.clone();
    Ok(Body {
        n,
        nonce: hex::encode(nonce),
        user,
        ids: answer.ids.clone(),
        sums: answer.sums.clone(),
        asked,
        text,
    })
}

fn build_line(answer: &Answer, n: u64, previous_hash: &Digest, body: &str) -> Line {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Line {
        v: VERSION,
        n,
        prev: hex::encode(previous_hash),
        t: now.as_millis() as u64,
        id: answer.id.to_string(),
        key: answer.key.clone(),
        model_id: hex::encode(answer.model),
        kind: answer.kind,
        prompt_tokens: answer.prompt_tokens as u32,
        completion_tokens: (answer.ids.len() - answer.prompt_tokens) as u32,
        sampling: answer.sampling.map(SamplingJson),
        finish: answer.finish.to_owned(),
        prove: answer.prove,
        bill: None,
        body: body_hash(body),
    }
}
