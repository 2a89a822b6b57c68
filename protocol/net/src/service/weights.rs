//! Lets a node download a segment's weights from another machine than the leader: from a follower, or
//! from a node that shares its copy. Such a machine is a *source*.
//!
//! The leader still decides who may have a file. It names a source, and gives the node a *ticket*,
//! which is a keyed hash of the file's digest and an expiry, under that source's secret.
//! The source sends the file to
//! the holder of the ticket. It is not trusted: every chunk is checked against the digest.

use std::sync::Arc;
use std::time::Duration;

use obelysk_wire::{BlobRef, Message};
use quinn::{Connection, RecvStream, SendStream};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::sign::SingleCertAndKey;
use serde::{Deserialize, Serialize};

use super::{ServiceError, accept, open, receive, refuse, send};
use crate::address::CoordinatorAddress;
use crate::error::TransportError;
use crate::identity::{Id, unix_now};
use crate::transport::{
    BlobSource, CLOSE_DONE, CompleteBlob, Fingerprint, PartialBlobs, ProgressCallback, SERVER_NAME,
    ServerTls, answer_fetch, connect, connection_error, fetch_with_progress,
    raise_limits_for_member, read_message_within,
};

/// The leader's service, on a node's connection. A stream begins with a [`Request`].
pub const SERVICE: &str = "sources/1";
/// A source's service, on a connection of its own. The stream carries one [`Ticket`].
pub const TICKET_SERVICE: &str = "weights/1";
/// Time in which a peer must present its ticket, and then ask for the file.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which a download must start. A member's clock may be five minutes off, either way.
const TICKET_LIFETIME_S: u64 = 900;
/// Maximum size of the request for a file, which has a digest and two numbers.
const MAX_FETCH_BYTES: u32 = 1 << 10;

/// A node's request to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Makes this node a source for as long as the stream is open. Each further frame lists the
    /// digests of all files that it has.
    Offer(Offer),
    /// Asks where to download a file. The leader sends [`Answer`]s, and counts the download against its
    /// source until the stream ends.
    Find(Wanted),
}

/// The place and the secret of a node that shares its weights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The host at which other nodes reach it. With `None`, that is the one that the leader sees.
    pub host: Option<String>,
    /// Its port, for UDP and TCP.
    pub port: u16,
    /// The fingerprint of the key that certifies it.
    pub pin: Id<32>,
    /// The key of its tickets.
    pub secret: Id<32>,
}

/// A file that a node is about to download.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The file's digest.
    pub digest: Id<32>,
    /// The file's size.
    pub length: u64,
    /// The addresses of the sources that have failed this node.
    pub avoided: Vec<String>,
    /// Whether this node will be a source of the file, so that others may wait for it.
    pub will_share: bool,
}

/// The leader's answer to [`Request::Find`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// All sources are busy, and another is about to appear. A further answer follows.
    Wait,
    /// Download from the leader.
    Leader,
    /// Download from this source.
    Source {
        /// Its `host:port#fingerprint`.
        address: String,
        /// The permission.
        ticket: Ticket,
    },
}

/// The permission to download one file from one source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    digest: Id<32>,
    length: u64,
    expires_unix_s: u64,
    code: Id<32>,
}

impl Ticket {
    /// Issues the ticket for a file of the source that has this secret.
    #[must_use]
    pub fn new(secret: &[u8; 32], blob: BlobRef) -> Self {
        let expires_unix_s = unix_now() + TICKET_LIFETIME_S;
        Self {
            digest: Id(blob.digest),
            length: blob.length,
            expires_unix_s,
            code: Id(Self::code(secret, blob, expires_unix_s).into()),
        }
    }

    fn code(secret: &[u8; 32], blob: BlobRef, expires_unix_s: u64) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(secret);
        hasher.update(&blob.digest);
        hasher.update(&blob.length.to_le_bytes());
        hasher.update(&expires_unix_s.to_le_bytes()).finalize()
    }

    const fn blob(&self) -> BlobRef {
        BlobRef {
            digest: self.digest.0,
            length: self.length,
        }
    }

    fn is_valid(&self, secret: &[u8; 32], now: u64) -> bool {
        // Comparing a `Hash` takes constant time.
        Self::code(secret, self.blob(), self.expires_unix_s) == self.code.0
            && now < self.expires_unix_s
    }
}

/// The keys of a node that shares its weights. They last as long as its process.
pub struct SourceKeys {
    /// Its certificate, under an authority of its own. The cluster's would let it pose as a coordinator.
    pub tls: ServerTls,
    /// The fingerprint of that authority.
    pub pin: Fingerprint,
    /// The key of its tickets.
    pub secret: [u8; 32],
}

