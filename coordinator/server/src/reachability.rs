//! Finds the coordinators whose port for nodes and clients is closed, for example by a firewall, while
//! Raft still works. A leader in that state hands over, since no work could reach it.
//!
//! The leader probes its followers' ports, and has them probe its own. On some networks no coordinator
//! can reach any advertised address, although nodes can. So a failed probe counts only if another
//! coordinator's port answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use obelysk_coordinator_raft::RaftConsensus;
use obelysk_coordinator_raft::member::Member;
use obelysk_net::CoordinatorAddress;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{probe, unix_now};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::Fingerprint;
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_net::watch::WatchExt as _;
use tokio::task::JoinSet;

use crate::replica::PeerConnections;
use crate::write_health::HandoverLimiter;

/// The service between coordinators. It gets a member's id, and answers whether its port is open.
pub(crate) const SERVICE: &str = "reach/1";
/// Pause between two rounds of probes.
const INTERVAL: Duration = Duration::from_secs(3);
/// Time in which a follower must answer, which includes its probe of a closed port.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// A port counts as closed after failing this many rounds in a row.
const ROUNDS: usize = 2;

/// The members whose port is closed, as far as this leader knows.
#[derive(Debug, Default)]
pub(crate) struct ClosedPorts(Mutex<BTreeSet<u64>>);

impl ClosedPorts {
    pub(crate) fn contains(&self, member: u64) -> bool {
        let closed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        closed.contains(&member)
    }

    pub(crate) fn set(&self, members: BTreeSet<u64>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = members;
    }
}

/// The seconds by which each follower's clock was ahead of this leader's at the last probe.
#[derive(Debug, Default)]
pub(crate) struct ClockOffsets(Mutex<BTreeMap<u64, i64>>);

impl ClockOffsets {
    pub(crate) fn get(&self, member: u64) -> Option<i64> {
        let offsets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        offsets.get(&member).copied()
    }
}

/// The probes between the leader and one follower.
#[derive(Debug, Clone, Copy)]
struct Probes {
    follower: u64,
    is_follower_open: bool,
    clock_offset_s: Option<i64>,
    /// `None` if the follower gave no answer.
    is_leader_open: Option<bool>,
}

/// Keeps `closed` and `clocks` up to date, and completes with the reason when this leader should hand over.
pub(crate) async fn wait_until_unreachable(
    raft: &RaftConsensus,
    pin: Fingerprint,
    closed: &ClosedPorts,
    clocks: &ClockOffsets,
    handover: &HandoverLimiter,
) -> String {
    let connections = Arc::new(PeerConnections::new(raft.dialler()));
    let own = raft.me().id();
    let mut rounds: [BTreeSet<u64>; ROUNDS] = Default::default();
    closed.set(BTreeSet::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut followers = raft.membership().get().voters;
        followers.retain(|member| member.id() != own && raft.peer(member.id()).is_live);
        connections.retain(|id| followers.iter().any(|member| member.id() == id));
        let mut probes = JoinSet::new();
        for follower in followers {
            let connections = connections.clone();
            probes.spawn(async move {
                let question = ask_follower(&connections, &follower, own);
                let ((is_follower_open, clock_offset_s), answer) = tokio::join!(
                    probe_port(&follower, pin),
                    tokio::time::timeout(ANSWER_TIMEOUT, question)
                );
                Probes {
                    follower: follower.id(),
                    is_follower_open,
                    clock_offset_s,
                    is_leader_open: answer.ok().flatten(),
                }
            });
        }
        let probes = probes.join_all().await;
        let offsets = (probes.iter()).filter_map(|it| Some((it.follower, it.clock_offset_s?)));
        *clocks.0.lock().unwrap_or_else(PoisonError::into_inner) = offsets.collect();
        rounds.rotate_left(1);
        rounds[0] = closed_in_round(own, &probes);
        let mut lasting = rounds[0].clone();
        lasting.retain(|member| rounds.iter().all(|round| round.contains(member)));
        closed.set(lasting);
        if closed.contains(own) && handover.try_start() {
            return format!(
                "the other coordinators cannot reach this one at {}, so nodes and clients probably \
                 cannot either; check the firewall",
                raft.me().service
            );
        }
    }
}

/// Returns the members whose port one round of probes shows to be closed.
fn closed_in_round(leader: u64, probes: &[Probes]) -> BTreeSet<u64> {
    let answers = || probes.iter().filter_map(|it| it.is_leader_open);
    let is_leader_open = answers().any(|is_open| is_open);
    if !is_leader_open && !probes.iter().any(|it| it.is_follower_open) {
        return BTreeSet::new();
    }
    let is_leader_closed = !is_leader_open && answers().next().is_some();
    let followers = probes.iter().filter(|it| !it.is_follower_open);
    (followers.map(|it| it.follower))
        .chain(is_leader_closed.then_some(leader))
        .collect()
}

/// Returns whether anything of this cluster answers at a member's port for nodes and clients, and by how many
/// seconds its clock is ahead.
async fn probe_port(member: &Member, pin: Fingerprint) -> (bool, Option<i64>) {
    let Ok(address) = CoordinatorAddress::from_host_port(&member.service, pin) else {
        return (false, None);
    };
    match probe(&address).await {
        Ok(probed) => (true, probed.unix_s.checked_signed_diff(unix_now())),
        Err(error) => (matches!(error, TransportError::Clock { .. }), None),
    }
}

async fn ask_follower(connections: &PeerConnections, follower: &Member, own: u64) -> Option<bool> {
    let connection = connections.connect(follower).await.ok()?;
    let (mut send, mut recv) = service::open(&connection, SERVICE).await.ok()?;
    service::send(&mut send, &own, &[]).await.ok()?;
    service::receive(&mut recv, 0).await.ok()??.0
}

/// Probes a member's port for the leader. The address comes from the log, never from the request.
pub(crate) async fn answer_leader(
    raft: Option<&RaftConsensus>,
    pin: Fingerprint,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let Some(((id, _), raft)) = service::receive::<u64>(recv, 0).await?.zip(raft) else {
        return Ok(());
    };
    let voters = raft.membership().get().voters;
    let answer = match voters.iter().find(|member| member.id() == id) {
        Some(member) => Some(probe_port(member, pin).await.0),
        None => None,
    };
    service::send(send, &answer, &[]).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_closed_only_if_another_is_open() {
        let closed = |followers: &[(bool, Option<bool>)]| {
            let probes = followers
                .iter()
                .zip(2..)
                .map(|(&(own, leader), follower)| Probes {
                    follower,
                    is_follower_open: own,
                    clock_offset_s: None,
                    is_leader_open: leader,
                });
            Vec::from_iter(closed_in_round(1, &Vec::from_iter(probes)))
        };
        assert_eq!(closed(&[(true, Some(false)), (true, Some(false))]), [1]);
        assert_eq!(closed(&[(true, Some(false)), (false, None)]), [1, 3]);
        assert_eq!(closed(&[(false, Some(true)), (true, Some(false))]), [2]);
        // No advertised address works from inside.
        assert!(closed(&[(false, Some(false)), (false, Some(false))]).is_empty());
        assert!(closed(&[(true, None), (true, None)]).is_empty());
    }
}
