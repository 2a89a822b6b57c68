//! Controls congestion with Cubic, but hides from it the losses that no full queue has caused.
//!
//! Cubic slows down at every lost packet. A link that drops one in a thousand at random, as those of
//! rented machines do, then carries a tenth of its capacity. A congested link shows in one of two
//! other ways: its queue delays every packet, or, if that queue is short, it drops many.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

/// One packet in this many may be lost at random.
const PACKETS_PER_LOSS: u64 = 32;
/// This many full packets of an ordinary link may be lost in a row, however small the window is.
const MIN_BURST_BYTES: u64 = 16 * 1500;
/// A queue has formed if it adds this share of the empty path's round trip. Cubic retains 0.7 of its
/// window after a loss, so the link then stays almost full.
const QUEUE_SHARE: f64 = 0.25;

/// Decides whether losses are random.
#[derive(Debug, Clone)]
struct LossFilter {
    /// The bytes that may still be lost at random. Acknowledged bytes refill it.
    allowance: u64,
    /// The shortest round trip so far, which is that of the empty path.
    shortest: Duration,
    /// The shortest round trips in the previous round and in this one. A busy process delays only some
    /// packets, so it is not taken for a queue.
    recent: [Duration; 2],
    round_start: Instant,
}

impl LossFilter {
    const fn new(now: Instant) -> Self {
        Self {
            allowance: MIN_BURST_BYTES,
            shortest: Duration::MAX,
            recent: [Duration::MAX; 2],
            round_start: now,
        }
    }

    fn acknowledge(&mut self, now: Instant, sent: Instant, bytes: u64, window: u64) {
        let most = MIN_BURST_BYTES.max(window / PACKETS_PER_LOSS);
        self.allowance = most.min(self.allowance + bytes / PACKETS_PER_LOSS);
        // A round ends when a packet that was sent during it is acknowledged.
        if sent > self.round_start {
            self.round_start = now;
            self.recent = [self.recent[1], Duration::MAX];
        }
        let round_trip = now.saturating_duration_since(sent);
        self.recent[1] = self.recent[1].min(round_trip);
        self.shortest = self.shortest.min(round_trip);
    }

    /// Records a loss, and returns whether it was random.
    fn excuses(&mut self, lost_bytes: u64) -> bool {
        let delay = self.recent[0].min(self.recent[1]) - self.shortest;
        let has_queue = delay.as_secs_f64() > QUEUE_SHARE * self.shortest.as_secs_f64();
        let is_rare = lost_bytes <= self.allowance;
        self.allowance = self.allowance.saturating_sub(lost_bytes);
        is_rare && !has_queue
    }
}

/// The settings of [`LossTolerant`], which are those of its Cubic.
pub(super) struct LossTolerantConfig(pub Arc<CubicConfig>);

impl ControllerFactory for LossTolerantConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerant {
            cubic: self.0.clone().build(now, current_mtu),
            filter: LossFilter::new(now),
        })
    }
}

struct LossTolerant {
    cubic: Box<dyn Controller>,
    filter: LossFilter,
}

impl Controller for LossTolerant {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.filter.acknowledge(now, sent, bytes, self.window());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, last: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, last);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_lasting: bool, lost: u64) {
        // An event without lost bytes is a router's explicit notice.
        if is_lasting || lost == 0 || !self.filter.excuses(lost) {
            self.cubic.on_congestion_event(now, sent, is_lasting, lost);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            filter: self.filter.clone(),
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use obelysk_test_support::SplitMix64;

    use super::*;

    const PACKET: u64 = 1400;
    const PACKETS: u32 = 20_000;

    /// Sends 100 Mbit/s, and returns how many losses count as congestion. The path has a round trip
    /// of 50 ms, and `delay_ms` adds to it for each packet.
    fn congestion_events(lost_in_1000: u64, delay_ms: impl Fn(u32) -> u64) -> usize {
        let start = Instant::now();
        let mut filter = LossFilter::new(start);
        let mut random = SplitMix64::new(lost_in_1000);
        let is_congested = |&packet: &u32| {
            if random.next_u64() % 1000 < lost_in_1000 {
                return !filter.excuses(PACKET);
            }
            let sent = start + Duration::from_micros(112) * packet;
            let now = sent + Duration::from_millis(50 + delay_ms(packet));
            filter.acknowledge(now, sent, PACKET, 625_000);
            false
        };
        (0..PACKETS).filter(is_congested).count()
    }

    #[test]
    fn rare_losses_without_a_queue_are_no_congestion() {
        for lost_in_1000 in [1, 10] {
            assert_eq!(congestion_events(lost_in_1000, |_| 0), 0);
            let busy_process = |packet| 30 * u64::from(packet % 200 >= 100);
            assert_eq!(congestion_events(lost_in_1000, busy_process), 0);
        }
    }

    #[test]
    fn a_queue_or_many_losses_are_congestion() {
        // About 180 packets are lost once the queue stands.
        let events = congestion_events(10, |packet| 20 * u64::from(packet > 1000));
        assert!(events > 150, "{events}");
        // A short queue drops 2,000 packets, of which fewer than 600 are excused.
        let events = congestion_events(100, |_| 0);
        assert!(events > 1300, "{events}");
    }
}
