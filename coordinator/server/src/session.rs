//! Serves one connection. The handshake distinguishes nodes from clients. A node's control frames
//! become scheduler commands, and its bulk streams become reads and writes of the blob store.

use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_core::{Input, JobId, NodeId, Work};
use obelysk_coordinator_identity::{AdmissionError, Member};
use obelysk_net::error::TransportError;
use obelysk_net::identity::{Id, NodeKeyId, unix_now};
use obelysk_net::service::tasks::TASK_EPOCH;
use obelysk_net::service::{self, Opening, read_opening};
use obelysk_net::transport::quinn::crypto::rustls::HandshakeData;
use obelysk_net::transport::quinn::{
    Connection, ConnectionError, Incoming, RecvStream, SendStream, TransportErrorCode,
};
use obelysk_net::transport::rustls::pki_types::CertificateDer;
use obelysk_net::transport::{
    CLOSE_DONE, CLOSE_PROTOCOL, connection_error, public_key, raise_limits_for_client,
    raise_limits_for_member, read_message, write_message,
};
use obelysk_wire::{ALPN_JOIN, Goodbye, Message, Models, NodeHello, Welcome, WireError, WorkKind};
use tokio::sync::{broadcast, mpsc};

use crate::accounts::Owner;
use crate::calibration::trial::calibrate;
use crate::caller::{Caller, NodeCaller};
use crate::commands::{Command, JoinRequest, SessionHandle, ask};
use crate::connection_limits::HalfOpenSlot;
use crate::limits::{HANDSHAKE_TIMEOUT, MAX_CLIENTS};
use crate::models::NodeGrants;
use crate::replies::{clip, refuse, send_coordinators};
use crate::shared::Shared;
use crate::store::Store;
use crate::{
    admin, admission, bulk, client, link_test, raft_membership, relay_access, services, sources,
    team_requests,
};

/// Time allowed for an evicted node to read the reason.
const EVICTION_GRACE: Duration = Duration::from_millis(500);
/// Capacity of a node's outgoing queue. A lease needs a few messages, and a node has one lease.
const MAX_OUTBOX: usize = 64;

/// The identity of a connection's peer, according to its certificate.
enum Peer {
    Anonymous,
    Node(NodeKeyId),
    Admin(NodeKeyId),
}

/// Serves one connection until it ends. Whatever a peer sends can cause at most an error on that
/// connection.
pub(super) async fn serve(
    shared: Arc<Shared>,
    incoming: Incoming,
    session: u64,
    half_open_slot: HalfOpenSlot,
) {
    let remote = incoming.remote_address();
    let handshake = async { incoming.accept()?.await };
    let handshake_result = tokio::select! {
        handshake_result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => handshake_result,
        () = half_open_slot.evicted() => return tracing::debug!(%remote, "evicted in favour of a newer connection"),
    };
    let connection = match handshake_result {
        Ok(Ok(connection)) => connection,
        Ok(Err(ConnectionError::ConnectionClosed(close)))
            if close.error_code == TransportErrorCode::APPLICATION_ERROR =>
        {
            return tracing::debug!(%remote, "the peer gave up its handshake, as after reaching another coordinator");
        }
        Ok(Err(error)) => {
            return tracing::warn!(%remote, error = %connection_error(&error), "handshake failed");
        }
        Err(_) => return tracing::debug!(%remote, "handshake took too long"),
    };
    let _traffic_guard = shared.observer.traffic.count(&connection);
    let outcome = if is_admission_connection(&connection) {
        admission::serve(&shared, &connection, half_open_slot).await
    } else {
        dispatch_connection(&shared, &connection, session, half_open_slot).await
    };
    match outcome {
        Ok(()) => {
            // The peer closes once it has read everything. Waiting for that ensures that the last
            // frames arrive.
            let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, connection.closed()).await;
            connection.close(CLOSE_DONE, b"session over");
        }
        Err(error) => {
            if let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason() {
                let reason = String::from_utf8_lossy(&close.reason);
                tracing::warn!(%remote, ?reason, "session ended by the peer");
            } else {
                tracing::warn!(%remote, %error, "session ended");
            }
            connection.close(
                CLOSE_PROTOCOL,
                clip(error.to_string(), MAX_CLOSE_BYTES).as_bytes(),
            );
        }
    }
}

