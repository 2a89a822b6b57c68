//! Serves peers that have no certificate yet. Such a peer may probe the coordinator or enrol with a
//! join token, and gets exactly one response to one short request. One whose token passes a check may
//! then measure the link.

use std::sync::Arc;

use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{JoinStatement, unix_now};
use obelysk_net::transport::quinn::{Connection, SendStream};
use obelysk_net::transport::{connection_error, read_message_within, write_message};
use obelysk_wire::{Enrol, Enrolled, MAX_ENROL_BYTES, Message, Probed};

use crate::connection_limits::HalfOpenSlot;
use crate::limits::HANDSHAKE_TIMEOUT;
use crate::link_test;
use crate::replies::{refuse, send_coordinators};
use crate::shared::Shared;

/// Answers the peer's single request. `slot` counts the peer against the limit on unauthenticated
/// connections, and is held until the peer has authenticated or the exchange ends.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    connection: &Connection,
    slot: HalfOpenSlot,
) -> Result<(), TransportError> {
    let first_request = async {
        let (send, mut recv) = connection
            .accept_bi()
            .await
            .map_err(|e| connection_error(&e))?;
        Ok::<_, TransportError>((send, read_message_within(&mut recv, MAX_ENROL_BYTES).await?))
    };
    let first_request = tokio::time::timeout(HANDSHAKE_TIMEOUT, first_request);
    let (mut send, message) = slot
        .unless_evicted(first_request)
        .await?
        .unwrap_or(Err(TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs())))?;
    match message {
        Some(Message::Enrol(request)) => {
            // Only the leader knows every token and can record that a token was used.
            if let Some(coordinators) = slot.unless_evicted(shared.redirect()).await? {
                return send_coordinators(&mut send, coordinators).await;
            }
            let remote = connection.remote_address();
            match enrol(shared, connection, request).await? {
                Ok(Some(answer)) => {
                    slot.mark_authenticated();
                    write_message(&mut send, &Message::Enrolled(answer)).await?;
                }
                Ok(None) => {
                    tracing::info!(%remote, "join token checked without enrolling: it is valid");
                    answer_probe(shared, &mut send).await?;
                    drop(send);
                    link_test::serve(shared, connection, slot).await;
                    return Ok(());
                }
                Err(error) => {
                    tracing::warn!(%remote, %error, "not admitted");
                    return refuse(&mut send, error.is_transient(), &error.to_string()).await;
                }
            }
        }
        Some(Message::Probe(_)) => answer_probe(shared, &mut send).await?,
        Some(other) => {
            return Err(TransportError::Unexpected {
                expected: "a request to join",
                got: other.id(),
            });
        }
        None => return Err(TransportError::Truncated("before a request to join")),
    }
    let _ = send.finish();
    Ok(())
}

/// Answers a probe with public information: the time, the cluster id and the release.
pub(super) async fn answer_probe(
    shared: &Shared,
    send: &mut SendStream,
) -> Result<(), TransportError> {
    let unix_s = unix_now();
    let cluster = shared.admissions.cluster().0;
    let release = obelysk_net::RELEASE.to_owned();
    write_message(
        send,
        &Message::Probed(Probed {
            unix_s,
            cluster,
            release,
        }),
    )
    .await?;
    let _ = send.finish();
    Ok(())
}

/// Enrols a machine. A request without a certificate signing request only checks that the token
/// would be accepted, and yields `None`.
async fn enrol(
    shared: &Arc<Shared>,
    connection: &Connection,
    request: Enrol,
) -> Result<Result<Option<Enrolled>, AdmissionError>, TransportError> {
    let shared = shared.clone();
    let connection = connection.clone();
    // Enrolment blocks on disk I/O.
    let decision = tokio::task::spawn_blocking(move || {
        let statement = || {
            JoinStatement::for_request(&connection, &request).map_err(|_| AdmissionError::Signature)
        };
        if request.csr.is_empty() {
            return shared
                .admissions
                .check_token(&request, statement)
                .map(|()| None);
        }
        let enrolled = shared.admissions.enrol(&request, statement);
        enrolled.map(|(node, certificate)| {
            Some(enrolled_response(&shared, node.0, certificate.to_vec()))
        })
    });
    decision
        .await
        .map_err(|_| TransportError::Lost("the coordinator failed; see its log".to_owned()))
}

/// Builds the response that carries a newly issued certificate.
pub(super) fn enrolled_response(shared: &Shared, node: [u8; 32], certificate: Vec<u8>) -> Enrolled {
    Enrolled {
        node,
        certificate,
        authority: shared.admissions.authority().certificate().to_vec(),
        life_s: shared.admissions.cert_lifetime_s(),
        addresses: shared.dial_addresses(),
    }
}
