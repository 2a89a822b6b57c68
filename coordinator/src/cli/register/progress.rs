//! The folder in which a streaming registration saves its progress, so that a killed run resumes.
//!
//! It holds the segment files, the files of committed weights and the records of finished steps. Nothing in it is trusted to be whole: every
//! file is verified before it is reused, and a step whose output is missing or damaged runs again.

use crate::cli::exit::Failure;
use crate::cli::home::write_whole;
use crate::cli::output::Out;
use obelysk_model::manifest::FileEntry;
use obelysk_model::{steps, store};
use obelysk_protocol::transcript::Digest;
use obelysk_shard::registration::oracle_path;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Locked by the process that works in the folder.
const LOCK_FILE: &str = "lock";
/// The digest of everything that the saved steps depend on.
const INPUTS_FILE: &str = "inputs";
/// How often a process waits for the lock and then finds that its holder removed the folder.
const MAX_LOCK_ATTEMPTS: usize = 64;

/// The kinds of saved records.
#[derive(Clone, Copy, Debug)]
pub enum Record {
    /// The calibration stream behind a segment.
    Stream,
    /// What the scan saw.
    Summary,
    /// A segment's part of the descriptor.
    Description,
    /// The test streams behind a segment.
    TestStreams,
    /// A segment's part of the fidelity report.
    Statistics,
}

/// A locked folder of saved progress.
#[derive(Debug)]
pub struct ProgressFolder {
    path: PathBuf,
    _lock: File,
}

impl ProgressFolder {
    /// Creates or opens the folder. If another process works in it, this waits for that one to end.
    pub fn lock(out: &Out, path: &Path) -> Result<Self, Failure> {
        let failed = |e: std::io::Error| Failure::input(format!("cannot use {}: {e}", path.display()));
        let lock_path = path.join(LOCK_FILE);
        for _ in 0..MAX_LOCK_ATTEMPTS {
            // Weights that nobody else shall read may come into it.
            DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
            let lock = match File::create(&lock_path) {
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
                created => created.map_err(failed)?,
            };
            if lock.try_lock().is_err() {
                out.note(&format!("waiting for another process that works in {}", path.display()));
                lock.lock().map_err(failed)?;
            }
            let locked = lock.metadata().map_err(failed)?.ino();
            if lock_path.metadata().is_ok_and(|found| found.ino() == locked) {
                return Ok(Self { path: path.to_owned(), _lock: lock });
            }
        }
        Err(Failure::input(format!("other processes keep removing {}; run one registration of a name at a time", path.display())))
    }

    /// The folder itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Empties the folder unless its progress was made from these inputs. Returns whether progress was discarded.
    pub fn begin(&self, inputs: &Digest) -> Result<bool, Failure> {
        let saved = std::fs::read(self.path.join(INPUTS_FILE)).ok();
        if saved.as_deref() == Some(inputs) {
            return Ok(false);
        }
        self.clear()?;
        write_whole(&self.path.join(INPUTS_FILE), inputs)?;
        Ok(saved.is_some())
    }

    /// The bytes that its files take.
    pub fn bytes(&self) -> u64 {
        folder_bytes(&self.path)
    }

    /// Whether any layer's integer weights were written.
    pub fn has_layers(&self) -> bool {
        self.path.join(store::segment_file(1)).is_file()
    }

    /// A saved record, if it is whole.
    pub fn read(&self, record: Record, segment: usize) -> Option<Vec<u8>> {
        std::fs::read(self.record_path(record, segment)).ok().filter(|bytes| steps::is_intact(bytes))
    }

    /// Saves a record.
    pub fn save(&self, record: Record, segment: usize, bytes: &[u8]) -> Result<(), Failure> {
        write_whole(&self.record_path(record, segment), bytes)
    }

    /// Removes a record that no later step reads. If that fails, it goes with the folder.
    pub fn forget(&self, record: Record, segment: usize) {
        let _ = std::fs::remove_file(self.record_path(record, segment));
    }

    /// The saved root of a segment, if it was committed with these settings and its file is unchanged.
    pub fn root(&self, segment: usize, settings: &str) -> Option<Digest> {
        let saved = std::fs::read(self.root_path(segment)).ok()?;
        let (root, seal) = saved.split_first_chunk()?;
        (self.seal(segment, root, settings).ok()? == seal).then_some(*root)
    }

    /// Saves the root of a segment whose committed weights were just written.
    pub fn save_root(&self, segment: usize, root: &Digest, settings: &str) -> Result<(), Failure> {
        write_whole(&self.root_path(segment), &[*root, self.seal(segment, root, settings)?].concat())
    }

    /// Puts a file of this folder into `dest` without copying it. It also stays here where the file system has hard links, so that a failure
    /// of a later step loses nothing.
    pub fn export(&self, name: &Path, dest: &Path) -> Result<(), Failure> {
        let from = self.path.join(name);
        let to = dest.join(name);
        let exported = std::fs::hard_link(&from, &to).or_else(|_| std::fs::rename(&from, &to));
        exported.map_err(|e| Failure::input(format!("cannot move {} to {}: {e}", from.display(), dest.display())))
    }

    /// Removes the folder.
    pub fn remove(self) {
        // The lock goes last, so that nobody begins in a folder that is still being emptied.
        let emptied = self.clear().and_then(|()| std::fs::remove_file(self.path.join(LOCK_FILE)));
        match emptied {
            // This fails if another process has just begun here.
            Ok(()) => drop(std::fs::remove_dir(&self.path)),
            Err(error) => {
                tracing::warn!(%error, path = %self.path.display(), "this folder is no longer needed and cannot be removed")
            }
        }
    }

    fn clear(&self) -> std::io::Result<()> {
        // The inputs go first, so that what a crash leaves is not taken for their progress.
        let _ = std::fs::remove_file(self.path.join(INPUTS_FILE));
        let entries = std::fs::read_dir(&self.path)?.flatten();
        entries.filter(|entry| entry.file_name() != LOCK_FILE).try_for_each(|entry| std::fs::remove_file(entry.path()))
    }

    /// Ties a root to the settings and to the bytes of its file.
    fn seal(&self, segment: usize, root: &Digest, settings: &str) -> std::io::Result<Digest> {
        let file = FileEntry::read(&self.path, &oracle_path(Path::new(""), segment).to_string_lossy())?;
        Ok(blake3::Hasher::new().update(root).update(file.blake3.as_bytes()).update(settings.as_bytes()).finalize().into())
    }

    fn record_path(&self, record: Record, segment: usize) -> PathBuf {
        let kind = match record {
            Record::Stream => "stream",
            Record::Summary => "summary",
            Record::Description => "description",
            Record::TestStreams => "test-streams",
            Record::Statistics => "statistics",
        };
        self.path.join(format!("{kind}-{segment:04}"))
    }

    fn root_path(&self, segment: usize) -> PathBuf {
        self.path.join(format!("root-{segment:04}"))
    }
}

/// The bytes of the files in a folder; 0 if it does not exist.
pub fn folder_bytes(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
}
