//! Defines the messages for chunked, resumable blob transfers and for publishing models, whose
//! files are stored as blobs. A blob is a byte string addressed by its digest. Each transfer uses
//! its own QUIC stream, called a bulk stream.

use rkyv::{Archive, Deserialize, Serialize};

use super::BlobRef;

/// Opens a bulk stream to download a blob from an offset. The response is [`BlobPart`], followed by
/// the outline (the list of chunk digests) if requested, and then the chunks.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobFetch {
    /// The blob to download.
    pub blob: BlobRef,
    /// Number of bytes that the requester already has, in whole chunks.
    pub from: u64,
    /// Whether the requester needs the outline first.
    pub outline: bool,
}

/// Response to [`BlobFetch`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobPart {
    /// The blob being downloaded.
    pub blob: BlobRef,
    /// Byte offset of the first chunk that follows.
    pub from: u64,
}

/// Opens a bulk stream to upload a blob. The receiver responds with [`BlobHave`], the sender sends
/// the outline and the missing chunks, and the receiver confirms with
/// [`BlobStored`](super::BlobStored).
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobOffer {
    /// Epoch (unique number) of the lease that the blob belongs to; 0 for a model file uploaded by
    /// an administrator.
    pub epoch: u64,
    /// The blob to upload.
    pub blob: BlobRef,
}

/// Response to [`BlobOffer`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobHave {
    /// The blob being uploaded.
    pub blob: BlobRef,
    /// Number of bytes that the receiver already has: whole chunks, or the entire blob.
    pub from: u64,
    /// Whether the receiver still needs the outline.
    pub outline: bool,
}

/// Opens a bulk stream to request a URL from which a blob can be downloaded without going through
/// the coordinator.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobWhere {
    /// The blob to locate.
    pub blob: BlobRef,
}

/// Response to [`BlobWhere`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobAt {
    /// The blob that the URL serves.
    pub blob: BlobRef,
    /// URL for an HTTP or HTTPS GET request. It is valid only for this blob and for a few minutes.
    pub url: String,
}

/// Admin request: makes a model available to nodes. Its files must already be uploaded.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ModelPublish {
    /// Model id.
    pub model: [u8; 32],
    /// The list of the model's files.
    pub manifest: BlobRef,
}

/// Admin request: stops offering a model to nodes.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ModelWithdraw {
    /// Model id.
    pub model: [u8; 32],
}

/// Lists the published models whose id is greater than `model`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ModelsAfter {
    /// Last id of the previous page; zeros for the first page.
    pub model: [u8; 32],
}

/// One page of published models, sorted by id.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Models {
    /// The entries of this page.
    pub models: Vec<ModelEntry>,
}

/// A published model.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModelEntry {
    /// Model id.
    pub model: [u8; 32],
    /// The list of the model's files.
    pub manifest: BlobRef,
    /// Total size of the model's files in bytes.
    pub bytes: u64,
}
