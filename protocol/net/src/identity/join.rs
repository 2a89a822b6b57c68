//! The client side of joining a cluster with a one-time join token, renewing a certificate and
//! probing a coordinator. Each is one request and one response on its own stream.

use std::time::Duration;

use obelysk_wire::{
    ALPN_JOIN, AdminNew, ClientNew, Coordinators, CoordinatorsGet, Enrol, Enrolled, Message, Probe,
    Probed, Renew,
};
use quinn::{Connection, Endpoint};
use rustls::pki_types::CertificateDer;

use super::{ClusterId, Credential, Id, IdentityError, JoinStatement, NodeKey, Token, unix_now};
use crate::address::CoordinatorAddress;
use crate::error::{NodeError, TransportError};
use crate::transport::{
    CLOSE_DONE, Fingerprint, connect, connect_alpn, connection_error, is_valid_at, public_key,
    read_message_within, with_close_reason, write_message,
};

/// Time allowed for the coordinator's response, including its disk writes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response: enough for two certificates and eight addresses.
const MAX_RESPONSE_BYTES: u32 = 64 << 10;

/// Joins the cluster: proves possession of the token's key on this connection, and obtains a
/// certificate for this machine's own key. Repeating the request with the same key and token
/// succeeds again, so a lost response does not waste the token.
///
/// # Errors
/// [`NodeError::Transport`] as for any connection, with [`TransportError::Refused`] for a token
/// that is spent, revoked, expired or of another cluster; [`NodeError::Identity`] for a key that
/// cannot sign.
pub async fn enrol(
    address: &CoordinatorAddress,
    token: &Token,
    key: &NodeKey,
    name: &str,
) -> Result<Credential, NodeError> {
    let (endpoint, connection) = connect_alpn(address, None, &[ALPN_JOIN]).await?;
    let message = join_request(&connection, token, key.signing_request()?, name)?;
    let enrolled = expect_certificate(request_and_close(&endpoint, &connection, &message).await?)?;
    Ok(validate_enrolment(
        enrolled,
        token.cluster,
        token.pin,
        NodeKey::from_pkcs8(&key.to_pkcs8())?,
        &token.addresses,
    )?)
}

/// A connection on which a token or a membership has been checked, and which may be used to measure
/// the link.
#[derive(Debug)]
pub struct PassedCheck {
    endpoint: Endpoint,
    /// The connection.
    pub connection: Connection,
    /// The coordinator's release.
    pub release: String,
}

impl PassedCheck {
    /// Checks that a token would admit this machine, without using up the token or changing any state.
    /// The connection stays open.
    ///
    /// # Errors
    /// As [`enrol`].
    pub async fn of_token(
        address: &CoordinatorAddress,
        token: &Token,
        name: &str,
    ) -> Result<Self, NodeError> {
        let (endpoint, connection) = connect_alpn(address, None, &[ALPN_JOIN]).await?;
        let message = join_request(&connection, token, Vec::new(), name)?;
        Ok(Self::request(endpoint, connection, &message).await?)
    }

    /// Checks that a certificate still belongs to a member of the cluster. A node that is running with
    /// this certificate is not disturbed. The connection stays open.
    ///
    /// # Errors
    /// [`TransportError`] as for any connection, with [`TransportError::Refused`] for a node that was
    /// evicted.
    pub async fn of_member(
        address: &CoordinatorAddress,
        credential: &Credential,
    ) -> Result<Self, TransportError> {
        let (endpoint, connection) = connect(address, Some(&credential.client_identity())).await?;
        let probe = Message::Probe(Probe { unix_s: unix_now() });
        Self::request(endpoint, connection, &probe).await
    }

    async fn request(
        endpoint: Endpoint,
        connection: Connection,
        message: &Message,
    ) -> Result<Self, TransportError> {
        let error = match send_request(&connection, message).await {
            Ok(Message::Probed(Probed { release, .. })) => {
                return Ok(Self {
                    endpoint,
                    connection,
                    release,
                });
            }
            Ok(other) => TransportError::Unexpected {
                expected: "the result of a check",
                got: other.id(),
            },
            Err(error) => error,
        };
        close(&endpoint, &connection).await;
        Err(error)
    }

    /// Closes the connection.
    pub async fn close(self) {
        close(&self.endpoint, &self.connection).await;
    }
}

async fn close(endpoint: &Endpoint, connection: &Connection) {
    connection.close(CLOSE_DONE, b"done");
    // Without this the peer would wait for its idle timeout.
    let _ = tokio::time::timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
}

