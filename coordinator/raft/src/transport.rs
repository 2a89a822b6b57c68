//! Carries Raft messages between coordinators over QUIC, with mutual TLS under the cluster's
//! authority. Only members of the configuration are accepted.
//!
//! Each direction has its own connection, dialled by the sender. Queues are bounded and may drop
//! messages, because Raft retransmits. A message that does not fit in one frame, typically a
//! snapshot, gets its own stream.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use obelysk_net::backoff::Backoff;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{ClusterId, NodeKey};
use obelysk_net::transport::quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream};
use obelysk_net::transport::rustls::pki_types::CertificateDer;
use obelysk_net::transport::rustls::server::{ClientHello, ResolvesServerCert};
use obelysk_net::transport::rustls::sign::CertifiedKey;
use obelysk_net::transport::{
    CLOSE_PROTOCOL, ClientIdentity, Fingerprint, ServerTls, connect_peer, connection_error,
    public_key, read_message, receive_blob, send_chunks, write_message,
};
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::{
    BlobRef, MAX_CONTROL_BYTES, Message as Frame, PeerBulk, PeerEntry, PeerHello, PeerMessage,
};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::driver::Event;
use super::member::{MAX_MEMBERS, Member, Members, id_of};
use super::peers::PeerTable;
use super::wire::{MAX_MESSAGE_BYTES, decode_message, encode_message};

/// Capacity of the send queue for one member: twice the number of messages that a leader has in
/// flight to it.
const MAX_QUEUED: usize = 128;
/// Maximum number of received single-frame messages, from all members, that wait to be handled.
const MAX_UNHANDLED: usize = 128;
/// Maximum number of incoming connections: one per member, plus abandoned connections that are not
/// closed yet.
const MAX_CONNECTIONS: usize = 4 * MAX_MEMBERS;
/// Timeout for a handshake or for writing one frame.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Initial delay before an unreachable member is dialled again. It doubles with each attempt.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum redial delay, short enough not to hold up an election.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// The close reason sent to peers that are not in the configuration.
const NOT_A_MEMBER: &str = "not a coordinator of this cluster; have its leader add it";
/// A coordinator that is refused as a non-member for this long was not just added, so it logs an
/// error.
const REFUSAL_GRACE: Duration = Duration::from_secs(10);
/// Interval at which that error is repeated.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(300);
/// Bytes reserved for the framing around a message.
const FRAME_OVERHEAD: usize = 64;

/// The key and certificate that a coordinator presents to other coordinators.
pub struct PeerIdentity {
    cluster: ClusterId,
    authority: CertificateDer<'static>,
    /// The fingerprint of the authority's certificate, to which outgoing connections are pinned.
    pin: Fingerprint,
    key: NodeKey,
    /// The current certificate, and the same certificate with its signing key for rustls.
    current: Mutex<(CertificateDer<'static>, Arc<CertifiedKey>)>,
}

impl PeerIdentity {
    /// Creates an identity from a key and the certificate that the authority issued for it.
    ///
    /// # Errors
    /// [`TransportError::Setup`]: the key and the certificate do not match.
    pub fn new(
        cluster: ClusterId,
        authority: CertificateDer<'static>,
        key: NodeKey,
        certificate: CertificateDer<'static>,
    ) -> Result<Arc<Self>, TransportError> {
        let pin = Fingerprint::of_certificate(&authority)?;
        let certified_key = ServerTls::certified(
            vec![certificate.clone(), authority.clone()],
            &key.to_pkcs8(),
        )?;
        Ok(Arc::new(Self {
            cluster,
            authority,
            pin,
            key,
            current: Mutex::new((certificate, certified_key)),
        }))
    }

    /// Replaces the certificate with a new one for the same key.
    ///
    /// # Errors
    /// [`TransportError::Setup`]: the certificate is for a different key.
    pub fn renew(&self, certificate: CertificateDer<'static>) -> Result<(), TransportError> {
        let certified_key = ServerTls::certified(
            vec![certificate.clone(), self.authority.clone()],
            &self.key.to_pkcs8(),
        )?;
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = (certificate, certified_key);
        Ok(())
    }

    /// Returns the key's digest, from which the member's id is derived.
    #[must_use]
    pub fn key(&self) -> [u8; 32] {
        self.key.id().0
    }

    fn client(&self) -> ClientIdentity {
        let certificate = self
            .current
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .0
            .to_vec();
        ClientIdentity {
            certificate,
            key: self.key.to_pkcs8(),
        }
    }

