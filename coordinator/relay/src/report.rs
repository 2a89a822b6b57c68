//! Defines a report: the announcement that a client sends, and the record that the index stores.

use crate::error::RequestError;
use obelysk_net::identity::Id;
use obelysk_wire::BlobRef;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Maximum number of files in a report. An audit's default sample has at most 459 proofs.
pub const MAX_FILES: usize = 4096;
/// Maximum length of the name of a report, a model or a file, in characters.
const MAX_NAME_CHARS: usize = 200;
/// A file counts towards the quota with at least one disk block, so that tiny files cannot fill the
/// disk.
const MIN_CHARGED_BYTES: u64 = 4096;
/// Length of a report's id, in bytes.
const ID_BYTES: usize = 16;

/// A client's announcement of a report that it will upload.
#[derive(Clone, Debug, Deserialize)]
pub struct NewReport {
    pub name: String,
    #[serde(default)]
    pub model: Option<String>,
    /// The owner's consent to publishing the report even if it is not encrypted.
    #[serde(default)]
    pub forward_unencrypted: bool,
    pub files: Vec<NewFile>,
}

/// One file of a [`NewReport`].
#[derive(Clone, Debug, Deserialize)]
pub struct NewFile {
    pub name: String,
    pub size: u64,
    pub sha256: Id<32>,
}

/// The index's record of a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub id: String,
    pub owner: String,
    pub name: String,
    pub model: Option<String>,
    pub created_unix_s: u64,
    /// The position in the owner's list; `None` while the report is being uploaded.
    pub sequence: Option<u64>,
    /// Whether every file begins with an age header.
    pub encrypted: bool,
    pub forward_unencrypted: bool,
    pub forwarding: Forwarding,
    pub files: Vec<ReportFile>,
}

/// One file of a [`Report`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportFile {
    pub name: String,
    pub size: u64,
    pub sha256: Id<32>,
    /// The digest that names the file in the blob store, once it is there.
    pub blake3: Option<Id<32>>,
    pub forwarded_to: Option<String>,
}

/// The progress of copying a report to permanent storage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forwarding {
    pub state: ForwardingState,
    /// Number of consecutive failed attempts.
    pub failures: u32,
    pub retry_unix_s: u64,
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ForwardingState {
    /// The relay did not forward reports when this one arrived.
    #[default]
    Off,
    /// The report is not encrypted, and its owner did not ask to publish it.
    Withheld,
    Pending,
    Done,
    /// Every attempt failed. The relay tries again when it restarts.
    Failed,
}

impl NewReport {
    /// Validates the announcement and turns it into a record. The id is a digest of the owner and
    /// the announcement, so a client that crashed finds its upload by announcing it again.
    pub(crate) fn into_report(self, owner: &str, now_unix_s: u64) -> Result<Report, RequestError> {
        self.validate().map_err(RequestError::Invalid)?;
        let files = self.files.iter();
        let files: Vec<_> = files.map(|f| json!([f.name, f.size, f.sha256])).collect();
        let identity = json!([
            owner,
            self.name,
            self.model,
            self.forward_unencrypted,
            files
        ]);
        let digest = blake3::hash(identity.to_string().as_bytes());
        let to_record = |file: NewFile| ReportFile {
            name: file.name,
            size: file.size,
            sha256: file.sha256,
            blake3: None,
            forwarded_to: None,
        };
        Ok(Report {
            id: hex::encode(&digest.as_bytes()[..ID_BYTES]),
            owner: owner.to_owned(),
            name: self.name,
            model: self.model,
            created_unix_s: now_unix_s,
            sequence: None,
            encrypted: false,
            forward_unencrypted: self.forward_unencrypted,
            forwarding: Forwarding::default(),
            files: self.files.into_iter().map(to_record).collect(),
        })
    }

    fn validate(&self) -> Result<(), String> {
        let is_label = |text: &str| {
            text.chars().count() <= MAX_NAME_CHARS && !text.chars().any(char::is_control)
        };
        if self.name.is_empty()
            || !is_label(&self.name)
            || !self.model.as_deref().is_none_or(is_label)
        {
            return Err(format!(
                "give the report a name; it and the model's name may have up to {MAX_NAME_CHARS} \
                 characters, and no control characters"
            ));
        }
        if !(1..=MAX_FILES).contains(&self.files.len()) {
            return Err(format!("a report needs 1 to {MAX_FILES} files"));
        }
        let mut names = BTreeSet::new();
        let is_invalid =
            |file: &NewFile| !is_file_name(&file.name) || !names.insert(file.name.clone());
        match self.files.iter().position(is_invalid) {
            None => Ok(()),
            Some(index) => Err(format!(
                "file {index} needs a unique relative path of up to {MAX_NAME_CHARS} letters, \
                 digits, `.`, `_`, `-` and `/`"
            )),
        }
    }
}

/// Whether `name` is safe in an HTTP header, and as a path below a download folder.
fn is_file_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_component =
        |part: &str| !matches!(part, "" | "." | "..") && part.chars().all(is_allowed);
    name.len() <= MAX_NAME_CHARS && name.split('/').all(is_component)
}

impl ReportFile {
    /// Returns the file's blob, once the report is stored.
    pub fn blob(&self) -> Option<BlobRef> {
        self.blake3.map(|digest| BlobRef {
            digest: digest.0,
            length: self.size,
        })
    }
}

impl Report {
    pub const fn is_stored(&self) -> bool {
        self.sequence.is_some()
    }

    pub fn size(&self) -> u64 {
        let sizes = self.files.iter().map(|file| file.size);
        sizes.fold(0, u64::saturating_add)
    }

    /// Returns the number of bytes that the report takes from its owner's quota.
    pub fn charged_bytes(&self) -> u64 {
        let sizes = self
            .files
            .iter()
            .map(|file| file.size.max(MIN_CHARGED_BYTES));
        sizes.fold(0, u64::saturating_add)
    }

    /// Returns the report as the API shows it. `received` gives the uploaded length of a file by
    /// its index, and is called only for an unfinished upload.
    pub fn to_json(&self, received: impl Fn(usize) -> u64) -> Value {
        let file_json = |(index, file): (usize, &ReportFile)| {
            json!({
                "name": file.name,
                "size": file.size,
                "sha256": file.sha256,
                "received": if self.is_stored() { file.size } else { received(index) },
                "forwarded_to": file.forwarded_to,
            })
        };
        json!({
            "id": self.id,
            "name": self.name,
            "model": self.model,
            "state": if self.is_stored() { "stored" } else { "uploading" },
            "created_unix_s": self.created_unix_s,
            "size": self.size(),
            "encrypted": self.encrypted,
            "forwarding": { "state": self.forwarding.state, "error": self.forwarding.error },
            "files": self.files.iter().enumerate().map(file_json).collect::<Vec<_>>(),
        })
    }
}
