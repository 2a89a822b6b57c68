//! Emulates one direction of a network link as a queue of packets that are not yet due. It uses no
//! sockets, and the caller supplies the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Faults;

/// Maximum bytes in flight in one direction: 10 Gbit/s for 200 ms. Packets beyond that are dropped.
pub(super) const MAX_QUEUED_BYTES: usize = 256 << 20;
/// A packet that would wait longer than this for the rate limit is dropped. Router buffers are of a
/// similar size.
pub(super) const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);
/// The denominator of all probabilities.
const PROBABILITY_SCALE: u64 = 10_000;

/// A batch of packets with their destination. Each has `stride` bytes, except that the last may be
/// shorter.
#[derive(Debug, Clone)]
pub(super) struct Packets<T> {
    pub bytes: Vec<u8>,
    pub stride: usize,
    pub destination: T,
}

/// Packet statistics for one direction of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacketStats {
    /// Number of packets received.
    pub came: u64,
    /// Number of packets dropped, either randomly or because the queue was full.
    pub lost: u64,
    /// Number of packets sent twice.
    pub copied: u64,
    /// Number of packets sent out of order.
    pub overtook: u64,
}

/// The packet queue of one direction.
#[derive(Debug)]
pub(super) struct Lane<T> {
    faults: Faults,
    /// Identifies the direction, so that the two directions get independent randomness.
    direction: u64,
    /// The time at which the rate-limited link finishes sending all queued bytes.
    busy_until: Option<Instant>,
    /// Queued batches, by due time and sequence number.
    queue: BTreeMap<(Instant, u64), Packets<T>>,
    queued_bytes: usize,
    /// Sequence number of the batch that was queued last.
    last_sequence_number: u64,
    /// Highest sequence number sent so far, for counting reordered packets.
    max_sent_sequence_number: u64,
    pub stats: PacketStats,
}

impl<T: Clone> Lane<T> {
    pub(super) fn new(faults: Faults, direction: u64) -> Self {
        Self {
            faults,
            direction,
            busy_until: None,
            queue: BTreeMap::new(),
            queued_bytes: 0,
            last_sequence_number: 0,
            max_sent_sequence_number: 0,
            stats: PacketStats::default(),
        }
    }

    /// Accepts incoming packets, and applies loss, duplication and jitter.
    pub(super) fn push(&mut self, now: Instant, packets: Packets<T>) {
        if !self.faults.varies_per_packet() {
            self.stats.came += packets.bytes.len().div_ceil(packets.stride.max(1)) as u64;
            return self.enqueue(now, Duration::ZERO, packets);
        }
        for bytes in packets.bytes.chunks(packets.stride.max(1)) {
            self.stats.came += 1;
            // Each salt gives an independent random value for this packet.
            let random = |salt: u64| {
                mix(self.faults.seed ^ mix(self.direction ^ mix(self.stats.came ^ (salt << 56))))
            };
            if random(1) % PROBABILITY_SCALE < u64::from(self.faults.lost) {
                self.stats.lost += 1;
                continue;
            }
            let jitter = |salt: u64| {
                self.faults
                    .jitter
                    .mul_f64((random(salt) % PROBABILITY_SCALE) as f64 / PROBABILITY_SCALE as f64)
            };
            let first_jitter = jitter(2);
            let copy_jitter = jitter(3);
            let is_duplicated = random(4) % PROBABILITY_SCALE < u64::from(self.faults.copied);
            let packet = Packets {
                bytes: bytes.to_vec(),
                stride: bytes.len(),
                destination: packets.destination.clone(),
            };
            if is_duplicated {
                self.stats.copied += 1;
                self.enqueue(now, copy_jitter, packet.clone());
            }
            self.enqueue(now, first_jitter, packet);
        }
    }

    fn enqueue(&mut self, now: Instant, jitter: Duration, packets: Packets<T>) {
        let mut departure = now;
        if self.faults.rate > 0 {
            let start_time = self
                .busy_until
                .map_or(now, |busy_until| busy_until.max(now));
            let transmit_time =
                Duration::from_secs_f64(packets.bytes.len() as f64 / self.faults.rate as f64);
            if start_time - now > MAX_QUEUE_DELAY {
                self.stats.lost += packets.bytes.len().div_ceil(packets.stride.max(1)) as u64;
                return;
            }
            departure = start_time + transmit_time;
            self.busy_until = Some(departure);
        }
        if self.queued_bytes + packets.bytes.len() > MAX_QUEUED_BYTES {
            self.stats.lost += packets.bytes.len().div_ceil(packets.stride.max(1)) as u64;
            return;
        }
        self.queued_bytes += packets.bytes.len();
        self.last_sequence_number += 1;
        self.queue.insert(
            (
                departure + self.faults.delay + jitter,
                self.last_sequence_number,
            ),
            packets,
        );
    }

