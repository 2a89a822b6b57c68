//! Guards the start of a coordinator whose state folder is empty, which may be a member that has
//! lost its disk. It must neither create a second cluster nor add a vote to its own.

use super::raft_membership::fetch_membership;
use crate::cli::cluster::admin_client::AdminClient;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use obelysk_coordinator::replica::ReplicaAddresses;
use obelysk_net::CoordinatorAddress;
use obelysk_net::error::TransportError;
use obelysk_net::identity::probe;
use obelysk_net::transport::Fingerprint;
use obelysk_wire::PeerState;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// Time for which a founder listens. Members keep dialling a lost member, with at most three
/// seconds between their packets.
const LISTEN_TIME: Duration = Duration::from_millis(3500);
/// The size of the smallest QUIC packet.
const MIN_PACKET_BYTES: usize = 21;

/// Refuses to create a cluster if coordinators expect a member at `peer_listen`, or if one answers
/// at any of the `others`. Neither sign can be authenticated without the lost keys, so they only
/// ever prevent a first start.
pub(crate) async fn check_no_cluster_exists(
    state_folder: &Path,
    peer_listen: Option<SocketAddr>,
    others: &[String],
) -> Result<(), Failure> {
    let mut signs = JoinSet::new();
    if let Some(address) = peer_listen {
        signs.spawn(listen_for_members(address));
    }
    for other in others {
        // No cluster has this fingerprint, so every coordinator answers with the wrong key.
        let address = CoordinatorAddress::from_host_port(other, Fingerprint::from_bytes([0; 32]))
            .code(Code::Input)?;
        let sign = format!("a coordinator is running at {other}");
        signs.spawn(async move {
            matches!(probe(&address).await, Err(TransportError::WrongKey { .. })).then_some(sign)
        });
    }
    while let Some(sign) = signs.join_next().await {
        if let Some(sign) = sign.code(Code::Internal)? {
            return Err(Failure::input(format!(
                "{} holds no coordinator, but {sign}, so `serve` would create a second cluster; \
                 run `obelysk coordinator join --admin FILE` with the same addresses to take a \
                 lost member's place, or stop the other coordinators to create a new cluster",
                state_folder.display()
            )));
        }
    }
    Ok(())
}

async fn listen_for_members(address: SocketAddr) -> Option<String> {
    // The Raft member reports a port that cannot be bound.
    let socket = UdpSocket::bind(address).await.ok()?;
    let first_packet = async {
        let mut packet = [0; 2048];
        loop {
            let (length, sender) = socket.recv_from(&mut packet).await.ok()?;
            if length >= MIN_PACKET_BYTES {
                return Some(format!("{sender} expects one at {address}"));
            }
        }
    };
    tokio::time::timeout(LISTEN_TIME, first_packet).await.ok()?
}

/// Returns the id of the member that has this coordinator's addresses, which a join replaces.
/// Refuses if the leader is of a release that would leave that member its vote.
pub(crate) async fn find_former_self(
    client: &AdminClient,
    addresses: &ReplicaAddresses,
) -> Result<Option<String>, Failure> {
    let membership = fetch_membership(client).await?;
    let is_former = |member: &&PeerState| {
        member.votes
            && (member.entry.peer.eq_ignore_ascii_case(&addresses.peer)
                || member
                    .entry
                    .service
                    .eq_ignore_ascii_case(&addresses.service))
    };
    let former = membership.members.iter().find(is_former);
    Ok(former.map(|former| format!("{:016x}", former.id)))
}
