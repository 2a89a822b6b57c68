//! Defines the messages between coordinators and for managing their Raft membership. Raft's own
//! messages are carried as opaque bytes.

use rkyv::{Archive, Deserialize, Serialize};

use super::BlobRef;

/// First message on a stream from one coordinator to another. It is sent again whenever the
/// sender's member list changes.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerHello {
    /// Cluster id.
    pub cluster: [u8; 16],
    /// The sender's coordinator id.
    pub from: u64,
    /// The id that the sender expects the receiver to have.
    pub to: u64,
    /// The sender's member list, from which a coordinator that missed a membership change learns
    /// which peers to accept.
    pub members: Vec<PeerEntry>,
}

/// The key and addresses of a coordinator.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerEntry {
    /// BLAKE3 of the public key in its certificate.
    pub key: [u8; 32],
    /// Address for other coordinators, `host:port`.
    pub peer: String,
    /// Address for nodes and clients, `host:port`.
    pub service: String,
}

/// A Raft message.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerMessage {
    /// The encoded message, which only the Raft layer interprets.
    pub bytes: Vec<u8>,
}

/// Opens a separate stream for a Raft message that is too large for one frame. The message follows
/// in chunks.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerBulk {
    /// Digest and length of the encoded message.
    pub blob: BlobRef,
}

/// The addresses of the coordinators and of their leader. A follower sends it as a redirect instead
/// of a response; the leader sends it to peers that stay connected.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Coordinators {
    /// Whether the sender is the leader.
    pub leads: bool,
    /// The leader's address for nodes and clients, `host:port`; empty if no leader is known.
    pub leader: String,
    /// Every coordinator's address for nodes and clients, including the leader's.
    pub all: Vec<String>,
}

/// Requests the current leader. Any peer may send it, and every coordinator responds.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct CoordinatorsGet {
    /// The sender's clock, seconds since 1970.
    pub unix_s: u64,
}

/// Admin request: lists the coordinators. Every coordinator responds with its own view of the
/// membership.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeersGet {
    /// The sender's clock, seconds since 1970.
    pub unix_s: u64,
}

/// Response to [`PeersGet`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Peers {
    /// Id of the responding coordinator.
    pub own: u64,
    /// Id of the leader; 0 when none is known.
    pub leader: u64,
    /// Index of the last Raft log entry that the responding coordinator applied.
    pub applied: u64,
    /// All coordinators.
    pub members: Vec<PeerState>,
}

/// The membership state of one coordinator.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerState {
    /// Coordinator id.
    pub id: u64,
    /// The coordinator's key and addresses.
    pub entry: PeerEntry,
    /// Whether the coordinator is a voter; otherwise it is still catching up.
    pub votes: bool,
    /// Whether the coordinator was in contact recently. Only the leader is in contact with all
    /// members.
    pub live: bool,
}

/// Admin request: adds a machine as a coordinator.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerAdd {
    /// PKCS #10 request for the new coordinator's key.
    pub csr: Vec<u8>,
    /// Its address for other coordinators, `host:port`.
    pub peer: String,
    /// Its address for nodes and clients, `host:port`.
    pub service: String,
}

/// Response to [`PeerAdd`]: the cluster now expects the new coordinator to connect. The request can
/// be repeated with the same key.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerAdded {
    /// The new coordinator's certificate.
    pub certificate: Vec<u8>,
    /// The certificate authority's certificate.
    pub authority: Vec<u8>,
    /// The members that will contact the new coordinator.
    pub members: Vec<PeerEntry>,
}

/// Admin request: removes a coordinator permanently.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerRemove {
    /// Coordinator id.
    pub id: u64,
}

/// Requests a coordinator's blob replication status: how many of the blobs referenced by the
/// replicated state it is missing. An administrator's request is forwarded to the coordinator named
/// by `id`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct KeptGet {
    /// Coordinator id.
    pub id: u64,
}

/// Response to [`KeptGet`]: a coordinator's blob replication status.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kept {
    /// Number of blobs referenced by the coordinator's copy of the replicated state.
    pub blobs: u64,
    /// Total size of the referenced blobs in bytes.
    pub bytes: u64,
    /// Number of referenced blobs that the coordinator is missing.
    pub lacking: u64,
    /// Total size of the missing blobs in bytes.
    pub lacking_bytes: u64,
}

/// Admin request: transfers leadership to a coordinator.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerLead {
    /// Coordinator id.
    pub id: u64,
}
