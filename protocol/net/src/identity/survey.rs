//! Measures the network path to a coordinator: which cluster answers, the round-trip time, and the
//! MTU.

use std::time::Duration;

use obelysk_wire::{ALPN_JOIN, Message, Probe, Probed};

use super::{send_request, unix_now};
use crate::address::CoordinatorAddress;
use crate::error::TransportError;
use crate::transport::{CLOSE_DONE, Transport, connect_using};

/// The smallest packet size that QUIC requires. A path with a lower MTU cannot connect at all.
pub const MIN_MTU: u16 = 1200;
/// Time limit for MTU discovery. It sends a handful of probes, and each lost probe costs one
/// retransmission timeout.
const MTU_SEARCH_TIMEOUT: Duration = Duration::from_secs(4);
/// MTU discovery is considered complete when the MTU has not grown for this long.
const MTU_SETTLE_TIME: Duration = Duration::from_millis(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Measurements of the path to a coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    /// The coordinator's response to the probe.
    pub probed: Probed,
    /// Minimum round-trip time.
    pub rtt: Duration,
    /// Largest UDP payload that arrived.
    pub mtu: u16,
    /// Number of larger probe packets that were lost.
    pub lost_probes: u64,
}

/// Requests a coordinator's time, cluster id and release, and then measures the path. No
/// certificate is presented.
///
/// # Errors
/// [`TransportError`] as for any connection.
pub async fn survey(address: &CoordinatorAddress) -> Result<Survey, TransportError> {
    survey_using(address, Transport::process_default()).await
}

/// As [`survey`], over the given transport.
///
/// # Errors
/// As [`survey`].
pub async fn survey_using(
    address: &CoordinatorAddress,
    transport: Transport,
) -> Result<Survey, TransportError> {
    let (endpoint, connection) = connect_using(address, None, &[ALPN_JOIN], transport).await?;
    let response = send_request(&connection, &Message::Probe(Probe { unix_s: unix_now() })).await;
    if response.is_ok() {
        let started = tokio::time::Instant::now();
        let mut last_growth = tokio::time::Instant::now();
        let mut largest_mtu = 0;
        while started.elapsed() < MTU_SEARCH_TIMEOUT
            && last_growth.elapsed() < MTU_SETTLE_TIME
            && connection.close_reason().is_none()
        {
            let mtu = connection.stats().path.current_mtu;
            if mtu > largest_mtu {
                largest_mtu = mtu;
                last_growth = tokio::time::Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    let path = connection.stats().path;
    connection.close(CLOSE_DONE, b"done");
    let _ = tokio::time::timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
    match response? {
        Message::Probed(probed) => Ok(Survey {
            probed,
            rtt: path.min_rtt,
            mtu: path.current_mtu,
            lost_probes: path.lost_plpmtud_probes,
        }),
        other => Err(TransportError::Unexpected {
            expected: "an answer to a probe",
            got: other.id(),
        }),
    }
}
