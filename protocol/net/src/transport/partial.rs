//! Stores partly received blobs, as complete and verified chunks, so that a transfer can resume on
//! a new connection.
//!
//! Small blobs accumulate in memory. Larger ones go to a file, next to their outline (the list of
//! chunk digests), so that they also survive a process restart. A blob is complete only once its
//! last chunk is verified. The number, total size and age of stored partial blobs are bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use obelysk_wire::{BlobRef, CHUNK_BYTES, Outline};

use crate::error::TransportError;

/// Disk space that blobs must leave free. On a small disk, the fraction given by the next constant
/// is used instead.
const DISK_RESERVE_BYTES: u64 = 64 << 20;
const DISK_RESERVE_DIVISOR: u64 = 16;
/// Blobs up to this size, such as the activations of a short text, are received in memory: a file
/// for each would cost more than it saves.
const MAX_IN_MEMORY_BYTES: u64 = 32 << 20;
/// Maximum total memory of parked partial blobs, which wait for their transfer to resume.
const MAX_PARKED_BYTES: u64 = 256 << 20;
/// Maximum number of parked partial blobs: a few for each peer with an unstable connection.
const MAX_PARKED: usize = 64;
/// A partial blob is dropped if it is not resumed for this long. A machine that was offline
/// overnight can still resume.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// Extensions of a partial blob's two files.
const EXTENSIONS: [&str; 2] = ["part", "outline"];

/// Name prefix of temporary files, which are never resumed.
const TEMP_PREFIX: &str = "spare-";

/// The partial blobs of one process.
#[derive(Debug)]
pub struct PartialBlobs {
    folder: Option<PathBuf>,
    max_file_bytes: u64,
    table: Mutex<Table>,
}

/// Tracks which partial blobs are waiting, being written, or left over from an earlier process.
#[derive(Debug, Default)]
struct Table {
    /// Partial blobs that wait for their transfer to resume, each with the time it was parked.
    parked: BTreeMap<BlobRef, (Instant, PartialBlob)>,
    /// Blobs whose file is currently being written.
    being_written: BTreeSet<BlobRef>,
    /// Names of files that an earlier process left behind and that have not been resumed.
    leftovers: BTreeSet<String>,
    /// Counter for the names of temporary files.
    temp_counter: u64,
}

/// The verified prefix of a blob.
#[derive(Debug)]
pub struct PartialBlob {
    blob: BlobRef,
    outline: Option<Outline>,
    received_bytes: u64,
    body: Body,
}

#[derive(Debug)]
enum Body {
    Memory(Vec<u8>),
    File(PartFile),
}

/// A file that is deleted on drop, unless `keep` is set.
#[derive(Debug)]
struct PartFile {
    file: File,
    path: PathBuf,
    keep: bool,
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.keep {
            remove_files(&self.path);
        }
    }
}

/// A completely received blob, with every chunk verified.
#[derive(Debug)]
pub enum CompleteBlob {
    /// A small blob, in memory.
    Memory(Vec<u8>),
    /// A large blob, in a file.
    File(CompleteFile),
}

/// A file that holds a complete blob. It is deleted when this value is dropped.
#[derive(Debug)]
pub struct CompleteFile(PartFile);

impl CompleteFile {
    /// Returns the file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Moves the file durably to `to`, on the same file system: syncs it, renames it, and syncs the
    /// folder.
    ///
    /// # Errors
    /// [`TransportError::Disk`]; the file is then not durably stored at `to`.
    pub fn persist(mut self, to: &Path) -> Result<(), TransportError> {
        let to_disk_error = |e: &std::io::Error| disk_error(to, e);
        self.0.file.sync_all().map_err(|e| to_disk_error(&e))?;
        std::fs::rename(&self.0.path, to).map_err(|e| to_disk_error(&e))?;
        self.0.keep = true;
        obelysk_files::sync_parent(to).map_err(|e| to_disk_error(&e))
    }
}

impl CompleteBlob {
    /// Returns the blob's bytes, reading them into memory if necessary.
    ///
    /// # Errors
    /// [`TransportError::Disk`].
    pub fn into_bytes(self) -> Result<Vec<u8>, TransportError> {
        match self {
            Self::Memory(bytes) => Ok(bytes),
            Self::File(file) => std::fs::read(file.path()).map_err(|e| disk_error(file.path(), &e)),
        }
    }
}

