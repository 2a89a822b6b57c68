//! Counts network traffic in two ways. [`Traffic`] sums the bytes on the wire over open and closed
//! connections, including packet headers and retransmissions. [`frames`] counts the frame bytes of
//! the whole process by class: blob chunks, and everything else.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use obelysk_wire::MessageId;
use quinn::Connection;

/// Byte totals over all connections of a process.
#[derive(Debug, Clone, Default)]
pub struct Traffic(Arc<Mutex<ConnectionTotals>>);

#[derive(Debug, Default)]
struct ConnectionTotals {
    open_connections: BTreeMap<usize, Connection>,
    closed_bytes: Bytes,
}

/// Bytes by direction, from the point of view of this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bytes {
    /// From peers.
    pub received: u64,
    /// To peers.
    pub sent: u64,
}

impl Bytes {
    /// Returns the sum of both directions.
    #[must_use]
    pub const fn both(self) -> u64 {
        self.received.saturating_add(self.sent)
    }

    const fn since(self, earlier: Self) -> Self {
        Self {
            received: self.received.saturating_sub(earlier.received),
            sent: self.sent.saturating_sub(earlier.sent),
        }
    }

    fn add_connection(&mut self, connection: &Connection) {
        let stats = connection.stats();
        self.received = self.received.saturating_add(stats.udp_rx.bytes);
        self.sent = self.sent.saturating_add(stats.udp_tx.bytes);
    }
}

/// Keeps a connection's traffic counted until this guard is dropped.
#[derive(Debug)]
#[must_use = "the connection is counted as long as this is held"]
pub struct TrafficGuard(Traffic, usize);

impl Traffic {
    fn inner(&self) -> MutexGuard<'_, ConnectionTotals> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts counting a connection's traffic.
    pub fn count(&self, connection: &Connection) -> TrafficGuard {
        let id = connection.stable_id();
        self.inner().open_connections.insert(id, connection.clone());
        TrafficGuard(self.clone(), id)
    }

    /// Returns the total bytes so far.
    #[must_use]
    pub fn total(&self) -> Bytes {
        let inner = self.inner();
        let mut sum = inner.closed_bytes;
        inner
            .open_connections
            .values()
            .for_each(|connection| sum.add_connection(connection));
        sum
    }
}

impl Drop for TrafficGuard {
    fn drop(&mut self) {
        let mut inner = self.0.inner();
        if let Some(connection) = inner.open_connections.remove(&self.1) {
            inner.closed_bytes.add_connection(&connection);
        }
    }
}

/// Frame bytes, including frame headers but excluding packet overhead and retransmissions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Frames {
    /// Control messages: everything other than bulk data.
    pub control: Bytes,
    /// Blob chunks and lists of chunk digests.
    pub bulk: Bytes,
}

/// Counters for sent control, received control, sent bulk and received bulk bytes. They are per
/// process, not per connection, because frames can be written to any kind of stream.
static FRAMES: [AtomicU64; 4] = [const { AtomicU64::new(0) }; 4];

/// Returns the frame bytes of this process so far.
#[must_use]
pub fn frames() -> Frames {
    let [sent, received, bulk_sent, bulk_received] =
        FRAMES.each_ref().map(|count| count.load(Ordering::Relaxed));
    Frames {
        control: Bytes { received, sent },
        bulk: Bytes {
            received: bulk_received,
            sent: bulk_sent,
        },
    }
}

pub(crate) fn frame_sent(message: MessageId, bytes: usize) {
    count_frame(message, 0, bytes);
}

pub(crate) fn frame_received(message: MessageId, bytes: usize) {
    count_frame(message, 1, bytes);
}

/// Adds a frame to its counter in [`FRAMES`]. `direction` is 0 for sent and 1 for received.
fn count_frame(message: MessageId, direction: usize, bytes: usize) {
    let class = if message == MessageId::Chunk { 2 } else { 0 };
    FRAMES[class + direction].fetch_add(bytes as u64, Ordering::Relaxed);
}

impl Frames {
    /// Returns the traffic since an earlier snapshot.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Self {
        Self {
            control: self.control.since(earlier.control),
            bulk: self.bulk.since(earlier.bulk),
        }
    }

    /// Returns each counter as (class, direction, bytes), with the labels that metrics use.
    #[must_use]
    pub const fn labelled(self) -> [(&'static str, &'static str, u64); 4] {
        let control = self.control;
        let bulk = self.bulk;
        [
            ("control", "received", control.received),
            ("control", "sent", control.sent),
            ("bulk", "received", bulk.received),
            ("bulk", "sent", bulk.sent),
        ]
    }
}
