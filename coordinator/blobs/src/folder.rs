//! Stores objects as files under a local folder.
//!
//! A write goes to a temporary file, which is synced and renamed into place, and then the parent
//! folder is synced. Writes are therefore atomic, and durable when they return. The 256 subfolders
//! (one for each first digest byte) are created and synced at start-up, so that no write depends on
//! a folder that a power failure could lose.

use std::fmt::Debug;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use obelysk_net::identity::Id;
use obelysk_wire::{BlobRef, Outline};

use super::location::{BLOBS_FOLDER, QUARANTINE_FOLDER, key_of};
use super::objects::{BackendFuture, Fault, HashingReader, ObjectBackend, ObjectInfo};

/// Subfolder for files that are still being written.
const TEMP_FOLDER: &str = "aside";

/// The individual steps of a write, separated so that tests can simulate a crash between them.
pub(super) trait Disk: Debug + Send + Sync {
    fn write(&self, file: &mut File, bytes: &[u8]) -> std::io::Result<()> {
        file.write_all(bytes)
    }

    fn sync(&self, file: &File) -> std::io::Result<()> {
        file.sync_all()
    }

    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        std::fs::rename(from, to)
    }

    fn sync_folder(&self, folder: &Path) -> std::io::Result<()> {
        File::open(folder)?.sync_all()
    }
}

/// The real file system.
#[derive(Debug)]
pub(super) struct RealDisk;

impl Disk for RealDisk {}

/// An object store in a local folder.
#[derive(Debug, Clone)]
pub(super) struct Folder {
    root: PathBuf,
    disk: Arc<dyn Disk>,
    next_temp_id: Arc<AtomicU64>,
    /// Number of bytes that writes in progress still have to write.
    reserved_bytes: Arc<AtomicU64>,
}

/// Disk space reserved for one write: the shared counter and this write's part of it. Released on
/// drop.
struct SpaceReservation<'a>(&'a AtomicU64, u64);

impl SpaceReservation<'_> {
    /// Releases `bytes` of the reservation, because they are now on disk.
    fn release(&mut self, bytes: u64) {
        self.0.fetch_sub(bytes, Ordering::SeqCst);
        self.1 -= bytes;
    }
}

impl Drop for SpaceReservation<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::SeqCst);
    }
}

impl Folder {
    pub(super) fn open(root: &Path, disk: Arc<dyn Disk>) -> std::io::Result<Self> {
        for subfolder in ["", BLOBS_FOLDER, QUARANTINE_FOLDER, TEMP_FOLDER] {
            // Restrict access, since hidden weights and their secret may be stored here.
            std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o770)
                .recursive(true)
                .create(root.join(subfolder))?;
        }
        let root = std::fs::canonicalize(root)?;
        for first_byte in 0..=u8::MAX {
            let subfolder = root.join(BLOBS_FOLDER).join(format!("{first_byte:02x}"));
            match std::fs::create_dir(&subfolder) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        migrate_legacy_layout(&root)?;
        // Sync even if the folders already existed: the process that created them may have crashed
        // before syncing.
        for folder in [root.join(BLOBS_FOLDER), root.clone()] {
            disk.sync_folder(&folder)?;
        }
        if let Some(parent) = root.parent() {
            let _ = disk.sync_folder(parent);
        }
        Ok(Self {
            root,
            disk,
            next_temp_id: Arc::default(),
            reserved_bytes: Arc::default(),
        })
    }

    /// Calls `fill` to write `bytes` bytes to a temporary file, then publishes the file as the
    /// object `key`. On failure the temporary file is removed.
    fn write<T>(
        &self,
        key: &str,
        bytes: u64,
        fill: impl FnOnce(&mut File, &mut SpaceReservation<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let total_reserved = self.reserved_bytes.fetch_add(bytes, Ordering::SeqCst) + bytes;
        let mut reservation = SpaceReservation(&self.reserved_bytes, bytes);
        if self.free_bytes().is_some_and(|free| free < total_reserved) {
            return Err(Fault::Full);
        }
        let number = self.next_temp_id.fetch_add(1, Ordering::Relaxed);
        let temp_path = self
            .root
            .join(TEMP_FOLDER)
            .join(format!("{}-{number}", std::process::id()));
        let target = self.root.join(key);
        let open_result = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .open(&temp_path);
        let result = open_result.map_err(|e| io_fault(&e)).and_then(|mut file| {
            let fill_output = fill(&mut file, &mut reservation)?;
            let publish = || {
                self.disk.sync(&file)?;
                self.disk.rename(&temp_path, &target)?;
                self.disk.sync_folder(target.parent().unwrap_or(&self.root))
            };
            publish().map_err(|e| io_fault(&e)).map(|()| fill_output)
        });
        if result.is_err() {
            let _ = std::fs::remove_file(&temp_path);
        }
        result
    }

    fn put_blocking(&self, key: &str, bytes: &[u8]) -> Result<(), Fault> {
        self.write(key, bytes.len() as u64, |file, _| {
            self.disk.write(file, bytes).map_err(|e| io_fault(&e))
        })
    }

    fn put_file_blocking(
        &self,
        key: &str,
        mut source: HashingReader,
    ) -> Result<Arc<Outline>, Fault> {
        if let Some(path) = &source.movable {
            let outline = source.verify_file(path)?;
            let target = self.root.join(key);
            let synced = File::open(path).and_then(|file| self.disk.sync(&file));
            // A file on another file system cannot be renamed, and is copied below.
            if synced
                .and_then(|()| self.disk.rename(path, &target))
                .is_ok()
            {
                let folder = target.parent().unwrap_or(&self.root);
                self.disk.sync_folder(folder).map_err(|e| io_fault(&e))?;
                return Ok(outline);
            }
        }
        self.write(key, source.length(), move |file, reservation| {
            while let Some(buffer) = source.next()? {
                self.disk.write(file, &buffer).map_err(|e| io_fault(&e))?;
                reservation.release(buffer.len() as u64);
            }
            source.outline()
        })
    }

    fn list_blocking(&self, folder: &str) -> Result<Vec<ObjectInfo>, Fault> {
        let mut listing = Vec::new();
        let mut pending = vec![folder.to_owned()];
        while let Some(subfolder) = pending.pop() {
            let entries = match std::fs::read_dir(self.root.join(&subfolder)) {
                Ok(entries) => entries,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(io_fault(&error)),
            };
            for entry in entries {
                let entry = entry.map_err(|e| io_fault(&e))?;
                let Ok(name) = entry.file_name().into_string() else {
                    continue;
                };
                let key = format!("{subfolder}/{name}");
                // Skip files that were deleted during the listing.
                let Ok(metadata) = entry.metadata() else {
                    continue;
                };
                if metadata.is_dir() && subfolder == BLOBS_FOLDER {
                    pending.push(key);
                } else if metadata.is_file() {
                    let modified = metadata.modified().map_err(|e| io_fault(&e))?;
                    listing.push(ObjectInfo {
                        key,
                        length: metadata.len(),
                        modified,
                    });
                }
            }
        }
        Ok(listing)
    }

    fn sweep_blocking(&self, before: SystemTime) -> u64 {
        let entries = std::fs::read_dir(self.root.join(TEMP_FOLDER))
            .into_iter()
            .flatten()
            .flatten();
        let is_old = |entry: &std::fs::DirEntry| {
            entry
                .metadata()
                .and_then(|m| m.modified())
                .is_ok_and(|at| at <= before)
        };
        entries
            .filter(is_old)
            .filter(|entry| std::fs::remove_file(entry.path()).is_ok())
            .count() as u64
    }

    /// Runs `work` on a thread that may block on disk I/O.
    fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> Result<T, Fault> + Send + 'static,
    ) -> BackendFuture<'_, T> {
        let store = self.clone();
        Box::pin(async move {
            let result = tokio::task::spawn_blocking(move || work(store)).await;
            result.unwrap_or_else(|e| Err(Fault::Failed(e.to_string())))
        })
    }
}