/// Maximum length of the reason in a QUIC close, which must fit in one packet.
const MAX_CLOSE_BYTES: usize = 900;
/// Maximum size of the first message: a hello with as many models and lease numbers as it may list.
const MAX_FIRST_MESSAGE_BYTES: u32 = 64 << 10;

/// Returns whether the peer negotiated the protocol for joining the cluster with a join token.
fn is_admission_connection(connection: &Connection) -> bool {
    let data = connection
        .handshake_data()
        .and_then(|data| data.downcast::<HandshakeData>().ok());
    data.and_then(|data| data.protocol)
        .is_some_and(|name| name == ALPN_JOIN)
}

fn identify_peer(shared: &Shared, connection: &Connection) -> Result<Peer, TransportError> {
    let presented = connection
        .peer_identity()
        .and_then(|presented| presented.downcast::<Vec<CertificateDer<'static>>>().ok());
    let Some(leaf) = presented.as_ref().and_then(|chain| chain.first()) else {
        return Ok(Peer::Anonymous);
    };
    let key: NodeKeyId = Id(*blake3::hash(&public_key(leaf)?).as_bytes());
    Ok(if admin::is_admin(shared, key) {
        Peer::Admin(key)
    } else {
        Peer::Node(key)
    })
}

/// Reads the first request, authorises the peer, and serves it as a node, client or administrator.
async fn dispatch_connection(
    shared: &Arc<Shared>,
    connection: &Connection,
    session: u64,
    half_open_slot: HalfOpenSlot,
) -> Result<(), TransportError> {
    let first = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_first_request(shared, connection));
    let first = half_open_slot
        .unless_evicted(first)
        .await?
        .unwrap_or(Err(TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs())));
    // A client or a node asks every coordinator for the leader, and then hangs up on all but one.
    if !first.as_ref().is_ok_and(|first| first.message.is_ok())
        && let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason()
        && close.error_code == CLOSE_DONE
        && let peer = identify_peer(shared, connection)?
        && (may_submit(shared, &peer).is_ok() || check_membership(shared, &peer).is_ok())
    {
        half_open_slot.mark_authenticated();
        return Ok(());
    }
    let FirstRequest {
        mut send,
        recv,
        message,
    } = first?;
    let message = match message {
        Ok(Some(Opening::Message(message))) => message,
        Ok(Some(Opening::Service(name))) => {
            return serve_client_service(shared, connection, &name, send, recv, half_open_slot)
                .await;
        }
        Ok(_) => return Err(TransportError::Truncated("before a hello")),
        Err(TransportError::Wire(error @ WireError::Version { .. })) => {
            refuse(&mut send, false, &error.to_string()).await?;
            return Err(error.into());
        }
        Err(error) => return Err(error),
    };
    if !raft_membership::is_served_by_followers(&message)
        && let Some(coordinators) = half_open_slot.unless_evicted(shared.redirect()).await?
    {
        return send_coordinators(&mut send, coordinators).await;
    }
    if let Message::Probe(_) = &message {
        return match check_membership(shared, &identify_peer(shared, connection)?) {
            Ok(()) => {
                admission::answer_probe(shared, &mut send).await?;
                drop((send, recv));
                link_test::serve(shared, connection, half_open_slot).await;
                Ok(())
            }
            Err(error) => refuse(&mut send, false, &error.to_string()).await,
        };
    }
    match (message, identify_peer(shared, connection)?) {
        (Message::NodeHello(hello), Peer::Node(key)) => {
            let Ok(_slot) = shared.node_slots.try_acquire() else {
                return refuse(&mut send, true, &too_many("nodes")).await;
            };
            let evictions = shared.evictions.subscribe();
            let member = match shared.admissions.member(key) {
                Ok(member) => member,
                Err(error) => return refuse(&mut send, false, &error.to_string()).await,
            };
            half_open_slot.mark_authenticated();
            let _raised_limits = raise_limits_for_member(connection);
            serve_node(
                shared, connection, session, send, recv, hello, member, evictions,
            )
            .await
        }
        (Message::NodeHello(_), _) => {
            refuse(&mut send, false, &AdmissionError::NoCertificate.to_string()).await
        }
        (Message::ClientHello(hello), peer) => {
            let owner = match may_submit(shared, &peer) {
                Ok(owner) => owner,
                Err(error) => {
                    tracing::warn!(name = hello.name, remote = %connection.remote_address(), %error, "client not authorised");
                    return refuse(&mut send, false, &error.to_string()).await;
                }
            };
            let Some(_slot) = shared.client_slots.take_fairly(owner, MAX_CLIENTS) else {
                return refuse(&mut send, true, &too_many("clients")).await;
            };
            half_open_slot.mark_authenticated();
            raise_limits_for_client(connection);
            client::serve(shared, connection, send, recv, &hello, owner).await
        }
        (other, _) if !admin::is_admin_request(&other) => Err(TransportError::Unexpected {
            expected: "a hello",
            got: other.id(),
        }),
        (command, Peer::Admin(key)) => {
            let Ok(_slot) = shared.admin_slots.try_acquire() else {
                return refuse(&mut send, true, &too_many("administrators")).await;
            };
            half_open_slot.mark_authenticated();
            let _raised_limits = raise_limits_for_member(connection);
            write_message(
                &mut send,
                &admin::handle_request(shared, key, command).await,
            )
            .await?;
            let _ = send.finish();
            admin::serve_further_requests(shared, connection, key).await
        }
        (request, Peer::Node(key)) if team_requests::is_team_request(&request) => {
            let team = match team_requests::team_of(shared, key) {
                Ok(team) => team,
                Err(error) => return refuse(&mut send, false, &error.to_string()).await,
            };
            let Some(_slot) = shared
                .client_slots
                .take_fairly(Owner::Client(team), MAX_CLIENTS)
            else {
                return refuse(&mut send, true, &too_many("clients")).await;
            };
            half_open_slot.mark_authenticated();
            // A team that pushes models is trusted with a window that fits them.
            raise_limits_for_client(connection);
            let may_push = shared.accounts.rules(Owner::Client(team)).push_bytes > 0;
            let _raised_limits = may_push.then(|| raise_limits_for_member(connection));
            team_requests::serve(shared, connection, key, request, send).await
        }
        (_, Peer::Anonymous | Peer::Node(_)) => {
            refuse(&mut send, false, &AdmissionError::NotAdmin.to_string()).await
        }
    }
}

