//! Limits the resources that unauthenticated peers can use: their total number and the connection
//! rate from one address.
//!
//! A peer is *half-open* from its first packet until it is authenticated by a certificate, by a
//! join token's signature, or as a client. When there are too many, the oldest is evicted, because
//! an honest peer authenticates within a few round trips and a peer that only occupies a slot does
//! not.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use obelysk_net::error::TransportError;
use obelysk_net::transport::TcpPeer;
use tokio::sync::Notify;

/// Maximum number of half-open peers. Each can make the coordinator hold one 64 KiB stream and a
/// handshake's state, about 30 MB in total.
const MAX_HALF_OPEN: usize = 256;
/// From this many half-open peers on, a sender must validate its address (QUIC retry) before any
/// state is allocated for it.
const RETRY_THRESHOLD: usize = MAX_HALF_OPEN / 2;
/// Token bucket size: the number of unauthenticated or failed connections that one address may make
/// in a burst. It allows for a rack behind one NAT that reconnects at once.
const BURST: f64 = 128.0;
/// Token bucket refill rate per second. Connections that authenticate are refunded.
const REFILL_PER_SECOND: f64 = 16.0;
/// Maximum number of tracked addresses, at about 100 bytes each.
const MAX_ADDRESSES: usize = 8192;

/// Tracks half-open peers and per-address rate limits for all incoming connections.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimiter(Arc<Mutex<LimiterState>>);

#[derive(Debug, Default)]
struct LimiterState {
    last_slot_number: u64,
    /// The eviction signal of each half-open peer by slot number, so oldest first.
    half_open: BTreeMap<u64, Arc<Notify>>,
    buckets: BTreeMap<IpAddr, Bucket>,
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    tokens: f64,
    last_seen: Instant,
}

/// The slot of a peer that has not authenticated yet. Dropping it frees the slot, but does not
/// refund the token charged to the peer's address.
#[derive(Debug)]
pub(super) struct HalfOpenSlot {
    table: Arc<Mutex<LimiterState>>,
    number: u64,
    source: IpAddr,
    evicted: Arc<Notify>,
    tcp: Option<TcpPeer>,
}

fn lock(table: &Mutex<LimiterState>) -> MutexGuard<'_, LimiterState> {
    table.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the rate-limiting key of an address. IPv6 addresses are grouped by /64, because one host
/// controls the whole prefix.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << 64)).into(),
    }
}

impl ConnectionLimiter {
    /// Returns whether senders must validate their addresses before they get a slot.
    pub(super) fn requires_retry(&self) -> bool {
        lock(&self.0).half_open.len() >= RETRY_THRESHOLD
    }

    /// Gives a peer a slot, or returns `None` if its address has exceeded the rate limit.
    pub(super) fn acquire(&self, address: IpAddr, now: Instant) -> Option<HalfOpenSlot> {
        let source = rate_limit_key(address);
        let mut table = lock(&self.0);
        if !table.charge(source, now) {
            return None;
        }
        if table.half_open.len() >= MAX_HALF_OPEN
            && let Some((_, oldest)) = table.half_open.pop_first()
        {
            oldest.notify_one();
        }
        table.last_slot_number += 1;
        let number = table.last_slot_number;
        let evicted = Arc::new(Notify::new());
        table.half_open.insert(number, evicted.clone());
        Some(HalfOpenSlot {
            table: self.0.clone(),
            number,
            source,
            evicted,
            tcp: None,
        })
    }
}

impl LimiterState {
    /// Takes one token from an address's bucket. Returns `false` if the bucket is empty.
    fn charge(&mut self, source: IpAddr, now: Instant) -> bool {
        if self.buckets.len() >= MAX_ADDRESSES && !self.buckets.contains_key(&source) {
            let is_full = |bucket: &Bucket| bucket.tokens_at(now) >= BURST;
            self.buckets.retain(|_, bucket| !is_full(bucket));
            if self.buckets.len() >= MAX_ADDRESSES {
                // This many addresses at once indicate a single attacker. Evicting the least
                // recently seen address favours those that are still connecting.
                let oldest = self
                    .buckets
                    .iter()
                    .min_by_key(|(_, bucket)| bucket.last_seen)
                    .map(|(address, _)| *address);
                oldest.map(|address| self.buckets.remove(&address));
            }
        }
        let bucket = self.buckets.entry(source).or_insert(Bucket {
            tokens: BURST,
            last_seen: now,
        });
        let tokens = bucket.tokens_at(now);
        *bucket = Bucket {
            tokens: if tokens >= 1.0 { tokens - 1.0 } else { tokens },
            last_seen: now,
        };
        tokens >= 1.0
    }
}

