//! Dispatches service streams (see [`obelysk_net::service`]) to their handlers, according to the
//! caller's role.

use std::sync::Arc;

use obelysk_coordinator_core::NodeId;
use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::{
    self, ServiceError, catalog, generate, placement, score, stages, tasks,
};
use obelysk_net::transport::quinn::{Connection, RecvStream, SendStream};

use super::delivery::status;
use super::models::NodeGrants;
use super::recovery::transfer;
use super::{Shared, generation};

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

/// Serves one stream to its end. Errors affect only that stream, so they are logged and not
/// returned.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    name: &str,
    caller: Caller,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    if let Err(error) = dispatch(shared, name, caller, &mut send, &mut recv).await {
        tracing::debug!(service = name, %error, "a service stream ended");
    }
    let _ = send.finish();
}

async fn dispatch(
    shared: &Arc<Shared>,
    name: &str,
    caller: Caller,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    if let Err(error) = shared.scheduler_queue().await {
        return service::refuse(send, &error.to_string(), true).await;
    }
    match (name, caller) {
        (catalog::SERVICE, Caller::Client) => {
            super::catalog::serve(shared, false, send, recv).await
        }
        (catalog::SERVICE, Caller::Admin(_)) => {
            super::catalog::serve(shared, true, send, recv).await
        }
        (tasks::SERVICE, Caller::Node(node)) => {
            super::tasks::serve_node(shared, &node, send, recv).await
        }
        (tasks::SERVICE, Caller::Admin(_)) => super::tasks::serve_admin(shared, send, recv).await,
        (transfer::SERVICE, Caller::Admin(key)) => transfer::serve(shared, key, send, recv).await,
        (tasks::SERVICE | transfer::SERVICE, Caller::Client) => {
            service::refuse(send, &AdmissionError::NotAdmin.to_string(), false).await
        }
        (stages::SERVICE, Caller::Node(node)) => {
            generation::serve_stages(shared, node, send, recv).await
        }
        (stages::UPLOAD_SERVICE, Caller::Node(node)) => {
            generation::serve_upload(shared, node.node, send, recv).await
        }
        (generate::SERVICE | score::SERVICE, Caller::Client | Caller::Admin(_)) => {
            generation::serve_generate(shared, send, recv).await
        }
        (placement::SERVICE, Caller::Admin(key)) => {
            generation::serve_placement(shared, key, send, recv).await
        }
        (status::SUBMISSIONS_SERVICE, Caller::Admin(key)) => {
            status::serve(shared, key, send, recv).await
        }
        _ => service::refuse_unknown(send).await,
    }
}
