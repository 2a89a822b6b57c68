//! Why a remote checkpoint cannot be read. No message contains a URL, because a URL may be signed.

use crate::fetch::FetchError;
use crate::import::ImportError;
use std::path::PathBuf;

/// Why a remote checkpoint cannot be read. Every message says what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RemoteError {
    /// The hub refused, or the checkpoint lacks files.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The checkpoint's settings or headers are not valid.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The address of a folder is not usable.
    #[error("the folder's address must be https://HOST/PATH, without a user, password or query; for a private bucket use s3://")]
    Address,
    /// A link could not be made.
    #[error("cannot make a link to {file}: {reason}")]
    Link {
        /// The file.
        file: String,
        /// Cause and remedy.
        reason: String,
    },
    /// The server sent a whole file where a range was requested.
    #[error(
        "the server ignores byte ranges ({file}), so every node would download the whole checkpoint for each layer; copy it to a \
         server or bucket that supports Range requests, or register it on one machine and run `obelysk model push`"
    )]
    NoRanges {
        /// The file.
        file: String,
    },
    /// Nothing tells one version of a file from the next.
    #[error(
        "the server sends neither ETag nor Last-Modified for {file}, so a change of the file could not be noticed; configure it to \
         send one, or copy the checkpoint to a bucket"
    )]
    NoVersion {
        /// The file.
        file: String,
    },
    /// A file is no longer the one that was pinned.
    #[error(
        "{file} has changed on the server ({evidence}); restore it and run this again to keep the finished layers, or run this \
         again as it is to register the new checkpoint"
    )]
    Changed {
        /// The file.
        file: String,
        /// What differs.
        evidence: String,
    },
    /// The server refuses a file, or has none.
    #[error("the server answers HTTP {status} for {file}; check the address, and that the file may be read from this machine")]
    Denied {
        /// The file.
        file: String,
        /// The HTTP status.
        status: u16,
    },
    /// Repeated requests brought nothing.
    #[error("cannot download {file}: {reason}; check the network and run this again")]
    Unreachable {
        /// The file.
        file: String,
        /// The last cause.
        reason: String,
    },
    /// The hub serves the weights only to holders of the access token.
    #[error(
        "the hub serves {file} only with your access token, and gives no signed link that nodes could use instead; pass \
         --share-hub-token to send the token to the nodes, or copy the checkpoint to a bucket"
    )]
    NeedsToken {
        /// The file.
        file: String,
    },
    /// Downloaded bytes cannot be stored.
    #[error("cannot store tensors in {path}: {source}; free space on that disk, or move the node's state folder")]
    Disk {
        /// The folder.
        path: PathBuf,
        /// Cause.
        source: std::io::Error,
    },
}
