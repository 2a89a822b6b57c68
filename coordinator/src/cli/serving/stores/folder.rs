//! The `dir:PATH` store: a local folder, for example on another disk. Only the last component of
//! the path is created. Otherwise, files meant for an unmounted disk would end up on the disk that
//! holds the mount point.

use super::backend::{ContentStore, ReportUpload, Store, StoreError};
use super::local_file::LocalFile;
use super::size::ReportSize;
use crate::cli::common::output::format_size;
use obelysk_files::Access;
use std::fs::File;
use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

/// A local folder used as a store.
pub(crate) struct FolderStore {
    path: PathBuf,
    name: String,
}

impl FolderStore {
    /// Creates a store for this path, which does not have to exist yet.
    pub(crate) fn new(path: &Path) -> std::io::Result<Self> {
        let path = std::path::absolute(path)?;
        Ok(Self {
            name: format!("dir:{}", path.display()),
            path,
        })
    }

    fn write(&self, destination: &Path, mut source: File) -> std::io::Result<()> {
        match std::fs::create_dir(&self.path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        obelysk_files::replace_with(destination, Access::Private, |copy| {
            std::io::copy(&mut source, copy).map(drop)
        })
    }
}

fn store_error(error: &Error) -> StoreError {
    match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::NotADirectory => {
            StoreError::Refused(format!(
                "cannot be used: {error}; choose a folder that you may write to"
            ))
        }
        _ => StoreError::Unavailable(format!("cannot store files: {error}")),
    }
}

impl Store for FolderStore {
    fn name(&self) -> &str {
        &self.name
    }

    fn label(&self) -> String {
        self.name.clone()
    }

    fn check_capacity(&self, size: ReportSize) -> Result<(), StoreError> {
        // A missing parent may be a disk that is mounted later, so it is left to the upload.
        let mut folders = self.path.ancestors().take(2);
        let disk = folders.find_map(|folder| rustix::fs::statvfs(folder).ok());
        // Some network file systems report no size at all.
        let disk = disk.filter(|disk| disk.f_blocks > 0);
        match disk.map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)) {
            Some(free_bytes) if free_bytes < size.total_bytes => {
                Err(StoreError::NoCapacity(format!(
                    "has {} free, and the report needs about {}: free some space",
                    format_size(free_bytes),
                    format_size(size.total_bytes)
                )))
            }
            _ => Ok(()),
        }
    }

    fn upload(&self, report: &mut ReportUpload<'_>) -> Result<(), StoreError> {
        report.each_missing_file(|file| self.upload_and_verify(file))
    }
}

impl ContentStore for FolderStore {
    fn location(&self, file: &LocalFile) -> String {
        self.path.join(&file.sha256).to_string_lossy().into_owned()
    }

    fn compare(&self, file: &LocalFile) -> Result<Option<bool>, StoreError> {
        match File::open(self.path.join(&file.sha256)).and_then(|copy| file.matches(copy)) {
            Ok(is_equal) => Ok(Some(is_equal)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(store_error(&error)),
        }
    }

    fn put(&self, file: &LocalFile) -> Result<(), StoreError> {
        self.write(&self.path.join(&file.sha256), file.reader()?)
            .map_err(|error| store_error(&error))
    }
}
