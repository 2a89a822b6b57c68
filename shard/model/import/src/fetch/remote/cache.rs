//! Caches the tensors of a remote checkpoint on local disk. A tensor is downloaded and verified
//! when it is first read, and the least recently used tensors are evicted first.

use super::range::{RemoteFile, link_to};
use super::{FileDigests, Links, RemoteError, WeightsFile};
use crate::ByteSource;
use crate::fetch::{Hub, space};
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum size of the cache: about twenty layers of a 70B model.
const MAX_CACHE_BYTES: u64 = 32 << 30;
/// The file into which a tensor is downloaded.
const INCOMING_FILE: &str = "incoming";

/// A folder of downloaded tensors, which belongs to one process.
#[derive(Debug)]
pub struct TensorCache {
    folder: PathBuf,
    state: Mutex<CacheState>,
}

#[derive(Debug)]
struct CacheState {
    hub: Hub,
    /// The digest and size of each file, the least recently used first.
    files: Vec<(blake3::Hash, u64)>,
}

/// The position of a tensor in a remote file, and its expected digest.
#[derive(Debug)]
struct TensorLocation {
    file: String,
    file_size: u64,
    range: Range<u64>,
    digest: blake3::Hash,
}

impl TensorCache {
    /// Creates an empty cache in `folder`, removing anything that an earlier process left there.
    /// `hub` supplies the HTTP client; its token is not used.
    #[must_use]
    pub fn new(folder: PathBuf, hub: Hub) -> Arc<Self> {
        let cache = Self {
            folder,
            state: Mutex::new(CacheState {
                hub,
                files: Vec::new(),
            }),
        };
        cache.clear();
        Arc::new(cache)
    }

    fn state(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes all tensors.
    pub fn clear(&self) {
        let mut state = self.state();
        state.files.clear();
        // Errors are ignored here, and reported when a tensor is next stored.
        let _ = std::fs::remove_dir_all(&self.folder);
        let _ = std::fs::create_dir_all(&self.folder);
    }

    /// Returns the size of the largest tensor that would fit now if all others were evicted.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        let stored_bytes: u64 = std::fs::read_dir(&self.folder)
            .into_iter()
            .flatten()
            .flatten()
            .flat_map(|entry| entry.metadata())
            .map(|metadata| metadata.len())
            .sum();
        self.free_bytes()
            .saturating_add(stored_bytes)
            .min(MAX_CACHE_BYTES)
    }

    fn free_bytes(&self) -> u64 {
        space::free(&self.folder)
            .unwrap_or(0)
            .saturating_sub(space::RESERVE_BYTES)
    }

    /// Opens a tensor's cached file, downloading it first if necessary, and marks it as the most
    /// recently used.
    fn open(&self, location: &TensorLocation, links: &Links) -> Result<File, RemoteError> {
        let disk_error = |source| RemoteError::Disk {
            path: self.folder.clone(),
            source,
        };
        let path = self.folder.join(location.digest.to_hex().as_str());
        let size = location.range.end - location.range.start;
        // The lock is held during the download, so that threads which read the same tensor download
        // it once.
        let mut state = self.state();
        let cached = state
            .files
            .iter()
            .position(|(digest, _)| *digest == location.digest)
            .map(|at| state.files.remove(at));
        if cached.is_none() || !path.is_file() {
            self.evict(&mut state, size);
            let incoming = self.folder.join(INCOMING_FILE);
            let result = self
                .download(&state.hub, location, links)
                .and_then(|()| std::fs::rename(&incoming, &path).map_err(disk_error));
            result.inspect_err(|_| drop(std::fs::remove_file(&incoming)))?;
        }
        state.files.push((location.digest, size));
        File::open(&path).map_err(disk_error)
    }

    /// Evicts tensors until `size` more bytes fit. The cache uses at most half of the disk space
    /// that would be free without it, because models need space too.
    fn evict(&self, state: &mut CacheState, size: u64) {
        let mut stored_bytes: u64 = state.files.iter().map(|(_, size)| size).sum();
        let limit = (self.free_bytes().saturating_add(stored_bytes) / 2).min(MAX_CACHE_BYTES);
        while !state.files.is_empty() && stored_bytes.saturating_add(size) > limit {
            let (digest, freed) = state.files.remove(0);
            let _ = std::fs::remove_file(self.folder.join(digest.to_hex().as_str()));
            stored_bytes -= freed;
        }
    }

