//! The traits that stores for copies of audit reports implement. No store reports success before it
//! has confirmed the upload.

use super::local_file::LocalFile;
use super::size::ReportSize;
use super::storage_manifest::StorageManifest;
use std::path::Path;

/// The reason why a store did not take a report. Except for `Local`, the text continues a sentence
/// that begins with the store's label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StoreError {
    /// The store is unreachable or overloaded, which may pass. The next store is tried.
    #[error("{0}")]
    Unavailable(String),
    /// The store does not exist, or lacks the space, quota or funds. The next store is tried.
    #[error("{0}")]
    NoCapacity(String),
    /// The user must fix something first, such as a key. No other store is tried.
    #[error("{0}")]
    Refused(String),
    /// The store accepted a file, but then had other bytes or none.
    #[error("{0}")]
    Mismatch(String),
    /// A file on this machine cannot be read or written.
    #[error("{0}")]
    Local(String),
}

impl StoreError {
    /// The error for a file that a store accepted and then did not have.
    pub(crate) fn lost(name: &str) -> Self {
        Self::Mismatch(format!(
            "accepted {name} but cannot return it: use another store"
        ))
    }
}

/// A destination for copies of reports.
pub(crate) trait Store {
    /// Returns the full name that identifies the store in `stored.json`, the report's list of
    /// uploaded copies.
    fn name(&self) -> &str;

    /// Returns the name for messages, which other people may see. For an HTTP URL, it omits the
    /// path.
    fn label(&self) -> String;

    /// Returns whether uploads are public and cannot be deleted.
    fn is_public_and_permanent(&self) -> bool {
        false
    }

    /// Returns whether the locations of files contain a path from the user, which may be a secret.
    fn has_secret_locations(&self) -> bool {
        false
    }

    /// Checks the store's limits and funds, as far as it publishes them. Uploads nothing.
    fn check_capacity(&self, _size: ReportSize) -> Result<(), StoreError> {
        Ok(())
    }

    /// Uploads the files that the store does not have yet, and records each confirmed location.
    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError>;
}

/// A report on its way to a store.
pub(crate) struct ReportUpload<'a> {
    pub folder: &'a Path,
    pub manifest: &'a mut StorageManifest,
    /// The name of the audited model, unless the report is private.
    pub model: Option<&'a str>,
}

impl ReportUpload<'_> {
    /// Returns all files of the report.
    pub(crate) fn files(&self) -> Vec<LocalFile> {
        let files = self.manifest.files.iter();
        files.map(|file| file.in_folder(self.folder)).collect()
    }

    /// Returns a name for lists of reports. It stays the same when an upload is resumed.
    pub(crate) fn name(&self) -> String {
        let digest = self.manifest.files.last().map_or("", |file| &file.sha256);
        format!("audit-{digest:.12}")
    }

    /// Calls `upload` for each file without a location, and saves the location that it returns.
    pub(crate) fn each_missing_file(
        &mut self,
        mut upload: impl FnMut(&LocalFile) -> Result<String, StoreError>,
    ) -> Result<(), StoreError> {
        for (index, file) in self.files().iter().enumerate() {
            if self.manifest.files[index].address.is_none() {
                self.manifest.record_upload(index, upload(file)?);
                self.save()?;
            }
        }
        Ok(())
    }

    /// Writes `stored.json`.
    pub(crate) fn save(&self) -> Result<(), StoreError> {
        self.manifest
            .write(self.folder)
            .map_err(|failure| StoreError::Local(failure.error.to_string()))
    }
}

/// A store that names files by their SHA-256, so that no file is stored twice or overwrites
/// another.
pub(crate) trait ContentStore {
    /// Returns the location that a file has, or will have.
    fn location(&self, file: &LocalFile) -> String;

    /// Downloads the store's copy, and returns whether it equals the file; `None` if there is none.
    fn compare(&self, file: &LocalFile) -> Result<Option<bool>, StoreError>;

    /// Sends the file.
    fn put(&self, file: &LocalFile) -> Result<(), StoreError>;

    /// Uploads a file unless the store already has it, verifies it by reading it back, and returns
    /// its location.
    fn upload_and_verify(&self, file: &LocalFile) -> Result<String, StoreError> {
        let is_stored = || match self.compare(file)? {
            Some(false) => Err(StoreError::Mismatch(format!(
                "has other bytes under {} than were uploaded: remove that file there, or use \
                 another store",
                file.sha256
            ))),
            comparison => Ok(comparison.is_some()),
        };
        if is_stored()? {
            return Ok(self.location(file));
        }
        match self.put(file) {
            Ok(()) if is_stored()? => Ok(self.location(file)),
            Ok(()) => Err(StoreError::lost(&file.sha256)),
            // The connection may have broken after the last byte was sent, so check whether the
            // file arrived.
            Err(StoreError::Unavailable(reason)) => match is_stored() {
                Ok(true) => Ok(self.location(file)),
                Ok(false) | Err(StoreError::Unavailable(_)) => Err(StoreError::Unavailable(reason)),
                Err(error) => Err(error),
            },
            Err(error) => Err(error),
        }
    }
}
