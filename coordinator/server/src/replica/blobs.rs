//! Replicates job blobs to the disks of a majority of the coordinators, so that the next leader can
//! get every blob that the log references.
//!
//! A blob is written before any entry of the ledger (the replicated state) references it, and the
//! write succeeds once a majority of voters has it. A coordinator that lacks a blob which the
//! ledger references or a published model needs fetches it from the others. None of this is needed
//! when all coordinators share an object storage bucket.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use obelysk_coordinator_blobs::{BlobError, Blobs, Lookup, PeerFuture, PeerStores};
use obelysk_coordinator_consensus::{Consensus as _, Role};
use obelysk_coordinator_core::ledger::SharedLedger;
use obelysk_coordinator_raft::member::{MAX_MEMBERS, Member};
use obelysk_coordinator_raft::{Dialler, Membership, PeerRequestHandler, RaftConsensus};
use obelysk_net::error::TransportError;
use obelysk_net::service::{self, Opening, read_opening};
use obelysk_net::transport::quinn::{Connection, RecvStream, SendStream};
use obelysk_net::transport::{
    CLOSE_DONE, PartialBlobs, answer_blob, answer_fetch, fetch_part, read_message, receive_blob,
    store, write_message,
};
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::{BlobRef, BlobStored, Kept, KeptGet, MAX_CONTROL_BYTES, Message, Refused};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::released::{self, ReleasedBlobs};
use crate::models::referenced_blobs;
use crate::overview::storage;

/// Maximum size of a result sent between coordinators: the largest configurable size of a node's
/// result.
const MAX_RESULT_BYTES: u64 = 4 << 30;
/// Maximum size of a published model's file, larger than any tensor file.
const MAX_FILE_BYTES: u64 = 1 << 40;
/// Base timeout for transferring a blob to or from another coordinator.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout grows by one second for every this many bytes. A slower link counts as down.
const MIN_BYTES_PER_S: u64 = 1 << 20;
/// Minimum delay before an unreachable coordinator is dialled again. Otherwise every queued
/// transfer would wait for the failed dials of all those before it.
const REDIAL_DELAY: Duration = Duration::from_secs(3);
/// Interval at which a coordinator checks that it has all blobs that the ledger references.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(5);
/// Limit, in units of 1 KiB, on the blobs in flight to one coordinator, which may continue after a
/// majority has them. A slow coordinator fetches what it missed later, instead of filling this
/// one's memory.
const IN_FLIGHT_UNITS: u32 = 256 << 10;
const UNIT_BYTES: u64 = 1 << 10;

/// Serves other coordinators' blob requests from the local store.
#[derive(Debug, Clone)]
pub(super) struct BlobServer {
    blobs: Blobs,
    released: ReleasedBlobs,
    state_dir: PathBuf,
    /// Set once the Raft member, which needs this server first, has started.
    raft: Arc<OnceLock<Weak<RaftConsensus>>>,
}

impl BlobServer {
    pub(super) fn new(blobs: Blobs, released: ReleasedBlobs, state_dir: PathBuf) -> Self {
        Self {
            blobs,
            released,
            state_dir,
            raft: Arc::default(),
        }
    }

    pub(super) fn set_raft(&self, raft: &Arc<RaftConsensus>) {
        let _ = self.raft.set(Arc::downgrade(raft));
    }

    fn raft(&self) -> Option<Arc<RaftConsensus>> {
        self.raft.get()?.upgrade()
    }

    async fn serve(self, mut send: SendStream, mut recv: RecvStream) -> Result<(), TransportError> {
        let name = match read_opening(&mut recv, MAX_CONTROL_BYTES).await? {
            Some(Opening::Message(request)) => {
                return serve_request(self.blobs, self.released, request, send, recv).await;
            }
            Some(Opening::Service(name)) => name,
            _ => return Ok(()),
        };
        let served = match name.as_str() {
            released::SERVICE => {
                let role = self.raft().map(|raft| raft.role().get());
                let is_leader = matches!(role, Some(Role::Leader { .. }));
                let ledger = self.released.ledger();
                released::answer_follower(ledger, &self.blobs, is_leader, &mut send, &mut recv)
                    .await
            }
            storage::SERVICE => storage::answer_peer(&self.blobs, &self.state_dir, &mut send).await,
            _ => {
                let services = self.raft().and_then(|raft| raft.services());
                if let Some(services) = services {
                    services.serve(name, send, recv).await;
                    return Ok(());
                }
                service::refuse_unknown(&mut send).await
            }
        };
        let _ = send.finish();
        served.map_err(|error| TransportError::Lost(error.to_string()))
    }
}