    /// Removes and returns the next batch that is due at `now`.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Packets<T>> {
        let first = self
            .queue
            .first_entry()
            .filter(|first| first.key().0 <= now)?;
        let ((_, sequence_number), packets) = first.remove_entry();
        self.queued_bytes -= packets.bytes.len();
        self.stats.overtook += u64::from(sequence_number < self.max_sent_sequence_number);
        self.max_sent_sequence_number = self.max_sent_sequence_number.max(sequence_number);
        Some(packets)
    }

    /// Returns the time at which the next batch is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.queue.first_key_value().map(|((due, _), _)| *due)
    }
}

/// A pseudo-random mixing function: the finaliser of SplitMix64 (Steele, Lea and Flood 2014).
const fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends `packet_count` numbered packets, one per microsecond. Returns their numbers in order
    /// of arrival, and the statistics.
    fn simulate(faults: Faults, packet_count: u64) -> (Vec<u64>, PacketStats) {
        let start = Instant::now();
        let mut lane = Lane::new(faults, 0);
        let mut out = Vec::new();
        for i in 0..packet_count {
            lane.push(
                start + Duration::from_micros(i),
                Packets {
                    bytes: i.to_le_bytes().to_vec(),
                    stride: 8,
                    destination: (),
                },
            );
        }
        while let Some(due) = lane.next_due() {
            let packet = lane.pop_due(due).expect("due");
            out.push(u64::from_le_bytes(packet.bytes.try_into().expect("eight")));
        }
        assert_eq!(lane.queued_bytes, 0);
        (out, lane.stats)
    }

    #[test]
    fn faults_match_their_rates_and_are_deterministic_per_seed() {
        let faults = Faults {
            seed: 7,
            lost: 1000,
            copied: 500,
            jitter: Duration::from_micros(50),
            ..Faults::default()
        };
        let (first, stats) = simulate(faults, 20_000);
        assert_eq!(first, simulate(faults, 20_000).0);
        assert_ne!(first, simulate(Faults { seed: 8, ..faults }, 20_000).0);
        assert!(
            stats.lost.abs_diff(2000) < 200
                && stats.copied.abs_diff(900) < 130
                && stats.overtook > 5000,
            "{stats:?}"
        );
        assert_eq!(first.len() as u64, 20_000 - stats.lost + stats.copied);
    }

    #[test]
    fn delay_alone_preserves_all_packets_and_their_order() {
        let (all, stats) = simulate(Faults::delayed(Duration::from_millis(50)), 1000);
        assert_eq!(
            (all, stats),
            (
                (0..1000).collect(),
                PacketStats {
                    came: 1000,
                    ..PacketStats::default()
                }
            )
        );
        let start = Instant::now();
        let mut lane = Lane::new(Faults::delayed(Duration::from_millis(50)), 0);
        lane.push(
            start,
            Packets {
                bytes: vec![0; 9],
                stride: 4,
                destination: (),
            },
        );
        assert!(lane.stats.came == 3 && lane.pop_due(start + Duration::from_millis(49)).is_none());
        assert_eq!(
            lane.pop_due(start + Duration::from_millis(50))
                .expect("due")
                .bytes
                .len(),
            9,
            "a batch is not split"
        );
    }

    /// At 1 MB/s with a 100 ms buffer, a 1 MB burst loses everything that does not fit in the
    /// buffer.
    #[test]
    fn a_rate_limit_paces_packets_and_drops_the_excess() {
        let mut lane = Lane::new(
            Faults {
                rate: 1_000_000,
                ..Faults::default()
            },
            0,
        );
        let start = Instant::now();
        for _ in 0..1000 {
            lane.push(
                start,
                Packets {
                    bytes: vec![0; 1000],
                    stride: 1000,
                    destination: (),
                },
            );
        }
        assert_eq!(lane.stats.lost, 899);
        let mut last = start;
        while let Some(due) = lane.next_due() {
            assert!(lane.pop_due(due).is_some());
            last = due;
        }
        assert!((last - start).abs_diff(Duration::from_millis(101)) < Duration::from_micros(10));
    }

    #[test]
    fn queued_bytes_are_bounded() {
        let mut lane = Lane::new(Faults::delayed(Duration::from_secs(1)), 0);
        let part = MAX_QUEUED_BYTES / 4;
        (0..6).for_each(|_| {
            lane.push(
                Instant::now(),
                Packets {
                    bytes: vec![0; part],
                    stride: part,
                    destination: (),
                },
            )
        });
        assert_eq!((lane.queued_bytes, lane.stats.lost), (MAX_QUEUED_BYTES, 2));
    }
}