fn too_many(peers: &str) -> String {
    format!("as many {peers} are connected as this coordinator allows; try later")
}

/// Serves a connection that a client or an administrator opened for one service.
async fn serve_client_service(
    shared: &Arc<Shared>,
    connection: &Connection,
    name: &str,
    mut send: SendStream,
    mut recv: RecvStream,
    half_open_slot: HalfOpenSlot,
) -> Result<(), TransportError> {
    if name == service::weights::TICKET_SERVICE {
        let sent = sources::service::serve_ticket(
            shared,
            connection,
            &mut send,
            &mut recv,
            half_open_slot,
        );
        if let Err(error) = sent.await {
            tracing::debug!(service = name, %error, "a service stream ended");
        }
        return Ok(());
    }
    let redirect = half_open_slot.unless_evicted(shared.redirect()).await?;
    // The client may have disconnected already, so a failure to send a refusal is ignored.
    if redirect.is_some() {
        let reason = "this coordinator does not lead at the moment; try again";
        let _ = service::refuse(&mut send, reason, true).await;
        return Ok(());
    }
    let peer = identify_peer(shared, connection)?;
    // Nodes may use this service too, although they may not submit jobs. It is one short exchange,
    // so the connection stays under the limits for unauthenticated peers.
    if name == relay_access::SERVICE {
        let member = match peer {
            Peer::Admin(key) | Peer::Node(key) => Some(key),
            Peer::Anonymous => None,
        };
        if let Err(error) = relay_access::serve(shared, member, &mut send, &mut recv).await {
            tracing::debug!(service = name, %error, "a service stream ended");
        }
        return Ok(());
    }
    let owner = match may_submit(shared, &peer) {
        Ok(owner) => owner,
        Err(error) => {
            let _ = service::refuse(&mut send, &error.to_string(), false).await;
            return Ok(());
        }
    };
    // An administrator's own requests for text must not use up the connections for administration.
    let admin_slot = (owner == Owner::Administrator && name != service::generate::SERVICE)
        .then(|| shared.admin_slots.try_acquire().ok())
        .flatten();
    let client_slot = (admin_slot.is_none())
        .then(|| shared.client_slots.take_fairly(owner, MAX_CLIENTS))
        .flatten();
    if admin_slot.is_none() && client_slot.is_none() {
        let _ = service::refuse(&mut send, &too_many("clients"), true).await;
        return Ok(());
    }
    half_open_slot.mark_authenticated();
    raise_limits_for_client(connection);
    let caller = if let Peer::Admin(key) = peer {
        Caller::Admin(key)
    } else {
        Caller::Client(owner)
    };
    services::serve(shared, name, caller, send, recv).await;
    Ok(())
}

