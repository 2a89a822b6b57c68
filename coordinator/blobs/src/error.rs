//! The error type of the blob store.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use obelysk_wire::BlobRef;

use super::objects::Fault;

/// An error from storing or reading a blob.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlobError {
    /// The in-memory store has reached its limit.
    #[error(
        "blob store is full ({limit} bytes); raise `max_store_bytes`, or wait until another job \
         is done"
    )]
    Full {
        /// The store's limit in bytes.
        limit: u64,
    },
    /// The disk is full. Blobs that are already stored are unaffected.
    #[error(
        "no room for {bytes} bytes in {place} ({free} bytes are free); free some space and the \
         work will be retried"
    )]
    NoRoom {
        /// Number of bytes needed.
        bytes: u64,
        /// The store's folder or bucket.
        place: String,
        /// Number of bytes free.
        free: u64,
    },
    /// The blob is not in the store.
    #[error(
        "blob {digest} is not in {place}; it will be recomputed or fetched again; if that fails, \
         submit the job again"
    )]
    Missing {
        /// The blob's digest in hexadecimal.
        digest: String,
        /// The store's folder or bucket.
        place: String,
    },
    /// The stored bytes do not match the blob's digest.
    #[error(
        "{key} in {place} was damaged since it was written, and {aside}; check that disk. The \
         work will be redone"
    )]
    Damaged {
        /// The object's key in the store.
        key: String,
        /// The store's folder or bucket.
        place: String,
        /// Describes where the damaged object was quarantined, or why that failed.
        aside: String,
    },
    /// An operation on the store failed.
    #[error("blob store {place}: {cause}; check that it can be reached and written by this user")]
    Store {
        /// The store's folder or bucket.
        place: String,
        /// The underlying error message.
        cause: String,
    },
    /// A source file could not be read or does not match the expected blob.
    #[error("cannot put {} into the blob store: {cause}; download or create the file again", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem.
        cause: String,
    },
    /// The store is temporarily unreachable. This does not mean that the blob is missing.
    #[error("blob store {place}: {cause}; the operation will be retried")]
    Unreached {
        /// The store's folder or bucket.
        place: String,
        /// Description of the failure.
        cause: String,
    },
    /// The store cannot be used with its current configuration.
    #[error("blob store {place}: {cause}")]
    Refused {
        /// The store's folder or bucket.
        place: String,
        /// Description of the problem and its remedy.
        cause: String,
    },
    /// A setting is invalid.
    #[error("setting `{setting}` {cause}")]
    Setting {
        /// Name of the setting.
        setting: &'static str,
        /// Description of the problem and of the expected value.
        cause: String,
    },
}

impl BlobError {
    /// Returns whether the operator must fix a setting, or the store that it points to, before a
    /// retry can succeed.
    #[must_use]
    pub const fn is_setting(&self) -> bool {
        matches!(self, Self::Refused { .. } | Self::Setting { .. })
    }

    pub(super) fn missing(blob: BlobRef, location: &str) -> Self {
        let digest = hex::encode(blob.digest);
        Self::Missing {
            digest,
            place: location.to_owned(),
        }
    }

    pub(super) fn file(path: &Path, cause: &dyn Display) -> Self {
        Self::File {
            path: path.to_owned(),
            cause: cause.to_string(),
        }
    }
}

impl Fault {
    /// Converts this fault into a [`BlobError`] for the store at `location`. `bytes` (needed) and
    /// `free` are used only if the store is full.
    pub(super) fn into_error(self, location: &str, bytes: u64, free: u64) -> BlobError {
        let location = location.to_owned();
        match self {
            Self::Full => BlobError::NoRoom {
                bytes,
                place: location,
                free,
            },
            Self::Missing => BlobError::Store {
                place: location,
                cause: "an object disappeared unexpectedly".to_owned(),
            },
            Self::Unreachable(cause) => BlobError::Unreached {
                place: location,
                cause,
            },
            Self::Refused(cause) => BlobError::Refused {
                place: location,
                cause,
            },
            Self::Source(cause) | Self::Failed(cause) => BlobError::Store {
                place: location,
                cause,
            },
        }
    }
}
