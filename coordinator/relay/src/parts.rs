//! Keeps the files of unfinished uploads, as `parts/REPORT/INDEX`.
//!
//! A file's length is its progress, so an upload resumes after a crash without any other record.
//! The files are not synced: if a power failure damages one, its digest no longer matches.

use obelysk_net::identity::Id;
use ring::digest::{Context, SHA256};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::path::PathBuf;

/// The beginnings of a binary and of an armoured age file.
const AGE_HEADERS: [&[u8]; 2] = [
    b"age-encryption.org/v1\n",
    b"-----BEGIN AGE ENCRYPTED FILE-----",
];
/// Size of one read while hashing.
const READ_BYTES: usize = 256 << 10;

/// The folder of unfinished uploads.
pub struct Parts(PathBuf);

/// The result of reading a complete file.
pub struct FileSummary {
    pub sha256: Id<32>,
    pub blake3: Id<32>,
    pub is_encrypted: bool,
}

impl Parts {
    pub fn open(folder: PathBuf) -> io::Result<Self> {
        std::fs::create_dir_all(&folder)?;
        Ok(Self(folder))
    }

    pub fn path(&self, id: &str, index: usize) -> PathBuf {
        self.0.join(id).join(index.to_string())
    }

    pub fn received(&self, id: &str, index: usize) -> u64 {
        std::fs::metadata(self.path(id, index)).map_or(0, |metadata| metadata.len())
    }

    pub fn append(&self, id: &str, index: usize, bytes: &[u8]) -> io::Result<()> {
        std::fs::create_dir_all(self.0.join(id))?;
        let path = self.path(id, index);
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)?
            .write_all(bytes)
    }

    pub fn summarise(&self, id: &str, index: usize) -> io::Result<FileSummary> {
        // An empty file has no parts, so it does not exist yet.
        self.append(id, index, &[])?;
        let file = File::open(self.path(id, index))?;
        let mut reader = BufReader::with_capacity(READ_BYTES, file);
        let is_encrypted = is_age_file(reader.fill_buf()?);
        let mut sha256 = Context::new(&SHA256);
        let mut blake3 = blake3::Hasher::new();
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = reader.read(&mut buffer)?;
            if length == 0 {
                break;
            }
            sha256.update(&buffer[..length]);
            blake3.update(&buffer[..length]);
        }
        Ok(FileSummary {
            sha256: digest_id(sha256.finish()),
            blake3: Id(blake3.finalize().into()),
            is_encrypted,
        })
    }

    /// Removes all files of an upload, if it has any.
    pub fn remove(&self, id: &str) -> io::Result<()> {
        match std::fs::remove_dir_all(self.0.join(id)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the ids of the uploads that have files.
    pub fn ids(&self) -> io::Result<Vec<String>> {
        let entries = std::fs::read_dir(&self.0)?.flatten();
        Ok(entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect())
    }
}

pub(crate) fn is_age_file(start: &[u8]) -> bool {
    AGE_HEADERS.iter().any(|header| start.starts_with(header))
}

pub fn sha256(bytes: &[u8]) -> Id<32> {
    digest_id(ring::digest::digest(&SHA256, bytes))
}

fn digest_id(sha256: ring::digest::Digest) -> Id<32> {
    let mut id = [0; 32];
    id.copy_from_slice(sha256.as_ref());
    Id(id)
}
