//! Defines the errors of reading a remote checkpoint. No message contains a URL, because a URL may
//! be signed.

use crate::ImportError;
use crate::fetch::FetchError;
use std::path::PathBuf;

/// The reason a remote checkpoint cannot be read. Every message says what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RemoteError {
    /// The hub rejected a request, or the checkpoint lacks files.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The checkpoint's settings or headers are not valid.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The URL of a remote folder is invalid.
    #[error(
        "the folder's URL must be https://HOST/PATH, without a user, password or query; for a \
         private bucket use s3://"
    )]
    Address,
    /// A download link could not be created.
    #[error("cannot create a download link for {file}: {reason}")]
    Link {
        /// Name of the file.
        file: String,
        /// The cause, and how to fix it.
        reason: String,
    },
    /// The server sent a whole file where a range was requested.
    #[error(
        "the server ignores byte ranges ({file}), so every node would download the whole \
         checkpoint for each layer; copy it to a server or bucket that supports Range requests, \
         or register it on one machine and run `obelysk model push`"
    )]
    NoRanges {
        /// Name of the file.
        file: String,
    },
    /// The server provides no way to tell versions of a file apart.
    #[error(
        "the server sends neither ETag nor Last-Modified for {file}, so a change of the file \
         could not be noticed; configure it to send one, or copy the checkpoint to a bucket"
    )]
    NoVersion {
        /// Name of the file.
        file: String,
    },
    /// A file has changed since it was pinned.
    #[error(
        "{file} has changed on the server ({evidence}); restore it and run this again to keep the \
         finished layers, or run this again now to register the new checkpoint"
    )]
    Changed {
        /// Name of the file.
        file: String,
        /// Description of the difference.
        evidence: String,
    },
    /// The server denies access to a file, or does not have it.
    #[error(
        "the server returned HTTP {status} for {file}; check the URL, and that this machine is \
         allowed to read the file"
    )]
    Denied {
        /// Name of the file.
        file: String,
        /// The HTTP status.
        status: u16,
    },
    /// The download failed despite retries.
    #[error("cannot download {file}: {reason}; check the network and run this again")]
    Unreachable {
        /// Name of the file.
        file: String,
        /// Reason for the last failure.
        reason: String,
    },
    /// The hub serves the weights only to holders of the access token.
    #[error(
        "the hub serves {file} only with your access token, and gives no signed link that nodes \
         could use instead; pass --share-hub-token to send the token to the nodes, or copy the \
         checkpoint to a bucket"
    )]
    NeedsToken {
        /// Name of the file.
        file: String,
    },
    /// Downloaded bytes cannot be stored.
    #[error(
        "cannot store tensors in {path}: {source}; free space on that disk, or move the node's \
         state folder"
    )]
    Disk {
        /// The cache folder.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}
