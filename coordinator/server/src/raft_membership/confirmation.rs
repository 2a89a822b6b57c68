//! Confirms with a majority that this coordinator still leads. A leader that was paused or cut off
//! does not know at once that it has a successor, and would deny the jobs, models and credentials
//! that were added meanwhile.

use std::time::{Duration, Instant};

use obelysk_coordinator_consensus::{Consensus, Role};
use obelysk_net::watch::WatchExt as _;
use tokio::sync::Mutex;

use crate::limits::LEADER_READY_TIMEOUT;

/// Time for which a confirmation also covers later requests, which bounds the writes that peers can
/// cause. Followers wait ten times as long before they elect another leader.
const VALIDITY: Duration = Duration::from_millis(100);

/// The term that a majority confirmed last, and the time at which it was asked.
#[derive(Default)]
pub(crate) struct Confirmation(Mutex<Option<(u64, Instant)>>);

impl Confirmation {
    /// Returns whether this member leads, and a majority confirms that in time.
    pub(super) async fn still_leads(&self, consensus: &dyn Consensus) -> bool {
        let Role::Leader { term } = consensus.role().get() else {
            return false;
        };
        let arrived = Instant::now();
        let confirm = async {
            let mut last = self.0.lock().await;
            while consensus.role().get() == (Role::Leader { term }) {
                if last.is_some_and(|(known, asked)| known == term && arrived < asked + VALIDITY) {
                    return true;
                }
                let asked = Instant::now();
                // Every release skips an empty entry. Raft's ReadIndex would save the write, but
                // needs a field that the coordinators' heartbeats lack.
                match consensus.propose(term, vec![Vec::new()]).await {
                    Ok(()) => *last = Some((term, asked)),
                    // The queue is full, or a handover has begun that may still fail.
                    Err(_) => tokio::time::sleep(VALIDITY).await,
                }
            }
            false
        };
        (tokio::time::timeout(LEADER_READY_TIMEOUT, confirm).await).unwrap_or(false)
    }
}