    pub(super) fn tls(self: &Arc<Self>) -> ServerTls {
        ServerTls {
            certificates: self.clone(),
            authority: self.authority.clone(),
        }
    }
}

impl ResolvesServerCert for PeerIdentity {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(
            self.current
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .1
                .clone(),
        )
    }
}

impl fmt::Debug for PeerIdentity {
    /// Never prints the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PeerIdentity({:016x})", id_of(&self.key()))
    }
}

/// Handles requests between coordinators that are not part of Raft.
pub trait PeerRequestHandler: fmt::Debug + Send + Sync {
    /// Answers one request on its stream. Called only for members of the configuration.
    fn answer(
        &self,
        send: SendStream,
        recv: RecvStream,
    ) -> Pin<Box<dyn Future<Output = Result<(), TransportError>> + Send>>;
}

/// The named services that a running coordinator offers the other members.
pub trait PeerServices: Send + Sync {
    /// Serves one stream to its end, or refuses it if the name is unknown.
    fn serve(
        &self,
        name: String,
        send: SendStream,
        recv: RecvStream,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// Opens connections to other members for requests that are not part of Raft.
#[derive(Debug, Clone)]
pub struct Dialler {
    identity: Arc<PeerIdentity>,
    endpoint: Endpoint,
    pub(super) peers: PeerTable,
}

impl Dialler {
    /// Puts the members that were heard from most recently first. Right after an election, the
    /// dead leader still counts as live, but is last in this order.
    pub fn sort_by_last_contact(&self, members: &mut [Member]) {
        members.sort_by_cached_key(|member| Reverse(self.peers.get(member.id()).last_heard));
    }

    /// Connects to a member and verifies that the peer has that member's key.
    ///
    /// # Errors
    /// [`TransportError`]: the member is unreachable, or another coordinator answered.
    pub async fn dial(&self, member: &Member) -> Result<Connection, TransportError> {
        dial(&self.endpoint, &self.identity, member).await
    }
}

async fn dial(
    endpoint: &Endpoint,
    identity: &PeerIdentity,
    member: &Member,
) -> Result<Connection, TransportError> {
    let client = identity.client();
    let dial_result = tokio::time::timeout(
        TIMEOUT,
        connect_peer(endpoint, &member.peer, identity.pin, &client),
    )
    .await;
    match dial_result {
        Ok(Ok(connection)) if peer_key(&connection) == Some(member.key) => Ok(connection),
        Ok(Ok(_)) => Err(TransportError::Lost(
            "a different coordinator answered at that address".to_owned(),
        )),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(TransportError::Timeout(TIMEOUT.as_secs())),
    }
}

/// State shared by all connections.
#[derive(Debug, Clone)]
struct Shared {
    identity: Arc<PeerIdentity>,
    request_handler: Option<Arc<dyn PeerRequestHandler>>,
    events: SyncSender<Event>,
    /// The members that may connect, with their addresses.
    directory: Arc<RwLock<Members>>,
    peers: PeerTable,
    queue_permits: Arc<Semaphore>,
}

impl Shared {
    fn id(&self) -> u64 {
        id_of(&self.identity.key())
    }

    fn is_member(&self, key: &[u8; 32]) -> bool {
        let directory = self
            .directory
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        directory
            .get(&id_of(key))
            .is_some_and(|member| member.key == *key)
    }

    /// Queues an event for the driver. If the member is busy and the queue is full, the event is
    /// dropped, and Raft retransmits.
    fn send_event(&self, event: Event) {
        let _ = self.events.try_send(event);
    }
}

/// The connections of one member.
#[derive(Debug)]
pub(super) struct Links {
    shared: Shared,
    endpoint: Endpoint,
    runtime: tokio::runtime::Handle,
    links: BTreeMap<u64, Link>,
    /// The member list that is sent to every peer on connecting, and again when it changes.
    greeting: watch::Sender<Vec<PeerEntry>>,
}

/// The outgoing connection to one member: its send queue and the task that drains it.
#[derive(Debug)]
struct Link {
    member: Member,
    queue: mpsc::Sender<Message>,
    task: JoinHandle<()>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Links {
    /// Must be called within a tokio runtime.
    pub(super) fn new(
        identity: Arc<PeerIdentity>,
        endpoint: Endpoint,
        events: SyncSender<Event>,
        request_handler: Option<Arc<dyn PeerRequestHandler>>,
    ) -> Self {
        let queue_permits = Arc::new(Semaphore::new(MAX_UNHANDLED));
        let shared = Shared {
            identity,
            request_handler,
            events,
            directory: Arc::default(),
            peers: PeerTable::default(),
            queue_permits,
        };
        let runtime = tokio::runtime::Handle::current();
        runtime.spawn(accept(shared.clone(), endpoint.clone()));
        Self {
            shared,
            endpoint,
            runtime,
            links: BTreeMap::new(),
            greeting: watch::Sender::new(Vec::new()),
        }
    }

    /// Returns a dialler for requests to other members.
    pub(super) fn dialler(&self) -> Dialler {
        Dialler {
            identity: self.shared.identity.clone(),
            endpoint: self.endpoint.clone(),
            peers: self.shared.peers.clone(),
        }
    }

    /// Sets the current members: disconnects removed members and dials new ones.
    pub(super) fn set_members(&mut self, members: &Members) {
        self.shared.peers.set_members(members.keys().copied());
        members.clone_into(
            &mut self
                .shared
                .directory
                .write()
                .unwrap_or_else(PoisonError::into_inner),
        );
        let entry = |member: &Member| PeerEntry {
            key: member.key,
            peer: member.peer.clone(),
            service: member.service.clone(),
        };
        self.greeting
            .send_replace(members.values().map(entry).collect());
        self.links
            .retain(|id, link| members.get(id) == Some(&link.member));
        for (id, member) in members.iter().filter(|(id, _)| **id != self.shared.id()) {
            if !self.links.contains_key(id) {
                let (queue, messages) = mpsc::channel(MAX_QUEUED);
                let sender = run_link(
                    self.shared.clone(),
                    self.endpoint.clone(),
                    member.clone(),
                    messages,
                    self.greeting.subscribe(),
                );
                let task = self.runtime.spawn(sender);
                self.links.insert(
                    *id,
                    Link {
                        member: member.clone(),
                        queue,
                        task,
                    },
                );
            }
        }
    }

    /// Queues a message. Returns `false` if it was dropped.
    pub(super) fn send(&self, message: Message) -> bool {
        self.links
            .get(&message.to)
            .is_some_and(|link| link.queue.try_send(message).is_ok())
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.endpoint.close(0_u32.into(), b"coordinator stopped");
    }
}

/// Keeps a connection to a member open, redialling with backoff, and sends the member's queued
/// messages.
async fn run_link(
    shared: Shared,
    endpoint: Endpoint,
    member: Member,
    mut queue: mpsc::Receiver<Message>,
    mut greeting: watch::Receiver<Vec<PeerEntry>>,
) {
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    let mut refused_since = None;
    let mut logged_at = None::<Instant>;
    loop {
        let error = match dial(&endpoint, &shared.identity, &member).await {
            Ok(connection) => {
                let started = Instant::now();
                shared.peers.update(member.id(), |peer| {
                    peer.is_connected = true;
                    peer.is_foreign = false;
                });
                let error =
                    send_queued(&shared, &connection, &member, &mut queue, &mut greeting).await;
                // Reset the backoff only if the connection lasted, so that a peer that closes at
                // once is not redialled faster.
                if started.elapsed() > MAX_BACKOFF {
                    backoff.reset();
                }
                error
            }
            Err(error) => error,
        };
        tracing::debug!(peer = member.peer, error = %error, "not connected to a coordinator");
        let is_foreign = matches!(error, TransportError::WrongKey { .. });
        if is_foreign && !shared.peers.get(member.id()).is_foreign {
            tracing::error!(
                peer = member.peer,
                "a coordinator of another cluster answers at this member's address, as after \
                 `obelysk coordinator serve` on an empty folder: stop it, delete its folder, and \
                 run `obelysk coordinator join` there"
            );
        }
        shared.peers.update(member.id(), |peer| {
            peer.is_connected = false;
            peer.is_foreign = is_foreign;
        });
        let refused = matches!(&error, TransportError::Lost(reason) if reason == NOT_A_MEMBER);
        refused_since = refused_since
            .filter(|_| refused)
            .or_else(|| refused.then(Instant::now));
        if refused_since.is_some_and(|since| since.elapsed() > REFUSAL_GRACE)
            && logged_at.is_none_or(|at| at.elapsed() > REFUSAL_LOG_INTERVAL)
        {
            logged_at = Some(Instant::now());
            tracing::error!(
                peer = member.peer,
                "another coordinator does not accept this coordinator as a member: if `obelysk \
                 coordinator members` does not list it either, it was removed; in that case \
                 delete its folder, and join again if it should take part"
            );
        }
        tokio::time::sleep(backoff.next_delay()).await;
        // Messages that waited through the backoff are out of date.
        while let Ok(message) = queue.try_recv() {
            report_dropped(&shared, &message);
        }
        shared.send_event(Event::Unreachable(member.id()));
    }
}

/// Tells the driver if a dropped message was a snapshot, because Raft waits for its outcome.
fn report_dropped(shared: &Shared, message: &Message) {
    if message.get_msg_type() == MessageType::MsgSnapshot {
        shared.send_event(Event::SnapshotSent(message.to, false));
    }
}

/// Returns the BLAKE3 digest of the public key in the peer's certificate.
fn peer_key(connection: &Connection) -> Option<[u8; 32]> {
    let certificates = connection
        .peer_identity()?
        .downcast::<Vec<CertificateDer<'static>>>()
        .ok()?;
    Some(*blake3::hash(&public_key(certificates.first()?).ok()?).as_bytes())
}

/// Sends queued messages until the connection ends, and returns the error that ended it.
async fn send_queued(
    shared: &Shared,
    connection: &Connection,
    member: &Member,
    queue: &mut mpsc::Receiver<Message>,
    greeting: &mut watch::Receiver<Vec<PeerEntry>>,
) -> TransportError {
    let mut stream = match connection.open_uni().await {
        Ok(stream) => stream,
        Err(error) => return connection_error(&error),
    };
    let large_message_slot = Arc::new(Semaphore::new(1));
    greeting.mark_changed();
    loop {
        let message = tokio::select! {
            reason = connection.closed() => return connection_error(&reason),
            // The senders of both channels are dropped only together with this task.
            _ = greeting.changed() => None,
            message = queue.recv() => message,
        };
        let frame = match message {
            None => {
                let members = greeting.get_and_update();
                let cluster = shared.identity.cluster.0;
                let from = shared.id();
                let to = member.id();
                Frame::PeerHello(PeerHello {
                    cluster,
                    from,
                    to,
                    members,
                })
            }
            Some(message) => {
                let Ok(bytes) = encode_message(&message) else {
                    continue;
                };
                if bytes.len() + FRAME_OVERHEAD > MAX_CONTROL_BYTES as usize {
                    match large_message_slot.clone().try_acquire_owned() {
                        Ok(permit) => {
                            let shared = shared.clone();
                            let connection = connection.clone();
                            tokio::spawn(async move {
                                let arrived = send_large_message(&connection, &bytes).await.is_ok();
                                if message.get_msg_type() == MessageType::MsgSnapshot {
                                    shared.send_event(Event::SnapshotSent(message.to, arrived));
                                }
                                drop(permit);
                            });
                        }
                        Err(_) => report_dropped(shared, &message),
                    }
                    continue;
                }
                if message.get_msg_type() == MessageType::MsgSnapshot {
                    shared.send_event(Event::SnapshotSent(message.to, true));
                }
                Frame::PeerMessage(PeerMessage { bytes })
            }
        };
        match tokio::time::timeout(TIMEOUT, write_message(&mut stream, &frame)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return error,
            Err(_) => return TransportError::Timeout(TIMEOUT.as_secs()),
        }
    }
}

async fn send_large_message(connection: &Connection, bytes: &[u8]) -> Result<(), TransportError> {
    let mut stream = connection
        .open_uni()
        .await
        .map_err(|e| connection_error(&e))?;
    write_message(
        &mut stream,
        &Frame::PeerBulk(PeerBulk {
            blob: BlobRef::of(bytes),
        }),
    )
    .await?;
    send_chunks(&mut stream, bytes).await?;
    let _ = stream.finish();
    match stream.stopped().await {
        Ok(None) => Ok(()),
        _ => Err(TransportError::Truncated("before a message was received")),
    }
}

async fn accept(shared: Shared, endpoint: Endpoint) {
    let connection_slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Some(incoming) = endpoint.accept().await {
        // Require address validation first, so that an outsider cannot spoof its source address.
        if !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        let Ok(permit) = connection_slots.clone().try_acquire_owned() else {
            incoming.refuse();
            continue;
        };
        let shared = shared.clone();
        tokio::spawn(async move {
            let remote = incoming.remote_address();
            if let Err(error) = serve_connection(&shared, incoming).await {
                tracing::debug!(%remote, %error, "a coordinator's connection ended");
            }
            drop(permit);
        });
    }
}

async fn serve_connection(shared: &Shared, incoming: Incoming) -> Result<(), TransportError> {
    let connecting = incoming.accept().map_err(|e| connection_error(&e))?;
    let connection = tokio::time::timeout(TIMEOUT, connecting).await;
    let connection = connection
        .map_err(|_| TransportError::Timeout(TIMEOUT.as_secs()))?
        .map_err(|e| connection_error(&e))?;
    let Some(key) = peer_key(&connection).filter(|key| shared.is_member(key)) else {
        tracing::warn!(remote = %connection.remote_address(), "refused: not a coordinator of this cluster");
        connection.close(CLOSE_PROTOCOL, NOT_A_MEMBER.as_bytes());
        return Ok(());
    };
    loop {
        let stream = tokio::select! {
            stream = connection.accept_uni() => stream.map_err(|e| connection_error(&e))?,
            request = connection.accept_bi() => {
                let (send, recv) = request.map_err(|e| connection_error(&e))?;
                // Requests from a member that has been removed since it connected are ignored.
                if let Some(request_handler) = shared.request_handler.clone().filter(|_| shared.is_member(&key)) {
                    tokio::spawn(async move {
                        if let Err(error) = request_handler.answer(send, recv).await {
                            tracing::debug!(%error, "a coordinator's request was not answered");
                        }
                    });
                }
                continue;
            }
        };
        let shared = shared.clone();
        let connection = connection.clone();
        tokio::spawn(async move {
            if let Err(error) = receive_stream(&shared, &connection, key, stream).await {
                tracing::warn!(remote = %connection.remote_address(), %error, "closing the connection to a coordinator");
                connection.close(CLOSE_PROTOCOL, error.to_string().as_bytes());
            }
        });
    }
}

fn protocol_error(cause: impl fmt::Display) -> TransportError {
    TransportError::Lost(format!("the other coordinator sent invalid data: {cause}"))
}

/// Reads one stream, which carries either greetings and messages or a single large message.
async fn receive_stream(
    shared: &Shared,
    connection: &Connection,
    key: [u8; 32],
    mut stream: RecvStream,
) -> Result<(), TransportError> {
    let from = id_of(&key);
    while let Some(frame) = read_message(&mut stream).await? {
        if !shared.is_member(&key) {
            return Err(TransportError::Lost(
                "not a coordinator of this cluster any more".to_owned(),
            ));
        }
        match frame {
            Frame::PeerHello(hello) => {
                if hello.cluster != shared.identity.cluster.0
                    || hello.from != from
                    || hello.to != shared.id()
                {
                    return Err(protocol_error(
                        "a greeting with the wrong cluster, sender or recipient",
                    ));
                }
                let members = hello.members.into_iter().map(|e| Member {
                    key: e.key,
                    peer: e.peer,
                    service: e.service,
                });
                shared.send_event(Event::KnownMembers(from, members.collect()));
            }
            Frame::PeerMessage(PeerMessage { bytes }) => {
                let message = decode_message(&bytes).map_err(protocol_error)?;
                let Ok(queue_permit) = shared.queue_permits.clone().try_acquire_owned() else {
                    continue;
                };
                shared.send_event(Event::Message {
                    from,
                    message,
                    connection: connection.clone(),
                    queue_permit: Some(queue_permit),
                    handled: None,
                });
            }
            Frame::PeerBulk(PeerBulk { blob }) => {
                let bytes = receive_blob(&mut stream, blob, MAX_MESSAGE_BYTES as u64).await?;
                let message = decode_message(&bytes).map_err(protocol_error)?;
                drop(bytes);
                let (handled, done) = oneshot::channel();
                let handled = Some(handled);
                shared.send_event(Event::Message {
                    from,
                    message,
                    connection: connection.clone(),
                    queue_permit: None,
                    handled,
                });
                // Wait until the message has been handled, so that its memory is free before the
                // next one arrives.
                let _ = done.await;
                return Ok(());
            }
            other => {
                return Err(TransportError::Unexpected {
                    expected: "a coordinator's message",
                    got: other.id(),
                });
            }
        }
    }
    Ok(())
}
