//! Tells nodes where to download weights, and sends them to the holders of this coordinator's tickets.

use std::net::SocketAddr;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_net::CoordinatorAddress;
use obelysk_net::error::TransportError;
use obelysk_net::identity::Id;
use obelysk_net::service::weights::{self, Answer, Offer, Request, Ticket, Wanted};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::Fingerprint;
use obelysk_net::transport::quinn::{Connection, RecvStream, SendStream};
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::{BlobRef, MAX_ADDRESS_BYTES};

use super::table::{Offered, Source, SourceTable};
use crate::caller::NodeCaller;
use crate::connection_limits::HalfOpenSlot;
use crate::limits::HANDSHAKE_TIMEOUT;
use crate::shared::Shared;

/// Interval at which a waiting download looks for a source again.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of files that a node offers: the segments of dozens of large models.
const MAX_OFFERED_FILES: usize = 4096;
/// Maximum number of files that are sent on tickets at once. Further nodes ask the leader.
pub(crate) const MAX_UPLOADS: usize = 256;

/// One stream's entry in the table, until it is dropped.
struct Entry<'a> {
    shared: &'a Shared,
    stream: u64,
}

fn table(shared: &Shared) -> MutexGuard<'_, SourceTable> {
    (shared.sources.lock()).unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        table(self.shared).close_stream(self.stream);
    }
}

/// Serves one of a node's streams.
pub(crate) async fn serve(
    shared: &Shared,
    node: &NodeCaller,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let request = tokio::time::timeout(HANDSHAKE_TIMEOUT, service::receive(recv, 0)).await;
    let request = request.map_err(|_| TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs()))??;
    let stream = table(shared).open_stream();
    let entry = Entry { shared, stream };
    match request {
        Some((Request::Offer(offer), _)) => record_offer(&entry, node, &offer, recv).await,
        Some((Request::Find(wanted), _)) => {
            name_source(&entry, node, &wanted, send).await?;
            // The download counts until the node ends the stream.
            service::receive::<()>(recv, 0).await.map(drop)
        }
        None => Ok(()),
    }
}

async fn record_offer(
    entry: &Entry<'_>,
    node: &NodeCaller,
    offer: &Offer,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    let host_port = match &offer.host {
        Some(host) => format!("{host}:{}", offer.port),
        None => {
            let ip = node.connection.remote_address().ip().to_canonical();
            SocketAddr::new(ip, offer.port).to_string()
        }
    };
    // A node may name any host. Others send it only a handshake, which needs this node's own key.
    // They also log the address.
    let is_plain = host_port.len() <= MAX_ADDRESS_BYTES
        && host_port.bytes().all(|byte| byte.is_ascii_graphic());
    let address =
        CoordinatorAddress::from_host_port(&host_port, Fingerprint::from_bytes(offer.pin.0));
    let address = (address.ok().filter(|_| is_plain))
        .ok_or_else(|| ServiceError::Invalid("an offer without an address".to_owned()))?;
    let source = Source::Node(address.to_string(), offer.secret.0);
    while let Some((files, _)) = service::receive::<Vec<Id<32>>>(recv, 0).await? {
        let offered = Offered {
            node: node.key,
            source: source.clone(),
            files: files.into_iter().take(MAX_OFFERED_FILES).collect(),
        };
        table(entry.shared).offer(entry.stream, offered);
    }
    Ok(())
}

async fn name_source(
    entry: &Entry<'_>,
    node: &NodeCaller,
    wanted: &Wanted,
    send: &mut SendStream,
) -> Result<(), ServiceError> {
    let shared = entry.shared;
    let blob = BlobRef {
        digest: wanted.digest.0,
        length: wanted.length,
    };
    // A ticket is a permission. Without one, the node asks the leader for the file, and is refused.
    if !shared.models.may_fetch(blob, &node.grants).await {
        return service::send(send, &Answer::Leader, &[]).await;
    }
    // Waiting is no progress, so it must end well within the item's lease.
    let deadline = Instant::now() + Duration::from_millis(shared.config.lease_ms / 2);
    loop {
        let followers = live_followers(shared);
        let source =
            table(shared).start(entry.stream, wanted, &followers, deadline, Instant::now());
        let from = |address, secret: [u8; 32]| Answer::Source {
            address,
            ticket: Ticket::new(&secret, blob),
        };
        let answer = match source {
            None => Answer::Wait,
            Some(Source::Leader) => Answer::Leader,
            Some(Source::Node(address, secret)) => from(address, secret),
            Some(Source::Follower(address)) => from(address, shared.admissions.ticket_key()),
        };
        service::send(send, &answer, &[]).await?;
        if answer != Answer::Wait {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the addresses of the followers that nodes can be expected to reach.
fn live_followers(shared: &Shared) -> Vec<String> {
    let Some(raft) = &shared.raft else {
        return Vec::new();
    };
    let voters = raft.membership().get().voters;
    let followers = voters.iter().filter(|member| {
        *member != raft.me()
            && raft.peer(member.id()).is_live
            && !shared.observer.closed_ports.contains(member.id())
    });
    let pin = shared.admissions.pin();
    followers
        .map(|member| format!("{}#{pin}", member.service))
        .collect()
}

/// Sends a file to the holder of a ticket. Followers do so too.
pub(crate) async fn serve_ticket(
    shared: &Shared,
    connection: &Connection,
    send: &mut SendStream,
    recv: &mut RecvStream,
    slot: HalfOpenSlot,
) -> Result<(), ServiceError> {
    let key = shared.admissions.ticket_key();
    let ticket = slot.unless_evicted(weights::check_ticket(&key, send, recv));
    let upload = ticket.await??.zip(shared.upload_slots.try_acquire().ok());
    let mut file = None;
    if let Some((blob, _)) = &upload {
        slot.mark_authenticated();
        file = shared.blobs.source_local(*blob).await.ok();
    }
    weights::send_file(connection, send, file.as_deref()).await
}