impl PeerRequestHandler for BlobServer {
    fn answer(
        &self,
        send: SendStream,
        recv: RecvStream,
    ) -> Pin<Box<dyn Future<Output = Result<(), TransportError>> + Send>> {
        Box::pin(self.clone().serve(send, recv))
    }
}

async fn serve_request(
    blobs: Blobs,
    released: ReleasedBlobs,
    request: Message,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), TransportError> {
    match request {
        Message::BlobPut(put) => {
            let bytes = receive_blob(&mut recv, put.blob, MAX_RESULT_BYTES).await?;
            released.keep(put.blob);
            let answer = match blobs.put_local(put.blob, Arc::new(bytes)).await {
                Ok(()) => Message::BlobStored(BlobStored { blob: put.blob }),
                Err(error) => refusal(
                    true,
                    format!("this coordinator cannot store the blob: {error}"),
                ),
            };
            write_message(&mut send, &answer).await?;
        }
        Message::BlobGet(get) => match blobs.get_local(get.blob).await {
            Ok(bytes) => answer_blob(&mut send, get.blob, &bytes).await?,
            Err(error) => write_message(&mut send, &read_refusal(&error)).await?,
        },
        Message::BlobFetch(part) => match blobs.source_local(part.blob).await {
            Ok(source) => answer_fetch(&mut send, &*source, &part).await?,
            Err(error) => write_message(&mut send, &read_refusal(&error)).await?,
        },
        Message::KeptGet(_) => {
            let status = local_blob_status(released.ledger(), &blobs).await.0;
            write_message(&mut send, &Message::Kept(status)).await?;
        }
        other => {
            return Err(TransportError::Unexpected {
                expected: "a coordinator's request",
                got: other.id(),
            });
        }
    }
    let _ = send.finish();
    Ok(())
}

fn read_refusal(error: &BlobError) -> Message {
    match error {
        BlobError::Missing { .. } | BlobError::Damaged { .. } => {
            refusal(false, "this coordinator does not have it".to_owned())
        }
        error => refusal(true, format!("this coordinator cannot read it: {error}")),
    }
}

const fn refusal(retry: bool, reason: String) -> Message {
    Message::Refused(Refused { retry, reason })
}

/// Returns statistics on the blobs that the ledger references, and the list of those missing here.
/// With a shared store, none counts as missing and the store is not checked.
pub(crate) async fn local_blob_status(
    ledger: &SharedLedger,
    blobs: &Blobs,
) -> (Kept, Vec<BlobRef>) {
    let referenced = referenced_blobs(ledger, blobs).await;
    let mut missing = Vec::new();
    for blob in &referenced.blobs {
        if !blobs.is_shared() && !blobs.has(*blob).await.unwrap_or(false) {
            missing.push(*blob);
        }
    }
    let total_bytes = |all: &mut dyn Iterator<Item = &BlobRef>| {
        all.fold(0_u64, |sum, blob| sum.saturating_add(blob.length))
    };
    let status = Kept {
        blobs: referenced.blobs.len() as u64,
        bytes: total_bytes(&mut referenced.blobs.iter()),
        lacking: missing.len() as u64,
        lacking_bytes: total_bytes(&mut missing.iter()),
    };
    (status, missing)
}