impl PartialBlobs {
    /// Creates a store that uses only memory, for processes without persistent state.
    #[must_use]
    pub fn in_memory() -> Self {
        Self {
            folder: None,
            max_file_bytes: 0,
            table: Mutex::default(),
        }
    }

    /// Opens a store that writes large partial blobs to `folder`, which is created if absent and
    /// must belong to one process. Parked files may take up to `max_file_bytes` in total. Files of
    /// an earlier process can be resumed; those that are too old are removed.
    ///
    /// # Errors
    /// [`TransportError::Disk`].
    pub fn open(folder: &Path, max_file_bytes: u64) -> Result<Self, TransportError> {
        std::fs::create_dir_all(folder).map_err(|e| disk_error(folder, &e))?;
        let parts = Self {
            folder: Some(folder.to_owned()),
            max_file_bytes,
            table: Mutex::default(),
        };
        // Temporary files can only be left over from a process that ended while writing them.
        parts.sweep(folder, |stem| stem.starts_with(TEMP_PREFIX));
        let leftovers = std::fs::read_dir(folder).into_iter().flatten().flatten();
        parts.table().leftovers = leftovers
            .filter_map(|entry| Some(entry.path().file_stem()?.to_str()?.to_owned()))
            .collect();
        Ok(parts)
    }

    /// Returns whether the store has no folder.
    #[must_use]
    pub const fn is_in_memory(&self) -> bool {
        self.folder.is_none()
    }