/// Sends a single request, and then closes the connection.
async fn request_and_close(
    endpoint: &Endpoint,
    connection: &Connection,
    message: &Message,
) -> Result<Message, TransportError> {
    let response = send_request(connection, message).await;
    close(endpoint, connection).await;
    response
}

/// Builds a join request for the key in the certificate signing request `csr`, signed with the
/// token's key and bound to this connection.
fn join_request(
    connection: &Connection,
    token: &Token,
    csr: Vec<u8>,
    name: &str,
) -> Result<Message, NodeError> {
    let unix_s = unix_now();
    let statement = JoinStatement::for_token(connection, &csr, token, unix_s, name)?;
    let signature = statement.sign(token).map_err(IdentityError::from)?;
    let cluster = token.cluster.0;
    let token = token.id.0;
    Ok(Message::Enrol(Enrol {
        cluster,
        token,
        unix_s,
        name: name.to_owned(),
        csr,
        signature,
    }))
}

/// Renews a certificate over a connection that was authenticated with the old one.
///
/// # Errors
/// [`NodeError::Transport`], with [`TransportError::Refused`] for a node that was evicted;
/// [`NodeError::Identity`] for a key that cannot sign.
pub async fn renew(connection: &Connection, old: &Credential) -> Result<Credential, NodeError> {
    let key = NodeKey::from_pkcs8(&old.key.to_pkcs8())?;
    let response = send_request(
        connection,
        &Message::Renew(Renew {
            csr: key.signing_request()?,
        }),
    )
    .await?;
    Ok(validate_enrolment(
        expect_certificate(response)?,
        old.cluster,
        old.pin,
        key,
        &old.addresses,
    )?)
}

/// Creates a client's credential: generates a key and has it certified for `ttl_s` seconds over an
/// administrator's connection.
///
/// # Errors
/// [`NodeError::Transport`], with [`TransportError::Refused`] if the coordinator refuses;
/// [`NodeError::Identity`] if no key can be generated.
pub async fn new_client(
    connection: &Connection,
    admin: &Credential,
    name: &str,
    ttl_s: u64,
) -> Result<Credential, NodeError> {
    let key = NodeKey::generate()?;
    let request = ClientNew {
        name: name.to_owned(),
        csr: key.signing_request()?,
        ttl_s,
    };
    let enrolled =
        expect_certificate(send_request(connection, &Message::ClientNew(request)).await?)?;
    Ok(validate_enrolment(
        enrolled,
        admin.cluster,
        admin.pin,
        key,
        &[],
    )?)
}

/// Creates another administrator's credential: generates a key and has it certified over an
/// administrator's connection.
///
/// # Errors
/// As [`new_client`].
pub async fn new_admin(
    connection: &Connection,
    admin: &Credential,
) -> Result<Credential, NodeError> {
    let key = NodeKey::generate()?;
    let enrolled = expect_certificate(
        send_request(
            connection,
            &Message::AdminNew(AdminNew {
                csr: key.signing_request()?,
            }),
        )
        .await?,
    )?;
    Ok(validate_enrolment(
        enrolled,
        admin.cluster,
        admin.pin,
        key,
        &admin.addresses,
    )?)
}

/// Requests a coordinator's time, cluster id and release, without presenting a certificate.
///
/// # Errors
/// [`TransportError`] as for any connection.
pub async fn probe(address: &CoordinatorAddress) -> Result<Probed, TransportError> {
    let (endpoint, connection) = connect_alpn(address, None, &[ALPN_JOIN]).await?;
    match request_and_close(
        &endpoint,
        &connection,
        &Message::Probe(Probe { unix_s: unix_now() }),
    )
    .await?
    {
        Message::Probed(probed) => Ok(probed),
        other => Err(TransportError::Unexpected {
            expected: "an answer to a probe",
            got: other.id(),
        }),
    }
}

/// Requests the current leader and the addresses of all coordinators. This must be the first
/// request on the connection.
///
/// # Errors
/// [`TransportError`] as for any connection.
pub async fn coordinators(connection: &Connection) -> Result<Coordinators, TransportError> {
    match send_request(
        connection,
        &Message::CoordinatorsGet(CoordinatorsGet { unix_s: unix_now() }),
    )
    .await?
    {
        Message::Coordinators(coordinators) => Ok(coordinators),
        other => Err(TransportError::Unexpected {
            expected: "the list of coordinators",
            got: other.id(),
        }),
    }
}

