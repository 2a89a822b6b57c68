//! Defines the wire format of the messages between coordinators, nodes and clients.
//!
//! A frame is a 16-byte [`FrameHeader`] and a payload: an rkyv archive of one flat struct, or raw
//! bytes for [`MessageId::Chunk`]. Bytes from a peer are copied into aligned memory, validated by
//! rkyv and then checked semantically ([`Message::decode`]). Every failure is a [`WireError`], and
//! no input can cause a panic. This crate does no I/O. A changed struct gets a new message id; ids
//! are never reused.
#![forbid(unsafe_code)]

mod admission;
mod bulk;
mod codec;
mod fleet;
mod header;
mod message;
mod monitoring;
mod outline;
mod peer;
mod validate;

#[cfg(test)]
mod tests;

pub use admission::{
    AdminDone, AdminNew, AdminsRevoke, ClientEntry, ClientNew, ClientRevoke, Clients, ClientsAfter,
    Enrol, Enrolled, NodeDrain, NodeEntry, NodeEvict, NodeState, Nodes, NodesAfter, Probe, Probed,
    Renew, TokenEntry, TokenMade, TokenNew, TokenRevoke, Tokens, TokensAfter,
};
pub use bulk::{
    BlobAt, BlobFetch, BlobHave, BlobOffer, BlobPart, BlobWhere, ModelEntry, ModelPublish,
    ModelWithdraw, Models, ModelsAfter,
};
pub use fleet::{GiveBack, Loading, NodeHello, Trial, TrialDone, TrialFailed};
pub use header::{FrameHeader, MessageId};
pub use message::{
    Assign, BlobGet, BlobPut, BlobRef, BlobSent, BlobStored, Cancel, ClientHello, Done, Drain,
    Event, Failed, Goodbye, Holding, JobAccepted, JobDone, JobFailed, Message, PhaseTime, Progress,
    Refused, ResultAck, Resume, SubmitOnce, Welcome, WorkKind,
};
pub use monitoring::{
    ItemEntry, ItemPhase, JobEntry, JobItems, JobItemsGet, JobLog, JobLogAfter, JobState, Jobs,
    JobsAfter, LogEntry, Status, StatusGet, WorkerEntry, Workers, WorkersAfter,
};
pub(crate) use outline::MAX_CHUNKS;
pub use outline::{CHUNK_BYTES, Outline, OutlineBuilder, OutlineMismatch};

pub use peer::{
    Coordinators, CoordinatorsGet, Kept, KeptGet, PeerAdd, PeerAdded, PeerBulk, PeerEntry,
    PeerHello, PeerLead, PeerMessage, PeerRemove, PeerState, Peers, PeersGet,
};

/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 16;
/// First bytes of every frame, so that a stray peer or a lost frame boundary is noticed at once.
pub const MAGIC: [u8; 4] = *b"OBLK";
/// Version of the wire format, incremented on incompatible changes. The ALPN name contains it too.
pub const WIRE_VERSION: u16 = 2;
/// ALPN protocol name offered by both sides. QUIC refuses the connection when they share none.
pub const ALPN: &[u8] = b"obelysk/2";
/// ALPN protocol name for machines without a certificate, which may only request to join.
pub const ALPN_JOIN: &[u8] = b"obelysk-join/2";
/// ALPN protocol name for connections between coordinators, which authenticate each other with
/// certificates.
pub const ALPN_PEER: &[u8] = b"obelysk-peer/2";
/// Maximum size of a request from an unauthenticated peer. A certificate request for an
/// elliptic-curve key is under 1 KiB.
pub const MAX_ENROL_BYTES: u32 = 4096;
/// Maximum size of a certificate or certificate request. Obelysk's own are under 1 KiB.
pub(crate) const MAX_CERTIFICATE_BYTES: usize = 3072;
/// Size of an Ed25519 signature in bytes.
pub(crate) const SIGNATURE_BYTES: usize = 64;
/// Maximum number of coordinators in a cluster. Consensus among more than seven is slower without
/// being safer.
pub const MAX_ADDRESSES: usize = 8;
/// Maximum number of coordinators in a [`PeerHello`]: the current members, plus those that have
/// left or are joining.
pub(crate) const MAX_PEERS: usize = 16;
/// Maximum length of a `host:port` address. A DNS name has up to 253 bytes.
pub const MAX_ADDRESS_BYTES: usize = 260;
/// Maximum number of entries in one page of a list, chosen so that a page fits
/// [`MAX_CONTROL_BYTES`] even with texts of maximum length.
pub const MAX_PAGE: usize = 128;
/// Maximum size of a control payload. The largest real one (an assignment) is under 1 KiB; 1 MiB
/// leaves headroom and still bounds a hostile peer.
pub const MAX_CONTROL_BYTES: u32 = 1 << 20;
/// Maximum size of a bulk chunk: big enough to fill a 1 Gbit/s link, small enough that a slow peer
/// holds little memory.
pub const MAX_CHUNK_BYTES: u32 = 1 << 20;
/// Maximum length of a text field in any message: about one paragraph.
pub const MAX_TEXT_BYTES: usize = 4096;
/// Maximum length of a node name, which fits a DNS label and a terminal column.
pub const MAX_NAME_BYTES: usize = 63;
/// Maximum number of models that one node may offer. A machine's disk holds far fewer.
pub const MAX_MODELS: usize = 1024;
/// Maximum number of cores that one node may offer, four times as many as any machine has. The core
/// count determines the node's share of the work.
pub const MAX_CORES: u32 = 4096;
/// Maximum number of input blobs per work item. An opening takes two; the limit leaves room for
/// aggregation with one input per neighbour.
pub const MAX_INPUTS: usize = 64;
/// Maximum number of leases that a node may claim when it reconnects. A node normally has one
/// running item and a few unacknowledged results.
pub const MAX_HELD_EPOCHS: usize = 64;
/// Maximum number of phases in a job report.
pub const MAX_PHASES: usize = 64;
/// Maximum number of work items in one response: every kind of work for one page of groups.
pub const MAX_ITEMS: usize = MAX_PAGE * WorkKind::EVERY.len();
/// Highest priority of a job.
pub const MAX_PRIORITY: u8 = 9;
/// Maximum length of a release string. Semantic versions with build metadata are under 64 bytes.
pub(crate) const MAX_RELEASE_BYTES: usize = 64;
/// Maximum value of a permille field.
pub const PERMILLE: u32 = 1000;

