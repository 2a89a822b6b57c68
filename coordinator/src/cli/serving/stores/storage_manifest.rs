//! Reads and writes `stored.json`, which lists the files of an audit report and the locations of
//! their copies. It is rewritten after each upload, so that an interrupted command resumes without
//! uploading anything twice.

use super::local_file::LocalFile;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{read_bounded, write_private};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// File name of the manifest in the report's folder.
pub(crate) const FILE: &str = "stored.json";
/// The file by which a private report is recognised.
const PRIVATE_REPORT: &str = "report.json.age";
/// Value of the manifest's `format` key: the name and version of this file format.
const FORMAT: &str = "obelysk.stored/1";
/// Size limit for the manifest, far above the size of any report's file list.
const MAX_MANIFEST_BYTES: u64 = 64 << 20;

/// The content of `stored.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StorageManifest {
    format: String,
    /// Digest of the report's inputs. A report with other inputs replaces this report.
    made_from: String,
    /// The audit's verdict, so that a repeated command can print it again.
    pub found: Value,
    /// Name of the store that has, or is receiving, all files.
    pub place: Option<String>,
    /// URL of that store's page that lists the report, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub page: Option<String>,
    /// Files of the report.
    pub files: Vec<StoredFile>,
    /// Locations of leftover copies: those in stores that became unavailable during an upload, and
    /// those of earlier reports in this folder.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<String>,
}

/// A file of a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredFile {
    /// File name in the report's folder.
    pub name: String,
    /// SHA-256 of the content, which is also the file's name in a store.
    pub sha256: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Location in the store, once the file is uploaded.
    pub address: Option<String>,
}

/// Returns the SHA-256 of `bytes` in hexadecimal.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    crate::cli::common::output::hex(digest(&SHA256, bytes).as_ref())
}

impl StoredFile {
    /// Returns the file as it should be in the report's folder.
    pub(super) fn in_folder(&self, folder: &Path) -> LocalFile {
        LocalFile {
            path: folder.join(&self.name),
            sha256: self.sha256.clone(),
            bytes: self.bytes,
        }
    }

    /// Returns whether the file is in the report's folder, unchanged. The name is checked because
    /// `stored.json` is untrusted input.
    fn is_intact(&self, folder: &Path) -> bool {
        let is_in_folder = Path::new(&self.name).file_name() == Some(self.name.as_ref());
        let path = folder.join(&self.name);
        is_in_folder
            && path.is_file()
            && LocalFile::open(&path)
                .is_ok_and(|file| file.bytes == self.bytes && file.sha256 == self.sha256)
    }
}

impl StorageManifest {
    /// Creates a manifest for files that have not been uploaded yet.
    pub(crate) fn new(
        folder: &Path,
        names: impl Iterator<Item = String>,
        inputs_digest: String,
        verdict: Value,
    ) -> Result<Self, Failure> {
        let describe = |name: String| {
            let path = folder.join(&name);
            let file = LocalFile::open(&path).map_err(|error| {
                Failure::input(format!("cannot read {}: {error}", path.display()))
            })?;
            Ok(StoredFile {
                sha256: file.sha256,
                bytes: file.bytes,
                address: None,
                name,
            })
        };
        let files = names.map(describe).collect::<Result<_, Failure>>()?;
        Ok(Self {
            format: FORMAT.to_owned(),
            made_from: inputs_digest,
            found: verdict,
            place: None,
            page: None,
            files,
            left: Vec::new(),
        })
    }

