//! Tunes QUIC for throughput: flow-control windows sized by the measured round-trip time, packets
//! as large as the path allows, and socket buffers for bursts.
//!
//! Nothing here is configurable: the link rate is assumed to be the highest worth supporting, the
//! round-trip time is measured, and memory is bounded.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::udp::UdpSocketState;
use quinn::{
    AckFrequencyConfig, Connection, Endpoint, EndpointConfig, MtuDiscoveryConfig, TransportConfig,
    VarInt, default_runtime,
};

use super::congestion::LossTolerantConfig;
use crate::error::TransportError;

/// The link rate that windows are sized for: 10 Gbit/s.
const BYTES_PER_S: u64 = 1_250_000_000;
/// Minimum window of a connection: the data that arrives on a local network while one chunk is
/// verified and written.
const MIN_WINDOW: u64 = 8 << 20;
/// Maximum window. Sustaining 10 Gbit/s around the world would need more memory than a process
/// should spend on one peer.
const MAX_WINDOW: u64 = 256 << 20;
/// Memory that all peers of a server share for windows above the minimum, counting both directions:
/// enough for eight links around the world, or eighty across a continent. A peer can fake a long
/// round trip, so this total must not grow with the number of peers.
const SHARED_WINDOW_BYTES: u64 = 4 << 30;
/// Largest UDP payload to try. Packets go to the kernel in batches of ten, and it accepts 65,507
/// bytes per call, so larger packets could not be batched.
const MAX_PAYLOAD: u16 = 6500;
/// Initial congestion window. These bytes are paced over a round trip, and save three slow-start
/// doublings of 50 ms each.
const INITIAL_CONGESTION_WINDOW: u64 = 128 << 10;
/// Packets per acknowledgement. With the default of two, a fast sender receives more
/// acknowledgements than it can process.
const PACKETS_PER_ACK: u32 = 10;
/// Socket buffer size to request: a few milliseconds of packets. The kernel caps it at
/// `net.core.rmem_max` and `wmem_max`.
const SOCKET_BYTES: usize = 8 << 20;

/// Applies the initial settings of every connection. A single stream may fill its connection's
/// window, which [`size_windows`] sets.
pub(super) fn tune(config: &mut TransportConfig) {
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_CONGESTION_WINDOW);
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK));
    config
        .stream_receive_window(to_varint(MAX_WINDOW))
        .receive_window(to_varint(MIN_WINDOW))
        .send_window(MIN_WINDOW)
        .ack_frequency_config(Some(acks))
        .congestion_controller_factory(Arc::new(LossTolerantConfig(Arc::new(congestion))));
}

/// Lets MTU discovery try the largest packet size. On an ordinary path, a dozen probes are lost
/// before the search reaches the real MTU, so use this only for connections that transfer blobs.
pub(super) fn enable_large_packets(config: &mut TransportConfig) {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(MAX_PAYLOAD);
    config.mtu_discovery_config(Some(mtu));
}

/// Sizes a connection's windows by its current round-trip time.
pub(super) fn size_windows(connection: &Connection) {
    let bytes = window_for_rtt(connection.rtt());
    connection.set_receive_window(to_varint(bytes));
    connection.set_send_window(bytes);
}

/// Like [`size_windows`], but draws on the budget that all connections share. Once the budget is
/// exhausted, connections get the minimum window.
pub(super) fn size_windows_from_budget(connection: &Connection) -> WindowReservation {
    static BUDGET: AtomicU64 = AtomicU64::new(SHARED_WINDOW_BYTES);
    let windows = WindowReservation::reserve(&BUDGET, window_for_rtt(connection.rtt()));
    connection.set_receive_window(to_varint(windows.bytes()));
    connection.set_send_window(windows.bytes());
    windows
}

/// A connection's share of the common window budget. It is returned when this value is dropped.
#[derive(Debug)]
#[must_use = "dropping this returns the memory to the budget while the connection still uses it"]
pub struct WindowReservation {
    budget: &'static AtomicU64,
    reserved: u64,
}

