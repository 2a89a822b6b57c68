//! Reads and appends to `proofs.jsonl` and its siblings, which record the outcome of each proof on
//! one line. The last line that names an answer gives the state of that variant of its proof.

use super::lineage::Lineage;
use super::record::{State, StoredProof, Variant};
use crate::id::{ProofId, in_hex};
use crate::log::{LogError, complete_lines};
use obelysk_net::identity::unix_now;
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Returns the format version of a variant's lines.
const fn version(variant: Variant) -> u8 {
    match variant {
        Variant::Own => 1,
        Variant::Conversation => 2,
        Variant::Continued => 3,
        Variant::Compressed => 4,
    }
}

/// One line of a file of outcomes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Format version.
    v: u8,
    /// Unix time in seconds.
    t: u64,
    /// The answers' log entry numbers, each with the index of its sequence in the proof.
    entries: Vec<(u64, u32)>,
    /// The event that applies to these answers.
    #[serde(flatten)]
    event: Event,
    /// The place of a continued proof in its chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    continued: Option<Box<Lineage>>,
}

/// An event in the life of a proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum Event {
    /// The answers were proved.
    Proved {
        /// The name of the proof file: its BLAKE3 hash, which is keyed if the log is encrypted.
        #[serde(with = "in_hex")]
        file: Digest,
        /// Size of the proof file.
        bytes: u64,
        /// In an encrypted log: the proof's own hash, encrypted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        encrypted_hash: Option<String>,
    },
    /// The answers cannot be proved.
    Failed {
        /// The cause of the failure.
        reason: String,
    },
    /// The file was removed.
    Expired,
}

impl Event {
    /// Writes the process's one log line about a proof of these answers.
    pub fn trace<'a>(&self, answers: impl Iterator<Item = &'a ProofId>) {
        let ids: Vec<String> = answers.map(ToString::to_string).collect();
        let ids = ids.join(",");
        match self {
            Self::Proved { bytes, .. } => tracing::info!(ids, bytes, "proof ready"),
            Self::Failed { reason } => tracing::error!(ids, reason, "giving up on a proof"),
            Self::Expired => {}
        }
    }
}

impl Outcome {
    /// Creates an outcome for these answers, with the current time.
    pub fn new(variant: Variant, entries: Vec<(u64, u32)>, event: Event) -> Self {
        Self {
            v: version(variant),
            t: unix_now(),
            entries,
            event,
            continued: None,
        }
    }

    pub fn with_lineage(self, continued: Option<Box<Lineage>>) -> Self {
        Self { continued, ..self }
    }

    pub fn is_expiry(&self) -> bool {
        self.event == Event::Expired
    }

    /// Returns the answers' numbers in the log.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.entries.iter().map(|(number, _)| *number)
    }

    /// Returns the resulting state of each answer.
    pub fn states(self) -> impl Iterator<Item = (u64, State)> {
        let Self {
            t,
            event,
            entries,
            continued,
            ..
        } = self;
        entries.into_iter().map(move |(n, sequence)| {
            let state = match &event {
                Event::Proved {
                    file,
                    bytes,
                    encrypted_hash,
                } => State::Proved(StoredProof {
                    digest: *file,
                    bytes: *bytes,
                    encrypted_hash: encrypted_hash.clone(),
                    sequence,
                    unix_s: t,
                    lineage: continued.clone(),
                }),
                Event::Failed { reason } => State::Failed(reason.clone()),
                Event::Expired => State::Expired,
            };
            (n, state)
        })
    }
}

/// A file of outcomes, open for appending.
pub(crate) struct OutcomeLog {
    path: PathBuf,
    file: File,
    /// Length in bytes of the complete lines.
    length: u64,
}

impl OutcomeLog {
    fn path(folder: &Path, variant: Variant) -> PathBuf {
        folder.join(variant.folder()).with_extension("jsonl")
    }

    /// Returns the outcomes in a file's complete lines, and the length of those. It changes nothing.
    pub(crate) fn read(folder: &Path, variant: Variant) -> Result<(Vec<Outcome>, u64), LogError> {
        let path = Self::path(folder, variant);
        let lines = complete_lines(&path)?;
        let length = lines.last().map_or(0, |(_, end)| *end);
        let damaged = |number| LogError::Line {
            path: path.clone(),
            number,
            what: "it is not a valid proof outcome",
        };
        let parse_outcome = |(number, (text, _)): (u64, &(String, u64))| {
            let outcome = serde_json::from_str(text)
                .ok()
                .filter(|outcome: &Outcome| outcome.v == version(variant));
            outcome.ok_or_else(|| damaged(number))
        };
        let recorded = (0..)
            .zip(&lines)
            .map(parse_outcome)
            .collect::<Result<_, _>>()?;
        Ok((recorded, length))
    }

    /// Opens or creates the file and returns its outcomes. An incomplete last line is truncated.
    pub(crate) fn open(folder: &Path, variant: Variant) -> Result<(Self, Vec<Outcome>), LogError> {
        let path = Self::path(folder, variant);
        let (recorded, length) = Self::read(folder, variant)?;
        let open = || {
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(&path)?;
            file.set_len(length)?;
            Ok(file)
        };
        let file = open().map_err(|source| LogError::File {
            path: path.clone(),
            source,
        })?;
        Ok((Self { path, file, length }, recorded))
    }

    /// Appends an outcome and syncs it to disk.
    pub(crate) fn append(&mut self, outcome: &Outcome) -> std::io::Result<()> {
        self.append_all(&[outcome])
    }

    /// Appends all of the outcomes or none, with one sync.
    pub(crate) fn append_all(&mut self, outcomes: &[&Outcome]) -> std::io::Result<()> {
        let mut text = String::new();
        for outcome in outcomes {
            text += &serde_json::to_string(outcome)?;
            text.push('\n');
        }
        let written = self
            .file
            .write_all_at(text.as_bytes(), self.length)
            .and_then(|()| self.file.sync_data());
        match written {
            Ok(()) => self.length += text.len() as u64,
            Err(_) => drop(self.file.set_len(self.length)),
        }
        written
            .inspect_err(|error| tracing::error!(%error, path = %self.path.display(), "cannot record the outcome of a proof"))
    }
}