/// Queries how many of the blobs that the ledger references another coordinator has.
///
/// # Errors
/// [`TransportError`]: the coordinator cannot be reached, or sends an unexpected response.
pub(crate) async fn remote_blob_status(
    raft: &RaftConsensus,
    member: &Member,
) -> Result<Kept, TransportError> {
    let query = async {
        let connection = raft.dialler().dial(member).await?;
        let (mut send, mut recv) = connection
            .open_bi()
            .await
            .map_err(|e| TransportError::Lost(e.to_string()))?;
        write_message(&mut send, &Message::KeptGet(KeptGet { id: member.id() })).await?;
        let _ = send.finish();
        let answer = read_message(&mut recv).await?;
        connection.close(CLOSE_DONE, b"asked");
        match answer {
            Some(Message::Kept(status)) => Ok(status),
            Some(other) => Err(TransportError::Unexpected {
                expected: "a blob status",
                got: other.id(),
            }),
            None => Err(TransportError::Truncated("before an answer")),
        }
    };
    tokio::time::timeout(BASE_TIMEOUT, query)
        .await
        .unwrap_or(Err(TransportError::Timeout(BASE_TIMEOUT.as_secs())))
}

/// The transfers to and from one other coordinator.
struct Peer {
    /// The connection, or the time at which dialling last failed.
    connection: tokio::sync::Mutex<Option<Result<Connection, Instant>>>,
    /// The budget of in-flight bytes.
    budget: Arc<Semaphore>,
}

impl Default for Peer {
    fn default() -> Self {
        Self {
            connection: tokio::sync::Mutex::default(),
            budget: Arc::new(Semaphore::new(IN_FLIGHT_UNITS as usize)),
        }
    }
}

/// The other coordinators, by member id.
#[derive(Default)]
struct Peers(Mutex<BTreeMap<u64, Arc<Peer>>>);

impl Peers {
    fn get(&self, member: u64) -> Arc<Peer> {
        let mut peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        peers.entry(member).or_default().clone()
    }

    /// Forgets former members. Even a closed connection holds all unacknowledged bytes until it is
    /// dropped, and a former member's is never replaced by a new one.
    fn retain(&self, is_member: impl Fn(u64) -> bool) {
        let mut peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        peers.retain(|&id, _| is_member(id));
    }

    /// Waits until the member's budget has space for a blob, and reserves it.
    async fn acquire(&self, member: u64, blob: BlobRef) -> Option<OwnedSemaphorePermit> {
        let budget = self.get(member).budget.clone();
        budget.acquire_many_owned(budget_units(blob)).await.ok()
    }
}

/// Connections to the other coordinators, opened on demand.
pub(crate) struct PeerConnections {
    dialler: Dialler,
    peers: Peers,
}

impl PeerConnections {
    pub(crate) fn new(dialler: Dialler) -> Self {
        Self {
            dialler,
            peers: Peers::default(),
        }
    }

    /// Drops the connections to former members.
    pub(crate) fn retain(&self, is_member: impl Fn(u64) -> bool) {
        self.peers.retain(is_member);
    }

    pub(crate) async fn connect(&self, member: &Member) -> Result<Connection, TransportError> {
        let peer = self.peers.get(member.id());
        // One task dials on behalf of all waiting tasks, because connection slots are limited.
        let mut slot = peer.connection.lock().await;
        match &*slot {
            Some(Ok(connection)) if connection.close_reason().is_none() => {
                return Ok(connection.clone());
            }
            Some(Err(at)) if at.elapsed() < REDIAL_DELAY => {
                return Err(TransportError::Lost(
                    "that coordinator was unreachable a moment ago".to_owned(),
                ));
            }
            _ => {}
        }
        let dial_result = self.dialler.dial(member).await;
        *slot = Some(match &dial_result {
            Ok(connection) => Ok(connection.clone()),
            Err(_) => Err(Instant::now()),
        });
        dial_result
    }

    async fn put(
        &self,
        member: &Member,
        blob: BlobRef,
        bytes: &[u8],
    ) -> Result<(), TransportError> {
        // The 0 is the lease epoch, which the receiving coordinator ignores.
        let put = async { store(&self.connect(member).await?, 0, blob, bytes).await };
        with_transfer_timeout(blob, put).await
    }

    /// Tries to fetch a blob from each coordinator in turn.
    async fn fetch(&self, others: &[Member], parts: &Arc<PartialBlobs>, blob: BlobRef) -> Lookup {
        let mut all_answered = true;
        for member in others {
            let get = async {
                fetch_part(&self.connect(member).await?, parts, blob, MAX_FILE_BYTES).await
            };
            match with_transfer_timeout(blob, get).await {
                Ok(fetched) => return Lookup::Here(fetched),
                Err(TransportError::Refused { retry: false, .. }) => {}
                Err(error) => {
                    tracing::debug!(coordinator = member.service, %error, "cannot fetch a blob from a coordinator");
                    all_answered = false;
                }
            }
        }
        if all_answered {
            Lookup::Nowhere
        } else {
            Lookup::Unknown
        }
    }
}

