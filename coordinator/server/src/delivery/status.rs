//! Reports the state of each proved job's submission, to administrators and as a metric.

use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::EndedJob;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};

use super::record::{Deliveries, event_name};
use super::state::{DELAYED, QUEUED, STATES, SubmissionStatus};
use crate::admin;
use crate::shared::Shared;

/// The service that answers each empty request with a list of [`SubmissionStatus`], newest first.
pub const SUBMISSIONS_SERVICE: &str = "submission/1";

fn list(shared: &Shared) -> Vec<SubmissionStatus> {
    // A job's entry is removed only after its outcome is committed, so read the entries first.
    let unfinished = shared.forwarding.unfinished().clone();
    let deliveries = Deliveries::read(&shared.ledger);
    if deliveries.destination.is_empty() {
        return Vec::new();
    }
    let queued = format!("for {}", deliveries.destination);
    let status = |job: JobId, ended: &EndedJob| {
        if let Some((is_delivered, text)) = deliveries.outcomes.get(&job) {
            Some(SubmissionStatus::new(job, event_name(*is_delivered), text))
        } else if shared.forwarding.destination.get().is_none() {
            let text = "the leading coordinator runs without --submit";
            deliveries
                .is_pending(job, ended)
                .then(|| SubmissionStatus::new(job, DELAYED, text))
        } else {
            unfinished.get(&job).cloned().or_else(|| {
                deliveries
                    .is_unsent(job, ended)
                    .then(|| SubmissionStatus::new(job, QUEUED, &queued))
            })
        }
    };
    let ledger = shared.ledger.lock();
    let mut jobs: Vec<_> = ledger.ended_jobs().collect();
    jobs.sort_by_key(|(_, ended)| std::cmp::Reverse(ended.number));
    jobs.into_iter()
        .filter_map(|(job, ended)| status(job, ended))
        .collect()
}

/// Returns the number of retained jobs in each of [`STATES`].
pub(crate) fn counts(shared: &Shared) -> [u64; STATES.len()] {
    let all = list(shared);
    STATES.map(|state| all.iter().filter(|status| status.state == state).count() as u64)
}

/// Serves an administrator's stream while this coordinator leads.
pub(crate) async fn serve(
    shared: &Shared,
    key: NodeKeyId,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    while service::receive::<()>(recv, 0).await?.is_some()
        && admin::is_admin(shared, key)
        && shared.scheduler_queue().await.is_ok()
    {
        service::send(send, &list(shared), &[]).await?;
    }
    Ok(())
}