    /// Reads a folder's manifest, if it has one.
    ///
    /// # Errors
    /// The file is not in a format that this release can read.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        let path = folder.join(FILE);
        if !path.exists() {
            return Ok(None);
        }
        let parsed: Option<Self> =
            serde_json::from_slice(&read_bounded(&path, MAX_MANIFEST_BYTES)?).ok();
        let supported = parsed.filter(|manifest| manifest.format == FORMAT);
        let unsupported_error = || {
            Failure::input(format!(
                "{} is not in a format that this release can read: give another folder with --out",
                path.display()
            ))
        };
        supported.map(Some).ok_or_else(unsupported_error)
    }

    /// Returns whether the report was made from these inputs and all its files are intact.
    pub(crate) fn is_current(&self, folder: &Path, inputs_digest: &str) -> bool {
        self.made_from == inputs_digest && self.files.iter().all(|file| file.is_intact(folder))
    }

    /// Deletes the files of a replaced report, except those in `except`. Files that were modified
    /// are left in place.
    pub(crate) fn remove_files(&self, folder: &Path, except: &[String]) -> Result<(), Failure> {
        let old_files = self
            .files
            .iter()
            .filter(|file| !except.contains(&file.name) && file.is_intact(folder));
        // A private report lists only the encrypted copies of its files. The readable originals go
        // with them.
        let is_private = self.files.iter().any(|file| file.name == PRIVATE_REPORT);
        let paths: Vec<PathBuf> = old_files
            .flat_map(|file| {
                let original = file.name.strip_suffix(".age").filter(|_| is_private);
                let original = original.filter(|name| !except.iter().any(|kept| kept == name));
                original.into_iter().chain([file.name.as_str()])
            })
            .map(|name| folder.join(name))
            .filter(|path| path.is_file())
            .collect();
        Ok(paths.iter().try_for_each(std::fs::remove_file)?)
    }

    /// Returns the locations of all copies, including leftover copies.
    pub(crate) fn locations(self) -> Vec<String> {
        let current_locations = self.files.into_iter().filter_map(|file| file.address);
        let all_locations: BTreeSet<String> =
            self.left.into_iter().chain(current_locations).collect();
        all_locations.into_iter().collect()
    }

    /// Returns whether all files have been uploaded to this store.
    pub(crate) fn is_complete_at(&self, store: &str) -> bool {
        self.place.as_deref() == Some(store) && self.files.iter().all(|file| file.address.is_some())
    }

    /// Selects the store to upload to. If the store changes, the earlier copies are recorded as
    /// leftovers.
    pub(crate) fn select_store(&mut self, store: &str) {
        if self.place.as_deref() != Some(store) {
            let leftovers = self.files.iter_mut().filter_map(|file| file.address.take());
            self.left.extend(leftovers);
            self.left.sort();
            self.left.dedup();
            self.place = Some(store.to_owned());
            self.page = None;
        }
    }

    /// Records the location of an uploaded file.
    pub(crate) fn record_upload(&mut self, index: usize, location: String) {
        self.left.retain(|left| *left != location);
        self.files[index].address = Some(location);
    }

    /// Writes the manifest atomically.
    pub(crate) fn write(&self, folder: &Path) -> Result<(), Failure> {
        write_private(&folder.join(FILE), &serde_json::to_vec_pretty(self)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_private_report_removes_its_readable_proofs() {
        let folder = tempfile::tempdir().expect("a folder");
        let encrypted = ["proof-1.obk.age", PRIVATE_REPORT];
        for name in encrypted
            .into_iter()
            .chain(["proof-1.obk", "report.json", "notes.txt"])
        {
            std::fs::write(folder.path().join(name), name).expect("written");
        }
        let names = encrypted.into_iter().map(str::to_owned);
        let Ok(manifest) = StorageManifest::new(folder.path(), names, String::new(), Value::Null)
        else {
            panic!("the files exist")
        };
        assert!(
            manifest
                .remove_files(folder.path(), &["report.json".to_owned()])
                .is_ok()
        );
        let entries = std::fs::read_dir(folder.path()).expect("listed");
        let left: BTreeSet<_> = entries
            .map(|entry| entry.expect("listed").file_name())
            .collect();
        assert_eq!(Vec::from_iter(left), ["notes.txt", "report.json"]);
    }
}
