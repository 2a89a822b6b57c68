//! Detects when the leader's clock disagrees with the other coordinators' clocks, so that it can
//! hand over leadership. A leader with a wrong clock treats valid certificates as expired and
//! refuses reconnecting peers. A single coordinator has nothing to compare with and is not checked.

use std::time::Duration;

use obelysk_coordinator_identity::MAX_SKEW_S;
use obelysk_coordinator_raft::RaftConsensus;
use obelysk_net::CoordinatorAddress;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{probe, unix_now};
use obelysk_net::transport::Fingerprint;
use obelysk_net::watch::WatchExt as _;
use tokio::task::JoinSet;

/// Interval between clock comparisons. Until the leader notices a wrong clock, reconnecting nodes
/// are refused and retry.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// A reading of another coordinator's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// The time in Unix seconds.
    At(u64),
    /// The clock is so far ahead that the other coordinator's certificate is not yet valid here.
    Ahead,
    /// The clock is so far behind that the other coordinator's certificate has expired here.
    Behind,
}

impl Reading {
    const fn agrees_with(self, other: Self) -> bool {
        match (self, other) {
            (Self::At(a), Self::At(b)) => a.abs_diff(b) <= MAX_SKEW_S,
            (Self::Ahead, Self::Ahead) | (Self::Behind, Self::Behind) => true,
            _ => false,
        }
    }
}

/// Waits until a majority of the coordinators agree on a time that differs from the local time, and
/// returns an error message.
pub(super) async fn wait_for_skew(raft: &RaftConsensus, pin: Fingerprint) -> String {
    loop {
        let voters = raft.membership().get().voters;
        let addresses = voters
            .iter()
            .filter(|voter| voter.key != raft.me().key)
            .map(|voter| voter.service.clone());
        let others = read_clocks(addresses, pin).await;
        if is_outvoted(Reading::At(unix_now()), &others, voters.len()) {
            return "this machine's clock differs from the other coordinators' clocks; set it, \
                    for example by NTP"
                .to_owned();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the clock readings of the coordinators that respond. `pin` is the fingerprint of the
/// cluster's certificate authority.
async fn read_clocks(addresses: impl Iterator<Item = String>, pin: Fingerprint) -> Vec<Reading> {
    let mut probes = JoinSet::new();
    for address in
        addresses.filter_map(|address| CoordinatorAddress::from_host_port(&address, pin).ok())
    {
        probes.spawn(async move {
            match probe(&address).await {
                Ok(probed) => Some(Reading::At(probed.unix_s)),
                Err(TransportError::Clock { ended: true, .. }) => Some(Reading::Behind),
                Err(TransportError::Clock { ended: false, .. }) => Some(Reading::Ahead),
                Err(_) => None,
            }
        });
    }
    probes.join_all().await.into_iter().flatten().collect()
}

/// Returns whether more than half of all `member_count` coordinators agree with each other and
/// disagree with `local`.
fn is_outvoted(local: Reading, others: &[Reading], member_count: usize) -> bool {
    let dissenting: Vec<Reading> = others
        .iter()
        .copied()
        .filter(|other| !other.agrees_with(local))
        .collect();
    dissenting.iter().any(|reading| {
        2 * dissenting
            .iter()
            .filter(|other| other.agrees_with(*reading))
            .count()
            > member_count
    })
}

#[cfg(test)]
mod tests {
    use super::Reading::{Ahead, At, Behind};
    use super::*;

    #[test]
    fn only_an_agreeing_majority_outvotes_the_local_clock() {
        const NOW: u64 = 1_800_000_000;
        const DAY: u64 = 86_400;
        let outvoted = |others: &[Reading], members| is_outvoted(At(NOW), others, members);
        assert!(
            outvoted(&[At(NOW + DAY), At(NOW + DAY + MAX_SKEW_S)], 3)
                && outvoted(&[Ahead, Ahead], 3)
        );
        assert!(
            !outvoted(&[At(NOW + MAX_SKEW_S), At(NOW + DAY)], 3),
            "only one other clock disagrees"
        );
        assert!(
            !outvoted(&[At(NOW + DAY), At(NOW + 2 * DAY)], 3) && !outvoted(&[Ahead, Behind], 3),
            "the other clocks disagree with each other"
        );
        assert!(
            !outvoted(&[At(NOW + DAY)], 2) && !outvoted(&[At(NOW + DAY)], 3) && !outvoted(&[], 1),
            "the dissenting clocks are not a majority"
        );
        assert!(!outvoted(&[At(NOW + DAY), At(NOW + DAY), At(NOW)], 5));
    }
}
