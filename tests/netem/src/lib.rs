//! Network emulation for tests and benchmarks: relays that delay, drop, duplicate, reorder or
//! rate-limit the traffic passing through them.
//!
//! The faults applied to a packet depend only on the seed, the direction and the packet's number,
//! so a run is reproducible as long as the kernel sends the same packets. Like a router, a relay
//! buffers a bounded number of bytes and drops the excess. It does not inspect payloads.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

mod lane;
mod tcp;
mod udp;

use std::time::Duration;

pub use lane::PacketStats;
pub use tcp::TcpRelay;
pub use udp::UdpRelay;

/// The faults that a relay applies to traffic, in each direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Faults {
    /// Seed that selects the affected packets.
    pub seed: u64,
    /// Fixed one-way delay of every packet.
    pub delay: Duration,
    /// Maximum random extra delay, which reorders packets.
    pub jitter: Duration,
    /// Packets dropped per 10,000.
    pub lost: u32,
    /// Packets duplicated per 10,000.
    pub copied: u32,
    /// Bandwidth limit in bytes per second; 0 means unlimited.
    pub rate: u64,
}

impl Faults {
    /// Returns a fixed delay without any other fault.
    #[must_use]
    pub fn delayed(delay: Duration) -> Self {
        Self {
            delay,
            ..Self::default()
        }
    }

    /// Returns whether packets of the same batch can be affected differently.
    const fn varies_per_packet(&self) -> bool {
        self.lost > 0 || self.copied > 0 || !self.jitter.is_zero()
    }
}