/// The reason why a peer may not be assigned work.
#[derive(Debug, thiserror::Error)]
enum MembershipError {
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
    #[error("quarantined: {0}")]
    Quarantined(String),
}

/// Checks that a peer is a member node that may be assigned work.
fn check_membership(shared: &Shared, peer: &Peer) -> Result<(), MembershipError> {
    let Peer::Node(key) = peer else {
        return Err(AdmissionError::NoCertificate.into());
    };
    shared.admissions.member(*key)?;
    let ledger = shared.ledger.lock();
    let quarantine = ledger
        .quarantined()
        .find(|(node, _)| node == key)
        .map(|(_, reason)| MembershipError::Quarantined(reason.to_owned()));
    quarantine.map_or(Ok(()), Err)
}

/// Checks that a peer may submit jobs, and returns the credential to which they belong.
fn may_submit(shared: &Shared, peer: &Peer) -> Result<Owner, AdmissionError> {
    let owner = match peer {
        Peer::Admin(_) => Ok(Owner::Administrator),
        Peer::Node(key) => (shared.admissions.authorise_client(*key))
            .map(|()| Owner::Client(shared.accounts.team_of(*key))),
        Peer::Anonymous => Err(AdmissionError::NotClient),
    };
    match owner {
        Err(_) if shared.config.open_to_clients => Ok(Owner::Anonymous),
        owner => owner,
    }
}

/// Maximum number of leader queries on one connection before its actual request.
const MAX_LEADER_QUERIES: usize = 4;

/// The first message on a connection that is not a leader query, and the stream that carried it.
struct FirstRequest {
    send: SendStream,
    recv: RecvStream,
    message: Result<Option<Opening>, TransportError>,
}

/// Answers leader queries, which any peer may send, and returns the first other message.
async fn read_first_request(
    shared: &Shared,
    connection: &Connection,
) -> Result<FirstRequest, TransportError> {
    for _ in 0..MAX_LEADER_QUERIES {
        let (mut send, mut recv) = connection
            .accept_bi()
            .await
            .map_err(|e| connection_error(&e))?;
        let message = read_opening(&mut recv, MAX_FIRST_MESSAGE_BYTES).await;
        if !matches!(
            message,
            Ok(Some(Opening::Message(Message::CoordinatorsGet(_))))
        ) {
            return Ok(FirstRequest {
                send,
                recv,
                message,
            });
        }
        send_coordinators(&mut send, shared.answer_leader_query().await).await?;
    }
    Err(TransportError::Lost(
        "the peer sent nothing but leader queries".to_owned(),
    ))
}

