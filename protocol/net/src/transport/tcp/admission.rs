//! Limits on a coordinator's TCP streams, which cost a file descriptor and buffers before their
//! peers have authenticated.
//!
//! At a limit the oldest unauthenticated stream is closed: an honest peer authenticates within a
//! few round trips. Authenticated streams are never closed here.

use crate::watch::WatchExt as _;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{Notify, oneshot, watch};

/// Maximum number of streams in total: more than the nodes, clients and unauthenticated peers that
/// a coordinator serves at once.
const MAX_STREAMS: usize = 4096;
/// Maximum number of unauthenticated streams. Each can fill about 1 MiB of buffers.
const MAX_UNAUTHENTICATED: usize = 256;
/// Maximum number of unauthenticated streams from one address: enough for a rack behind a NAT, but
/// too few to evict all other peers.
const MAX_UNAUTHENTICATED_PER_ADDRESS: usize = 128;

/// The open streams of all TCP ports of a coordinator.
#[derive(Debug, Clone)]
pub(in crate::transport) struct TcpPeers {
    table: Arc<Mutex<Table>>,
    open_count: watch::Sender<usize>,
    max_streams: usize,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    /// Ids increase, so the first entry is the oldest.
    unauthenticated: BTreeMap<u64, UnauthenticatedStream>,
}

impl Table {
    /// Returns the stream to evict when the table is full. Evicting the oldest overall would let a
    /// few flooding addresses push out all other peers.
    fn oldest_of_busiest_origin(&self) -> Option<u64> {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        self.unauthenticated
            .values()
            .for_each(|stream| *counts.entry(stream.origin).or_default() += 1);
        let max_count = counts.values().max()?;
        self.unauthenticated
            .iter()
            .find(|(_, stream)| counts.get(&stream.origin) == Some(max_count))
            .map(|(id, _)| *id)
    }
}

#[derive(Debug)]
struct UnauthenticatedStream {
    origin: IpAddr,
    evicted: Arc<Notify>,
}

/// Returns the key under which an address is counted. IPv6 addresses are grouped by /64, because
/// one owner usually has the whole prefix.
fn origin(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << 64)).into(),
    }
}

impl TcpPeers {
    /// Creates the table. Streams get at most half of the process's file descriptors, so that peers
    /// cannot prevent it from opening its files.
    pub(in crate::transport) fn new() -> Self {
        let descriptors = getrlimit(Resource::Nofile)
            .current
            .and_then(|limit| usize::try_from(limit).ok());
        Self::with_max_streams(descriptors.map_or(MAX_STREAMS, |limit| MAX_STREAMS.min(limit / 2)))
    }