/// Sends one request on a new stream and returns the response. A refusal is returned as an error.
///
/// # Errors
/// [`TransportError`] if the coordinator refuses, is not the leader or does not answer in time, or
/// if the connection breaks.
pub async fn send_request(
    connection: &Connection,
    message: &Message,
) -> Result<Message, TransportError> {
    send_request_within(connection, message, MAX_RESPONSE_BYTES).await
}

/// Like [`send_request`], but accepts responses of up to `limit` bytes, such as pages of a list.
///
/// # Errors
/// As [`send_request`].
pub async fn send_request_within(
    connection: &Connection,
    message: &Message,
    limit: u32,
) -> Result<Message, TransportError> {
    let exchange = async {
        let (mut send, mut recv) = connection
            .open_bi()
            .await
            .map_err(|e| connection_error(&e))?;
        // A refusal may abort our write. The reason is in the response, so read it even if the
        // write failed.
        let sent = write_message(&mut send, message).await;
        let _ = send.finish();
        match read_message_within(&mut recv, limit).await {
            Ok(response) => sent.map(|()| response),
            Err(error) => Err(error),
        }
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .unwrap_or(Err(TransportError::Timeout(RESPONSE_TIMEOUT.as_secs())));
    match response.map_err(|e| with_close_reason(connection, e))? {
        Some(Message::Refused(refusal)) => Err(TransportError::Refused {
            reason: refusal.reason,
            retry: refusal.retry,
        }),
        Some(Message::Coordinators(coordinators))
            if !matches!(message, Message::CoordinatorsGet(_)) =>
        {
            Err(TransportError::Elsewhere {
                leader: coordinators.leader,
                all: coordinators.all,
            })
        }
        Some(message) => Ok(message),
        None => Err(with_close_reason(
            connection,
            TransportError::Truncated("before an answer"),
        )),
    }
}

fn expect_certificate(response: Message) -> Result<Enrolled, TransportError> {
    match response {
        Message::Enrolled(enrolled) => Ok(enrolled),
        other => Err(TransportError::Unexpected {
            expected: "a certificate",
            got: other.id(),
        }),
    }
}

/// Builds a credential from the response, after checking that it certifies our key and comes from
/// the pinned authority.
fn validate_enrolment(
    enrolled: Enrolled,
    cluster: ClusterId,
    pin: Fingerprint,
    key: NodeKey,
    addresses: &[String],
) -> Result<Credential, TransportError> {
    let certificate = CertificateDer::from(enrolled.certificate);
    let authority = CertificateDer::from(enrolled.authority);
    let presented_pin = Fingerprint::of_certificate(&authority)?;
    if presented_pin != pin {
        return Err(TransportError::WrongKey {
            expected: pin.to_string(),
            got: presented_pin.to_string(),
        });
    }
    let id = Id(*blake3::hash(&public_key(&certificate)?).as_bytes());
    if id != key.id() || enrolled.node != id.0 {
        return Err(TransportError::ServerCertificate(
            "it issued a certificate for a key other than this machine's".to_owned(),
        ));
    }
    let is_usable = |address: &String| CoordinatorAddress::from_host_port(address, pin).is_ok();
    let advertised: Vec<String> = enrolled.addresses.into_iter().filter(is_usable).collect();
    let issued_unix_s = unix_now();
    // If the coordinator's clock is wrong, the certificate may have expired already, or not be
    // valid for a while.
    let quarter_life_unix_s = issued_unix_s.saturating_add(enrolled.life_s / 4);
    if ![issued_unix_s, quarter_life_unix_s]
        .iter()
        .all(|at| is_valid_at(&certificate, &authority, *at))
    {
        return Err(TransportError::Clocks);
    }
    Ok(Credential {
        cluster,
        pin,
        // Keep the dialled addresses first: they are known to work, while the advertised ones may
        // be unreachable from here.
        addresses: merge_addresses(addresses, advertised),
        key,
        certificate: certificate.to_vec(),
        authority: authority.to_vec(),
        issued_unix_s,
        expires_unix_s: issued_unix_s.saturating_add(enrolled.life_s),
    })
}

/// Returns the `old` addresses followed by the `new` ones that are not among them, truncated to the
/// maximum that a credential holds.
#[must_use]
pub fn merge_addresses(old: &[String], new: Vec<String>) -> Vec<String> {
    let mut all = old.to_vec();
    all.extend(new.into_iter().filter(|a| !old.contains(a)));
    all.truncate(obelysk_wire::MAX_ADDRESSES);
    all
}
