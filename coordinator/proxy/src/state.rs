//! Stores what outlives a run: checkpoints, and other files that only this user may change.

use crate::error::StartError;
use obelysk_files::Access;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use std::collections::BTreeSet;
use std::fs::{DirBuilder, DirEntry, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The limit on the files of one kind. A checkpoint has 128 KiB at most, and a missing one costs only
/// the download of earlier proofs.
const MAX_FILES: usize = 4096;
/// The number of new files after which the oldest are removed again.
const PRUNE_INTERVAL: usize = 256;

/// Creates a folder for this user alone, or checks that no other can change an existing one.
pub fn private_folder(path: &Path) -> Result<PathBuf, StartError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    let metadata = created.and_then(|()| path.metadata());
    let metadata = metadata.map_err(StartError::file(path))?;
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
        return Err(StartError::Input(format!(
            "other users could put false checkpoints into {}: use a folder that only you can change",
            path.display()
        )));
    }
    Ok(path.to_owned())
}

/// A private folder that keeps only its newest files. Several proxies can share it.
pub struct RecentFiles {
    folder: PathBuf,
    added_count: AtomicUsize,
}

impl RecentFiles {
    pub fn open(folder: &Path) -> Result<Self, StartError> {
        Ok(Self {
            folder: private_folder(folder)?,
            added_count: AtomicUsize::new(0),
        })
    }

    pub fn names(&self) -> io::Result<BTreeSet<String>> {
        let entries = self.folder.read_dir()?;
        let name = |entry: DirEntry| entry.file_name().to_string_lossy().into_owned();
        entries.map(|entry| entry.map(name)).collect()
    }

    /// Creates an empty file, or makes it the newest. It does not wait for the disk.
    pub fn touch(&self, name: &str) -> io::Result<()> {
        File::create(self.folder.join(name))?;
        self.count_addition()
    }

    pub fn remove(&self, name: &str) {
        // It may never have been created, or another proxy may have removed it.
        let _ = std::fs::remove_file(self.folder.join(name));
    }

    fn count_addition(&self) -> io::Result<()> {
        let earlier = self.added_count.fetch_add(1, Ordering::Relaxed);
        if !earlier.is_multiple_of(PRUNE_INTERVAL) {
            return Ok(());
        }
        let modified = |name: &str| self.folder.join(name).metadata()?.modified();
        let mut files: Vec<_> = (self.names()?.into_iter())
            .filter_map(|name| Some((modified(&name).ok()?, name)))
            .collect();
        files.sort();
        for (_, name) in files.iter().rev().skip(MAX_FILES) {
            self.remove(name);
        }
        Ok(())
    }
}

/// The checkpoints of the proofs that this user has verified. None stays in memory.
pub struct CheckpointStore(RecentFiles);

impl CheckpointStore {
    pub fn open(state: &Path) -> Result<Self, StartError> {
        RecentFiles::open(&state.join("checkpoints")).map(Self)
    }

    fn path(&self, id: &Digest) -> PathBuf {
        self.0.folder.join(format!("{}.obc", hex::encode(id)))
    }

    /// Returns a checkpoint. A damaged file counts as missing, so that its proof is verified again.
    pub fn get(&self, id: &Digest) -> Option<Checkpoint> {
        Checkpoint::read(&std::fs::read(self.path(id)).ok()?).ok()
    }

    pub fn save(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        let path = self.path(checkpoint.id());
        obelysk_files::replace(&path, &checkpoint.write(), Access::Private)?;
        self.0.count_addition()
    }
}
