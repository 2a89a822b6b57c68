//! The on-disk format of the single-member log: snapshots, and batches whose checksums chain over
//! all earlier batches. Entries are opaque, and this module starts no threads.
//!
//! Each batch is made durable by one sync, and the next batch is written only afterwards. An
//! invalid batch followed by a valid one was therefore once intact, so the log is rejected as
//! damaged. An invalid batch at the end was never committed and is truncated.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use obelysk_net::disk_reserve::DiskReserve;
use obelysk_net::identity::{read_private, write_private};

use super::SoloError;
use crate::MAX_ENTRY_BYTES;

/// Magic bytes of a log file, including the format version.
const LOG_MAGIC: [u8; 8] = *b"OBLKLOG1";
/// Magic bytes of a snapshot file, including the format version.
const SNAPSHOT_MAGIC: [u8; 8] = *b"OBLKSNP1";
/// Magic bytes of each batch.
const BATCH_MAGIC: [u8; 4] = *b"BTCH";
/// Size of a batch's header fields: magic, first index, entry count, content length, and the
/// previous batch's checksum.
const BATCH_FIELDS_BYTES: usize = 4 + 8 + 4 + 8 + 32;
/// Size of a batch's whole header: its fields and the batch's own checksum.
const BATCH_HEADER_BYTES: usize = BATCH_FIELDS_BYTES + 32;
/// Size of the log file's header: magic, the last index of the preceding snapshot, and a checksum.
const LOG_HEADER_BYTES: usize = 8 + 8 + 32;
/// Maximum size of a batch when reading. It exceeds any batch that the writer produces.
pub(super) const MAX_BATCH_BYTES: usize = 2 * MAX_ENTRY_BYTES;
/// Maximum size of a snapshot when reading. It is many times the largest possible state.
const MAX_SNAPSHOT_BYTES: u64 = 1 << 30;

fn disk_error(path: &Path, e: &io::Error) -> SoloError {
    SoloError::Disk {
        path: path.display().to_string(),
        cause: e.to_string(),
    }
}

fn damaged(path: &Path, cause: &'static str) -> SoloError {
    SoloError::Damaged {
        path: path.display().to_string(),
        cause,
    }
}

/// The state read from disk at start-up.
#[derive(Debug)]
pub(super) struct RecoveredLog {
    /// The index of the last entry that the snapshot covers, and the snapshot's bytes.
    pub(super) snapshot: Option<(u64, Vec<u8>)>,
    /// Entries after the snapshot, with their indices.
    pub(super) entries: Vec<(u64, Vec<u8>)>,
    pub(super) log: Log,
}

/// The open log file.
#[derive(Debug)]
pub(super) struct Log {
    folder: PathBuf,
    reserve: DiskReserve,
    file: File,
    /// Checksum of the last batch, or of the header.
    last_checksum: [u8; 32],
    pub(super) next_index: u64,
    /// Size of the log file.
    pub(super) bytes: u64,
}

impl Log {
    /// Reads the log in a folder and truncates an uncommitted final batch. Creates an empty log if
    /// there is none.
    pub(super) fn open(folder: &Path) -> Result<RecoveredLog, SoloError> {
        let snapshot = read_snapshot(&folder.join("snapshot"))?;
        let snapshot_index = snapshot.as_ref().map_or(0, |(index, _)| *index);
        let path = folder.join("log");
        let mut bytes = Vec::new();
        match File::open(&path).and_then(|mut file| file.read_to_end(&mut bytes)) {
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::NotFound && snapshot.is_none() => {
                let log = Self::create(folder, 0)?;
                return Ok(RecoveredLog {
                    snapshot,
                    entries: Vec::new(),
                    log,
                });
            }
            Err(e) => return Err(disk_error(&path, &e)),
        }
        let (base_index, mut chain) = read_header(&bytes)
            .ok_or_else(|| damaged(&path, "it does not start with a valid log header"))?;
        if base_index > snapshot_index {
            return Err(damaged(&path, "it continues a snapshot that is missing"));
        }
        let mut offset = LOG_HEADER_BYTES;
        let mut next_index = base_index + 1;
        let mut entries = Vec::new();
        while let Some(batch) =
            read_batch(bytes.get(offset..).unwrap_or_default(), next_index, &chain)
        {
            offset += batch.bytes;
            chain = batch.checksum;
            entries.extend((next_index..).zip(batch.entries));
            next_index = base_index + 1 + entries.len() as u64;
        }
        let trailing_bytes = bytes.get(offset..).unwrap_or_default();
        if !trailing_bytes.is_empty() {
            if contains_valid_batch(trailing_bytes) {
                return Err(damaged(
                    &path,
                    "a batch in the middle of the log does not match its checksum",
                ));
            }
            tracing::warn!(path = %path.display(), bytes = trailing_bytes.len(), "truncating an incomplete write at the end of the log; it was never committed");
        }
        let open = || {
            let mut file = OpenOptions::new().read(true).write(true).open(&path)?;
            file.set_len(offset as u64)?;
            file.sync_all()?;
            file.seek(SeekFrom::End(0))?;
            Ok(file)
        };
        let file = open().map_err(|e| disk_error(&path, &e))?;
        entries.retain(|(index, _)| *index > snapshot_index);
        if next_index <= snapshot_index {
            return Err(damaged(&path, "it ends before the snapshot does"));
        }
        let log = Self {
            folder: folder.to_owned(),
            reserve: DiskReserve::new(folder),
            file,
            last_checksum: chain,
            next_index,
            bytes: offset as u64,
        };
        Ok(RecoveredLog {
            snapshot,
            entries,
            log,
        })
    }

