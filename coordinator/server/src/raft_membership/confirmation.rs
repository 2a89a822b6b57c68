//! Confirms with a majority that this coordinator still leads. A leader that was paused or cut off
//! does not know at once that it has a successor, and would deny the jobs, models and credentials
//! that were added meanwhile.

use std::time::{Duration, Instant};

use obelysk_coordinator_consensus::{Consensus, Proposal, Role};
use obelysk_net::watch::WatchExt as _;
use tokio::sync::Mutex;

/// Time for which a confirmation also covers later requests, which bounds the writes that peers can
/// cause. Followers wait ten times as long before they elect another leader.
const VALIDITY: Duration = Duration::from_millis(100);

/// One request to the majority.
struct Round {
    term: u64,
    asked: Instant,
    /// `None` once it is committed. If its waiter gives up, the next one takes over.
    proposal: Option<Proposal>,
}

/// The latest round, which all requests share.
#[derive(Default)]
pub(crate) struct Confirmation(Mutex<Option<Round>>);

impl Confirmation {
    /// Waits until a majority confirms this member as the leader. Returns `false` if it stops leading.
    pub(super) async fn still_leads(&self, consensus: &dyn Consensus) -> bool {
        let Role::Leader { term } = consensus.role().get() else {
            return false;
        };
        let arrived = Instant::now();
        let mut latest = self.0.lock().await;
        while consensus.role().get() == (Role::Leader { term }) {
            let round = latest.get_or_insert_with(|| Round {
                term,
                asked: Instant::now(),
                // Every release skips an empty entry. Raft's ReadIndex would save the write, but
                // needs a field that the coordinators' heartbeats lack.
                proposal: Some(consensus.propose(term, vec![Vec::new()])),
            });
            if let Some(proposal) = &mut round.proposal
                && proposal.await.is_err()
            {
                // The queue is full, or a handover has begun that may still fail.
                *latest = None;
                tokio::time::sleep(VALIDITY).await;
                continue;
            }
            round.proposal = None;
            if round.term == term && arrived < round.asked + VALIDITY {
                return true;
            }
            *latest = None;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::sync::watch;

    /// A leader's log that commits nothing until its disk works.
    #[derive(Debug, Default)]
    struct StalledLog {
        disk_works: watch::Sender<bool>,
        proposals: AtomicUsize,
    }

    impl Consensus for StalledLog {
        fn propose(&self, _term: u64, _entries: Vec<Vec<u8>>) -> Proposal {
            self.proposals.fetch_add(1, Ordering::SeqCst);
            let mut disk_works = self.disk_works.subscribe();
            Box::pin(async move {
                disk_works.wait_until(|works| *works).await.unwrap();
                Ok(())
            })
        }

        fn role(&self) -> watch::Receiver<Role> {
            watch::channel(Role::Leader { term: 1 }).1
        }
    }

    #[tokio::test]
    async fn requests_share_a_stalled_round_but_do_not_trust_an_old_one() {
        let (log, confirmation) = (StalledLog::default(), Confirmation::default());
        for _ in 0..3 {
            let request = tokio::time::timeout(VALIDITY, confirmation.still_leads(&log));
            assert!(request.await.is_err());
        }
        assert_eq!(log.proposals.load(Ordering::SeqCst), 1);

        log.disk_works.send_replace(true);
        assert!(confirmation.still_leads(&log).await);
        assert_eq!(log.proposals.load(Ordering::SeqCst), 2);
    }
}