    /// Returns the free disk space available for receiving this blob. Returns `None` if the blob is
    /// received in memory, or if the free space is unknown.
    #[must_use]
    pub fn free_bytes_for(&self, blob: BlobRef) -> Option<u64> {
        free_disk_bytes(
            self.folder
                .as_deref()
                .filter(|_| blob.length > MAX_IN_MEMORY_BYTES)?,
        )
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes out the stored prefix of a blob in order to resume it, or starts an empty one.
    /// Blocking if files are used.
    ///
    /// # Errors
    /// [`TransportError::Disk`].
    pub fn take(&self, blob: BlobRef) -> Result<PartialBlob, TransportError> {
        let mut table = self.table();
        if let Some((_, part)) = table.parked.remove(&blob) {
            table.being_written.insert(blob);
            return Ok(part);
        }
        let outline = Outline::read(blob, &[]).ok();
        let Some(folder) = self
            .folder
            .as_deref()
            .filter(|_| blob.length > MAX_IN_MEMORY_BYTES)
        else {
            return Ok(PartialBlob {
                blob,
                outline,
                received_bytes: 0,
                body: Body::Memory(Vec::new()),
            });
        };
        // If the same blob is received twice at once, the second transfer uses its own temporary
        // file, which is deleted with it.
        let keep = table.being_written.insert(blob);
        table.temp_counter += 1;
        let name = if keep {
            file_stem_of(blob)
        } else {
            format!("{TEMP_PREFIX}{}", table.temp_counter)
        };
        table.leftovers.remove(&name);
        drop(table);
        let path = folder.join(name).with_extension(EXTENSIONS[0]);
        let part = PartialBlob::reopen(blob, path, keep);
        if part.is_err() && keep {
            self.table().being_written.remove(&blob);
        }
        part
    }

    /// Stores a partial blob until its transfer resumes, evicting the oldest ones to stay within
    /// the limits.
    pub(crate) fn park(&self, part: PartialBlob) {
        let mut dropped = Vec::new();
        let mut table = self.table();
        if part.is_resumable() {
            table.being_written.remove(&part.blob);
        }
        let worth_keeping = part.received_bytes > 0 && part.is_resumable();
        if worth_keeping {
            let is_at_least_as_long =
                |parked: &PartialBlob| parked.received_bytes >= part.received_bytes;
            if !table
                .parked
                .get(&part.blob)
                .is_some_and(|(_, held)| is_at_least_as_long(held))
            {
                dropped.extend(table.parked.insert(part.blob, (Instant::now(), part)));
            } else {
                dropped.push((Instant::now(), part));
            }
        } else {
            dropped.push((Instant::now(), part.into_discarded()));
        }
        let parked_bytes = |table: &Table, on_disk: bool| -> u64 {
            let of_kind = |part: &&PartialBlob| matches!(part.body, Body::File(_)) == on_disk;
            table
                .parked
                .values()
                .map(|(_, part)| part)
                .filter(of_kind)
                .map(|part| part.received_bytes)
                .sum()
        };
        loop {
            let oldest = table
                .parked
                .iter()
                .min_by_key(|(_, (since, _))| *since)
                .map(|(blob, (since, _))| (*blob, *since));
            let Some((blob, since)) = oldest else { break };
            let is_over_limit = parked_bytes(&table, false) > MAX_PARKED_BYTES
                || parked_bytes(&table, true) > self.max_file_bytes;
            if table.parked.len() <= MAX_PARKED && !is_over_limit && since.elapsed() < MAX_AGE {
                break;
            }
            dropped.extend(
                table
                    .parked
                    .remove(&blob)
                    .map(|(since, part)| (since, part.into_discarded())),
            );
        }
        // Delete files outside the lock.
        drop(table);
        drop(dropped);
        if let Some(folder) = &self.folder {
            self.sweep(folder, |_| false);
        }
    }

    /// Returns the disk space used by all partial blobs except this one.
    #[must_use]
    pub fn bytes_except(&self, blob: BlobRef) -> u64 {
        let own_name = file_stem_of(blob);
        let entries = self
            .folder
            .iter()
            .flat_map(std::fs::read_dir)
            .flatten()
            .flatten();
        let others = entries.filter(|entry| {
            entry.path().file_stem().and_then(|stem| stem.to_str()) != Some(&own_name)
        });
        others
            .filter_map(|entry| entry.metadata().ok())
            .map(|metadata| metadata.len())
            .sum()
    }

    /// Discards all parked partial blobs except this one, including files left by an earlier
    /// process.
    pub fn discard_except(&self, blob: BlobRef) {
        // Delete under the lock, so that a transfer that resumes concurrently starts afresh instead
        // of opening a file that is about to be deleted.
        let mut table = self.table();
        let retained = table.parked.remove(&blob);
        let others = std::mem::take(&mut table.parked);
        table.parked.extend(retained.map(|entry| (blob, entry)));
        others
            .into_values()
            .for_each(|(_, part)| drop(part.into_discarded()));
        let retained_name = table.leftovers.take(&file_stem_of(blob));
        let leftovers =
            std::mem::replace(&mut table.leftovers, retained_name.into_iter().collect());
        if let Some(folder) = &self.folder {
            leftovers
                .iter()
                .for_each(|name| remove_files(&folder.join(name)));
        }
        drop(table);
    }

    /// Converts a partial blob that has all its chunks into a complete blob.
    ///
    /// # Errors
    /// [`TransportError::Truncated`] if chunks are missing; the partial blob is then parked.
    pub fn finish(&self, part: PartialBlob) -> Result<CompleteBlob, TransportError> {
        if part.received_bytes < part.blob.length {
            self.park(part);
            return Err(TransportError::Truncated("before the last chunk"));
        }
        if part.is_resumable() {
            self.table().being_written.remove(&part.blob);
        }
        Ok(match part.body {
            Body::Memory(bytes) => CompleteBlob::Memory(bytes),
            Body::File(mut file) => {
                // The file now holds a complete blob, and is deleted unless the caller persists it.
                file.keep = false;
                let _ = std::fs::remove_file(file.path.with_extension(EXTENSIONS[1]));
                CompleteBlob::File(CompleteFile(file))
            }
        })
    }

    /// Removes files that match `unwanted`, are too old, or exceed the total size limit, oldest
    /// first. Files in use are not removed.
    fn sweep(&self, folder: &Path, unwanted: impl Fn(&str) -> bool) {
        let in_use: BTreeSet<String> = {
            let table = self.table();
            table
                .parked
                .keys()
                .chain(&table.being_written)
                .map(|blob| file_stem_of(*blob))
                .collect()
        };
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let mut candidates: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
        for entry in entries {
            let path = entry.path();
            let stem = path
                .file_stem()
                .and_then(|s| s.to_str())
                .unwrap_or_default()
                .to_owned();
            let is_blob_file = path
                .extension()
                .and_then(|e| e.to_str())
                .is_some_and(|e| EXTENSIONS.contains(&e));
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if is_blob_file && unwanted(&stem) {
                remove_files(&path);
            } else if is_blob_file && !stem.starts_with(TEMP_PREFIX) && !in_use.contains(&stem) {
                candidates.push((
                    metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH),
                    metadata.len(),
                    path,
                ));
            }
        }
        candidates.sort();
        let mut bytes: u64 = candidates.iter().map(|(_, length, _)| length).sum();
        for (modified, length, path) in candidates {
            let is_expired = modified.elapsed().is_ok_and(|age| age > MAX_AGE);
            if is_expired || bytes > self.max_file_bytes {
                bytes -= length;
                remove_files(&path);
            }
        }
    }
}