/// Calibrates a node, joins it to the scheduler, and relays messages until the session ends.
async fn serve_node(
    shared: &Arc<Shared>,
    connection: &Connection,
    session: u64,
    mut send: SendStream,
    mut recv: RecvStream,
    hello: NodeHello,
    member: Member,
    evictions: broadcast::Receiver<NodeKeyId>,
) -> Result<(), TransportError> {
    let calibration = match calibrate(shared, member.id, &hello, &mut send, &mut recv).await? {
        Ok(calibration) => calibration,
        Err(failure) => {
            tracing::warn!(id = %member.id, name = hello.name, reason = failure.reason, "not calibrated, refused");
            return refuse(&mut send, failure.retry, &failure.reason).await;
        }
    };
    let (messages, mut outgoing) = mpsc::channel(MAX_OUTBOX);
    // Only the scheduler holds the outbox. When the scheduler drops it, the writer ends, and so
    // does the session.
    let weak_outbox = messages.downgrade();
    let outbox = SessionHandle { session, messages };
    let stopped = || TransportError::Lost("the coordinator stops".to_owned());
    let (name, cores) = (hello.name.clone(), hello.cores);
    // The session is tied to this scheduler, because node numbers and leases mean nothing to
    // another one.
    let commands = match shared.scheduler_queue().await {
        Ok(commands) => commands,
        Err(error) => return refuse(&mut send, true, &error.to_string()).await,
    };
    let join = |reply| {
        Command::Join(Box::new(JoinRequest {
            key: member.id,
            hello,
            calibration,
            session: outbox,
            reply,
        }))
    };
    let node = match ask(&commands, join).await.ok_or_else(stopped)? {
        Ok(node) => node,
        Err(refusal) => {
            return refuse(&mut send, refusal.is_temporary(), &refusal.to_string()).await;
        }
    };
    tracing::info!(%node, id = %member.id, name, remote = %connection.remote_address(), "joined");
    let lease_ms = shared.config.lease_ms;
    let max_blob_bytes = shared.config.max_blob_bytes;
    let grants = NodeGrants::default();
    let caller = NodeCaller {
        node,
        key: member.id,
        name,
        cores,
        connection: connection.clone(),
        grants: grants.clone(),
    };
    let bulk_task = tokio::spawn(serve_bulk(shared.clone(), connection.clone(), caller));
    let mut membership_changes = shared.membership_changes();
    let writer_shared = shared.clone();
    let mut writer = tokio::spawn(async move {
        write_message(
            &mut send,
            &Message::Welcome(Welcome {
                node: node.0,
                lease_ms,
                max_blob_bytes,
            }),
        )
        .await?;
        loop {
            // Forward membership changes at once, so that the node can fail over if this
            // coordinator disappears.
            let message = tokio::select! {
                message = outgoing.recv() => message,
                () = raft_membership::wait_for_change(&mut membership_changes) => Some(Message::Coordinators(writer_shared.coordinators())),
            };
            let Some(mut message) = message else { break };
            bulk::grant_access(&writer_shared, &grants, &mut message).await?;
            write_message(&mut send, &message).await?;
        }
        let _ = send.finish();
        Ok::<_, TransportError>(())
    });
    let reader = read_node(&shared.store, &commands, node, recv, &weak_outbox);
    tokio::pin!(reader);
    let served = async {
        tokio::select! {
            outcome = &mut reader => outcome,
            // The node was dismissed. Keep reading for up to the handshake timeout, so that it can
            // close cleanly.
            written = &mut writer => match tokio::time::timeout(HANDSHAKE_TIMEOUT, &mut reader).await {
                // After its goodbye, a node may just close the connection.
                Ok(Err(_)) if matches!(written, Ok(Ok(()))) => Ok(false),
                read => read.unwrap_or(Ok(false)),
            },
        }
    };
    let outcome = tokio::select! {
        outcome = served => outcome,
        reason = membership_ended(shared, member, evictions) => Err(TransportError::Lost(reason)),
    };
    let clean = matches!(outcome, Ok(true));
    let _ = commands
        .send(Command::SessionEnded {
            node,
            session,
            clean,
        })
        .await;
    if !writer.is_finished() {
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, writer).await;
    }
    bulk_task.abort();
    tracing::info!(%node, clean, "node gone");
    outcome.map(|_| ())
}

