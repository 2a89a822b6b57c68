//! Persists the certificate authority and the membership registry as two documents, each of which
//! is replaced as a whole.
//!
//! The trait is deliberately narrow, because a replicated log can take the place of the files and
//! offers only durable replacement of the current state. Callers must not assume that files exist.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use obelysk_coordinator_core::ledger::Document;
use obelysk_net::identity::{FolderLock, IdentityError, read_private, write_private};
use zeroize::Zeroizing;

use obelysk_coordinator_consensus::ProposeError;

/// The reason that state cannot be written or read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] IdentityError),
    /// A write to the replicated log failed.
    #[error(transparent)]
    Log(#[from] ProposeError),
}

/// Stores documents. A write is atomic, and survives a power loss once it has returned.
///
/// With the replicated log as the backend, a write returns when a majority has stored it.
pub trait Storage: Debug + Send + Sync {
    /// Returns the document as last written, or `None` if it was never written.
    ///
    /// # Errors
    /// [`StorageError`]: the document exists but cannot be read.
    fn read(&self, document: Document) -> Result<Option<Zeroizing<Vec<u8>>>, StorageError>;

    /// Replaces the document.
    ///
    /// # Errors
    /// [`StorageError`]: the write failed and the old document stays in effect.
    fn write(&self, document: Document, bytes: &[u8]) -> Result<(), StorageError>;

    /// Returns the current leadership term, or 0 if there is none. Data read in a term is current
    /// only during that term, because another writer may have changed it in any other.
    fn term(&self) -> u64 {
        0
    }

    /// Like [`Storage::write`], but succeeds only if the given term is still current.
    ///
    /// # Errors
    /// As [`Storage::write`].
    fn write_in(&self, _term: u64, document: Document, bytes: &[u8]) -> Result<(), StorageError> {
        self.write(document, bytes)
    }
}

/// Stores documents as files of mode 0600, in a folder that this process has locked.
#[derive(Debug)]
pub struct FileStorage(FolderLock);

/// Maximum size of a document. A full registry takes a tenth of it.
const MAX_DOCUMENT_BYTES: u64 = 64 << 20;

impl FileStorage {
    /// Locks the folder, creating it if necessary.
    ///
    /// # Errors
    /// [`StorageError`]: another process holds the lock, or the folder cannot be created.
    pub fn open(folder: &Path) -> Result<Self, StorageError> {
        Ok(Self(FolderLock::take(folder)?))
    }

    /// Renames both files to `*.json.moved`, which nothing reads. Used once their contents are
    /// stored elsewhere.
    ///
    /// # Errors
    /// [`StorageError`]: a file could not be renamed.
    pub fn retire_files(&self) -> Result<(), StorageError> {
        for path in [Document::Registry, Document::Authority].map(|document| self.path(document)) {
            let retired_path = path.with_extension("json.moved");
            match std::fs::rename(&path, &retired_path) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    let path = path.display().to_string();
                    let cause = format!("cannot be renamed: {e}; check the folder's owner");
                    return Err(IdentityError::File { path, cause }.into());
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn path(&self, document: Document) -> std::path::PathBuf {
        self.0.folder().join(match document {
            Document::Authority => "authority.json",
            Document::Registry => "registry.json",
            Document::Models => "models.txt",
            Document::Deliveries => "deliveries.txt",
        })
    }
}

impl Storage for FileStorage {
    fn read(&self, document: Document) -> Result<Option<Zeroizing<Vec<u8>>>, StorageError> {
        Ok(read_private(&self.path(document), MAX_DOCUMENT_BYTES)?)
    }

    fn write(&self, document: Document, bytes: &[u8]) -> Result<(), StorageError> {
        Ok(write_private(&self.path(document), bytes)?)
    }
}

/// Stores documents in memory, for clusters that run within one command on one machine.
#[derive(Default)]
pub(crate) struct MemoryStorage(Mutex<BTreeMap<Document, Zeroizing<Vec<u8>>>>);

impl Debug for MemoryStorage {
    /// Never prints the documents.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MemoryStorage")
    }
}

impl Storage for MemoryStorage {
    fn read(&self, document: Document) -> Result<Option<Zeroizing<Vec<u8>>>, StorageError> {
        Ok(self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&document)
            .cloned())
    }

    fn write(&self, document: Document, bytes: &[u8]) -> Result<(), StorageError> {
        let bytes = Zeroizing::new(bytes.to_vec());
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(document, bytes);
        Ok(())
    }
}