    fn with_max_streams(max_streams: usize) -> Self {
        Self {
            table: Arc::default(),
            open_count: watch::Sender::new(0),
            max_streams,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a new stream, evicting an unauthenticated one at a limit. `None` if authenticated
    /// peers hold all streams.
    pub(super) fn admit(&self, address: IpAddr) -> Option<Slot> {
        let origin = origin(address);
        let mut table = self.lock();
        let same_origin = || {
            table
                .unauthenticated
                .iter()
                .filter(|(_, stream)| stream.origin == origin)
        };
        let id_to_evict = if same_origin().count() >= MAX_UNAUTHENTICATED_PER_ADDRESS {
            same_origin().next().map(|(id, _)| *id)
        } else if table.unauthenticated.len() >= MAX_UNAUTHENTICATED
            || self.open_count.subscribe().get() >= self.max_streams
        {
            Some(table.oldest_of_busiest_origin()?)
        } else {
            None
        };
        if let Some(oldest) = id_to_evict.and_then(|id| table.unauthenticated.remove(&id)) {
            oldest.evicted.notify_one();
        }
        let id = table.next_id;
        table.next_id += 1;
        let evicted = Arc::new(Notify::new());
        table.unauthenticated.insert(
            id,
            UnauthenticatedStream {
                origin,
                evicted: evicted.clone(),
            },
        );
        self.open_count.send_modify(|open| *open += 1);
        Some(Slot {
            peers: self.clone(),
            id,
            evicted,
        })
    }

    /// Completes when no stream is open.
    pub(in crate::transport) async fn wait_idle(&self) {
        let _ = self
            .open_count
            .subscribe()
            .wait_until(|open| *open == 0)
            .await;
    }
}

/// A stream's slot in the table, released on drop.
#[derive(Debug)]
pub(super) struct Slot {
    peers: TcpPeers,
    id: u64,
    evicted: Arc<Notify>,
}

impl Slot {
    /// Completes when the stream must make way for a newer one.
    pub(super) async fn wait_for_eviction(&self) {
        self.evicted.notified().await;
    }

    /// Returns a handle for the stream's session, and a receiver that completes when all clones of
    /// the handle are dropped.
    pub(super) fn peer(&self) -> (TcpPeer, oneshot::Receiver<()>) {
        let (sender, dropped) = oneshot::channel();
        (
            TcpPeer {
                peers: self.peers.clone(),
                id: self.id,
                _in_use: Arc::new(sender),
            },
            dropped,
        )
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.peers.lock().unauthenticated.remove(&self.id);
        self.peers.open_count.send_modify(|open| *open -= 1);
    }
}

/// The TCP stream under an accepted connection. The stream is closed shortly after the last clone
/// of this is dropped.
#[derive(Debug, Clone)]
pub struct TcpPeer {
    peers: TcpPeers,
    id: u64,
    _in_use: Arc<oneshot::Sender<()>>,
}

impl TcpPeer {
    /// Records that the peer has authenticated, so that its stream is no longer closed to make way
    /// for others.
    pub fn mark_authenticated(&self) {
        self.peers.lock().unauthenticated.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_flooding_addresses_do_not_evict_another_one() {
        let peers = TcpPeers::with_max_streams(MAX_STREAMS);
        let honest = peers.admit([192, 0, 2, 9].into()).unwrap();
        let _flood: Vec<Slot> = (0..1000)
            .filter_map(|i| peers.admit([192, 0, 2, (i % 3) as u8].into()))
            .collect();
        assert!(peers.lock().unauthenticated.contains_key(&honest.id));
    }

    fn address(n: usize) -> IpAddr {
        std::net::Ipv4Addr::from_bits(0x0a00_0000 + n as u32).into()
    }

    fn is_evicted(slot: &Slot) -> bool {
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        std::pin::pin!(slot.wait_for_eviction())
            .poll(&mut cx)
            .is_ready()
    }

    #[test]
    fn one_address_evicts_only_its_own_streams() {
        let peers = TcpPeers::with_max_streams(MAX_STREAMS);
        let other = peers.admit(address(1)).expect("admitted");
        // All of these are in one /64.
        let v6 = |low: u128| IpAddr::from(Ipv6Addr::from_bits((0x2001_0db8 << 96) + low));
        let flood: Vec<Slot> = (0..1000)
            .map(|n| peers.admit(v6(n)).expect("admitted"))
            .collect();
        assert_eq!(
            flood.iter().take_while(|slot| is_evicted(slot)).count(),
            1000 - MAX_UNAUTHENTICATED_PER_ADDRESS
        );
        assert!(!is_evicted(&other));
    }

    #[test]
    fn many_addresses_evict_the_oldest_but_no_authenticated_stream() {
        let peers = TcpPeers::with_max_streams(MAX_STREAMS);
        let member = peers.admit(address(0)).expect("admitted");
        member.peer().0.mark_authenticated();
        let flood: Vec<Slot> = (0..1000)
            .map(|n| peers.admit(address(n)).expect("admitted"))
            .collect();
        assert_eq!(
            flood.iter().take_while(|slot| is_evicted(slot)).count(),
            1000 - MAX_UNAUTHENTICATED
        );
        assert!(!is_evicted(&member));
    }

    #[test]
    fn a_table_full_of_authenticated_streams_refuses_until_one_ends() {
        let peers = TcpPeers::with_max_streams(2);
        let mut members: Vec<Slot> = (0..2)
            .map(|n| peers.admit(address(n)).expect("admitted"))
            .collect();
        members
            .iter()
            .for_each(|slot| slot.peer().0.mark_authenticated());
        assert!(peers.admit(address(2)).is_none());
        members.pop();
        assert!(peers.admit(address(2)).is_some());
    }
}
