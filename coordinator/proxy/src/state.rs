//! Stores what outlives a run: checkpoints, and other files that only this user may change.

use crate::error::StartError;
use obelysk_files::Access;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

/// A checkpoint has 128 KiB at most. A missing one costs only the download of earlier proofs.
const MAX_CHECKPOINTS: usize = 4096;
/// The number of new checkpoints after which the oldest are removed again.
const PRUNE_INTERVAL: usize = 256;
const EXTENSION: &str = "obc";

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

/// The checkpoints of the proofs that this user has verified. None stays in memory.
pub struct CheckpointStore {
    folder: PathBuf,
    saved_count: AtomicUsize,
}

impl CheckpointStore {
    pub fn open(parent: &Path) -> Result<Self, StartError> {
        Ok(Self {
            folder: private_folder(&parent.join("checkpoints"))?,
            saved_count: AtomicUsize::new(0),
        })
    }

    fn path(&self, id: &Digest) -> PathBuf {
        self.folder.join(hex::encode(id)).with_extension(EXTENSION)
    }

    /// Returns a checkpoint. A damaged file counts as missing, so that its proof is verified again.
    pub fn get(&self, id: &Digest) -> Option<Checkpoint> {
        Checkpoint::read(&std::fs::read(self.path(id)).ok()?).ok()
    }

    pub fn save(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        let path = self.path(checkpoint.id());
        obelysk_files::replace(&path, &checkpoint.write(), Access::Private)?;
        let earlier = self.saved_count.fetch_add(1, Ordering::Relaxed);
        if earlier.is_multiple_of(PRUNE_INTERVAL) {
            self.prune()?;
        }
        Ok(())
    }

    fn prune(&self) -> io::Result<()> {
        let entries = self.folder.read_dir()?.flatten();
        let mut files: Vec<_> = entries
            .filter(|entry| entry.path().extension().is_some_and(|it| it == EXTENSION))
            .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
            .collect();
        files.sort();
        for (_, path) in files.iter().rev().skip(MAX_CHECKPOINTS) {
            // Another proxy may have removed it.
            let _ = std::fs::remove_file(path);
        }
        Ok(())
    }
}
