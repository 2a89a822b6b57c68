//! Manages the folder in which a streaming registration, which quantises one segment at a time,
//! saves its progress, so that an interrupted run can resume.
//!
//! The folder contains the segment files, the files of committed weights and the records of
//! finished steps. Every file is verified before it is reused, and a step whose output is missing
//! or damaged runs again.

use crate::Error;
use crate::error::RegistrationError;
use crate::host::Host;
use crate::models::home::write_atomic;
use obelysk_model::manifest::FileEntry;
use obelysk_model::{steps, store};
use obelysk_protocol::transcript::Digest;
use obelysk_shard::registration::oracle_path;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Lock file, held by the process that is using the folder.
const LOCK_FILE: &str = "lock";
/// File with the digest of all inputs that the saved steps depend on.
const INPUTS_FILE: &str = "inputs";
/// Maximum number of attempts to lock the folder. An attempt fails if the previous holder removed
/// the folder in the meantime.
const MAX_LOCK_ATTEMPTS: usize = 64;

/// The kinds of saved records.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecordKind {
    /// The calibration activations at the output of a segment.
    CalibrationActivations,
    /// The summary of a segment's calibration scan.
    Summary,
    /// A segment's part of the descriptor.
    Description,
    /// The test activations at the output of a segment.
    TestActivations,
    /// A segment's part of the fidelity report.
    Statistics,
    /// Like `TestActivations`, for the sample of the test text.
    SampleActivations,
    /// Like `Statistics`, for the sample of the test text.
    SampleStatistics,
}

/// A locked folder of saved progress.
#[derive(Debug)]
pub(crate) struct ProgressFolder {
    path: PathBuf,
    _lock: File,
}

impl ProgressFolder {
    /// Creates or opens the folder and locks it. Blocks while another process holds the lock.
    pub(crate) fn lock(host: &dyn Host, path: &Path) -> Result<Self, Error> {
        let io_error =
            |e: std::io::Error| Error::from(RegistrationError::ProgressFolder(path.to_owned(), e));
        let lock_path = path.join(LOCK_FILE);
        for _ in 0..MAX_LOCK_ATTEMPTS {
            // The folder may receive hidden weights, so only the owner may read it.
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(path)
                .map_err(io_error)?;
            let lock = match File::create(&lock_path) {
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
                created => created.map_err(io_error)?,
            };
            if lock.try_lock().is_err() {
                host.note(&format!(
                    "waiting for another process that is using {}",
                    path.display()
                ));
                lock.lock().map_err(io_error)?;
            }
            let locked_inode = lock.metadata().map_err(io_error)?.ino();
            if lock_path
                .metadata()
                .is_ok_and(|found| found.ino() == locked_inode)
            {
                return Ok(Self {
                    path: path.to_owned(),
                    _lock: lock,
                });
            }
        }
        Err(RegistrationError::ProgressRemoved(path.to_owned()).into())
    }

    /// Returns the folder's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the checkpoint of a joint tree.
    pub(crate) fn checkpoint_path(&self) -> PathBuf {
        self.path.join("tree-checkpoint")
    }

    /// Empties the folder unless its saved progress came from the same inputs. Returns whether any
    /// progress was discarded.
    pub(crate) fn reset_if_inputs_changed(&self, inputs: &Digest) -> Result<bool, Error> {
        let saved = std::fs::read(self.path.join(INPUTS_FILE)).ok();
        if saved.as_deref() == Some(inputs) {
            return Ok(false);
        }
        self.clear()?;
        write_atomic(&self.path.join(INPUTS_FILE), inputs)?;
        Ok(saved.is_some())
    }

