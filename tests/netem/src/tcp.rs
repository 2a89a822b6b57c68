//! A TCP relay that applies only the delay and the bandwidth limit, because a stream cannot lose or
//! reorder data. A plain copy through it is the baseline for transfers through a
//! [`UdpRelay`](super::UdpRelay).

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::Faults;
use super::lane::{MAX_QUEUE_DELAY, MAX_QUEUED_BYTES};

/// Maximum number of bytes per read.
const READ_BYTES: usize = 256 << 10;

/// A running TCP relay. It stops when dropped.
#[derive(Debug)]
pub struct TcpRelay {
    address: SocketAddr,
    task: AbortHandle,
}

impl TcpRelay {
    /// Starts a relay from a loopback port to `server`. Needs a tokio runtime.
    ///
    /// # Errors
    /// The listening socket cannot be opened.
    pub async fn start(server: SocketAddr, faults: Faults) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        Ok(Self {
            address,
            task: tokio::spawn(accept(listener, server, faults)).abort_handle(),
        })
    }

    /// Returns the address to connect to instead of the server's.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for TcpRelay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, server: SocketAddr, faults: Faults) {
    let mut tasks = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let Ok(upstream) = TcpStream::connect(server).await else {
            continue;
        };
        let (client_read, client_write) = client.into_split();
        let (server_read, server_write) = upstream.into_split();
        for (read, write) in [(client_read, server_write), (server_read, client_write)] {
            let (queue, queued) = mpsc::channel(MAX_QUEUED_BYTES / READ_BYTES);
            tasks.spawn(read_into_queue(read, queue, faults));
            tasks.spawn(write_when_due(write, queued));
        }
    }
}

async fn read_into_queue(
    mut read: OwnedReadHalf,
    queue: mpsc::Sender<(Instant, Vec<u8>)>,
    faults: Faults,
) {
    let mut buffer = vec![0; READ_BYTES];
    let mut link_free_at = Instant::now();
    while let Ok(length @ 1..) = read.read(&mut buffer).await {
        let now = Instant::now();
        let mut departure = now;
        if faults.rate > 0 {
            departure =
                link_free_at.max(now) + Duration::from_secs_f64(length as f64 / faults.rate as f64);
            link_free_at = departure;
        }
        let bytes = buffer.get(..length).unwrap_or_default().to_vec();
        if queue.send((departure + faults.delay, bytes)).await.is_err() {
            return;
        }
        // A stream cannot drop data, so a full queue applies backpressure to the sender.
        tokio::time::sleep_until(departure.checked_sub(MAX_QUEUE_DELAY).unwrap_or(departure)).await;
    }
}

async fn write_when_due(mut write: OwnedWriteHalf, mut queued: mpsc::Receiver<(Instant, Vec<u8>)>) {
    while let Some((due, bytes)) = queued.recv().await {
        tokio::time::sleep_until(due).await;
        if write.write_all(&bytes).await.is_err() {
            return;
        }
    }
    let _ = write.shutdown().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stream_arrives_intact_with_the_configured_delay_and_rate() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let delay = Duration::from_millis(30);
        let faults = Faults {
            rate: 10_000_000,
            ..Faults::delayed(delay)
        };
        let relay = TcpRelay::start(listener.local_addr().expect("bound"), faults)
            .await
            .expect("starts");
        let sent: Vec<u8> = (0..3_000_000_u32).map(|i| (i % 251) as u8).collect();
        let started = Instant::now();
        let mut client = TcpStream::connect(relay.address()).await.expect("connects");
        let (mut server, _) = listener.accept().await.expect("accepts");
        let sending = async {
            client.write_all(&sent).await.expect("sent");
            client.shutdown().await.expect("ended");
        };
        let mut received = Vec::new();
        let ((), read) = tokio::join!(sending, server.read_to_end(&mut received));
        assert!(read.is_ok() && received == sent);
        assert!(
            started.elapsed() >= delay + Duration::from_millis(290),
            "{:?}",
            started.elapsed()
        );
    }
}