impl ObjectBackend for Folder {
    fn put(&self, key: String, bytes: Arc<Vec<u8>>) -> BackendFuture<'_, ()> {
        self.run_blocking(move |store| store.put_blocking(&key, &bytes))
    }

    fn put_file(&self, key: String, source: HashingReader) -> BackendFuture<'_, Arc<Outline>> {
        self.run_blocking(move |store| store.put_file_blocking(&key, source))
    }

    fn get(&self, key: String) -> BackendFuture<'_, Vec<u8>> {
        self.run_blocking(move |store| {
            std::fs::read(store.root.join(key)).map_err(|e| io_fault(&e))
        })
    }

    fn get_range(&self, key: String, range: std::ops::Range<u64>) -> BackendFuture<'_, Vec<u8>> {
        self.run_blocking(move |store| {
            let file = File::open(store.root.join(key)).map_err(|e| io_fault(&e))?;
            let mut bytes =
                vec![0; usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(0)];
            file.read_exact_at(&mut bytes, range.start)
                .map(|()| bytes)
                .map_err(|e| io_fault(&e))
        })
    }

    fn length(&self, key: String) -> BackendFuture<'_, u64> {
        self.run_blocking(move |store| {
            std::fs::metadata(store.root.join(key))
                .map(|metadata| metadata.len())
                .map_err(|e| io_fault(&e))
        })
    }

    fn list(&self, folder: String) -> BackendFuture<'_, Vec<ObjectInfo>> {
        self.run_blocking(move |store| store.list_blocking(&folder))
    }

    fn delete(&self, key: String) -> BackendFuture<'_, ()> {
        self.run_blocking(
            move |store| match std::fs::remove_file(store.root.join(key)) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(io_fault(&error)),
                _ => Ok(()),
            },
        )
    }

    fn quarantine(&self, from: String, to: String) -> BackendFuture<'_, ()> {
        self.run_blocking(move |store| {
            store
                .disk
                .rename(&store.root.join(from), &store.root.join(to))
                .map_err(|e| io_fault(&e))
        })
    }

    fn remove_incomplete_writes(&self, before: SystemTime) -> BackendFuture<'_, u64> {
        self.run_blocking(move |store| Ok(store.sweep_blocking(before)))
    }

    fn folder(&self) -> Option<PathBuf> {
        Some(self.root.clone())
    }

    fn free_bytes(&self) -> Option<u64> {
        obelysk_net::transport::free_disk_bytes(&self.root)
    }
}

/// Migrates the legacy layout, in which job blobs were files named `DIGEST-LENGTH` in the root
/// folder. Incomplete files of that layout are deleted.
fn migrate_legacy_layout(root: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str().filter(|_| entry.path().is_file()) else {
            continue;
        };
        if name.starts_with(".fresh-") {
            std::fs::remove_file(entry.path())?;
        } else if let Some((digest, length)) = name.split_once('-')
            && let (Ok(digest), Ok(length)) = (digest.parse::<Id<32>>(), length.parse())
        {
            std::fs::rename(
                entry.path(),
                root.join(key_of(BlobRef {
                    digest: digest.0,
                    length,
                })),
            )?;
        }
    }
    Ok(())
}

fn io_fault(error: &std::io::Error) -> Fault {
    match error.kind() {
        // The requested range lies within the blob, so a short read means that the file was
        // truncated.
        ErrorKind::NotFound | ErrorKind::UnexpectedEof => Fault::Missing,
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Fault::Full,
        _ => Fault::Failed(error.to_string()),
    }
}
