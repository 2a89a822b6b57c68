//! Finds the leading coordinator and opens a service stream to it, for clients and administrators.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::{Connection, Endpoint, RecvStream, SendStream};

use super::{ServiceError, open};
use crate::address::CoordinatorAddress;
use crate::error::TransportError;
use crate::identity::Credential;
use crate::leader::{self, Contact, ELECTION_PAUSE, LeaderWatch, MAX_FAILOVER_RETRIES};
use crate::transport::{CLOSE_DONE, ClientIdentity};

/// Maximum number of passes over all coordinators while they elect a leader, which takes one to two
/// seconds.
const MAX_ROUNDS: u32 = 8;
/// No pass begins after this time. Passes are slow while a coordinator is down and none leads.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Time allowed for notifying the coordinator that a connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// Connects to a cluster's leader. Holds the coordinators' addresses and the identity to present.
#[derive(Clone)]
pub struct Dialer {
    addresses: Vec<CoordinatorAddress>,
    identity: Option<Arc<ClientIdentity>>,
    /// The file from which the identity is read again for each connection.
    credential_file: Option<PathBuf>,
}

/// A service stream on a connection of its own.
#[non_exhaustive]
pub struct LeaderStream {
    /// Frames to the coordinator.
    pub send: SendStream,
    /// Frames from the coordinator.
    pub recv: RecvStream,
    connection: Connection,
    endpoint: Endpoint,
    _watch: LeaderWatch,
}

impl LeaderStream {
    /// Closes the connection, so that the coordinator need not wait for it to time out.
    pub async fn close(self) {
        self.connection.close(CLOSE_DONE, b"done");
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
    }
}

impl Dialer {
    /// Creates a dialer that tries these addresses. Without an identity, it can use only a
    /// coordinator that accepts anonymous clients.
    #[must_use]
    pub fn new(
        addresses: impl IntoIterator<Item = CoordinatorAddress>,
        identity: Option<ClientIdentity>,
    ) -> Self {
        let mut dialer = Self {
            addresses: Vec::new(),
            identity: identity.map(Arc::new),
            credential_file: None,
        };
        addresses
            .into_iter()
            .for_each(|address| leader::add_address(&mut dialer.addresses, address));
        dialer
    }

    /// Makes each connection use the credential that is in this file by then, which may have been
    /// renewed or replaced. While the file is unusable, the earlier identity remains.
    #[must_use]
    pub fn with_credential_file(self, credential_file: Option<PathBuf>) -> Self {
        Self {
            credential_file,
            ..self
        }
    }

    /// Opens a service at the leader, and remembers any other coordinators that are reported along
    /// the way. If the leader is lost meanwhile, its successor is asked.
    ///
    /// # Errors
    /// The leader's refusal; otherwise as [`Self::connect`].
    pub async fn open(&mut self, service: &str) -> Result<LeaderStream, ServiceError> {
        let mut retries = 0..MAX_FAILOVER_RETRIES;
        loop {
            let contact = self.connect().await?;
            let watch = contact.watch();
            let Contact {
                endpoint,
                connection,
                ..
            } = contact;
            match open(&connection, service).await {
                Ok((send, recv)) => {
                    return Ok(LeaderStream {
                        send,
                        recv,
                        connection,
                        endpoint,
                        _watch: watch,
                    });
                }
                Err(error) if error.is_temporary() && retries.next().is_some() => {}
                Err(error) => return Err(error),
            }
            tokio::time::sleep(ELECTION_PAUSE).await;
        }
    }

    /// Connects to the leader, waiting for an election in progress.
    ///
    /// # Errors
    /// [`TransportError::Elsewhere`] if only followers answer; otherwise as [`Self::connect_any`].
    pub async fn connect(&mut self) -> Result<Contact, TransportError> {
        let started = Instant::now();
        let mut rounds = 0;
        loop {
            let result = self.connect_any().await?.require_leader();
            rounds += 1;
            if result.is_ok() || rounds == MAX_ROUNDS || started.elapsed() > ELECTION_TIMEOUT {
                return result;
            }
            tokio::time::sleep(ELECTION_PAUSE).await;
        }
    }

    /// Connects to the leader, or to a follower if no coordinator leads.
    ///
    /// # Errors
    /// A coordinator's refusal, or else the error of the first address.
    pub async fn connect_any(&mut self) -> Result<Contact, TransportError> {
        if let Some((file, address)) = self.credential_file.as_ref().zip(self.addresses.first())
            && let Some(credential) = Credential::reread(file, address.fingerprint)
        {
            self.identity = Some(Arc::new(credential.client_identity()));
        }
        leader::find(&mut self.addresses, self.identity.as_deref()).await
    }
}
