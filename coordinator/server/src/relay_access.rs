//! The relay service tells a member of the cluster where the coordinator's relay is, and gives the
//! member its own key. This module has both sides of the exchange.

use std::time::Duration;

use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{Credential, Id, NodeKeyId};
use obelysk_net::service::{self, Dialer, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use serde::{Deserialize, Serialize};

use crate::handle::Handle;
pub use crate::relay_keys::{KeyIssuer, KeyRequest, RelayAccess};
use crate::shared::Shared;

/// The service's name.
pub(super) const SERVICE: &str = "relay/1";
/// Timeout for the request and its response.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Separates the seed from every other use of a member's private key.
const SEED_CONTEXT: &str = "obelysk relay seed 1";

#[derive(Serialize, Deserialize)]
struct Request {
    seed: Id<32>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Response {
    Access(RelayAccess),
    Failed(String),
}

impl Handle {
    /// Offers a relay to the cluster's members from now on. Only the first call has an effect.
    pub fn offer_relay(&self, issuer: KeyIssuer) {
        self.shared.relay.get_or_init(|| issuer);
    }
}

/// Answers one request. `member` is the id in the peer's certificate, if it presented one.
pub(super) async fn serve(
    shared: &Shared,
    member: Option<NodeKeyId>,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    let Some(issuer) = shared.relay.get().cloned() else {
        return service::refuse_unknown(send).await;
    };
    let Some(member) = member.filter(|member| shared.admissions.is_current(*member)) else {
        // Name a revocation or an eviction, if that is the cause.
        let errors = member.into_iter().flat_map(|member| {
            let node = shared.admissions.member(member).err();
            let eviction = node.filter(|error| matches!(error, AdmissionError::Evicted { .. }));
            eviction.or(shared.admissions.authorise_client(member).err())
        });
        let error = errors.last().unwrap_or(AdmissionError::NotClient);
        return service::refuse(send, &error.to_string(), false).await;
    };
    let is_admin = shared.admissions.is_admin(member);
    within_timeout(async {
        service::accept(send).await?;
        let Some((Request { seed }, _)) = service::receive(recv, 0).await? else {
            return Ok(());
        };
        let request = KeyRequest {
            member,
            is_admin,
            seed,
        };
        let issued = tokio::task::spawn_blocking(move || issuer(request)).await;
        let issued = issued.unwrap_or_else(|error| Err(error.to_string()));
        service::send(
            send,
            &issued.map_or_else(Response::Failed, Response::Access),
            &[],
        )
        .await
    })
    .await
}

/// Requests the relay's URL and the key of this credential, which `dialer` must present. Returns
/// `None` if the coordinator has no relay.
///
/// # Errors
/// [`ServiceError`] if the coordinator is unreachable or refuses the credential.
pub async fn request(
    dialer: &mut Dialer,
    credential: &Credential,
) -> Result<Option<RelayAccess>, ServiceError> {
    let mut stream = match dialer.open(SERVICE).await {
        Err(ServiceError::Unsupported(_)) => return Ok(None),
        opened => opened?,
    };
    let seed = Id(blake3::derive_key(SEED_CONTEXT, &credential.key.to_pkcs8()));
    let response = within_timeout(async {
        service::send(&mut stream.send, &Request { seed }, &[]).await?;
        service::receive(&mut stream.recv, 0).await
    })
    .await;
    stream.close().await;
    match response?
        .ok_or(TransportError::Truncated("before the relay's key"))?
        .0
    {
        Response::Access(access) => Ok(Some(access)),
        Response::Failed(reason) => Err(ServiceError::refused(reason)),
    }
}

async fn within_timeout<T>(
    exchange: impl Future<Output = Result<T, ServiceError>>,
) -> Result<T, ServiceError> {
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .map_err(|_| TransportError::Timeout(TIMEOUT.as_secs()))?
}
