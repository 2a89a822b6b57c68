//! Serves [`obelysk_net::service::accounts`]: the limits and usage of credentials.

use obelysk_coordinator_consensus::ProposeError;
use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::error::TransportError;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::accounts::{DailyUsage, Limits, MAX_JOBS, MAX_WEIGHT, Request, Response};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_wire::MAX_PRIORITY;

use super::{Accounts, Owner};
use crate::limits::REQUEST_TIMEOUT;
use crate::models::PublishedModels;

// A credential can have all jobs but those reserved for others.
const _: () = assert!(MAX_JOBS as usize == obelysk_coordinator_core::MAX_JOBS / 4 * 3);

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    #[error(
        "a weight must be from 1 to {MAX_WEIGHT}, a priority at most {MAX_PRIORITY}, and the \
         number of jobs at most {MAX_JOBS}"
    )]
    OutOfRange,
    #[error(transparent)]
    Log(#[from] ProposeError),
    #[error("this coordinator does not know that request; upgrade it")]
    Unknown,
}

/// Answers one request.
pub(crate) async fn serve(
    accounts: &Accounts,
    models: &PublishedModels,
    caller: Owner,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let request = tokio::time::timeout(REQUEST_TIMEOUT, service::receive(recv, 0)).await;
    let Some((request, _)) =
        request.map_err(|_| TransportError::Timeout(REQUEST_TIMEOUT.as_secs()))??
    else {
        return Ok(());
    };
    let mut response = answer(accounts, caller, request).await;
    if let Ok(Response::Usage(entries)) = &mut response {
        let names = models.names();
        for entry in entries {
            entry.model_name = entry.model.and_then(|model| names.get(&model.0).cloned());
        }
    }
    let response = response.unwrap_or_else(|error| Response::Failed {
        reason: error.to_string(),
        retry: matches!(error, RequestError::Log(_)),
    });
    let payload = serde_json::to_vec(&response);
    let payload = payload.map_err(|error| ServiceError::Invalid(error.to_string()))?;
    service::send(send, &(), &payload).await
}

async fn answer(
    accounts: &Accounts,
    caller: Owner,
    request: Request,
) -> Result<Response, RequestError> {
    let may_see = |owner: &str| caller == Owner::Administrator || owner == caller.to_string();
    let is_by_model = matches!(request, Request::ModelUsage(..));
    match request {
        Request::Limits => {
            let by_id = accounts.clients().into_iter().filter_map(|client| {
                let team = Some(accounts.team_of(client.id).to_string());
                let limits = accounts.records.lock().get(&team.filter(|it| may_see(it))?);
                Some((client.id, limits?))
            });
            Ok(Response::Limits(by_id.collect()))
        }
        Request::SetLimits(client, limits) if caller == Owner::Administrator => {
            set_limits(accounts, client, limits).await?;
            Ok(Response::Limits([(client, limits)].into()))
        }
        Request::SetLimits(..) => Err(AdmissionError::NotAdmin.into()),
        Request::Usage(first, last) | Request::ModelUsage(first, last) => {
            accounts.settle();
            let is_wanted = |key: &String| {
                let parts = key.split_once('/');
                parts.is_some_and(|(day, owner)| *day <= *last && may_see(owner))
            };
            let keys = accounts.records.lock().keys_from::<DailyUsage>(&first);
            // The lock is taken for each record, so that a long report delays no job.
            let read = |key: String| Some((key.clone(), accounts.records.lock().get(&key)?));
            let totals = keys.into_iter().filter(is_wanted).filter_map(read);
            let usage = match is_by_model {
                true => accounts.by_model(totals.collect()),
                false => totals.map(|(_, total)| total).collect(),
            };
            // A later leader must not report less than this one did.
            accounts.records.commit().await?;
            Ok(Response::Usage(usage))
        }
        _ => Err(RequestError::Unknown),
    }
}

async fn set_limits(
    accounts: &Accounts,
    client: NodeKeyId,
    limits: Limits,
) -> Result<(), RequestError> {
    if accounts.clients().iter().all(|known| known.id != client) {
        return Err(AdmissionError::NoSuch(format!("client {client}")).into());
    }
    if !(1..=MAX_WEIGHT).contains(&limits.weight)
        || limits.max_priority > MAX_PRIORITY
        || limits.max_jobs > MAX_JOBS
    {
        return Err(RequestError::OutOfRange);
    }
    let team = accounts.team_of(client).to_string();
    Ok(accounts.store(&team, &limits).await?)
}