impl Bucket {
    fn tokens_at(&self, now: Instant) -> f64 {
        (self.tokens
            + now.saturating_duration_since(self.last_seen).as_secs_f64() * REFILL_PER_SECOND)
            .min(BURST)
    }
}

impl HalfOpenSlot {
    /// Attaches the peer's TCP stream, which becomes exempt from eviction once the peer has
    /// authenticated.
    pub(super) fn with_tcp(mut self, tcp: Option<TcpPeer>) -> Self {
        self.tcp = tcp;
        self
    }

    /// Completes when this peer is evicted in favour of a newer one.
    pub(super) async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Waits for `work`, and fails if this peer is evicted meanwhile.
    pub(super) async fn unless_evicted<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, TransportError> {
        tokio::select! {
            output = work => Ok(output),
            () = self.evicted() => Err(TransportError::Lost(
                "too many unauthenticated connections; try again".to_owned(),
            )),
        }
    }

    /// Marks the peer as authenticated: frees its slot and refunds its address's token.
    pub(super) fn mark_authenticated(self) {
        if let Some(tcp) = &self.tcp {
            tcp.mark_authenticated();
        }
        let mut table = lock(&self.table);
        if let Some(bucket) = table.buckets.get_mut(&self.source) {
            bucket.tokens = (bucket.tokens + 1.0).min(BURST);
        }
    }
}

impl Drop for HalfOpenSlot {
    fn drop(&mut self) {
        lock(&self.table).half_open.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn address(n: u32) -> IpAddr {
        std::net::Ipv4Addr::from_bits(0x0a00_0000 + n).into()
    }

    #[tokio::test]
    async fn the_oldest_half_open_peer_is_evicted_for_the_newest() {
        let limiter = ConnectionLimiter::default();
        let now = Instant::now();
        let slots: Vec<HalfOpenSlot> = (0..1000)
            .map(|n| {
                limiter
                    .acquire(address(n), now)
                    .expect("the first connection from an address is allowed")
            })
            .collect();
        assert_eq!(lock(&limiter.0).half_open.len(), MAX_HALF_OPEN);
        assert!(limiter.requires_retry());
        for (n, slot) in slots.iter().enumerate() {
            let evicted = tokio::time::timeout(Duration::from_millis(1), slot.evicted())
                .await
                .is_ok();
            assert_eq!(evicted, n < 1000 - MAX_HALF_OPEN, "{n}");
        }
        drop(slots);
        assert!(lock(&limiter.0).half_open.is_empty() && !limiter.requires_retry());
    }

    #[test]
    fn unauthenticated_connections_are_rate_limited_per_address() {
        let limiter = ConnectionLimiter::default();
        let start = Instant::now();
        let count_allowed = |at: Instant| {
            (0..1000)
                .filter(|_| limiter.acquire(address(1), at).is_some())
                .count()
        };
        assert_eq!(count_allowed(start), BURST as usize);
        assert_eq!(count_allowed(start), 0);
        assert_eq!(
            count_allowed(start + Duration::from_secs(2)),
            2 * REFILL_PER_SECOND as usize
        );
        assert!(
            limiter.acquire(address(2), start).is_some(),
            "other addresses are unaffected"
        );
        for _ in 0..1000 {
            limiter
                .acquire(address(3), start)
                .expect("authenticated connections are refunded")
                .mark_authenticated();
        }
        let v6 = |low: u128| IpAddr::from(Ipv6Addr::from_bits((0x2001_0db8 << 96) + low));
        let allowed_count = (0..1000)
            .filter(|n| limiter.acquire(v6(*n), start).is_some())
            .count();
        assert_eq!(allowed_count, BURST as usize, "a /64 is one peer");
    }

    #[test]
    #[ignore = "long: fills the whole table"]
    fn the_table_of_addresses_is_bounded() {
        let limiter = ConnectionLimiter::default();
        let now = Instant::now();
        for n in 0..2 * MAX_ADDRESSES as u32 {
            drop(limiter.acquire(address(n), now));
        }
        assert_eq!(lock(&limiter.0).buckets.len(), MAX_ADDRESSES);
    }
}
