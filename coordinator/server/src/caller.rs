//! Identifies the peer of a service stream.

use obelysk_coordinator_core::NodeId;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::transport::quinn::Connection;

use crate::accounts::Owner;
use crate::models::NodeGrants;

/// The identity of a joined node, as passed to its service streams.
#[derive(Debug, Clone)]
pub(super) struct NodeCaller {
    pub(super) node: NodeId,
    pub(super) key: NodeKeyId,
    pub(super) name: String,
    /// The cores that the node has announced.
    pub(super) cores: u32,
    pub(super) connection: Connection,
    /// The segments and blobs that this connection may fetch.
    pub(super) grants: NodeGrants,
}

/// The peer that opened a service stream. Every caller is authenticated, unless the coordinator is
/// open to all clients.
#[derive(Debug, Clone)]
pub(super) enum Caller {
    Node(NodeCaller),
    Client(Owner),
    Admin(NodeKeyId),
}

impl Caller {
    /// Returns the credential to which the caller's work belongs. A node has none.
    pub(super) const fn owner(&self) -> Option<Owner> {
        match self {
            Self::Node(_) => None,
            Self::Client(owner) => Some(*owner),
            Self::Admin(_) => Some(Owner::Administrator),
        }
    }
}