    /// Returns the total size of the folder's files in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        folder_bytes(&self.path)
    }

    /// Returns whether the integer weights of at least one layer have been written.
    pub(crate) fn has_layers(&self) -> bool {
        self.path.join(store::segment_file(1)).is_file()
    }

    /// Returns a saved record, if it exists and is intact.
    pub(crate) fn read_record(&self, record: RecordKind, segment: usize) -> Option<Vec<u8>> {
        std::fs::read(self.record_path(record, segment))
            .ok()
            .filter(|bytes| steps::is_intact(bytes))
    }

    /// Saves a record.
    pub(crate) fn save_record(
        &self,
        record: RecordKind,
        segment: usize,
        bytes: &[u8],
    ) -> Result<(), Error> {
        write_atomic(&self.record_path(record, segment), bytes)
    }

    /// Removes a record that no later step reads. If that fails, the record is removed later with
    /// the folder.
    pub(crate) fn remove_record(&self, record: RecordKind, segment: usize) {
        let _ = std::fs::remove_file(self.record_path(record, segment));
    }

    /// Returns the saved Merkle root of a segment's weights, if the segment was committed with
    /// these settings and its file is unchanged.
    pub(crate) fn saved_root(&self, segment: usize, settings: &str) -> Option<Digest> {
        let saved = std::fs::read(self.root_path(segment)).ok()?;
        let (root, checksum) = saved.split_first_chunk()?;
        (self.root_checksum(segment, root, settings).ok()? == checksum).then_some(*root)
    }

    /// Saves the root of a segment whose committed weights were just written.
    pub(crate) fn save_root(
        &self,
        segment: usize,
        root: &Digest,
        settings: &str,
    ) -> Result<(), Error> {
        write_atomic(
            &self.root_path(segment),
            &[*root, self.root_checksum(segment, root, settings)?].concat(),
        )
    }

    /// Places a file of this folder in `dest` without copying it. If the file system supports hard
    /// links, the file also stays here, so that nothing is lost when a later step fails.
    pub(crate) fn export(&self, name: &Path, dest: &Path) -> Result<(), Error> {
        let from = self.path.join(name);
        let to = dest.join(name);
        let exported = std::fs::hard_link(&from, &to).or_else(|_| std::fs::rename(&from, &to));
        exported.map_err(|e| {
            RegistrationError::Move {
                from,
                folder: dest.to_owned(),
                source: e,
            }
            .into()
        })
    }

    /// Removes the folder.
    pub(crate) fn remove(self) {
        // The lock file is removed last, so that no other process starts in a folder that is still
        // being emptied.
        let emptied = self
            .clear()
            .and_then(|()| std::fs::remove_file(self.path.join(LOCK_FILE)));
        match emptied {
            // This fails harmlessly if another process has just started using the folder.
            Ok(()) => drop(std::fs::remove_dir(&self.path)),
            Err(error) => {
                tracing::warn!(%error, path = %self.path.display(), "cannot remove the progress folder, which is no longer needed")
            }
        }
    }

    /// Removes every file except the lock file.
    fn clear(&self) -> std::io::Result<()> {
        // The inputs file is removed first, so that files left by a crash are not mistaken for
        // valid progress.
        let _ = std::fs::remove_file(self.path.join(INPUTS_FILE));
        let entries = std::fs::read_dir(&self.path)?.flatten();
        entries
            .filter(|entry| entry.file_name() != LOCK_FILE)
            .try_for_each(|entry| std::fs::remove_file(entry.path()))
    }

    /// Returns a checksum that binds a root to the settings and to the contents of the segment's
    /// committed weights.
    fn root_checksum(
        &self,
        segment: usize,
        root: &Digest,
        settings: &str,
    ) -> std::io::Result<Digest> {
        let file = FileEntry::read(
            &self.path,
            &oracle_path(Path::new(""), segment).to_string_lossy(),
        )?;
        Ok(blake3::Hasher::new()
            .update(root)
            .update(file.blake3.as_bytes())
            .update(settings.as_bytes())
            .finalize()
            .into())
    }

    fn record_path(&self, record: RecordKind, segment: usize) -> PathBuf {
        let kind = match record {
            RecordKind::CalibrationActivations => "stream",
            RecordKind::Summary => "summary",
            RecordKind::Description => "description",
            RecordKind::TestActivations => "test-streams",
            RecordKind::Statistics => "statistics",
            RecordKind::SampleActivations => "sample-streams",
            RecordKind::SampleStatistics => "sample-statistics",
        };
        self.path.join(format!("{kind}-{segment:04}"))
    }

    fn root_path(&self, segment: usize) -> PathBuf {
        self.path.join(format!("root-{segment:04}"))
    }
}

/// Returns the total size in bytes of the files in a folder, or 0 if the folder does not exist.
pub fn folder_bytes(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}