/// Returns the budget units that a blob uses. A blob larger than the budget uses all of it.
fn budget_units(blob: BlobRef) -> u32 {
    u32::try_from(blob.length.div_ceil(UNIT_BYTES))
        .unwrap_or(u32::MAX)
        .clamp(1, IN_FLIGHT_UNITS)
}

async fn with_transfer_timeout<T>(
    blob: BlobRef,
    work: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    let timeout = BASE_TIMEOUT + Duration::from_secs(blob.length / MIN_BYTES_PER_S);
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or(Err(TransportError::Timeout(timeout.as_secs())))
}

/// The blob stores of the other coordinators.
pub(super) struct Replicas {
    own_id: u64,
    connections: Arc<PeerConnections>,
    /// Storage for blobs that are being fetched.
    partial_blobs: Arc<PartialBlobs>,
    membership: watch::Receiver<Membership>,
}

impl fmt::Debug for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicas")
            .field("own", &self.own_id)
            .finish_non_exhaustive()
    }
}

impl Replicas {
    /// Starts blob replication, and a task that fetches missing blobs for as long as the Raft
    /// member exists. Must be called within a tokio runtime.
    pub(super) fn start(
        blobs: &Blobs,
        partial_blobs: PartialBlobs,
        raft: &Arc<RaftConsensus>,
        released: ReleasedBlobs,
    ) {
        let replicas = Self {
            own_id: raft.me().id(),
            connections: Arc::new(PeerConnections::new(raft.dialler())),
            partial_blobs: Arc::new(partial_blobs),
            membership: raft.membership(),
        };
        blobs.set_peers(Arc::new(replicas));
        tokio::spawn(catch_up(blobs.clone(), Arc::downgrade(raft), released));
    }

    /// Returns the other members, each with whether it is a voter, and drops the connections to
    /// former members.
    fn other_members(&self) -> Vec<(Member, bool)> {
        let membership = self.membership.get();
        let voters = membership
            .voters
            .iter()
            .map(|member| (member.clone(), true));
        let all = voters.chain(
            membership
                .learners
                .iter()
                .map(|member| (member.clone(), false)),
        );
        let others: Vec<_> = all
            .filter(|(member, _)| member.id() != self.own_id)
            .collect();
        let is_member = |id| others.iter().any(|(member, _)| member.id() == id);
        self.connections.retain(is_member);
        others
    }

    /// Returns the number of confirmations from other voters that form a majority together with the
    /// local disk.
    fn confirmations_needed(&self) -> usize {
        let membership = self.membership.get();
        let is_voter = membership
            .voters
            .iter()
            .any(|member| member.id() == self.own_id);
        (membership.voters.len() / 2 + 1).saturating_sub(usize::from(is_voter))
    }

    async fn replicate(&self, blob: BlobRef, bytes: Arc<Vec<u8>>) -> Result<(), TooFewReplicas> {
        let others = self.other_members();
        let needed = self.confirmations_needed();
        let (sender, mut answers) = mpsc::channel(2 * MAX_MEMBERS);
        // When this function returns, transfers still waiting for budget are abandoned. Those
        // coordinators fetch the blob later.
        let (finished, _) = watch::channel(());
        for (member, is_voter) in others {
            let links = self.connections.clone();
            let bytes = bytes.clone();
            let sender = sender.clone();
            let mut finished = finished.subscribe();
            tokio::spawn(async move {
                let _permit = tokio::select! {
                    permit = links.peers.acquire(member.id(), blob) => permit,
                    _ = finished.changed() => return,
                };
                let put = links.put(&member, blob, &bytes).await;
                if let Err(error) = &put {
                    tracing::debug!(coordinator = member.service, %error, "blob was not replicated to a coordinator, which will fetch it later");
                }
                let _ = sender.try_send(is_voter && put.is_ok());
            });
        }
        drop((sender, bytes));
        let mut confirmed = 0;
        while confirmed < needed {
            match answers.recv().await {
                Some(stored) => confirmed += usize::from(stored),
                None => {
                    return Err(TooFewReplicas { confirmed, needed });
                }
            }
        }
        Ok(())
    }
}

