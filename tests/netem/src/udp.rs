//! A relay that forwards UDP packets to one server. A batch of packets stays a batch when the same
//! faults apply to all of them, which keeps the relay cheap at high rates.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::task::{AbortHandle, JoinSet};

use super::Faults;
use super::lane::{Lane, PacketStats, Packets};

/// Largest batch of packets that the kernel delivers or accepts in one call.
const MAX_BATCH_BYTES: usize = 65_535;
/// Largest payload of one send call.
const MAX_SEND_BYTES: usize = 65_000;
/// Number of batches per receive call.
const BATCHES_PER_RECEIVE: usize = 8;
/// Maximum number of peers of one relay.
const MAX_PEERS: usize = 1024;
/// Socket buffer size to request, so that the relay itself does not drop bursts. The kernel may
/// grant less.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
/// Index of the counters for packets to the server.
const TO_SERVER: usize = 0;
/// Index of the counters for packets from the server.
const FROM_SERVER: usize = 1;

/// A running UDP relay. It stops when dropped.
#[derive(Debug)]
pub struct UdpRelay {
    address: SocketAddr,
    shared: Arc<RelayState>,
    task: AbortHandle,
}

/// The switch and counters that the relay shares with its tasks.
#[derive(Debug, Default)]
struct RelayState {
    /// Whether all packets are dropped.
    black_hole: AtomicBool,
    /// Bytes relayed in each direction: to the server, and from it.
    relayed_bytes: [AtomicU64; 2],
    packet_stats: Mutex<[PacketStats; 2]>,
}

#[derive(Debug)]
struct Socket {
    io: UdpSocket,
    state: UdpSocketState,
}

/// The socket to send from, and the destination address.
type Route = (Arc<Socket>, SocketAddr);

impl UdpRelay {
    /// Starts a relay from a loopback port to `server`. Needs a tokio runtime.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn start(server: SocketAddr, faults: Faults) -> io::Result<Self> {
        let client_socket = Arc::new(Socket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?);
        let address = client_socket.io.local_addr()?;
        let shared = Arc::<RelayState>::default();
        let task = tokio::spawn(forward_to_server(
            client_socket,
            server,
            faults,
            shared.clone(),
        ))
        .abort_handle();
        Ok(Self {
            address,
            shared,
            task,
        })
    }

    /// Returns the address to send to instead of the server's.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts or stops dropping all packets.
    pub fn set_black_hole(&self, enabled: bool) {
        self.shared.black_hole.store(enabled, Ordering::SeqCst);
    }

    /// Returns the bytes relayed so far: to the server, and from it.
    #[must_use]
    pub fn relayed(&self) -> [u64; 2] {
        [TO_SERVER, FROM_SERVER]
            .map(|direction| self.shared.relayed_bytes[direction].load(Ordering::SeqCst))
    }

    /// Returns the packet counters of both directions: to the server, and from it.
    #[must_use]
    pub fn tally(&self) -> [PacketStats; 2] {
        *self
            .shared
            .packet_stats
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for UdpRelay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Socket {
    fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind(address)?;
        let state = UdpSocketState::new((&socket).into())?;
        let _ = state.set_recv_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES);
        let _ = state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES);
        Ok(Self {
            io: UdpSocket::from_std(socket)?,
            state,
        })
    }

    async fn receive(
        &self,
        buffers: &mut [Vec<u8>; BATCHES_PER_RECEIVE],
        metas: &mut [RecvMeta; BATCHES_PER_RECEIVE],
    ) -> io::Result<usize> {
        loop {
            self.io.readable().await?;
            let mut slices = buffers.each_mut().map(|b| IoSliceMut::new(b));
            let read = || self.state.recv((&self.io).into(), &mut slices, metas);
            match self.io.try_io(Interest::READABLE, read) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                other => return other,
            }
        }
    }

    /// Sends packets. Any that the kernel refuses are lost, as on a real network.
    async fn send(&self, bytes: &[u8], stride: usize, destination: SocketAddr) {
        let stride = stride.clamp(1, MAX_SEND_BYTES);
        let batch_bytes = stride
            * self
                .state
                .max_gso_segments()
                .min(MAX_SEND_BYTES / stride)
                .max(1);
        for contents in bytes.chunks(batch_bytes) {
            let segment_size = (contents.len() > stride).then_some(stride);
            let transmit = Transmit {
                destination,
                ecn: None,
                contents,
                segment_size,
                src_ip: None,
            };
            while self.io.writable().await.is_ok() {
                let written = self.io.try_io(Interest::WRITABLE, || {
                    self.state.try_send((&self.io).into(), &transmit)
                });
                if !written.is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
                    break;
                }
            }
        }
    }
}

