//! Connections between coordinators. Both sides present certificates from the cluster's authority,
//! and each direction has its own connection, opened by the sender.

use std::net::SocketAddr;
use std::sync::Arc;

use obelysk_wire::ALPN_PEER;
use quinn::{Connection, Endpoint, TransportConfig, VarInt};

use super::tls::{self, ClientIdentity, Fingerprint, ServerTls};
use crate::address::CoordinatorAddress;
use crate::error::{NodeError, TransportError};

/// Idle timeout between coordinators. It is shorter than for nodes, because an election has to wait
/// for it.
const PEER_IDLE_MS: u32 = 6_000;
/// Maximum number of one-way streams to a coordinator: one for messages that fit in a frame, one
/// for a larger message, and one for a larger message that is about to end.
const PEER_STREAMS: u32 = 3;
/// Maximum number of concurrent requests from one coordinator to another: a check for each core of a
/// large follower.
const MAX_PEER_REQUESTS: u32 = 64;

/// Opens an endpoint that accepts connections from other coordinators and dials them.
///
/// # Errors
/// [`TransportError::Setup`]: the certificates cannot be used or the address cannot be bound.
pub fn listen_peers(address: SocketAddr, tls: &ServerTls) -> Result<Endpoint, TransportError> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls::server_config(
        tls,
        tls::Audience::Coordinators,
    )?));
    config.transport_config(Arc::new(peer_transport()));
    Endpoint::server(config, address).map_err(|e| TransportError::Setup(e.to_string()))
}

/// Connects to the coordinator at `host:port` and checks that the pinned authority certified it.
///
/// # Errors
/// [`TransportError`]: unknown host, wrong authority, or no response.
pub async fn connect_peer(
    endpoint: &Endpoint,
    host_port: &str,
    pin: Fingerprint,
    identity: &ClientIdentity,
) -> Result<Connection, TransportError> {
    let resolve_error = |e: NodeError| TransportError::Resolve {
        host: host_port.to_owned(),
        cause: e.to_string(),
    };
    let addresses =
        super::resolve(&CoordinatorAddress::from_host_port(host_port, pin).map_err(resolve_error)?)
            .await?;
    let remote = super::first_reachable(endpoint, &addresses);
    let crypto = tls::client_config(pin, &[ALPN_PEER], Some(identity))?;
    super::dial_with(endpoint, remote, crypto, peer_transport()).await
}

fn peer_transport() -> TransportConfig {
    let mut config = super::transport_config(PEER_IDLE_MS);
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(MAX_PEER_REQUESTS))
        .max_concurrent_uni_streams(VarInt::from_u32(PEER_STREAMS));
    config
}
