//! Service streams: QUIC streams for cluster features that the wire's messages do not cover.
//!
//! A stream begins with `OBLS` and a service's name, padded with zeros to the size of a frame
//! header. The coordinator accepts or refuses it in one frame. Each frame is a JSON header and a raw
//! payload. If the coordinator does not have the service, the caller reports
//! [`ServiceError::Unsupported`].
//!
//! The types in this module describe the messages between processes of the same release. They are
//! not a stable Rust API.

pub mod accounts;
pub mod backlog;
pub mod catalog;
pub mod devices;
mod dial;
mod frame;
pub mod generate;
pub mod gpu;
pub mod head;
pub mod jobs;
pub mod link;
pub mod masks;
pub mod placement;
pub mod score;
pub mod stages;
pub mod supply;
pub mod task_jobs;
pub mod tasks;
pub mod teams;
pub mod weights;

use std::time::Duration;

use obelysk_wire::{HEADER_BYTES, Message};
use quinn::{Connection, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;

use crate::error::TransportError;
use crate::transport::{connection_error, read_message_within, with_close_reason};
pub use dial::{Dialer, LeaderStream};
pub use frame::{MAX_HEADER_BYTES, receive, receive_header, receive_payload, send};

const MAGIC: [u8; 4] = *b"OBLS";
/// How long the coordinator may take to accept or refuse a service.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a service cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// The connection failed, or the coordinator refused.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The coordinator does not have the service.
    #[error(
        "the coordinator does not have the service `{0}`; install the same release on both machines"
    )]
    Unsupported(String),
    /// The peer violated the service's protocol.
    #[error("the peer sent an invalid frame ({0}); install the same release on both machines")]
    Invalid(String),
    /// The coordinator has no suitable nodes at the moment, or too many requests.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
    /// The client's credential has used up a quota.
    #[error("the cluster refused the request: {0}")]
    OverQuota(String),
    /// The request names something that does not exist.
    #[error("{0}")]
    NotFound(String),
}

impl ServiceError {
    /// Creates a permanent refusal: repeating the request will not help.
    #[must_use]
    pub fn refused(reason: impl Into<String>) -> Self {
        TransportError::Refused {
            reason: reason.into(),
            retry: false,
        }
        .into()
    }

    /// Whether trying again later may succeed.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(self, Self::Transport(error) if !error.is_permanent())
            || matches!(self, Self::Unavailable(_))
    }
}

/// The coordinator's first frame on a service stream.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Admission {
    Accepted,
    Unknown,
    Refused { reason: String, retry: bool },
}

/// The first item on a stream that a peer opened. It is unrelated to the opening of a commitment.
#[derive(Debug)]
#[non_exhaustive]
#[expect(
    clippy::large_enum_variant,
    reason = "each is matched at once, and never stored"
)]
pub enum Opening {
    /// A message of wire version 1.
    Message(Message),
    /// The name of a service, such as `catalog/1`.
    Service(String),
}

/// Reads the beginning of a stream; `None` if it is empty. A message may have up to `limit` bytes.
/// Not cancel-safe.
///
/// # Errors
/// As [`read_message_within`].
pub async fn read_opening(
    recv: &mut RecvStream,
    limit: u32,
) -> Result<Option<Opening>, TransportError> {
    let mut preamble = Vec::with_capacity(HEADER_BYTES);
    let read = (&mut *recv)
        .take(HEADER_BYTES as u64)
        .read_to_end(&mut preamble)
        .await;
    read.map_err(|error| TransportError::Lost(error.to_string()))?;
    if let Some(name) = preamble.strip_prefix(&MAGIC) {
        let name = name
            .iter()
            .take_while(|byte| byte.is_ascii_graphic())
            .map(|&byte| char::from(byte));
        return Ok(Some(Opening::Service(name.collect())));
    }
    let message = read_message_within(&mut preamble.as_slice().chain(recv), limit).await?;
    Ok(message.map(Opening::Message))
}

/// Opens a stream to a service, whose name has at most 12 bytes, and waits until the coordinator
/// has accepted it.
///
/// # Errors
/// [`ServiceError`] if the coordinator lacks or refuses the service, does not answer in time, or
/// the connection breaks.
pub async fn open(
    connection: &Connection,
    name: &str,
) -> Result<(SendStream, RecvStream), ServiceError> {
    let exchange = async {
        let (mut send, mut recv) = connection
            .open_bi()
            .await
            .map_err(|error| connection_error(&error))?;
        let mut preamble = [&MAGIC, name.as_bytes()].concat();
        preamble.resize(HEADER_BYTES, 0);
        send.write_all(&preamble)
            .await
            .map_err(|error| TransportError::Lost(error.to_string()))?;
        read_admission(&mut recv, name).await?;
        Ok((send, recv))
    };
    let timed_out = TransportError::Timeout(OPEN_TIMEOUT.as_secs());
    match tokio::time::timeout(OPEN_TIMEOUT, exchange)
        .await
        .map_err(|_| timed_out)?
    {
        Err(ServiceError::Transport(error)) => Err(with_close_reason(connection, error).into()),
        opened => opened,
    }
}

/// Waits until the peer has accepted or refused.
async fn read_admission(recv: &mut RecvStream, name: &str) -> Result<(), ServiceError> {
    match receive(recv, 0).await? {
        Some((Admission::Accepted, _)) => Ok(()),
        Some((Admission::Refused { reason, retry }, _)) => {
            Err(TransportError::Refused { reason, retry }.into())
        }
        Some((Admission::Unknown, _)) | None => Err(ServiceError::Unsupported(name.to_owned())),
    }
}

/// Notifies the peer that the service is ready.
///
/// # Errors
/// [`ServiceError`] if the connection broke.
pub async fn accept(stream: &mut SendStream) -> Result<(), ServiceError> {
    send(stream, &Admission::Accepted, &[]).await
}

/// Refuses the service, sending the peer the reason and whether to retry.
///
/// # Errors
/// [`ServiceError`] if the connection broke.
pub async fn refuse(
    stream: &mut SendStream,
    reason: &str,
    retry: bool,
) -> Result<(), ServiceError> {
    send(
        stream,
        &Admission::Refused {
            reason: reason.to_owned(),
            retry,
        },
        &[],
    )
    .await
}

/// Notifies the peer that this release has no such service.
///
/// # Errors
/// [`ServiceError`] if the connection broke.
pub async fn refuse_unknown(stream: &mut SendStream) -> Result<(), ServiceError> {
    send(stream, &Admission::Unknown, &[]).await
}

#[cfg(test)]
mod tests;