/// A blob did not reach a majority of the coordinators.
#[derive(Debug, thiserror::Error)]
#[error(
    "the blob was replicated to only {confirmed} of the {needed} other coordinators needed for a \
     majority; bring the others back"
)]
struct TooFewReplicas {
    confirmed: usize,
    needed: usize,
}

impl PeerStores for Replicas {
    fn spread(&self, blob: BlobRef, bytes: Arc<Vec<u8>>) -> PeerFuture<'_, Result<(), String>> {
        Box::pin(async move {
            self.replicate(blob, bytes)
                .await
                .map_err(|error| error.to_string())
        })
    }

    fn ask(&self, blob: BlobRef) -> PeerFuture<'_, Lookup> {
        Box::pin(async move {
            let mut others: Vec<Member> = self
                .other_members()
                .into_iter()
                .map(|(member, _)| member)
                .collect();
            // A new leader must not wait for its dead predecessor to time out.
            self.connections.dialler.sort_by_last_contact(&mut others);
            (self.connections.fetch(&others, &self.partial_blobs, blob)).await
        })
    }
}

/// Periodically deletes released blobs, and fetches those that the ledger references and that are
/// missing here.
async fn catch_up(blobs: Blobs, raft: Weak<RaftConsensus>, released: ReleasedBlobs) {
    let mut has_fetched = false;
    loop {
        // A fetched manifest names further blobs, for which `model push` is waiting.
        let speedup = if std::mem::take(&mut has_fetched) {
            20
        } else {
            1
        };
        tokio::time::sleep(CATCH_UP_INTERVAL / speedup).await;
        let Some(member) = raft.upgrade() else { return };
        let role = member.role();
        drop(member);
        if matches!(role.get(), Role::Stopped { .. }) {
            return;
        }
        let is_follower = || matches!(role.get(), Role::Follower { .. });
        let member = raft.clone();
        let ask_leader = |candidates| async move {
            let member = member.upgrade()?;
            released::ask_leader(&member, candidates).await
        };
        released
            .delete(&blobs, Instant::now(), is_follower, ask_leader)
            .await;
        for blob in local_blob_status(released.ledger(), &blobs).await.1 {
            match blobs.find(blob).await {
                Ok(found) => has_fetched |= found,
                Err(error) => {
                    tracing::debug!(%error, "a blob that the ledger references is not available here yet");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_larger_than_the_budget_uses_all_of_it() {
        let blob = |length| BlobRef {
            digest: [0; 32],
            length,
        };
        assert_eq!(
            (
                budget_units(blob(0)),
                budget_units(blob(1025)),
                budget_units(blob(u64::MAX))
            ),
            (1, 2, IN_FLIGHT_UNITS)
        );
    }

    #[test]
    fn only_a_former_member_is_dropped() {
        let peers = Peers::default();
        let [current, former] = [1, 2].map(|id| Arc::downgrade(&peers.get(id)));
        peers.retain(|id| id == 1);
        assert!(current.upgrade().is_some());
        assert!(former.upgrade().is_none());
    }

    #[tokio::test]
    async fn a_slow_member_has_bounded_bytes_in_flight_and_blocks_no_other() {
        let peers = Peers::default();
        let quarter = BlobRef {
            digest: [0; 32],
            length: 64 << 20,
        };
        let mut permits = Vec::new();
        for _ in 0..4 {
            permits.push(peers.acquire(1, quarter).await.expect("within the budget"));
        }
        let short_timeout = Duration::from_millis(50);
        assert!(
            tokio::time::timeout(short_timeout, peers.acquire(1, quarter))
                .await
                .is_err(),
            "the in-flight budget is exhausted"
        );
        assert!(
            tokio::time::timeout(short_timeout, peers.acquire(2, quarter))
                .await
                .is_ok(),
            "another member"
        );
        permits.pop();
        assert!(
            tokio::time::timeout(short_timeout, peers.acquire(1, quarter))
                .await
                .is_ok()
        );
    }
}
