//! Combines a coordinator's UDP and TCP ports behind one `accept` call. The caller decides which
//! peers to serve.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quinn::{Endpoint, Incoming, ServerConfig, VarInt};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use super::tcp::{self, TcpPeer, TcpPeers, TcpServer};
use super::{CLOSE_DONE, ServerTls, Transport, link, udp_server_config};
use crate::error::TransportError;
use crate::watch::WatchExt as _;

/// Maximum number of connection attempts queued for `accept`. Further attempts wait in their
/// endpoints.
const MAX_QUEUED: usize = 16;
/// With port 0, how many free UDP ports are tried to find one whose number is also free for TCP.
const MAX_PORT_ATTEMPTS: usize = 8;

/// A connection attempt.
#[derive(Debug)]
#[non_exhaustive]
pub struct Accepted {
    /// The attempt. Its remote address is that of the peer, over TCP too.
    pub incoming: Incoming,
    /// The stream, if the attempt came over TCP, whose handshake has already validated the address.
    /// Hold it as long as the connection.
    pub tcp: Option<TcpPeer>,
}

/// The code and reason with which all connections are closed.
#[derive(Debug, Clone)]
pub(super) struct Close {
    pub code: VarInt,
    pub reason: Vec<u8>,
}

/// Completes when the listener is closed or dropped.
pub(super) async fn wait_for_close(mut close: watch::Receiver<Option<Close>>) -> Close {
    let requested_close = close.wait_until(Option::is_some).await.ok().flatten();
    requested_close.unwrap_or(Close {
        code: CLOSE_DONE,
        reason: Vec::new(),
    })
}

/// Listens for nodes, clients and administrators on UDP and TCP. Clones share the ports; dropping
/// the last one closes them.
#[derive(Debug, Clone)]
pub struct Listener {
    ports: Arc<Ports>,
    local: SocketAddr,
}

/// The sockets of a listener, and the queue of connection attempts that they all feed.
#[derive(Debug)]
struct Ports {
    transport: Transport,
    udp_config: ServerConfig,
    udp_endpoints: Mutex<Vec<Endpoint>>,
    tcp_server: TcpServer,
    tcp_addresses: Mutex<Vec<SocketAddr>>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<Accepted>>,
    close: watch::Sender<Option<Close>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn tcp_error(address: SocketAddr, error: &io::Error) -> TransportError {
    let hint = if error.kind() == io::ErrorKind::PermissionDenied {
        " (ports below 1024 need CAP_NET_BIND_SERVICE)"
    } else {
        ""
    };
    TransportError::Setup(format!("TCP {address}: {error}{hint}"))
}

fn local_address(endpoint: &Endpoint) -> Result<SocketAddr, TransportError> {
    endpoint
        .local_addr()
        .map_err(|error| TransportError::Setup(error.to_string()))
}

impl Listener {
    /// Opens a port. With [`Transport::Auto`] UDP is required, and a TCP port that cannot be bound
    /// is only logged.
    ///
    /// # Errors
    /// [`TransportError::Setup`]: the certificates cannot be used or the address cannot be bound.
    pub async fn bind(
        address: SocketAddr,
        tls: &ServerTls,
        idle_timeout_ms: u32,
        transport: Transport,
    ) -> Result<Self, TransportError> {
        let (sender, accepted) = mpsc::channel(MAX_QUEUED);
        let close = watch::Sender::new(None);
        let tcp_server = TcpServer {
            config: tcp::server_config(tls, idle_timeout_ms)?,
            peers: TcpPeers::new(),
            accepted: sender,
            close: close.subscribe(),
        };
        let ports = Ports {
            transport,
            udp_config: udp_server_config(tls, idle_timeout_ms)?,
            udp_endpoints: Mutex::default(),
            tcp_server,
            tcp_addresses: Mutex::default(),
            accepted: tokio::sync::Mutex::new(accepted),
            close,
        };
        let local = match transport {
            Transport::Auto => ports.open_both(address).await?,
            Transport::Udp => ports.open_udp(address)?,
            Transport::Tcp => ports.open_tcp(address).await?,
        };
        Ok(Self {
            ports: Arc::new(ports),
            local,
        })
    }

