//! Implements the coordinator's side of the catalog service, which finds published models by name
//! and sends clients their small files.

use std::time::Duration;

use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::error::TransportError;
use obelysk_net::identity::Id;
use obelysk_net::service::catalog::{CLIENT_FILES, MAX_FILE_BYTES, Request, Response};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};

use crate::accounts::Owner;
use crate::models::PublishError;
use crate::shared::Shared;
use crate::team_models::{self, TeamModelError};

/// Timeout for one request and its response, enough for a 40 MiB tokenizer over a slow link.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Model(#[from] PublishError),
    #[error(transparent)]
    NotAllowed(#[from] AdmissionError),
    #[error(transparent)]
    Team(#[from] TeamModelError),
}

/// Answers one request.
pub(super) async fn serve(
    shared: &Shared,
    caller: Owner,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    let exchange = async {
        service::accept(send).await?;
        let Some((request, _)) = service::receive(recv, 0).await? else {
            return Ok(());
        };
        let result = respond(shared, caller, request, send).await?;
        if result.is_err() && shared.is_stepping_down().await {
            // Without a final response, the client repeats its request.
            return Ok(());
        }
        let final_response = match result {
            Ok(()) => Response::Done,
            Err(error) => Response::Failed(error.to_string()),
        };
        service::send(send, &final_response, &[]).await
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .map_err(|_| TransportError::Timeout(TIMEOUT.as_secs()))?
}

/// Sends every frame of a response except the last. The inner error is reported to the client.
async fn respond(
    shared: &Shared,
    caller: Owner,
    request: Request,
    send: &mut SendStream,
) -> Result<Result<(), RequestError>, ServiceError> {
    // A model that the caller may not use looks exactly like one that is not published.
    let may_use = |model: &[u8; 32]| shared.accounts.may_use(caller, &shared.models, *model);
    match request {
        Request::Find(name) => {
            let found = match shared.models.find(&name).ok().filter(may_use) {
                Some(model) => Response::Found(Id(model)),
                None => {
                    let names = shared.models.all_names().into_iter();
                    let visible = names.filter(|(model, _)| may_use(model));
                    Response::NotFound(visible.flat_map(|(_, names)| names).collect())
                }
            };
            service::send(send, &found, &[]).await.map(Ok)
        }
        Request::Files(model) if !may_use(&model.0) => {
            Ok(Err(PublishError::NotPublished(model).into()))
        }
        Request::Files(model) => {
            let manifest = match shared.models.manifest_of(model.0).await {
                Ok(manifest) => manifest,
                Err(error) => return Ok(Err(error.into())),
            };
            let files = manifest
                .files
                .iter()
                .filter(|file| CLIENT_FILES.contains(&file.name.as_str()));
            for file in files.filter(|file| file.blob.length <= MAX_FILE_BYTES) {
                match shared.blobs.get(file.blob).await {
                    Ok(bytes) => {
                        service::send(send, &Response::File(file.name.clone()), &bytes).await?
                    }
                    Err(error) => return Ok(Err(PublishError::from(error).into())),
                }
            }
            Ok(Ok(()))
        }
        Request::SetName(model, name) if caller == Owner::Administrator => Ok(shared
            .models
            .set_name(model.0, &name)
            .await
            .map_err(RequestError::from)),
        Request::SetName(model, name) if let Owner::Client(team) = caller => {
            let named = team_models::set_name(shared, team, model.0, &name).await;
            Ok(named.map_err(RequestError::from))
        }
        _ => Ok(Err(AdmissionError::NotAdmin.into())),
    }
}
