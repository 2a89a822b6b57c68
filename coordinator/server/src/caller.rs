//! Identifies the peer of a service stream.

use obelysk_coordinator_core::NodeId;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::transport::quinn::Connection;

use crate::models::NodeGrants;

/// The identity of a joined node, as passed to its service streams.
#[derive(Debug, Clone)]
pub(super) struct NodeCaller {
    pub(super) node: NodeId,
    pub(super) key: NodeKeyId,
    pub(super) name: String,
    pub(super) connection: Connection,
    /// The segments and blobs that this connection may fetch.
    pub(super) grants: NodeGrants,
}

/// The peer that opened a service stream. Every caller is authenticated, unless the coordinator is
/// open to all clients.
#[derive(Debug, Clone)]
pub(super) enum Caller {
    Node(NodeCaller),
    Client,
    Admin(NodeKeyId),
}
