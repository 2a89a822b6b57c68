//! The storage backend interface: named objects with atomic, durable writes. Backends do not check
//! digests, except while streaming a file into the store.

use std::fmt::Debug;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use obelysk_wire::{BlobRef, CHUNK_BYTES, Outline, OutlineBuilder};

/// Size of one read from a file: large enough for few system calls, small enough to use little
/// memory.
const FILE_READ_BYTES: u64 = 8 * CHUNK_BYTES;

/// An error from reading or writing an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fault {
    /// The object does not exist, or is shorter than the requested range.
    Missing,
    /// The disk is full.
    Full,
    /// The source file cannot be read, or does not match the expected blob.
    Source(String),
    /// The backend is temporarily unreachable, so it is unknown whether the object exists.
    Unreachable(String),
    /// The backend cannot be used with its current configuration. Contains the cause and the
    /// remedy.
    Refused(String),
    /// Any other failure.
    Failed(String),
}

/// The future returned by backend operations.
pub(super) type BackendFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, Fault>> + Send + 'a>>;

/// An entry in an object listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ObjectInfo {
    pub(super) key: String,
    pub(super) length: u64,
    pub(super) modified: SystemTime,
}

/// A store of named objects, such as a folder or a bucket.
pub(super) trait ObjectBackend: Debug + Send + Sync {
    /// Writes an object atomically, replacing any existing one.
    fn put(&self, key: String, bytes: Arc<Vec<u8>>) -> BackendFuture<'_, ()>;

    /// Like `put`, but streams from a file. The object is created only if the file matches the
    /// expected blob.
    fn put_file(&self, key: String, source: HashingReader) -> BackendFuture<'_, Arc<Outline>>;

    /// Reads a whole object.
    fn get(&self, key: String) -> BackendFuture<'_, Vec<u8>>;

    /// Reads a byte range of an object.
    fn get_range(&self, key: String, range: std::ops::Range<u64>) -> BackendFuture<'_, Vec<u8>>;

    /// Returns an object's length in bytes.
    fn length(&self, key: String) -> BackendFuture<'_, u64>;

    /// Lists the objects whose keys are under `folder`.
    fn list(&self, folder: String) -> BackendFuture<'_, Vec<ObjectInfo>>;

    /// Deletes an object. Succeeds if the object does not exist.
    fn delete(&self, key: String) -> BackendFuture<'_, ()>;

    /// Retains the object `from` as evidence under the key `to`. The original is removed only if no
    /// other process can have written to that key in the meantime.
    fn quarantine(&self, from: String, to: String) -> BackendFuture<'_, ()>;

    /// Removes the leftovers of incomplete writes that have not been modified since `before`.
    /// Returns their number.
    fn remove_incomplete_writes(&self, before: SystemTime) -> BackendFuture<'_, u64>;

    /// Claims the store for this cluster. Only the cluster's founder may claim an unowned store.
    fn claim(&self, _cluster: String, _is_founder: bool) -> BackendFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Makes this process, the leader of the given Raft term, the *holder*: the only process that
    /// deletes. Returns the time for which the previous holder may still delete newly written
    /// objects. Fails if another process took over in this term or a later one.
    fn take_over(&self, _term: u64) -> BackendFuture<'_, Duration> {
        Box::pin(std::future::ready(Ok(Duration::ZERO)))
    }

    /// Announces that this process is about to delete objects. Returns whether it is allowed to.
    fn begin_deleting(&self) -> BackendFuture<'_, bool> {
        Box::pin(std::future::ready(Ok(true)))
    }

    /// Announces that this process has finished deleting.
    fn end_deleting(&self) -> BackendFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns whether this process is still allowed to delete. Call this immediately before each
    /// deletion.
    fn may_delete(&self) -> BackendFuture<'_, bool> {
        Box::pin(std::future::ready(Ok(true)))
    }

    /// Returns whether several processes write to this store.
    fn is_shared(&self) -> bool {
        false
    }

    /// Returns a URL from which the object can be downloaded for some minutes, or `None` if the
    /// backend has no such URLs.
    fn presigned_url(&self, _key: String) -> BackendFuture<'_, Option<String>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Returns the root folder, if this is a local store.
    fn folder(&self) -> Option<std::path::PathBuf>;

    /// Returns the free space in bytes, if the backend has such a limit.
    fn free_bytes(&self) -> Option<u64>;
}

/// Reads a file once from start to end and hashes it on the way, so that it can be stored and
/// verified in one pass.
#[derive(Debug)]
pub(super) struct HashingReader {
    blob: BlobRef,
    file: File,
    offset: u64,
    builder: OutlineBuilder,
    /// The file's path, if a store may take the file instead of copying it.
    pub(super) movable: Option<std::path::PathBuf>,
}

impl HashingReader {
    pub(super) fn open(blob: BlobRef, path: &Path) -> Result<Self, Fault> {
        let file = File::open(path).map_err(|e| Fault::Source(e.to_string()))?;
        Ok(Self {
            blob,
            file,
            offset: 0,
            builder: OutlineBuilder::new(blob.length),
            movable: None,
        })
    }

    /// Reads the whole file at `path`, and returns its outline if it is the expected blob.
    pub(super) fn verify_file(&self, path: &Path) -> Result<Arc<Outline>, Fault> {
        let mut reader = Self::open(self.blob, path)?;
        while reader.next()?.is_some() {}
        reader.outline()
    }

    /// Returns the length of the expected blob in bytes.
    pub(super) const fn length(&self) -> u64 {
        self.blob.length
    }

    /// Returns the next `FILE_READ_BYTES` bytes or fewer, or `None` at the end of the blob. Blocks
    /// on disk I/O.
    pub(super) fn next(&mut self) -> Result<Option<Vec<u8>>, Fault> {
        let length = (self.blob.length - self.offset).min(FILE_READ_BYTES);
        if length == 0 {
            return Ok(None);
        }
        let mut buffer = vec![0; usize::try_from(length).unwrap_or(0)];
        self.file
            .read_exact_at(&mut buffer, self.offset)
            .map_err(|e| Fault::Source(e.to_string()))?;
        buffer
            .chunks(CHUNK_BYTES as usize)
            .for_each(|chunk| self.builder.push(chunk));
        self.offset += length;
        Ok(Some(buffer))
    }

    /// Returns the outline (chunk digests) of the bytes read, or an error if they are not the
    /// expected blob.
    pub(super) fn outline(self) -> Result<Arc<Outline>, Fault> {
        let outline = self.builder.finish();
        if outline.blob() == self.blob && self.offset == self.blob.length {
            Ok(Arc::new(outline))
        } else {
            Err(Fault::Source(
                "its contents do not match the expected digest".to_owned(),
            ))
        }
    }
}