impl PartialBlob {
    /// Returns the blob of which this is a prefix.
    #[must_use]
    pub const fn blob(&self) -> BlobRef {
        self.blob
    }

    /// Returns the number of bytes received: a multiple of the chunk size, or the blob's full
    /// length.
    #[must_use]
    pub(crate) const fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Returns whether the outline, which is needed to verify chunks, is still missing.
    #[must_use]
    pub(crate) const fn needs_outline(&self) -> bool {
        self.outline.is_none()
    }

    /// Opens or creates the file of a partial blob, and truncates it to its valid prefix. Only the
    /// outline is trusted, because it hashes to the blob's digest.
    fn reopen(blob: BlobRef, path: PathBuf, keep: bool) -> Result<Self, TransportError> {
        let to_disk_error = |e: &std::io::Error| disk_error(&path, e);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(|e| to_disk_error(&e))?;
        let outline_bytes = std::fs::read(path.with_extension(EXTENSIONS[1])).unwrap_or_default();
        let outline = Outline::read(blob, &outline_bytes).ok();
        let mut received = 0;
        if let Some(outline) = &outline {
            let mut chunk = vec![0; usize::try_from(CHUNK_BYTES).unwrap_or(usize::MAX)];
            while received < blob.length {
                let index = received / CHUNK_BYTES;
                chunk.truncate(usize::try_from(blob.chunk_length(index)).unwrap_or(0));
                if file.read_exact_at(&mut chunk, received).is_err()
                    || !outline.verify_chunk(index, &chunk)
                {
                    break;
                }
                received += chunk.len() as u64;
            }
        }
        file.set_len(received).map_err(|e| to_disk_error(&e))?;
        Ok(Self {
            blob,
            outline,
            received_bytes: received,
            body: Body::File(PartFile { file, path, keep }),
        })
    }

    /// Sets the outline: the list of digests against which chunks are verified.
    ///
    /// # Errors
    /// [`TransportError::BlobDamaged`] if it does not match this blob, or [`TransportError::Disk`].
    pub(crate) fn set_outline(&mut self, outline_bytes: &[u8]) -> Result<(), TransportError> {
        self.outline =
            Some(Outline::read(self.blob, outline_bytes).map_err(|_| TransportError::BlobDamaged)?);
        if let Body::File(file) = &self.body
            && file.keep
        {
            // No sync is needed: an outline torn by a crash fails validation and is requested
            // again.
            std::fs::write(file.path.with_extension(EXTENSIONS[1]), outline_bytes)
                .map_err(|e| disk_error(&file.path, &e))?;
        }
        Ok(())
    }

    /// Verifies and appends the next chunk.
    ///
    /// # Errors
    /// [`TransportError::BlobDamaged`] if it is not the expected chunk, or
    /// [`TransportError::Disk`]. Earlier chunks are preserved.
    pub fn append(&mut self, chunk: &[u8]) -> Result<(), TransportError> {
        let index = self.received_bytes / CHUNK_BYTES;
        if !self
            .outline
            .as_ref()
            .is_some_and(|outline| outline.verify_chunk(index, chunk))
        {
            return Err(TransportError::BlobDamaged);
        }
        match &mut self.body {
            Body::Memory(bytes) => {
                // Reserve the full length, because growing by doubling would copy the data
                // repeatedly. This is safe: a peer with a valid chunk has the blob, whose length is
                // within a limit, and untouched pages use no physical memory. If the reservation
                // fails, the vector grows by doubling.
                if bytes.capacity() == 0 {
                    let _ = bytes.try_reserve_exact(usize::try_from(self.blob.length).unwrap_or(0));
                }
                bytes.extend_from_slice(chunk);
            }
            Body::File(file) => {
                let disk_full_error = || std::io::Error::from(std::io::ErrorKind::StorageFull);
                let fits =
                    free_disk_bytes(&file.path).is_none_or(|free| free >= chunk.len() as u64);
                let written = if fits {
                    file.file.write_all_at(chunk, self.received_bytes)
                } else {
                    Err(disk_full_error())
                };
                written.map_err(|e| disk_error(&file.path, &e))?;
            }
        }
        self.received_bytes += chunk.len() as u64;
        Ok(())
    }