    /// Creates an empty log that starts after `base_index`, replacing any existing log.
    fn create(folder: &Path, base_index: u64) -> Result<Self, SoloError> {
        let path = folder.join("log");
        let temp_path = folder.join("log.new");
        let mut header = [&LOG_MAGIC[..], &base_index.to_le_bytes()].concat();
        let chain = *blake3::hash(&header).as_bytes();
        header.extend_from_slice(&chain);
        let create_file = || {
            let mut file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&temp_path)?;
            file.write_all(&header)?;
            file.sync_all()?;
            obelysk_files::rename(&temp_path, &path)?;
            Ok(file)
        };
        let file = create_file().map_err(|e| disk_error(&path, &e))?;
        Ok(Self {
            folder: folder.to_owned(),
            reserve: DiskReserve::new(folder),
            file,
            last_checksum: chain,
            next_index: base_index + 1,
            bytes: LOG_HEADER_BYTES as u64,
        })
    }

    /// Writes entries as one batch and syncs. After an error the file may end in a partial batch,
    /// which the next start truncates.
    pub(super) fn append(&mut self, entries: &[Vec<u8>]) -> Result<(), SoloError> {
        let mut content = Vec::new();
        for entry in entries {
            content.extend_from_slice(&(entry.len() as u64).to_le_bytes());
            content.extend_from_slice(entry);
        }
        let count = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        let mut header_fields = [
            &BATCH_MAGIC[..],
            &self.next_index.to_le_bytes(),
            &count.to_le_bytes(),
        ]
        .concat();
        header_fields.extend_from_slice(&(content.len() as u64).to_le_bytes());
        header_fields.extend_from_slice(&self.last_checksum);
        let digest = checksum(&header_fields, &content);
        let batch = [&header_fields[..], &digest, &content].concat();
        self.reserve.make_room(batch.len());
        let write_result = self
            .file
            .write_all(&batch)
            .and_then(|()| self.file.sync_data());
        write_result.map_err(|e| disk_error(&self.folder.join("log"), &e))?;
        self.last_checksum = digest;
        self.next_index += u64::from(count);
        self.bytes += batch.len() as u64;
        Ok(())
    }

    /// Persists a snapshot that covers every entry so far, and starts an empty log after it.
    pub(super) fn compact(&mut self, snapshot: &[u8]) -> Result<(), SoloError> {
        let last_index = self.next_index - 1;
        let header_fields = [&SNAPSHOT_MAGIC[..], &last_index.to_le_bytes()].concat();
        let digest = checksum(&header_fields, snapshot);
        let path = self.folder.join("snapshot");
        let bytes = [&header_fields[..], &digest, snapshot].concat();
        let to_disk_error = |e: obelysk_net::identity::IdentityError| SoloError::Disk {
            path: path.display().to_string(),
            cause: e.to_string(),
        };
        self.reserve.make_room(bytes.len());
        write_private(&path, &bytes).map_err(to_disk_error)?;
        *self = Self::create(&self.folder, last_index)?;
        Ok(())
    }
}

