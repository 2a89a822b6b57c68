//! Counts the proofs of a registration with hidden weights, in a file that cannot be copied or
//! restored unnoticed.

use super::{HiddenError, PROOFS_FILE};
use crate::models::model_folder::ModelFolder;
use obelysk_files::{Access, FileLock};
use std::fs::{File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// Format name at the start of the counter file.
const FORMAT: &str = "obelysk.proofs/1";

/// The on-disk counter of the proofs made for a registration.
#[derive(Debug)]
pub struct ProofCounter {
    pub(super) path: PathBuf,
    pub(super) max_proofs: u64,
}

impl ProofCounter {
    /// Returns the counter of a registered model, or `None` if its weights are not hidden.
    #[must_use]
    pub fn for_model(model: &ModelFolder) -> Option<Self> {
        let max_proofs = model.registered.max_proofs()?;
        Some(Self {
            path: model.path.join(PROOFS_FILE),
            max_proofs,
        })
    }

    fn file_error(&self, source: io::Error) -> HiddenError {
        HiddenError::File {
            path: self.path.clone(),
            source,
        }
    }

    /// Atomically replaces the counter with a new file that holds `proofs`. The file records its
    /// own identity, so an older copy written over it is detected.
    pub(super) fn write(&self, proofs: u64) -> Result<(), HiddenError> {
        let temporary = self.path.with_extension("new");
        let write = || {
            let mut file = File::create(&temporary)?;
            writeln!(file, "{} {proofs}", file_identity(&file.metadata()?)?)?;
            file.sync_all()?;
            std::fs::rename(&temporary, &self.path)?;
            // Unlike `obelysk_files::replace`, fail if the folder cannot be synced: a count that a
            // crash rolls back would leak weights.
            let folder = self
                .path
                .parent()
                .filter(|folder| !folder.as_os_str().is_empty())
                .unwrap_or(Path::new("."));
            File::open(folder)?.sync_all()
        };
        write().map_err(|source| self.file_error(source))
    }

    /// Locks the counter and returns the lock with the number of proofs so far. The counter
    /// stays locked until the lock is dropped.
    fn read(&self) -> Result<(FileLock, u64), HiddenError> {
        let read = || {
            let lock = FileLock::acquire(&self.path.with_extension("lock"), Access::Umask)?;
            let mut file = File::open(&self.path)?;
            let mut text = String::new();
            file.read_to_string(&mut text)?;
            let metadata = file.metadata()?;
            Ok((
                lock,
                text,
                file_identity(&metadata)?,
                std::os::unix::fs::MetadataExt::nlink(&metadata),
            ))
        };
        let (lock, text, identity, hard_links) =
            read().map_err(|source| self.file_error(source))?;
        if hard_links > 1 {
            return Err(HiddenError::Shared(self.path.clone()));
        }
        let (stored_identity, proofs) = text
            .trim_end()
            .rsplit_once(' ')
            .ok_or_else(|| HiddenError::Damaged(self.path.clone()))?;
        match proofs.parse() {
            Ok(proofs) if stored_identity == identity => Ok((lock, proofs)),
            Ok(_) if stored_identity.starts_with(FORMAT) => {
                Err(HiddenError::Copied(self.path.clone()))
            }
            _ => Err(HiddenError::Damaged(self.path.clone())),
        }
    }

    /// Returns the number of proofs that can still be made.
    ///
    /// # Errors
    /// Fails if the counter file is unreadable, damaged, a copy, or has a second hard link.
    pub fn remaining(&self) -> Result<u64, HiddenError> {
        Ok(self.max_proofs.saturating_sub(self.read()?.1))
    }

    /// Counts one more proof, and returns the previous count.
    pub(super) fn increment(&self) -> Result<u64, HiddenError> {
        let (_lock, proofs) = self.read()?;
        if proofs >= self.max_proofs {
            return Err(HiddenError::Used(self.max_proofs));
        }
        self.write(proofs + 1)?;
        Ok(proofs)
    }
}

/// Returns a file's identity (inode and creation time), which a copy does not share. Fails on file
/// systems that do not record creation times, because a copy could pass for the original there.
fn file_identity(metadata: &Metadata) -> io::Result<String> {
    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(metadata);
    #[cfg(not(unix))]
    let inode = 0u64;
    let created_ns = metadata
        .created()?
        .duration_since(UNIX_EPOCH)
        .map_or(0, |t| t.as_nanos());
    Ok(format!("{FORMAT} {inode:x} {created_ns:x}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_enforces_its_limit_and_rejects_copies_and_hard_links() {
        let dir = tempfile::tempdir().unwrap();
        let counter = ProofCounter {
            path: dir.path().join(PROOFS_FILE),
            max_proofs: 2,
        };
        assert!(matches!(counter.remaining(), Err(HiddenError::File { .. })));
        counter.write(0).unwrap();
        let backup = std::fs::read(&counter.path).unwrap();
        let second = dir.path().join("second");
        std::fs::hard_link(&counter.path, &second).unwrap();
        assert!(matches!(counter.increment(), Err(HiddenError::Shared(_))));
        std::fs::remove_file(second).unwrap();
        // Two concurrent increments are both counted.
        std::thread::scope(|scope| {
            [(); 2]
                .map(|()| scope.spawn(|| counter.increment().unwrap()))
                .map(|t| t.join().unwrap())
        });
        assert_eq!(counter.remaining().unwrap(), 0);
        assert!(matches!(counter.increment(), Err(HiddenError::Used(2))));
        // Restore a backup by overwriting the existing file.
        let current_contents = std::fs::read(&counter.path).unwrap();
        std::fs::write(&counter.path, backup).unwrap();
        assert!(matches!(counter.increment(), Err(HiddenError::Copied(_))));
        std::fs::write(&counter.path, current_contents).unwrap();
        // The file may be moved, but not copied, even if the copy is then renamed to the original
        // path.
        let moved = ProofCounter {
            path: dir.path().join("moved"),
            ..counter
        };
        std::fs::rename(dir.path().join(PROOFS_FILE), &moved.path).unwrap();
        assert_eq!(moved.remaining().unwrap(), 0);
        let copy = ProofCounter {
            path: dir.path().join("copy"),
            max_proofs: 9,
        };
        std::fs::copy(&moved.path, &copy.path).unwrap();
        std::fs::remove_file(&moved.path).unwrap();
        std::fs::rename(&copy.path, &moved.path).unwrap();
        assert!(matches!(moved.increment(), Err(HiddenError::Copied(_))));
        std::fs::write(&moved.path, "").unwrap();
        assert!(matches!(moved.increment(), Err(HiddenError::Damaged(_))));
    }

    #[test]
    fn only_one_concurrent_request_gets_the_last_proof() {
        let dir = tempfile::tempdir().unwrap();
        let counter = || ProofCounter {
            path: dir.path().join(PROOFS_FILE),
            max_proofs: 5,
        };
        counter().write(4).unwrap();
        let results = std::thread::scope(|scope| {
            [(); 8]
                .map(|()| scope.spawn(|| counter().increment()))
                .map(|t| t.join().unwrap())
        });
        assert_eq!(results.iter().flatten().collect::<Vec<_>>(), [&4]);
        assert_eq!(
            results
                .iter()
                .filter(|result| matches!(result, Err(HiddenError::Used(5))))
                .count(),
            7
        );
    }
}