    /// Opens one more port, such as 443, and returns its address. With [`Transport::Auto`] TCP is
    /// required here, and a UDP port that cannot be bound is only logged.
    ///
    /// # Errors
    /// [`TransportError::Setup`]: the address cannot be bound.
    pub async fn bind_fallback(&self, address: SocketAddr) -> Result<SocketAddr, TransportError> {
        let ports = &self.ports;
        if self.tcp_addresses().contains(&address) {
            return Ok(address);
        }
        if ports.transport == Transport::Udp {
            return ports.open_udp(address);
        }
        let bound = ports.open_tcp(address).await?;
        // A node tries its addresses in turn, and should not end up on TCP only because it reached
        // this one first.
        if ports.transport == Transport::Auto
            && bound != self.local
            && let Err(error) = ports.open_udp(bound)
        {
            tracing::warn!(%error, "the fallback port accepts TCP only");
        }
        Ok(bound)
    }

    /// Returns the address of the first port.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Returns the addresses on which TCP is accepted.
    #[must_use]
    pub fn tcp_addresses(&self) -> Vec<SocketAddr> {
        lock(&self.ports.tcp_addresses).clone()
    }

    /// Waits for the next connection attempt on any port. Returns `None` after [`Listener::close`].
    pub async fn accept(&self) -> Option<Accepted> {
        tokio::select! {
            biased;
            _ = wait_for_close(self.ports.close.subscribe()) => None,
            accepted = async { self.ports.accepted.lock().await.recv().await } => accepted,
        }
    }

    /// Closes all connections and accepts no more.
    pub fn close(&self, code: VarInt, reason: &[u8]) {
        lock(&self.ports.udp_endpoints)
            .iter()
            .for_each(|endpoint| endpoint.close(code, reason));
        self.ports.close.send_replace(Some(Close {
            code,
            reason: reason.to_vec(),
        }));
    }

    /// Waits until all connections have ended.
    pub async fn wait_idle(&self) {
        let endpoints = lock(&self.ports.udp_endpoints).clone();
        for endpoint in endpoints {
            endpoint.wait_idle().await;
        }
        self.ports.tcp_server.peers.wait_idle().await;
    }
}

impl Ports {
    /// Binds UDP and TCP to the same port number. If only UDP can be bound, logs a warning.
    async fn open_both(&self, address: SocketAddr) -> Result<SocketAddr, TransportError> {
        let mut attempts_left = if address.port() == 0 {
            MAX_PORT_ATTEMPTS
        } else {
            1
        };
        loop {
            let endpoint = link::bind_endpoint(address, Some(self.udp_config.clone()))?;
            let local = local_address(&endpoint)?;
            attempts_left -= 1;
            match self.open_tcp(local).await {
                Ok(_) => {}
                Err(_) if attempts_left > 0 => continue,
                Err(error) => {
                    tracing::warn!(%error, "listening on UDP only: machines without UDP cannot connect to this port")
                }
            }
            self.serve_udp(endpoint);
            return Ok(local);
        }
    }

    fn open_udp(&self, address: SocketAddr) -> Result<SocketAddr, TransportError> {
        let endpoint = link::bind_endpoint(address, Some(self.udp_config.clone()))?;
        let local = local_address(&endpoint)?;
        self.serve_udp(endpoint);
        Ok(local)
    }

    /// Spawns a task that queues the endpoint's connection attempts until the listener is closed.
    fn serve_udp(&self, endpoint: Endpoint) {
        lock(&self.udp_endpoints).push(endpoint.clone());
        let accepted = self.tcp_server.accepted.clone();
        let close = wait_for_close(self.close.subscribe());
        tokio::spawn(async move {
            let forward = async {
                while let Some(incoming) = endpoint.accept().await
                    && accepted
                        .send(Accepted {
                            incoming,
                            tcp: None,
                        })
                        .await
                        .is_ok()
                {}
            };
            tokio::select! {
                () = forward => {}
                _ = close => {}
            }
        });
    }

    async fn open_tcp(&self, address: SocketAddr) -> Result<SocketAddr, TransportError> {
        let port = TcpListener::bind(address)
            .await
            .map_err(|error| tcp_error(address, &error))?;
        let local = port
            .local_addr()
            .map_err(|error| tcp_error(address, &error))?;
        lock(&self.tcp_addresses).push(local);
        tokio::spawn(self.tcp_server.clone().run(port));
        Ok(local)
    }
}
