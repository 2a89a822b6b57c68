//! `stored.json`: which files a report has, and where they lie. Written whenever one has arrived, so that the next process goes on there, and sends
//! nothing twice.

use crate::cli::exit::Failure;
use crate::cli::home::{read_bounded, write_whole};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Its name in the report's folder.
pub const FILE: &str = "stored.json";
const FORMAT: &str = "obelysk.stored/1";
/// Far above what the names of a report's files take.
const MAX_BYTES: u64 = 64 << 20;
/// Far above any file of a report.
const MAX_FILE_BYTES: u64 = 4 << 30;

/// The file's content.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stored {
    format: String,
    /// What the report was made from: another one takes its place.
    made_from: String,
    /// What the report says, for whoever asks for it again.
    pub found: Value,
    /// The place that has all files.
    pub place: Option<String>,
    /// Files of the report.
    pub files: Vec<StoredFile>,
    /// Copies at places that went away before they had all, and of earlier reports in this folder.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<String>,
}

/// A file of a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    /// Its name in the folder.
    pub name: String,
    /// Its SHA-256, which is its name elsewhere.
    pub sha256: String,
    /// Its length.
    pub bytes: u64,
    /// Where it lies.
    pub address: Option<String>,
}

/// SHA-256 in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    crate::cli::output::hex(digest(&SHA256, bytes).as_ref())
}

impl StoredFile {
    /// The file's bytes.
    ///
    /// # Errors
    /// It is not as it was, or the name leads elsewhere: this file may come from anybody.
    pub fn read(&self, folder: &Path) -> Result<Vec<u8>, Failure> {
        let path = folder.join(&self.name);
        if Path::new(&self.name).file_name().is_none_or(|name| name != self.name.as_str()) {
            return Err(Failure::input(format!("`{}` is no file of {}", self.name, folder.display())));
        }
        let bytes = read_bounded(&path, MAX_FILE_BYTES)?;
        let same = bytes.len() as u64 == self.bytes && sha256(&bytes) == self.sha256;
        let changed = || Failure::input(format!("{} was changed since the report was made: make it again", path.display()));
        same.then_some(bytes).ok_or_else(changed)
    }
}

impl Stored {
    /// Of files that nobody has yet.
    pub fn new(folder: &Path, names: impl Iterator<Item = String>, (made_from, found): (String, Value)) -> Result<Self, Failure> {
        let read = |name: String| {
            let bytes = read_bounded(&folder.join(&name), MAX_FILE_BYTES)?;
            Ok(StoredFile { sha256: sha256(&bytes), bytes: bytes.len() as u64, address: None, name })
        };
        let files = names.map(read).collect::<Result<_, Failure>>()?;
        Ok(Self { format: FORMAT.to_owned(), made_from, found, place: None, files, left: Vec::new() })
    }

    /// What a folder has, if anything.
    ///
    /// # Errors
    /// A file that no release like this one wrote.
    pub fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        let path = folder.join(FILE);
        if !path.exists() {
            return Ok(None);
        }
        let read: Option<Self> = serde_json::from_slice(&read_bounded(&path, MAX_BYTES)?).ok();
        let known = read.filter(|stored| stored.format == FORMAT);
        let wrong = || Failure::input(format!("{} is not of this release: give another folder with --out", path.display()));
        known.map(Some).ok_or_else(wrong)
    }

    /// Whether it is a report of the same, and whole.
    pub fn is_of(&self, folder: &Path, made_from: &str) -> bool {
        self.made_from == made_from && self.files.iter().all(|file| file.read(folder).is_ok())
    }

    /// Removes what another report has taken the place of. Files that somebody changed stay.
    pub fn remove(&self, folder: &Path, but: &[String]) -> Result<(), Failure> {
        let old = self.files.iter().filter(|file| !but.contains(&file.name) && file.read(folder).is_ok());
        let paths: Vec<PathBuf> = old.map(|file| folder.join(&file.name)).collect();
        Ok(paths.iter().try_for_each(std::fs::remove_file)?)
    }

    /// Where any copy of anything lies.
    pub fn addresses(self) -> Vec<String> {
        let own = self.files.into_iter().filter_map(|file| file.address);
        let all: BTreeSet<String> = self.left.into_iter().chain(own).collect();
        all.into_iter().collect()
    }

    /// Whether a place has all.
    pub fn is_at(&self, place: &str) -> bool {
        self.place.as_deref() == Some(place) && self.files.iter().all(|file| file.address.is_some())
    }

    /// Begins at another place; where it was before is noted.
    pub fn begin(&mut self, place: &str) {
        if self.place.as_deref() != Some(place) {
            let left = self.files.iter_mut().filter_map(|file| file.address.take());
            self.left.extend(left);
            self.left.sort();
            self.left.dedup();
            self.place = Some(place.to_owned());
        }
    }

    /// A file has arrived.
    pub fn arrived(&mut self, at: usize, address: String) {
        self.left.retain(|left| *left != address);
        self.files[at].address = Some(address);
    }

    /// Writes it whole or not at all.
    pub fn write(&self, folder: &Path) -> Result<(), Failure> {
        write_whole(&folder.join(FILE), &serde_json::to_vec_pretty(self)?)
    }
}