    /// Downloads a tensor into [`INCOMING_FILE`] and verifies its digest.
    fn download(
        &self,
        hub: &Hub,
        location: &TensorLocation,
        links: &Links,
    ) -> Result<(), RemoteError> {
        let disk_error = |source| RemoteError::Disk {
            path: self.folder.clone(),
            source,
        };
        let remote = RemoteFile {
            hub,
            name: &location.file,
            link: link_to(links, &location.file)?,
        };
        std::fs::create_dir_all(&self.folder).map_err(disk_error)?;
        let mut file = File::create(self.folder.join(INCOMING_FILE)).map_err(disk_error)?;
        let mut hasher = blake3::Hasher::new();
        remote.read(location.file_size, location.range.clone(), &mut |bytes| {
            hasher.update(bytes);
            file.write_all(bytes).map_err(disk_error)
        })?;
        if hasher.finalize() != location.digest {
            return Err(remote.changed_error(format!(
                "bytes {} to {} have another digest",
                location.range.start, location.range.end
            )));
        }
        Ok(())
    }
}

/// The tensors of one checkpoint, read through a [`TensorCache`].
#[derive(Debug)]
pub struct RemoteTensors {
    cache: Arc<TensorCache>,
    links: Links,
    /// Each weights file, with the locations of its tensors in file order.
    files: Vec<(WeightsFile, Vec<TensorLocation>)>,
    last_failure: Mutex<Option<RemoteError>>,
}

impl RemoteTensors {
    /// Creates a reader for the checkpoint. Nothing is downloaded yet.
    ///
    /// # Errors
    /// Fails if a header is invalid or a tensor has no digest.
    pub fn new(
        cache: Arc<TensorCache>,
        files: &[(WeightsFile, FileDigests)],
        links: Links,
    ) -> Result<Self, RemoteError> {
        let mut located_files = Vec::new();
        for (file, digests) in files {
            let mut locations = Vec::new();
            for (name, range) in file.tensors()? {
                let digest = digests
                    .tensors
                    .get(&name)
                    .and_then(|hex| blake3::Hash::from_hex(hex).ok());
                let missing_digest = || RemoteError::Changed {
                    file: file.name.clone(),
                    evidence: format!("`{name}` has no digest"),
                };
                locations.push(TensorLocation {
                    file: file.name.clone(),
                    file_size: file.size,
                    range,
                    digest: digest.ok_or_else(missing_digest)?,
                });
            }
            located_files.push((file.clone(), locations));
        }
        Ok(Self {
            cache,
            links,
            files: located_files,
            last_failure: Mutex::default(),
        })
    }

    /// Takes the error of the last failed tensor read, if any. It lets the caller distinguish a
    /// failure of this machine from a fault in the model.
    pub fn take_failure(&self) -> Option<RemoteError> {
        self.last_failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    fn read_tensor_at(
        &self,
        location: &TensorLocation,
        offset: u64,
        out: &mut [u8],
    ) -> Result<(), RemoteError> {
        let read = self
            .cache
            .open(location, &self.links)?
            .read_exact_at(out, offset - location.range.start);
        read.map_err(|source| RemoteError::Disk {
            path: self.cache.folder.clone(),
            source,
        })
    }
}

impl ByteSource for RemoteTensors {
    fn read_at(&self, name: &str, offset: u64, out: &mut [u8]) -> std::io::Result<()> {
        let (file, locations) = self
            .files
            .iter()
            .find(|(file, _)| file.name == name)
            .ok_or(ErrorKind::NotFound)?;
        if out.is_empty() || file.read_header_at(offset, out) {
            return Ok(());
        }
        let location = locations
            .iter()
            .find(|location| location.range.contains(&offset))
            .ok_or(ErrorKind::UnexpectedEof)?;
        self.read_tensor_at(location, offset, out).map_err(|error| {
            let reported = std::io::Error::other(error.to_string());
            *self
                .last_failure
                .lock()
                .unwrap_or_else(PoisonError::into_inner) = Some(error);
            reported
        })
    }
}