/// Forwards packets to the server. Each peer gets its own upstream socket, on which the server's
/// replies arrive.
async fn forward_to_server(
    client_socket: Arc<Socket>,
    server: SocketAddr,
    faults: Faults,
    shared: Arc<RelayState>,
) {
    let mut flows = BTreeMap::<SocketAddr, Arc<Socket>>::new();
    let mut reply_tasks = JoinSet::new();
    let bind_address: SocketAddr = if server.ip().is_loopback() {
        (Ipv4Addr::LOCALHOST, 0)
    } else {
        (Ipv4Addr::UNSPECIFIED, 0)
    }
    .into();
    let input = client_socket.clone();
    let shared_state = shared.clone();
    let route = move |peer: SocketAddr| -> Option<Route> {
        if let Some(upstream) = flows.get(&peer) {
            return Some((upstream.clone(), server));
        }
        let upstream = Arc::new(
            Socket::bind(bind_address)
                .ok()
                .filter(|_| flows.len() < MAX_PEERS)?,
        );
        let client_route = (client_socket.clone(), peer);
        let reply_route =
            move |sender: SocketAddr| (sender == server).then(|| client_route.clone());
        reply_tasks.spawn(relay_packets(
            upstream.clone(),
            faults,
            FROM_SERVER,
            shared.clone(),
            reply_route,
        ));
        flows.insert(peer, upstream.clone());
        Some((upstream, server))
    };
    relay_packets(input, faults, TO_SERVER, shared_state, route).await;
}

/// Relays one direction: queues the packets that arrive on `input`, and sends each when it is due.
/// `route` maps a sender to its destination.
async fn relay_packets(
    input: Arc<Socket>,
    faults: Faults,
    direction: usize,
    shared: Arc<RelayState>,
    mut route: impl FnMut(SocketAddr) -> Option<Route>,
) {
    let mut lane: Lane<Route> = Lane::new(faults, direction as u64);
    let mut buffers = [(); BATCHES_PER_RECEIVE].map(|()| vec![0; MAX_BATCH_BYTES]);
    let mut metas = [RecvMeta::default(); BATCHES_PER_RECEIVE];
    let mut reported = PacketStats::default();
    loop {
        while let Some(Packets {
            bytes,
            stride,
            destination: (socket, to),
        }) = lane.pop_due(Instant::now())
        {
            if !shared.black_hole.load(Ordering::SeqCst) {
                shared.relayed_bytes[direction].fetch_add(bytes.len() as u64, Ordering::SeqCst);
                socket.send(&bytes, stride, to).await;
            }
        }
        if reported != lane.stats {
            add_packet_stats(&shared, direction, reported, lane.stats);
            reported = lane.stats;
        }
        let next = lane.next_due().map(tokio::time::Instant::from_std);
        tokio::select! {
            received = input.receive(&mut buffers, &mut metas) => {
                // A receive error is caused by an earlier packet, and the socket remains usable.
                let received = received.unwrap_or(0);
                let now = Instant::now();
                for (buffer, meta) in buffers.iter().zip(&metas).take(received) {
                    if let (Some(bytes), Some(to)) = (buffer.get(..meta.len), route(meta.addr)) {
                        lane.push(now, Packets { bytes: bytes.to_vec(), stride: meta.stride, destination: to });
                    }
                }
            }
            () = tokio::time::sleep_until(next.unwrap_or_else(tokio::time::Instant::now)), if next.is_some() => {}
        }
    }
}

/// Adds to the shared counters what one flow has counted since its last report.
fn add_packet_stats(
    shared: &RelayState,
    direction: usize,
    reported: PacketStats,
    current: PacketStats,
) {
    let sum = &mut shared
        .packet_stats
        .lock()
        .unwrap_or_else(PoisonError::into_inner)[direction];
    sum.came += current.came - reported.came;
    sum.lost += current.lost - reported.lost;
    sum.copied += current.copied - reported.copied;
    sum.overtook += current.overtook - reported.overtook;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn packets_are_delayed_in_both_directions() {
        let server = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
        let delay = Duration::from_millis(20);
        let relay = UdpRelay::start(server.local_addr().expect("bound"), Faults::delayed(delay))
            .expect("starts");
        let client = UdpSocket::bind("127.0.0.1:0").await.expect("binds");
        let started = Instant::now();
        let mut buffer = [0; 64];
        client
            .send_to(b"there", relay.address())
            .await
            .expect("sent");
        let (length, from) = server.recv_from(&mut buffer).await.expect("arrives");
        assert!(&buffer[..length] == b"there" && started.elapsed() >= delay);
        server.send_to(b"and back", from).await.expect("sent");
        let (length, _) = client.recv_from(&mut buffer).await.expect("arrives");
        assert!(&buffer[..length] == b"and back" && started.elapsed() >= 2 * delay);
        assert_eq!((relay.relayed(), relay.tally()[1].came), ([5, 8], 1));
        relay.set_black_hole(true);
        client
            .send_to(b"lost", relay.address())
            .await
            .expect("sent");
        let timed_out = tokio::time::timeout(4 * delay, server.recv_from(&mut buffer)).await;
        assert!(timed_out.is_err() && relay.relayed()[0] == 5);
    }
}