/// Completes, with the reason, when a connected node stops being a member: it was evicted, or its
/// certificate expired without renewal.
async fn membership_ended(
    shared: &Shared,
    mut member: Member,
    mut evictions: broadcast::Receiver<NodeKeyId>,
) -> String {
    loop {
        let until_expiry =
            Duration::from_secs((member.expires_unix_s + 1).saturating_sub(unix_now()));
        tokio::select! {
            () = tokio::time::sleep(until_expiry) => {}
            eviction = evictions.recv() => match eviction {
                Ok(id) if id != member.id => continue,
                Ok(_) => tokio::time::sleep(EVICTION_GRACE).await,
                // This node's eviction may be among the missed ones, so check the registry.
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            }
        }
        match shared.admissions.member(member.id) {
            Ok(current) if current.expires_unix_s > unix_now() => member = current,
            Ok(_) => {
                return "the certificate expired and was not renewed; connect again".to_owned();
            }
            Err(error) => return error.to_string(),
        }
    }
}

/// Reads a node's frames until its goodbye (`true`) or the end of its stream (`false`).
async fn read_node(
    store: &Store,
    commands: &mpsc::Sender<Command>,
    node: NodeId,
    mut recv: RecvStream,
    outbox: &mpsc::WeakSender<Message>,
) -> Result<bool, TransportError> {
    while let Some(message) = read_message(&mut recv).await? {
        let input = match message {
            Message::Progress(report) => Input::Progress {
                node,
                epoch: report.epoch,
                permille: report.permille,
            },
            Message::Loading(report) => Input::Loading {
                node,
                epoch: report.epoch,
                permille: report.permille,
            },
            Message::Done(report) => {
                // The blob must already have been uploaded under this lease. If it is missing, the
                // item counts as failed and not as a wrong result.
                let epoch = report.epoch;
                let output = report.blob;
                if store.has(output) {
                    Input::WorkDone {
                        node,
                        epoch,
                        output,
                        core_us: report.core_us,
                        peak_bytes: report.peak_bytes,
                    }
                } else {
                    let reason = "the result's bytes never arrived".to_owned();
                    Input::WorkFailed {
                        node,
                        epoch,
                        disagrees: false,
                        reason,
                    }
                }
            }
            Message::Failed(report) => Input::WorkFailed {
                node,
                epoch: report.epoch,
                disagrees: report.disagrees,
                reason: report.reason,
            },
            Message::Holding(report) => {
                // Decoding has already rejected unknown kinds.
                let Some(kind) = WorkKind::from_code(report.kind) else {
                    continue;
                };
                let job = JobId(report.job);
                let work = Work::new(kind, report.group);
                Input::NodeHolds {
                    node,
                    epoch: report.epoch,
                    job,
                    work,
                    inputs: report.inputs,
                    extra: report.extra,
                }
            }
            Message::Drain(_) => Input::NodeDraining { node },
            Message::GiveBack(report) => Input::WorkReturned {
                node,
                epoch: report.epoch,
            },
            Message::Goodbye(_) => {
                if let Some(outbox) = outbox.upgrade() {
                    let _ = outbox.try_send(Message::Goodbye(Goodbye {
                        reason: "goodbye".to_owned(),
                    }));
                }
                return Ok(true);
            }
            other => {
                return Err(TransportError::Unexpected {
                    expected: "a node's message",
                    got: other.id(),
                });
            }
        };
        if commands.send(Command::Core(input)).await.is_err() {
            return Ok(false);
        }
    }
    Ok(false)
}

