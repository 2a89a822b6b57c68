//! Serves the administrative requests that a team may send about what is its own: the details and logs of its
//! jobs, and the models that it pushes. Anything of another team looks as if it did not exist.

use std::sync::Arc;

use obelysk_coordinator_core::JobId;
use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::transport::quinn::{Connection, SendStream};
use obelysk_net::transport::{read_message, write_message};
use obelysk_wire::{MAX_TEXT_BYTES, Message, Models, Refused};

use crate::accounts::Owner;
use crate::admin::{IDLE_TIMEOUT, published_message, withdrawn_message};
use crate::limits::HANDSHAKE_TIMEOUT;
use crate::replies::{clip, refuse};
use crate::shared::Shared;
use crate::team_models::{self, TeamModelError};
use crate::{admin_queries, bulk};

pub(super) const fn is_team_request(message: &Message) -> bool {
    matches!(
        message,
        Message::JobsAfter(_)
            | Message::JobItemsGet(_)
            | Message::JobLogAfter(_)
            | Message::ModelsAfter(_)
            | Message::ModelPublish(_)
            | Message::ModelWithdraw(_)
    )
}

/// Returns the team of a client whose credential is valid now.
pub(super) fn team_of(shared: &Shared, key: NodeKeyId) -> Result<NodeKeyId, AdmissionError> {
    match shared.admissions.authorise_client(key) {
        Ok(()) => Ok(shared.accounts.team_of(key)),
        Err(AdmissionError::NotClient) => Err(AdmissionError::NotAdmin),
        Err(error) => Err(error),
    }
}

/// Answers the first request, and then each further one on its own stream.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    connection: &Connection,
    key: NodeKeyId,
    first: Message,
    mut send: SendStream,
) -> Result<(), TransportError> {
    write_message(&mut send, &answer(shared, key, first).await).await?;
    let _ = send.finish();
    while let Ok(Ok((mut send, mut recv))) =
        tokio::time::timeout(IDLE_TIMEOUT, connection.accept_bi()).await
    {
        let request = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_message(&mut recv)).await;
        match request.unwrap_or(Err(TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs())))? {
            Some(Message::BlobOffer(offer)) => {
                let team = team_of(shared, key).map_err(|_| TeamModelError::NotAllowed);
                match team.and_then(|team| team_models::admit_file(shared, team, offer.blob)) {
                    Ok(team) => {
                        bulk::receive_model_file(shared, Some(team), offer.blob, send, recv).await?
                    }
                    Err(error) => return refuse(&mut send, false, &error.to_string()).await,
                }
            }
            Some(request) => {
                write_message(&mut send, &answer(shared, key, request).await).await?;
                let _ = send.finish();
            }
            None => break,
        }
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    #[error(transparent)]
    Model(#[from] TeamModelError),
}

async fn answer(shared: &Arc<Shared>, key: NodeKeyId, request: Message) -> Message {
    execute(shared, key, request).await.unwrap_or_else(|error| {
        Message::Refused(Refused {
            retry: matches!(&error, RequestError::Admission(error) if error.is_transient()),
            reason: clip(error.to_string(), MAX_TEXT_BYTES),
        })
    })
}

async fn execute(
    shared: &Arc<Shared>,
    key: NodeKeyId,
    request: Message,
) -> Result<Message, RequestError> {
    let team = team_of(shared, key)?;
    let owner = Owner::Client(team);
    let is_own = |job: JobId| shared.accounts.owner_of(job) == Some(owner);
    let job = match &request {
        Message::JobsAfter(page) => {
            return Ok(admin_queries::jobs_page(shared, page.job, is_own).await?);
        }
        Message::JobItemsGet(get) => JobId(get.job),
        Message::JobLogAfter(page) => JobId(page.job),
        Message::ModelsAfter(page) => {
            team_models::allowance(shared, team)?;
            let mut after = page.model;
            // An empty page ends the list, so one that has only others' models is skipped.
            loop {
                let mut models = shared.models.page_after(after).await;
                let last = models.last().map(|entry| entry.model);
                models.retain(|entry| shared.accounts.may_use(owner, &shared.models, entry.model));
                match last.filter(|_| models.is_empty()) {
                    Some(last) => after = last,
                    None => return Ok(Message::Models(Models { models })),
                }
            }
        }
        Message::ModelPublish(it) => {
            let bytes = team_models::publish(shared, team, it.model, it.manifest).await?;
            tracing::info!(model = %Id(it.model), %team, bytes, "model published");
            return Ok(published_message(it.model, bytes, ""));
        }
        Message::ModelWithdraw(it) => {
            let was_published = team_models::withdraw(shared, team, it.model).await?;
            return Ok(withdrawn_message(it.model, was_published)?);
        }
        _ => return Err(AdmissionError::NotAdmin.into()),
    };
    if !is_own(job) {
        return Err(AdmissionError::NoSuch(format!("job {job}")).into());
    }
    Ok(admin_queries::answer(shared, request).await?)
}
