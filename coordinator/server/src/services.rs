//! Dispatches service streams (see [`obelysk_net::service`]) to their handlers, according to the
//! caller's role.

use std::sync::Arc;

use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::service::{
    self, ServiceError, accounts, backlog, catalog, generate, gpu, jobs, placement, stages, supply,
    task_jobs, teams, weights,
};
use obelysk_net::transport::quinn::{RecvStream, SendStream};

use crate::caller::Caller;
use crate::delivery::status;
use crate::recovery::transfer;
use crate::shared::Shared;
use crate::{client_jobs, generation, overview};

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
    match (name, caller.owner()) {
        (supply::SERVICE, _) => {
            return crate::supply::service::serve(shared, &caller, send, recv).await;
        }
        (jobs::SERVICE, Some(owner)) => {
            return client_jobs::serve(shared, owner, send, recv).await;
        }
        (backlog::SERVICE, Some(owner)) => {
            return crate::supply::backlog_service::serve(shared, owner, send, recv).await;
        }
        (task_jobs::SERVICE, Some(owner)) => {
            return crate::tasks::service::serve(shared, owner, send, recv).await;
        }
        (accounts::SERVICE, Some(owner)) => {
            return crate::accounts::service::serve(
                &shared.accounts,
                &shared.models,
                owner,
                send,
                recv,
            )
            .await;
        }
        (teams::SERVICE, Some(owner)) => {
            return crate::team_service::serve(shared, owner, send, recv).await;
        }
        (catalog::SERVICE, Some(owner)) => {
            return super::catalog::serve(shared, owner, send, recv).await;
        }
        (generate::SERVICE, Some(owner)) => {
            return generation::clients::serve_generate(shared, owner, send, recv).await;
        }
        _ => {}
    }
    match (name, caller) {
        (weights::SERVICE, Caller::Node(node)) => {
            crate::sources::service::serve(shared, &node, send, recv).await
        }
        (gpu::SERVICE, Caller::Node(node)) => {
            crate::calibration::service::serve(shared, &node, send, recv).await
        }
        (task_jobs::NODE_SERVICE, Caller::Node(node)) => {
            super::tasks::worker::serve(shared, &node, send, recv).await
        }
        (transfer::SERVICE, Caller::Admin(key)) => transfer::serve(shared, key, send, recv).await,
        (transfer::SERVICE | overview::SERVICE, Caller::Client(_)) => {
            service::refuse(send, &AdmissionError::NotAdmin.to_string(), false).await
        }
        (stages::SERVICE, Caller::Node(node)) => {
            generation::stage_stream::serve(shared, node, send, recv).await
        }
        (stages::UPLOAD_SERVICE, Caller::Node(node)) => {
            generation::uploads::serve_upload(shared, node.node, send, recv).await
        }
        (placement::SERVICE, Caller::Admin(key)) => {
            generation::clients::serve_placement(shared, key, send, recv).await
        }
        (overview::SERVICE, Caller::Admin(key)) => {
            overview::service::serve(shared, key, send, recv).await
        }
        (status::SUBMISSIONS_SERVICE, Caller::Admin(key)) => {
            status::serve(shared, key, send, recv).await
        }
        _ => service::refuse_unknown(send).await,
    }
}
