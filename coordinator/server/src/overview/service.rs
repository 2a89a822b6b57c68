//! Serves the overview to administrators.

use std::collections::BTreeSet;

use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};

use super::report::{Overview, Request};
use super::{away, collect};
use crate::accounts::Owner;
use crate::admin_queries::scheduler_snapshot;
use crate::model_format::layer_groups;
use crate::shared::Shared;
use crate::{admin, client_jobs};

/// Answers an administrator's requests while this coordinator leads.
pub(crate) async fn serve(
    shared: &Shared,
    key: NodeKeyId,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    while let Some((request, _)) = service::receive::<Request>(recv, 0).await?
        && admin::is_admin(shared, key)
        && let Some(overview) = answer(shared, request).await
    {
        let payload = serde_json::to_vec(&overview)
            .map_err(|error| ServiceError::Invalid(error.to_string()))?;
        service::send(send, &(), &payload).await?;
    }
    Ok(())
}

async fn answer(shared: &Shared, request: Request) -> Option<Overview> {
    // A bucket may be slow to answer, so only the sampler lists it.
    if !shared.blobs.is_shared() {
        shared.blobs.measure().await;
    }
    let snapshot = scheduler_snapshot(shared).await.ok()?;
    let mut overview = collect::overview(shared, &snapshot.view);
    overview.away_nodes = away::away_nodes(shared, &snapshot);
    for load in &mut overview.credentials {
        if let Some(client) = load.id {
            load.name = shared.accounts.name(Owner::Client(client));
        }
    }
    let jobs: BTreeSet<Id<32>> = request.jobs.into_iter().collect();
    if !jobs.is_empty() {
        overview.jobs = client_jobs::statuses(shared).await.ok()?;
        overview.jobs.retain(|job| jobs.contains(&job.id));
    }
    for job in &overview.jobs {
        let model = shared.checker.registration(&job.model.0);
        if model.is_some_and(|model| layer_groups(&model).is_some()) {
            overview.jobs_with_groups.push(job.id);
        }
    }
    if request.with_leases {
        let leases = snapshot.view.nodes.iter().filter_map(|node| node.running);
        let running: BTreeSet<u64> = leases.map(|lease| lease.epoch).collect();
        overview.leases = shared.observer.timeline.spans(
            |job| jobs.contains(&Id(job.0)),
            |epoch| running.contains(&epoch),
        );
    }
    Some(overview)
}