/// Serves bulk streams until the connection ends. QUIC limits how many are open at once.
async fn serve_bulk(shared: Arc<Shared>, connection: Connection, caller: NodeCaller) {
    while let Ok((send, recv)) = connection.accept_bi().await {
        let shared = shared.clone();
        let caller = caller.clone();
        shared.clone().spawn(async move {
            if let Err(error) = serve_node_stream(&shared, &caller, send, recv).await {
                tracing::warn!(node = %caller.node, %error, "transfer failed");
            }
        });
    }
}

/// Serves one stream of a node: a blob transfer, a service, a model listing or a certificate
/// renewal.
async fn serve_node_stream(
    shared: &Arc<Shared>,
    caller: &NodeCaller,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), TransportError> {
    let &NodeCaller {
        node,
        key,
        ref grants,
        ..
    } = caller;
    let first = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_opening(&mut recv, u32::MAX)).await;
    let message =
        match first.unwrap_or(Err(TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs())))? {
            Some(Opening::Message(message)) => Some(message),
            Some(Opening::Service(name)) => {
                services::serve(shared, &name, Caller::Node(caller.clone()), send, recv).await;
                return Ok(());
            }
            _ => None,
        };
    match message {
        // A task's outputs are files that its node has announced, and are uploaded under the fixed
        // `TASK_EPOCH`.
        Some(Message::BlobFetch(fetch)) if shared.tasks.is_input(key, fetch.blob) => {
            super::tasks::worker::send_input(shared, &fetch, &mut send).await
        }
        Some(Message::BlobOffer(offer))
            if offer.epoch == TASK_EPOCH && shared.tasks.is_output(key, offer.blob) =>
        {
            bulk::receive_model_file(shared, None, offer.blob, send, recv).await
        }
        Some(Message::BlobFetch(fetch)) => {
            bulk::serve_fetch(shared, &fetch, grants, &mut send).await
        }
        Some(Message::BlobOffer(offer)) => {
            bulk::receive_result(shared, node, offer, send, recv).await
        }
        Some(Message::ModelsAfter(page)) => {
            let models = shared.models.page_after(page.model).await;
            write_message(&mut send, &Message::Models(Models { models })).await?;
            let _ = send.finish();
            Ok(())
        }
        Some(Message::BlobWhere(request)) => {
            bulk::serve_location(shared, request.blob, grants, &mut send).await
        }
        Some(Message::Renew(request)) => {
            renew_certificate(shared, key, request.csr, &mut send).await
        }
        Some(other) => Err(TransportError::Unexpected {
            expected: "a blob request",
            got: other.id(),
        }),
        None => Ok(()),
    }
}

async fn renew_certificate(
    shared: &Arc<Shared>,
    key: NodeKeyId,
    csr: Vec<u8>,
    send: &mut SendStream,
) -> Result<(), TransportError> {
    let admissions = shared.admissions.clone();
    // Renewal blocks on disk I/O.
    let renewed = tokio::task::spawn_blocking(move || admissions.renew(key, &csr)).await;
    match renewed
        .map_err(|_| TransportError::Lost("the coordinator failed; see its log".to_owned()))?
    {
        Ok(certificate) => {
            tracing::info!(id = %key, "certificate renewed");
            let answer = admission::enrolled_response(shared, key.0, certificate.to_vec());
            write_message(send, &Message::Enrolled(answer)).await?;
            let _ = send.finish();
            Ok(())
        }
        Err(error) => refuse(send, error.is_transient(), &error.to_string()).await,
    }
}
