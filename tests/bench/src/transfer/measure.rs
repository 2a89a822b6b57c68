//! The measuring process of `transfer`. It downloads and uploads the blob as a node does,
//! then copies the same bytes over plain TCP.

use super::serve::{GET, PUT, receive};
use super::{Row, ServerAddresses, TransferArgs, payload};
use anyhow::{Result, anyhow};
use obelysk_net::CoordinatorAddress;
use obelysk_net::transport::quinn::Connection;
use obelysk_net::transport::{MemorySource, PartialBlobs, Transport, connect, fetch_part, offer};
use obelysk_netem::{Faults, TcpRelay, UdpRelay};
use obelysk_wire::BlobRef;
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Bytes per second in one Mbit/s.
const BYTES_PER_MBIT: u64 = 125_000;

/// Direction of a transfer: `Fetch` is a download and `Offer` is an upload.
#[derive(Clone, Copy)]
enum Direction {
    Fetch,
    Offer,
}

/// A simulated network link.
#[derive(Clone, Copy, Default)]
struct Link {
    /// One-way delay.
    delay_ms: u32,
    /// Bandwidth limit; 0 means unlimited.
    rate_mbit: u32,
    loss_percent: f64,
}

/// Measures every simulated link in both directions, and prints the results as one line of JSON.
pub(super) async fn measure(args: &TransferArgs) -> Result<()> {
    let addresses: ServerAddresses = serde_json::from_str(args.at.as_deref().unwrap_or_default())?;
    let bytes = Arc::new(payload(args.mib));
    let source = MemorySource {
        blob: BlobRef::of(&bytes),
        bytes,
    };
    let address: CoordinatorAddress = addresses.address.parse()?;
    let server: SocketAddr = format!("{}:{}", address.host, address.port).parse()?;
    let delayed = |rate_mbit, loss_percent| Link {
        delay_ms: args.delay_ms,
        rate_mbit,
        loss_percent,
    };
    let mut links = vec![Link::default(), delayed(0, 0.0)];
    if args.rate_mbit > 0 {
        links.push(delayed(args.rate_mbit, 0.0));
    }
    links.extend(args.loss.iter().map(|&loss| delayed(args.rate_mbit, loss)));
    let mut rows = Vec::new();
    for link in links {
        let delay = Duration::from_millis(link.delay_ms.into());
        let faults = Faults {
            rate: u64::from(link.rate_mbit) * BYTES_PER_MBIT,
            lost: (link.loss_percent * 100.0).round() as u32,
            ..Faults::delayed(delay)
        };
        let is_direct = faults == Faults::default();
        // Both relays must stay alive until both directions are measured.
        let relays = if is_direct {
            None
        } else {
            Some((
                UdpRelay::start(server, faults)?,
                TcpRelay::start(addresses.tcp, faults).await?,
            ))
        };
        let (quic_address, tcp_address) = relays
            .as_ref()
            .map_or((server, addresses.tcp), |(udp_relay, tcp_relay)| {
                (udp_relay.address(), tcp_relay.address())
            });
        // With `--transport tcp`, QUIC is tunnelled through TCP, so blobs need a TCP relay too.
        let tunnel_needs_relay = !is_direct && Transport::process_default() == Transport::Tcp;
        let tunnel = if tunnel_needs_relay {
            Some(TcpRelay::start(server, faults).await?)
        } else {
            None
        };
        let quic_address = tunnel.as_ref().map_or(quic_address, TcpRelay::address);
        let target = CoordinatorAddress {
            host: quic_address.ip().to_string(),
            port: quic_address.port(),
            ..address.clone()
        };
        for direction in [Direction::Fetch, Direction::Offer] {
            rows.push(
                measure_direction(&target, tcp_address, &source, direction, link, args.runs)
                    .await?,
            );
        }
    }
    writeln!(std::io::stdout(), "{}", serde_json::to_string(&rows)?)?;
    Ok(())
}

async fn measure_direction(
    target: &CoordinatorAddress,
    tcp_address: SocketAddr,
    source: &MemorySource,
    direction: Direction,
    link: Link,
    runs: u32,
) -> Result<Row> {
    let (_endpoint, connection) = connect(target, None).await?;
    let mut blob_seconds = Vec::new();
    let mut copy_seconds = Vec::new();
    // Alternate the two, so that background load affects both equally. The blob transfer runs once
    // more, because its first run is reported separately.
    for run in 0..=runs {
        blob_seconds.push(time_blob_transfer(&connection, source, direction).await?);
        if run > 0 {
            copy_seconds.push(time_tcp_copy(tcp_address, &source.bytes, direction).await?);
        }
    }
    let to_gbit_per_s = |seconds: f64| source.blob.length as f64 * 8e-9 / seconds;
    let first_gbit_per_s = to_gbit_per_s(blob_seconds.remove(0));
    let gbit_per_s = to_gbit_per_s(median(&mut blob_seconds));
    let tcp_gbit_per_s = to_gbit_per_s(median(&mut copy_seconds));
    let path = connection.stats().path;
    Ok(Row {
        delay_ms: link.delay_ms,
        rate_mbit: link.rate_mbit,
        loss_percent: link.loss_percent,
        direction: match direction {
            Direction::Fetch => "fetch".to_owned(),
            Direction::Offer => "offer".to_owned(),
        },
        tcp_gbit_per_s,
        gbit_per_s,
        first_gbit_per_s,
        fraction: gbit_per_s / tcp_gbit_per_s,
        packet_bytes: path.current_mtu,
        lost_packets: path.lost_packets,
    })
}

/// Times one blob transfer in seconds, from the request until the last chunk is verified or the
/// upload is acknowledged.
async fn time_blob_transfer(
    connection: &Connection,
    source: &MemorySource,
    direction: Direction,
) -> Result<f64> {
    let started = Instant::now();
    match direction {
        Direction::Fetch => {
            let partial_blobs = Arc::new(PartialBlobs::in_memory());
            let fetched = fetch_part(connection, &partial_blobs, source.blob, u64::MAX).await?;
            let seconds = started.elapsed().as_secs_f64();
            if fetched.into_bytes()? != *source.bytes {
                return Err(anyhow!(
                    "the received bytes differ from those sent; report this"
                ));
            }
            Ok(seconds)
        }
        Direction::Offer => {
            offer(connection, 0, source).await?;
            Ok(started.elapsed().as_secs_f64())
        }
    }
}

/// Times one plain TCP copy in seconds, excluding connection setup.
async fn time_tcp_copy(tcp_address: SocketAddr, bytes: &[u8], direction: Direction) -> Result<f64> {
    let mut stream = TcpStream::connect(tcp_address).await?;
    let started = Instant::now();
    match direction {
        Direction::Fetch => {
            stream.write_u8(GET).await?;
            let received = receive(&mut stream, bytes.len()).await?;
            let seconds = started.elapsed().as_secs_f64();
            drop(received);
            Ok(seconds)
        }
        Direction::Offer => {
            stream.write_u8(PUT).await?;
            stream.write_all(bytes).await?;
            stream.read_u8().await?;
            Ok(started.elapsed().as_secs_f64())
        }
    }
}

fn median(seconds: &mut [f64]) -> f64 {
    seconds.sort_by(f64::total_cmp);
    seconds.get(seconds.len() / 2).copied().unwrap_or(f64::NAN)
}