impl WindowReservation {
    fn reserve(budget: &'static AtomicU64, wanted: u64) -> Self {
        let mut reserved = 0;
        // The window is needed twice, once for each direction.
        let above_minimum = 2 * wanted.saturating_sub(MIN_WINDOW);
        let _ = budget.try_update(Ordering::Relaxed, Ordering::Relaxed, |available| {
            reserved = above_minimum.min(available);
            Some(available - reserved)
        });
        Self { budget, reserved }
    }

    /// Returns the window size for each direction.
    const fn bytes(&self) -> u64 {
        MIN_WINDOW + self.reserved / 2
    }
}

impl Drop for WindowReservation {
    fn drop(&mut self) {
        self.budget.fetch_add(self.reserved, Ordering::Relaxed);
    }
}

/// Returns twice the bandwidth-delay product, so that neither side has to wait for a window update.
fn window_for_rtt(round_trip: Duration) -> u64 {
    let bandwidth_delay_product = u64::try_from(round_trip.as_micros())
        .unwrap_or(u64::MAX)
        .saturating_mul(BYTES_PER_S / 1_000_000);
    bandwidth_delay_product
        .saturating_mul(2)
        .clamp(MIN_WINDOW, MAX_WINDOW)
}

fn to_varint(bytes: u64) -> VarInt {
    VarInt::from_u64(bytes).unwrap_or(VarInt::MAX)
}

/// Creates an endpoint on a new socket whose buffers are large enough for bursts.
pub(super) fn bind_endpoint(
    local: SocketAddr,
    server: Option<quinn::ServerConfig>,
) -> Result<Endpoint, TransportError> {
    let setup_error = |e: std::io::Error| TransportError::Setup(format!("{local}: {e}"));
    let socket = UdpSocket::bind(local).map_err(setup_error)?;
    let state = UdpSocketState::new((&socket).into()).map_err(setup_error)?;
    // Smaller buffers only reduce throughput, so failures are ignored.
    let _ = state.set_recv_buffer_size((&socket).into(), SOCKET_BYTES);
    let _ = state.set_send_buffer_size((&socket).into(), SOCKET_BYTES);
    let mut config = EndpointConfig::default();
    // By default, the endpoint would tell peers to send nothing larger than an Ethernet frame.
    let payload_size_error = |e: quinn::ConfigError| TransportError::Setup(e.to_string());
    config
        .max_udp_payload_size(MAX_PAYLOAD)
        .map_err(payload_size_error)?;
    let runtime = default_runtime()
        .ok_or_else(|| TransportError::Setup("no tokio runtime is running".to_owned()))?;
    Endpoint::new(config, server, socket, runtime).map_err(setup_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_follow_the_round_trip_within_bounds() {
        let window_at_ms = |ms| window_for_rtt(Duration::from_millis(ms));
        assert_eq!(
            [
                window_at_ms(0),
                window_at_ms(1),
                window_at_ms(50),
                window_at_ms(100),
                window_at_ms(5000)
            ],
            [MIN_WINDOW, MIN_WINDOW, 125_000_000, 250_000_000, MAX_WINDOW]
        );
    }
    #[test]
    fn total_window_memory_is_bounded_despite_faked_round_trips() {
        static TEST_BUDGET: AtomicU64 = AtomicU64::new(SHARED_WINDOW_BYTES);
        let distant_peers: Vec<WindowReservation> = (0..128)
            .map(|_| WindowReservation::reserve(&TEST_BUDGET, MAX_WINDOW))
            .collect();
        let above_minimum: u64 = distant_peers
            .iter()
            .map(|windows| 2 * (windows.bytes() - MIN_WINDOW))
            .sum();
        assert_eq!(above_minimum, SHARED_WINDOW_BYTES);
        assert_eq!(
            (distant_peers[0].bytes(), distant_peers[127].bytes()),
            (MAX_WINDOW, MIN_WINDOW)
        );
        drop(distant_peers);
        assert_eq!(
            WindowReservation::reserve(&TEST_BUDGET, MAX_WINDOW).bytes(),
            MAX_WINDOW
        );
        assert_eq!(
            WindowReservation::reserve(&TEST_BUDGET, MIN_WINDOW).bytes(),
            MIN_WINDOW
        );
    }
}