/// An error from decoding or encoding a frame. Every variant ends the connection, because a peer
/// that breaks framing cannot be resynchronised.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// Fewer than [`HEADER_BYTES`] bytes of header.
    #[error(
        "frame header cut off after {got} of {HEADER_BYTES} bytes; the peer closed early: \
         reconnect"
    )]
    HeaderTruncated {
        /// Number of bytes received.
        got: usize,
    },
    /// The first four bytes are not [`MAGIC`].
    #[error(
        "frame starts with {got:02x?}, not {MAGIC:02x?}; the peer does not speak obelysk: check \
         the address"
    )]
    Magic {
        /// Bytes found.
        got: [u8; 4],
    },
    /// The peer speaks another wire version.
    #[error(
        "peer speaks wire version {theirs}, this binary speaks {WIRE_VERSION}; install the same \
         release on both machines"
    )]
    Version {
        /// Version in the frame.
        theirs: u16,
    },
    /// Unknown message id.
    #[error(
        "unknown message id {id}; the peer is newer or broken: install the same release on both \
         machines"
    )]
    UnknownMessage {
        /// Id in the frame.
        id: u16,
    },
    /// A flag bit this version does not define.
    #[error(
        "reserved frame flags {flags:#010x} are set; install the same release on both machines"
    )]
    Flags {
        /// Flags in the frame.
        flags: u32,
    },
    /// The payload exceeds the size limit of its message.
    #[error(
        "{message:?} frame announces {length} bytes, at most {limit} are allowed; the peer is \
         broken: restart it"
    )]
    TooLong {
        /// Id of the offending message.
        message: MessageId,
        /// Announced length.
        length: u32,
        /// Allowed length.
        limit: u32,
    },
    /// The payload's length differs from the length in the header.
    #[error(
        "{message:?} payload has {got} bytes where the header announced {announced}; the stream \
         was cut: reconnect"
    )]
    LengthMismatch {
        /// Id of the offending message.
        message: MessageId,
        /// Announced length.
        announced: u32,
        /// Length found.
        got: usize,
    },
    /// The payload is not a valid archive of its struct.
    #[error(
        "{message:?} payload is malformed ({cause}); the peer is broken: install the same release \
         on both machines"
    )]
    Archive {
        /// Id of the offending message.
        message: MessageId,
        /// The error from rkyv's validation.
        cause: String,
    },
    /// The payload is well-formed, but breaks a semantic rule (see [`Message::validate`]).
    #[error(
        "{message:?} is not acceptable: {cause}; the peer is broken: install the same release on \
         both machines"
    )]
    Meaning {
        /// Id of the offending message.
        message: MessageId,
        /// The violated rule.
        cause: &'static str,
    },
    /// An outgoing message is too large or cannot be serialised.
    #[error("cannot encode {message:?}: {cause}; shorten the value named")]
    Encode {
        /// Id of the outgoing message.
        message: MessageId,
        /// The cause of the failure.
        cause: String,
    },
}
