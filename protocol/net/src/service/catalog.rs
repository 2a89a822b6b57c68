//! The catalog service resolves the names of published models, and serves the small files of a
//! model that clients need. Each stream carries one request.

use serde::{Deserialize, Serialize};

use super::{Dialer, LeaderStream, ServiceError, receive, send};
use crate::error::TransportError;
use crate::identity::Id;
use crate::leader::MAX_FAILOVER_RETRIES;
use crate::models::REGISTERED_FILE;

/// The service's name.
pub const SERVICE: &str = "catalog/1";
/// Maximum length of a model's name.
pub const MAX_NAME_BYTES: usize = 64;
/// Maximum size of a file sent to a client. Published tokenizers reach 40 MiB.
pub const MAX_FILE_BYTES: u64 = 256 << 20;
/// The files that clients may fetch. Weights and keys are for nodes only, and so is anything else
/// that was in a pushed folder.
pub const CLIENT_FILES: [&str; 10] = [
    REGISTERED_FILE,
    "manifest.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "chat_template.jinja",
    "generation_config.json",
    "config.json",
    "sentence.json",
    "classifier.json",
    "fidelity.json",
];

/// A request to the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Request {
    /// Looks up the id of the published model with this name or hexadecimal id.
    Find(String),
    /// Requests the model's files that are listed in [`CLIENT_FILES`].
    Files(Id<32>),
    /// Assigns a name to a published model, removing it from any other model. Administrators only.
    SetName(Id<32>, String),
}

/// A frame of the catalog's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Response {
    /// The model's id.
    Found(Id<32>),
    /// There is no such model; these are the names that exist.
    NotFound(Vec<String>),
    /// The name of a file, whose bytes are the payload.
    File(String),
    /// The request is complete.
    Done,
    /// The request failed, with cause and remedy.
    Failed(String),
}

/// Returns whether `name` is a valid model name. The name is also used as a folder name.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !name.is_empty()
        && name.len() <= MAX_NAME_BYTES
        && !name.starts_with('.')
        && name.bytes().all(allowed)
}

/// Sends a request to the leader, and again if the leader is lost. Every request is safe to repeat.
async fn call(
    dialer: &mut Dialer,
    request: &Request,
) -> Result<Vec<(Response, Vec<u8>)>, ServiceError> {
    let mut retries = 0..MAX_FAILOVER_RETRIES;
    loop {
        match exchange(dialer.open(SERVICE).await?, request).await {
            Err(error) if error.is_temporary() && retries.next().is_some() => {}
            outcome => return outcome,
        }
    }
}

/// Sends a request and collects the frames of its response.
async fn exchange(
    mut stream: LeaderStream,
    request: &Request,
) -> Result<Vec<(Response, Vec<u8>)>, ServiceError> {
    send(&mut stream.send, request, &[]).await?;
    let mut frames = Vec::new();
    let outcome = loop {
        match receive(&mut stream.recv, MAX_FILE_BYTES).await? {
            Some((Response::Done, _)) => break Ok(frames),
            Some((Response::Failed(reason), _)) => break Err(ServiceError::refused(reason)),
            Some(_) if frames.len() == CLIENT_FILES.len() => {
                break Err(ServiceError::Invalid("too many files".to_owned()));
            }
            Some(frame) => frames.push(frame),
            None => break Err(TransportError::Truncated("before the catalog's response").into()),
        }
    };
    stream.close().await;
    outcome
}

/// Returns the id of the published model with this name or hexadecimal id. If there is none, the
/// inner error lists the names that exist.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, refuses, or sends an invalid response.
pub async fn find(
    dialer: &mut Dialer,
    name: &str,
) -> Result<Result<[u8; 32], Vec<String>>, ServiceError> {
    let frame = call(dialer, &Request::Find(name.to_owned())).await?.pop();
    read_found(name, frame.map(|(response, _)| response))
}

/// Reads the response to [`Request::Find`]. Only the coordinator vouches for a name, but a caller
/// who gives an id must get that model, even if another one has the id as its name.
fn read_found(
    name: &str,
    response: Option<Response>,
) -> Result<Result<[u8; 32], Vec<String>>, ServiceError> {
    match response {
        Some(Response::Found(model)) if name.parse::<Id<32>>().is_ok_and(|id| id != model) => Err(
            ServiceError::Invalid(format!("the model {name} was requested, not {model}")),
        ),
        Some(Response::Found(model)) => Ok(Ok(model.0)),
        Some(Response::NotFound(names)) => Ok(Err(names
            .into_iter()
            .filter(|name| is_valid_name(name))
            .collect())),
        _ => Err(ServiceError::Invalid(
            "a model's id was expected".to_owned(),
        )),
    }
}

/// Downloads a model's client files, as names and contents. The caller must check them against the
/// model's id.
///
/// # Errors
/// As [`find`], and also for a file that is not in [`CLIENT_FILES`].
pub async fn files(
    dialer: &mut Dialer,
    model: [u8; 32],
) -> Result<Vec<(String, Vec<u8>)>, ServiceError> {
    let file = |frame| match frame {
        (Response::File(name), bytes) if CLIENT_FILES.contains(&name.as_str()) => Ok((name, bytes)),
        _ => Err(ServiceError::Invalid(
            "a file of a model was expected".to_owned(),
        )),
    };
    call(dialer, &Request::Files(Id(model)))
        .await?
        .into_iter()
        .map(file)
        .collect()
}

/// Assigns a name to a published model.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached or refuses, as it does for anyone but an
/// administrator.
pub async fn set_name(
    dialer: &mut Dialer,
    model: [u8; 32],
    name: &str,
) -> Result<(), ServiceError> {
    call(dialer, &Request::SetName(Id(model), name.to_owned()))
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_coordinator_cannot_answer_an_id_with_another_model() {
        let (wanted, other) = (Id([0xab; 32]), Id([2; 32]));
        let read = |name: &str, model| read_found(name, Some(Response::Found(model)));
        assert_eq!(read("tiny", other).unwrap(), Ok(other.0));
        assert_eq!(read(&wanted.to_string(), wanted).unwrap(), Ok(wanted.0));
        assert!(read(&wanted.to_string(), other).is_err());
    }
}
