//! The teams service lets a team outlast its credentials, and limits it to models. A team is the owner
//! of jobs, limits and usage, and has the id of its first credential. Each stream carries one request.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Dialer, ServiceError, receive, send};
use crate::error::TransportError;
use crate::identity::{Credential, NodeKeyId, unix_now};

/// The service's name.
pub const SERVICE: &str = "teams/1";
/// The lifetime of a client's credential for which none was chosen.
pub const DEFAULT_LIFETIME_S: u64 = 90 * 86_400;
/// Maximum number of models to which a team is limited.
pub const MAX_MODELS: usize = 16;
/// Maximum size of a request's payload, which is a certificate request.
pub const MAX_REQUEST_BYTES: u64 = 4 << 10;
/// Maximum size of a response's payload.
const MAX_RESPONSE_BYTES: u64 = 16 << 20;

/// The rules for a team, beside its [`super::accounts::Limits`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Rules {
    /// Whether its credentials renew themselves, if the administrator has chosen.
    pub renews: Option<bool>,
    /// The names or ids of the only models that it may use. Empty allows all.
    pub models: Vec<String>,
    /// The total size of the models that it may push. With 0, it pushes none.
    pub push_bytes: u64,
}

impl Rules {
    /// Returns whether a credential with this lifetime renews itself. A chosen lifetime is meant to end.
    #[must_use]
    pub fn renews(&self, lifetime_s: u64) -> bool {
        self.renews.unwrap_or(lifetime_s == DEFAULT_LIFETIME_S)
    }
}

/// A request. Only `Renew` is for clients, and the others are for administrators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Asks for a new certificate of the caller's key. The payload is the certificate request.
    Renew,
    /// Asks for the rules of every client.
    Rules,
    /// Replaces the rules of a client's team.
    SetRules(NodeKeyId, Rules),
    /// Makes a new client a member of another's team.
    Join {
        /// The new client.
        client: NodeKeyId,
        /// A client of the team.
        member: NodeKeyId,
    },
}

/// A response's header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The payload is a certificate that is valid for this many seconds.
    Renewed(u64),
    /// For `Rules`, the payload has them by client, as JSON.
    Done,
    /// The cause and remedy.
    Failed(String),
}

async fn call(
    dialer: &mut Dialer,
    request: &Request,
    payload: &[u8],
) -> Result<(Response, Vec<u8>), ServiceError> {
    let mut stream = dialer.open(SERVICE).await?;
    send(&mut stream.send, request, payload).await?;
    let frame = receive(&mut stream.recv, MAX_RESPONSE_BYTES).await?;
    stream.close().await;
    match frame.ok_or(TransportError::Truncated("before the response"))? {
        (Response::Failed(reason), _) => {
            let retry = false;
            Err(TransportError::Refused { reason, retry }.into())
        }
        response => Ok(response),
    }
}

/// Replaces a client's certificate with a later one of the same key.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, or refuses.
pub async fn renew(dialer: &mut Dialer, credential: &mut Credential) -> Result<(), ServiceError> {
    let csr = credential.key.signing_request();
    let csr = csr.map_err(|error| ServiceError::Invalid(error.to_string()))?;
    let asked_unix_s = unix_now();
    let (Response::Renewed(valid_s), certificate) = call(dialer, &Request::Renew, &csr).await?
    else {
        return Err(ServiceError::Invalid(
            "a certificate was expected".to_owned(),
        ));
    };
    credential.certificate = certificate;
    credential.issued_unix_s = asked_unix_s;
    credential.expires_unix_s = asked_unix_s.saturating_add(valid_s);
    Ok(())
}

/// Returns the rules of every client.
///
/// # Errors
/// As [`renew`].
pub async fn rules(dialer: &mut Dialer) -> Result<BTreeMap<NodeKeyId, Rules>, ServiceError> {
    let (_, payload) = call(dialer, &Request::Rules, &[]).await?;
    serde_json::from_slice(&payload).map_err(|error| ServiceError::Invalid(error.to_string()))
}

/// Sends an administrator's change.
///
/// # Errors
/// As [`renew`].
pub async fn change(dialer: &mut Dialer, request: &Request) -> Result<(), ServiceError> {
    call(dialer, request, &[]).await.map(drop)
}