    /// Returns whether this is the resumable copy, and not a concurrent second transfer of the same
    /// blob.
    const fn is_resumable(&self) -> bool {
        !matches!(&self.body, Body::File(file) if !file.keep)
    }

    /// Marks the partial blob as not resumable, so that its file is deleted on drop.
    fn into_discarded(mut self) -> Self {
        if let Body::File(file) = &mut self.body {
            file.keep = false;
        }
        self
    }
}

fn file_stem_of(blob: BlobRef) -> String {
    format!("{}-{}", hex::encode(blob.digest), blob.length)
}

fn remove_files(path: &Path) {
    for extension in EXTENSIONS {
        let _ = std::fs::remove_file(path.with_extension(extension));
    }
}

/// Returns the bytes that blobs may still use on the disk that holds `path`, or `None` if unknown.
/// A small reserve stays free: the coordinator's log is usually on the same disk, and the
/// coordinator exits if it cannot write its log.
#[must_use]
pub fn free_disk_bytes(path: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(path).ok()?;
    let [free, total] =
        [stat.f_bavail, stat.f_blocks].map(|blocks| blocks.saturating_mul(stat.f_frsize));
    // Some file systems have no size limit and report 0.
    (total > 0).then(|| free.saturating_sub(DISK_RESERVE_BYTES.min(total / DISK_RESERVE_DIVISOR)))
}