impl SourceKeys {
    /// Generates new keys.
    ///
    /// # Errors
    /// [`TransportError::Setup`] if the system's random number generator fails.
    pub fn generate() -> Result<Self, TransportError> {
        let setup_error = |error: rcgen::Error| TransportError::Setup(error.to_string());
        let new_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(setup_error);
        let authority_key = new_key()?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let authority = params.self_signed(&authority_key).map_err(setup_error)?;
        let issuer = Issuer::new(params, authority_key);
        let key = new_key()?;
        let mut params = CertificateParams::new([SERVER_NAME.to_owned()]).map_err(setup_error)?;
        (params.distinguished_name).push(rcgen::DnType::CommonName, "source of weights");
        let certificate = params.signed_by(&key, &issuer).map_err(setup_error)?;
        let authority = authority.der().clone();
        let chain = vec![certificate.der().clone(), authority.clone()];
        let certified = ServerTls::certified(chain, &key.serialize_der())?;
        let mut secret = [0; 32];
        SystemRandom::new()
            .fill(&mut secret)
            .map_err(|_| TransportError::Setup("the random number generator failed".to_owned()))?;
        Ok(Self {
            pin: Fingerprint::of_certificate(&authority)?,
            tls: ServerTls {
                certificates: Arc::new(SingleCertAndKey::from(certified)),
                authority,
            },
            secret,
        })
    }
}

/// Reads the ticket on a stream of [`TICKET_SERVICE`], and returns its file if it is valid.
///
/// # Errors
/// [`ServiceError`] if the peer sends no ticket in time, or the connection breaks.
pub async fn check_ticket(
    secret: &[u8; 32],
    answers: &mut SendStream,
    requests: &mut RecvStream,
) -> Result<Option<BlobRef>, ServiceError> {
    accept(answers).await?;
    let ticket = tokio::time::timeout(REQUEST_TIMEOUT, receive::<Ticket>(requests, 0)).await;
    let ticket = ticket.map_err(|_| TransportError::Timeout(REQUEST_TIMEOUT.as_secs()))??;
    let ticket = ticket.map(|(ticket, _)| ticket);
    Ok(ticket
        .filter(|it| it.is_valid(secret, unix_now()))
        .map(|it| it.blob()))
}

/// Sends a file to the peer whose ticket for it was just checked, or refuses if `file` is `None`.
///
/// # Errors
/// [`ServiceError`] if the peer asks for anything else, the file cannot be read, or the connection
/// breaks.
pub async fn send_file(
    connection: &Connection,
    answers: &mut SendStream,
    file: Option<&dyn BlobSource>,
) -> Result<(), ServiceError> {
    let Some(file) = file else {
        return refuse(answers, "this machine has no such file for you", false).await;
    };
    let _raised_limits = raise_limits_for_member(connection);
    accept(answers).await?;
    let request = async {
        let stream = connection.accept_bi().await;
        let (send, mut recv) = stream.map_err(|error| connection_error(&error))?;
        let message = read_message_within(&mut recv, MAX_FETCH_BYTES).await?;
        Ok::<_, TransportError>((send, message))
    };
    let request = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    match request.map_err(|_| TransportError::Timeout(REQUEST_TIMEOUT.as_secs()))?? {
        (mut send, Some(Message::BlobFetch(fetch))) if fetch.blob == file.blob() => {
            answer_fetch(&mut send, file, &fetch).await?;
            let _ = send.finish();
            // The last chunks are still in flight, and closing the connection would drop them.
            let _ = send.stopped().await;
            Ok(())
        }
        _ => Err(ServiceError::Invalid("not the ticket's file".to_owned())),
    }
}

/// Downloads a ticket's file from its source, resuming from any partial download in `parts`.
///
/// # Errors
/// [`TransportError`] if the source is unreachable, refuses or sends other bytes, the disk is full, or
/// `on_progress` cancels the download.
pub async fn fetch(
    source: &CoordinatorAddress,
    ticket: &Ticket,
    parts: &Arc<PartialBlobs>,
    on_progress: &ProgressCallback<'_>,
) -> Result<CompleteBlob, TransportError> {
    let (_endpoint, connection) = connect(source, None).await?;
    let present_ticket = async {
        let (mut requests, mut answers) = open(&connection, TICKET_SERVICE).await?;
        send(&mut requests, ticket, &[]).await?;
        super::read_admission(&mut answers, TICKET_SERVICE).await
    };
    let blob = ticket.blob();
    let fetched = match tokio::time::timeout(super::OPEN_TIMEOUT, present_ticket).await {
        Ok(Ok(())) => fetch_with_progress(&connection, parts, blob, blob.length, on_progress).await,
        Ok(Err(error)) => Err(TransportError::Lost(error.to_string())),
        Err(_) => Err(TransportError::Timeout(super::OPEN_TIMEOUT.as_secs())),
    };
    connection.close(CLOSE_DONE, b"done");
    fetched
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_valid_only_for_its_file_its_source_and_its_time() {
        let blob = BlobRef::of(b"weights");
        let ticket = Ticket::new(&[1; 32], blob);
        let now = unix_now();
        assert!(ticket.is_valid(&[1; 32], now) && !ticket.is_valid(&[2; 32], now));
        let other_file = Ticket {
            digest: Id(BlobRef::of(b"secrets").digest),
            ..ticket
        };
        let other_length = Ticket {
            length: 8,
            ..ticket
        };
        let extended = Ticket {
            expires_unix_s: u64::MAX,
            ..ticket
        };
        for forged in [other_file, other_length, extended] {
            assert!(!forged.is_valid(&[1; 32], now));
        }
        assert!(!ticket.is_valid(&[1; 32], now + TICKET_LIFETIME_S));
    }
}
