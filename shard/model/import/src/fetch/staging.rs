//! Manages the staging folder `.fetch-NAME` next to a destination, in which a model's files are
//! collected.
//!
//! Only one process uses it at a time. It is removed when the model is complete, or when a failure
//! leaves nothing to resume.

use super::error::{FetchError, io_error_at};
use obelysk_files::{Access, FileLock};
use std::path::{Path, PathBuf};

/// Name of the file that records which source the staged files belong to.
const ORIGIN_FILE: &str = "origin";

/// A locked staging folder.
pub struct Staging {
    root: PathBuf,
    model_dir: PathBuf,
    partial_dir: PathBuf,
    _lock: FileLock,
}

impl Staging {
    /// Opens and locks the staging folder of a destination. Files from an earlier run are left in
    /// it.
    pub fn open(dest: &Path) -> Result<Self, FetchError> {
        let parent = dest
            .parent()
            .filter(|p| !p.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let name = dest
            .file_name()
            .ok_or_else(|| FetchError::Exists(dest.to_owned()))?;
        // Stage next to the destination, because a rename is atomic only within one file system.
        let root = parent.join(format!(".fetch-{}", name.to_string_lossy()));
        std::fs::create_dir_all(&root).map_err(io_error_at(&root))?;
        let lock_path = root.join("lock");
        let lock = FileLock::try_acquire(&lock_path, Access::Umask)
            .map_err(io_error_at(&lock_path))?
            .ok_or_else(|| FetchError::Busy(dest.to_owned()))?;
        // The previous lock holder may have just finished the same fetch.
        if dest.exists() {
            return Err(FetchError::Exists(dest.to_owned()));
        }
        let staging = Self {
            model_dir: root.join("model"),
            partial_dir: root.join("parts"),
            root,
            _lock: lock,
        };
        staging.create_subfolders()?;
        Ok(staging)
    }

    /// Returns the staging folder itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the subfolder for complete files.
    pub(crate) fn model_dir(&self) -> &Path {
        &self.model_dir
    }

    /// Returns the subfolder for partial downloads.
    pub(crate) fn partial_dir(&self) -> &Path {
        &self.partial_dir
    }

    /// Keeps the staged files if they came from `origin`, and otherwise discards them. Without an
    /// origin they are always discarded.
    pub(crate) fn prepare_for(&self, origin: Option<&str>) -> Result<(), FetchError> {
        let path = self.root.join(ORIGIN_FILE);
        let recorded = std::fs::read_to_string(&path).ok();
        if recorded.is_some() && recorded.as_deref() == origin {
            return Ok(());
        }
        for folder in [&self.model_dir, &self.partial_dir] {
            std::fs::remove_dir_all(folder).map_err(io_error_at(folder))?;
        }
        self.create_subfolders()?;
        match origin {
            Some(origin) => std::fs::write(&path, origin).map_err(io_error_at(&path)),
            None if recorded.is_some() => std::fs::remove_file(&path).map_err(io_error_at(&path)),
            None => Ok(()),
        }
    }

    /// Moves the model to `dest` and removes the rest of the staging folder.
    pub fn finish(self, dest: &Path) -> Result<(), FetchError> {
        obelysk_files::rename(&self.model_dir, dest).map_err(io_error_at(dest))?;
        drop(std::fs::remove_file(self.root.join(ORIGIN_FILE)));
        Ok(())
    }

    fn create_subfolders(&self) -> Result<(), FetchError> {
        for folder in [&self.model_dir, &self.partial_dir] {
            std::fs::create_dir_all(folder).map_err(io_error_at(folder))?;
        }
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let has_entries = |folder: &Path| {
            std::fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
        };
        let is_resumable = self.root.join(ORIGIN_FILE).is_file()
            && (has_entries(&self.model_dir) || has_entries(&self.partial_dir));
        if !is_resumable {
            // A leftover folder only wastes disk space, and the next run of the same fetch reuses
            // it.
            drop(std::fs::remove_dir_all(&self.root));
        }
    }
}