pub(crate) fn disk_error(path: &Path, cause: &std::io::Error) -> TransportError {
    TransportError::Disk {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_bytes(length: u64, salt: u8) -> Vec<u8> {
        let period: Vec<u8> = (0..251).map(|byte| byte ^ salt).collect();
        period.repeat(length as usize / period.len() + 1)[..length as usize].to_vec()
    }

    fn receive_chunks(parts: &PartialBlobs, bytes: &[u8], chunks: usize) -> PartialBlob {
        let outline = Outline::of(bytes);
        let mut part = parts.take(outline.blob()).expect("taken");
        if part.needs_outline() {
            part.set_outline(outline.bytes()).expect("its own");
        }
        let from = (part.received_bytes() / CHUNK_BYTES) as usize;
        for chunk in bytes.chunks(CHUNK_BYTES as usize).skip(from).take(chunks) {
            part.append(chunk).expect("right");
        }
        part
    }

    /// Resuming works both in memory and in a file. A file also survives a restart, and corruption
    /// in the meantime is detected.
    #[test]
    fn partial_blob_resumes_where_it_stopped() {
        let dir = tempfile::tempdir().expect("folder");
        for (length, folder) in [
            (3 * CHUNK_BYTES + 7, None),
            (MAX_IN_MEMORY_BYTES + 7, Some(dir.path())),
        ] {
            let open = || {
                folder.map_or_else(PartialBlobs::in_memory, |f| {
                    PartialBlobs::open(f, 1 << 30).expect("opens")
                })
            };
            let parts = open();
            let bytes = test_bytes(length, 1);
            let blob = BlobRef::of(&bytes);
            let mut part = receive_chunks(&parts, &bytes, 2);
            assert!(matches!(
                part.append(&bytes[..CHUNK_BYTES as usize]),
                Err(TransportError::BlobDamaged)
            ));
            assert_eq!(part.received_bytes(), 2 * CHUNK_BYTES);
            parts.park(part);
            let part = parts.take(blob).expect("taken");
            assert_eq!(
                (part.received_bytes(), part.needs_outline()),
                (2 * CHUNK_BYTES, false)
            );
            assert!(parts.finish(part).is_err(), "not yet whole");
            let parts = if let Some(folder) = folder {
                // A killed process leaves its files behind. The new one finds two chunks, the
                // second of which has been corrupted.
                let file = folder.join(file_stem_of(blob)).with_extension("part");
                std::mem::forget(parts);
                OpenOptions::new()
                    .write(true)
                    .open(&file)
                    .expect("there")
                    .write_all_at(b"x", CHUNK_BYTES + 9)
                    .expect("written");
                let parts = open();
                let part = parts.take(blob).expect("taken");
                assert_eq!(
                    (part.received_bytes(), part.needs_outline()),
                    (CHUNK_BYTES, false)
                );
                parts.park(part);
                parts
            } else {
                parts
            };
            let part = receive_chunks(&parts, &bytes, usize::MAX);
            let complete = parts.finish(part).expect("whole");
            assert_eq!(matches!(complete, CompleteBlob::File(_)), folder.is_some());
            assert!(complete.into_bytes().expect("read") == bytes);
        }
        assert_eq!(
            std::fs::read_dir(dir.path()).expect("there").count(),
            0,
            "nothing stays"
        );
    }

    #[test]
    fn concurrent_transfers_are_independent_and_a_complete_file_persists() {
        let dir = tempfile::tempdir().expect("folder");
        let parts = PartialBlobs::open(&dir.path().join("p"), 1 << 30).expect("opens");
        let bytes = test_bytes(MAX_IN_MEMORY_BYTES + 1, 2);
        let first = receive_chunks(&parts, &bytes, 3);
        let second = receive_chunks(&parts, &bytes, usize::MAX);
        assert_eq!(
            (first.received_bytes(), second.received_bytes()),
            (3 * CHUNK_BYTES, bytes.len() as u64)
        );
        let CompleteBlob::File(file) = parts.finish(second).expect("whole") else {
            panic!("a file")
        };
        let to = dir.path().join("blob");
        file.persist(&to).expect("moved");
        assert!(std::fs::read(&to).expect("there") == bytes);
        drop(first);
    }

    #[test]
    fn discarding_removes_leftovers_but_not_complete_files() {
        let dir = tempfile::tempdir().expect("folder");
        let folder = dir.path().join("p");
        let open = || PartialBlobs::open(&folder, 1 << 30).expect("opens");
        let earlier_process = open();
        let [leftover, complete, next] =
            [3, 4, 5].map(|salt| test_bytes(MAX_IN_MEMORY_BYTES + 1, salt));
        earlier_process.park(receive_chunks(&earlier_process, &leftover, 2));
        // Simulate a kill, so that nothing is cleaned up.
        std::mem::forget(earlier_process);
        let parts = open();
        let CompleteBlob::File(file) = parts
            .finish(receive_chunks(&parts, &complete, usize::MAX))
            .expect("whole")
        else {
            panic!("a file")
        };
        let leftover = BlobRef::of(&leftover);
        assert_eq!(parts.bytes_except(BlobRef::of(&complete)) / CHUNK_BYTES, 2);
        parts.discard_except(BlobRef::of(&next));
        assert_eq!(parts.take(leftover).expect("taken").received_bytes(), 0);
        file.persist(&dir.path().join("blob")).expect("still there");
    }

    #[test]
    fn parked_blobs_are_bounded_in_number_and_size() {
        let dir = tempfile::tempdir().expect("folder");
        let parts = PartialBlobs::open(dir.path(), 3 * CHUNK_BYTES).expect("opens");
        for salt in 0..3 {
            let part = receive_chunks(&parts, &test_bytes(MAX_IN_MEMORY_BYTES + 1, salt), 2);
            parts.park(part);
        }
        let stored_bytes = |salt| {
            parts
                .take(BlobRef::of(&test_bytes(MAX_IN_MEMORY_BYTES + 1, salt)))
                .expect("taken")
                .received_bytes()
        };
        assert_eq!(
            [stored_bytes(0), stored_bytes(1), stored_bytes(2)],
            [0, 0, 2 * CHUNK_BYTES]
        );
        let memory = PartialBlobs::in_memory();
        for salt in 0..=MAX_PARKED as u8 {
            let part = receive_chunks(&memory, &test_bytes(CHUNK_BYTES + 1, salt), 1);
            memory.park(part);
        }
        assert_eq!(memory.table().parked.len(), MAX_PARKED);
    }
}
