//! Serves [`obelysk_net::service::teams`].

use std::collections::BTreeMap;
use std::sync::Arc;

use obelysk_coordinator_consensus::ProposeError;
use obelysk_coordinator_identity::{AdmissionError, Authority};
use obelysk_net::error::TransportError;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::catalog::is_valid_name;
use obelysk_net::service::teams::{MAX_MODELS, MAX_REQUEST_BYTES, Request, Response};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};

use crate::accounts::{Membership, Owner};
use crate::limits::REQUEST_TIMEOUT;
use crate::records::Record;
use crate::shared::Shared;

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    #[error(
        "this credential is meant to end; an administrator can change that with \
         `obelysk cluster client update --renew true`"
    )]
    NotRenewed,
    #[error("give at most {MAX_MODELS} models, each by its name on the cluster or by its id")]
    Models,
    #[error("{0}; repeat the command")]
    Log(#[from] ProposeError),
    #[error("the coordinator stops; repeat the command")]
    Stopped,
}

type Answer = Result<(Response, Vec<u8>), RequestError>;

/// Answers one request.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    caller: Owner,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let frame = tokio::time::timeout(REQUEST_TIMEOUT, service::receive(recv, MAX_REQUEST_BYTES));
    let timeout = |_| TransportError::Timeout(REQUEST_TIMEOUT.as_secs());
    let Some((request, payload)) = frame.await.map_err(timeout)?? else {
        return Ok(());
    };
    let (response, payload) = answer(shared, caller, request, payload)
        .await
        .unwrap_or_else(|error| (Response::Failed(error.to_string()), Vec::new()));
    service::send(send, &response, &payload).await
}

async fn answer(shared: &Arc<Shared>, caller: Owner, request: Request, payload: Vec<u8>) -> Answer {
    let accounts = &shared.accounts;
    let team_of = |client: NodeKeyId| {
        let is_known = accounts.clients().iter().any(|known| known.id == client);
        let team = is_known.then(|| accounts.team_of(client));
        team.ok_or_else(|| AdmissionError::NoSuch(format!("client {client}")))
    };
    match request {
        Request::Renew => renew(shared, caller, payload).await,
        _ if caller != Owner::Administrator => Err(AdmissionError::NotAdmin.into()),
        Request::Rules => {
            let ids = accounts.clients().into_iter().map(|client| client.id);
            let rules = ids.map(|id| (id, accounts.rules(Owner::Client(accounts.team_of(id)))));
            let payload = serde_json::to_vec(&rules.collect::<BTreeMap<_, _>>());
            Ok((Response::Done, payload.unwrap_or_default()))
        }
        Request::SetRules(client, rules) => {
            let is_valid = |name: &String| is_valid_name(name) || name.parse::<NodeKeyId>().is_ok();
            if rules.models.len() > MAX_MODELS || !rules.models.iter().all(is_valid) {
                return Err(RequestError::Models);
            }
            store(shared, team_of(client)?, &rules).await
        }
        Request::Join { client, member } => {
            team_of(client)?;
            let team = team_of(member)?;
            store(shared, client, &Membership { team }).await
        }
    }
}

async fn store<T: Record + Sync>(shared: &Shared, key: NodeKeyId, record: &T) -> Answer {
    shared.accounts.store(&key.to_string(), record).await?;
    Ok((Response::Done, Vec::new()))
}

async fn renew(shared: &Arc<Shared>, caller: Owner, csr: Vec<u8>) -> Answer {
    let (key, _) = Authority::parse_csr(&csr)?;
    let accounts = &shared.accounts;
    let client = accounts.clients().into_iter().find(|it| it.id == key);
    let client = client.filter(|_| caller == Owner::Client(accounts.team_of(key)));
    if !accounts.renews(&client.ok_or(AdmissionError::NotClient)?) {
        return Err(RequestError::NotRenewed);
    }
    let admissions = shared.admissions.clone();
    let renewed = tokio::task::spawn_blocking(move || admissions.renew_client(&csr)).await;
    let (certificate, valid_s) = renewed.map_err(|_| RequestError::Stopped)??;
    Ok((Response::Renewed(valid_s), certificate.to_vec()))
}