fn checksum(header_fields: &[u8], content: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(header_fields).update(content);
    *hasher.finalize().as_bytes()
}

/// Returns the index after which the log starts and the header's checksum, if the header is valid.
fn read_header(bytes: &[u8]) -> Option<(u64, [u8; 32])> {
    let (header_fields, digest) = bytes.get(..LOG_HEADER_BYTES)?.split_at_checked(16)?;
    let digest: [u8; 32] = digest.try_into().ok()?;
    let base_index = u64::from_le_bytes(header_fields.strip_prefix(&LOG_MAGIC)?.try_into().ok()?);
    (*blake3::hash(header_fields).as_bytes() == digest).then_some((base_index, digest))
}

struct Batch {
    entries: Vec<Vec<u8>>,
    checksum: [u8; 32],
    bytes: usize,
}

/// Splits a batch into header fields, checksum and content, if its own checksum is valid. The chain
/// is not checked.
fn split_batch(bytes: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (header_fields, rest) = bytes.split_at_checked(BATCH_FIELDS_BYTES)?;
    header_fields.starts_with(&BATCH_MAGIC).then_some(())?;
    let (digest, rest) = rest.split_at_checked(32)?;
    // Bytes 16 to 23 of the header hold the content length.
    let length = u64::from_le_bytes(header_fields.get(16..24)?.try_into().ok()?);
    let length = usize::try_from(length)
        .ok()
        .filter(|length| *length <= MAX_BATCH_BYTES)?;
    let content = rest.get(..length)?;
    (digest == checksum(header_fields, content)).then_some((header_fields, digest, content))
}

/// Parses the batch at the start of `bytes`, if it begins at `index` and follows the checksum
/// `chain`. For the field offsets see `BATCH_FIELDS_BYTES`.
fn read_batch(bytes: &[u8], index: u64, chain: &[u8; 32]) -> Option<Batch> {
    let (header_fields, digest, mut content) = split_batch(bytes)?;
    (header_fields.get(4..12)? == index.to_le_bytes() && header_fields.get(24..)? == chain)
        .then_some(())?;
    let count = u32::from_le_bytes(header_fields.get(12..16)?.try_into().ok()?);
    let length = BATCH_HEADER_BYTES + content.len();
    let mut entries = Vec::new();
    for _ in 0..count {
        let (size, rest) = content.split_first_chunk::<8>()?;
        let (entry, rest) =
            rest.split_at_checked(usize::try_from(u64::from_le_bytes(*size)).ok()?)?;
        entries.push(entry.to_vec());
        content = rest;
    }
    content.is_empty().then_some(Batch {
        entries,
        checksum: digest.try_into().ok()?,
        bytes: length,
    })
}

/// Returns whether the bytes from an invalid batch onwards contain a valid batch. If so, the
/// invalid batch had been synced.
fn contains_valid_batch(bytes: &[u8]) -> bool {
    let starts = bytes
        .windows(BATCH_MAGIC.len())
        .enumerate()
        .filter(|(_, w)| *w == BATCH_MAGIC)
        .map(|(offset, _)| offset);
    starts
        .into_iter()
        .any(|offset| bytes.get(offset..).and_then(split_batch).is_some())
}

fn read_snapshot(path: &Path) -> Result<Option<(u64, Vec<u8>)>, SoloError> {
    let to_disk_error = |e: obelysk_net::identity::IdentityError| SoloError::Disk {
        path: path.display().to_string(),
        cause: e.to_string(),
    };
    let Some(bytes) = read_private(path, MAX_SNAPSHOT_BYTES).map_err(to_disk_error)? else {
        return Ok(None);
    };
    let parse_snapshot = || {
        // The file holds the magic (8 bytes), the last index (8), a checksum (32) and the content.
        let (header_fields, rest) = bytes.split_at_checked(16)?;
        let (digest, content) = rest.split_at_checked(32)?;
        let index = u64::from_le_bytes(
            header_fields
                .strip_prefix(&SNAPSHOT_MAGIC)?
                .try_into()
                .ok()?,
        );
        (digest == checksum(header_fields, content)).then(|| (index, content.to_vec()))
    };
    parse_snapshot()
        .map(Some)
        .ok_or_else(|| damaged(path, "it does not match its checksum"))
}

#[cfg(test)]
impl Log {
    /// Redirects all further writes to `file`.
    pub(super) fn redirect(&mut self, file: File) {
        self.file = file;
    }
}
