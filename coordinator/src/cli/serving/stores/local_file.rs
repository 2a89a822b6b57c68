//! A file that is about to be uploaded. It is only ever read as a stream, so that memory use does
//! not depend on its size.

use super::backend::StoreError;
use crate::cli::common::output::hex;
use ring::digest::{Algorithm, Context, Digest, SHA256};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Size of one read while hashing.
const BUFFER_BYTES: usize = 64 << 10;

/// A file on this machine, with the size and digest that its copies must have.
#[derive(Clone, Debug)]
pub(crate) struct LocalFile {
    pub path: PathBuf,
    /// SHA-256 of the content, in hexadecimal.
    pub sha256: String,
    pub bytes: u64,
}

impl LocalFile {
    /// Hashes the file at `path`.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let (digest, bytes) = hash_stream(&SHA256, File::open(path)?)?;
        Ok(Self {
            path: path.to_owned(),
            sha256: hex(digest.as_ref()),
            bytes,
        })
    }

    /// Returns the file's name without its folder.
    pub(crate) fn name(&self) -> String {
        let name = self.path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// Opens the file for reading.
    pub(crate) fn reader(&self) -> Result<File, StoreError> {
        File::open(&self.path).map_err(|error| self.read_error(&error))
    }

    /// Describes a failure to read the file, for which the store is not to blame.
    pub(crate) fn read_error(&self, error: &io::Error) -> StoreError {
        StoreError::Local(format!("cannot read {}: {error}", self.path.display()))
    }

    /// Returns whether a copy has this file's content. Reads at most one byte more than its size.
    pub(crate) fn matches(&self, copy: impl Read) -> io::Result<bool> {
        let (digest, _) = hash_stream(&SHA256, copy.take(self.bytes.saturating_add(1)))?;
        Ok(hex(digest.as_ref()) == self.sha256)
    }
}

/// Returns the digest and the length of a stream.
pub(crate) fn hash_stream(
    algorithm: &'static Algorithm,
    mut stream: impl Read,
) -> io::Result<(Digest, u64)> {
    let mut context = Context::new(algorithm);
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut length = 0;
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return Ok((context.finish(), length)),
            Ok(count) => {
                context.update(&buffer[..count]);
                length += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
