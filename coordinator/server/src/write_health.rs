//! Tracks failures to store results, so that they can be reported. If this coordinator itself
//! cannot write for a while, it hands leadership to another one, which may have space.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_coordinator_raft::RaftConsensus;
use obelysk_net::watch::WatchExt as _;

/// A failure expires unless it recurs within this time. A result that could not be stored is
/// offered again every second.
const FAILURE_EXPIRY: Duration = Duration::from_secs(5);
/// Time for which a coordinator that cannot write stays the leader when another could take over.
pub(super) const RESIGN_AFTER: Duration = Duration::from_secs(10);
/// Minimum time between two handovers, because all coordinators may be out of space.
const HANDOVER_COOLDOWN: Duration = Duration::from_secs(300);
/// Interval between reports of a continuing failure.
pub(super) const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The recent failures to store blobs.
#[derive(Debug, Clone, Default)]
pub(super) struct WriteHealth(Arc<Mutex<HealthState>>);

#[derive(Debug, Default)]
struct HealthState {
    /// Set while this coordinator cannot write: the start time, the expiry time and the cause.
    failure: Option<(Instant, Instant, String)>,
    /// Set while there is no space for a node's upload: the expiry time and the cause. This is weak
    /// evidence, because a node can claim any size.
    refusal: Option<(Instant, String)>,
    /// The time of the last successful write.
    last_write: Option<Instant>,
}

impl WriteHealth {
    fn lock(&self) -> MutexGuard<'_, HealthState> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        state.failure.take_if(|(_, until, _)| *until < now);
        state.refusal.take_if(|(until, _)| *until < now);
        state
    }

    /// Records a local write that failed after running for `duration`.
    pub(super) fn record_failure(&self, cause: String, duration: Duration) {
        let mut state = self.lock();
        let now = Instant::now();
        // The outage began when this write started, but not before the last successful write.
        let started = now
            .checked_sub(duration)
            .max(state.last_write)
            .unwrap_or(now);
        let since = state.failure.as_ref().map_or(started, |(since, ..)| *since);
        state.failure = Some((since, now + duration + FAILURE_EXPIRY, cause));
    }

    /// Records that there is no space for a node's upload.
    pub(super) fn record_refusal(&self, cause: String) {
        self.lock().refusal = Some((Instant::now() + FAILURE_EXPIRY, cause));
    }

    /// Records a successful write.
    pub(super) fn record_success(&self) {
        let mut state = self.lock();
        state.failure = None;
        state.last_write = Some(Instant::now());
    }

    /// Returns the current problem, if any: the time for which this coordinator has been unable to
    /// write (`None` if it only refused an upload), and the cause.
    pub(super) fn current_problem(&self) -> Option<(Option<Duration>, String)> {
        let state = self.lock();
        let failure = state
            .failure
            .as_ref()
            .map(|(since, _, cause)| (Some(since.elapsed()), cause.clone()));
        failure.or_else(|| {
            state
                .refusal
                .as_ref()
                .map(|(_, cause)| (None, cause.clone()))
        })
    }
}

/// Decides whether this coordinator may hand leadership to another one.
#[derive(Clone)]
pub(super) struct HandoverLimiter {
    raft: Option<Arc<RaftConsensus>>,
    last_handover: Arc<Mutex<Option<Instant>>>,
}

impl HandoverLimiter {
    pub(super) fn new(raft: Option<Arc<RaftConsensus>>) -> Self {
        Self {
            raft,
            last_handover: Arc::default(),
        }
    }

    /// Returns whether a handover may start, and records it if so. It needs another voter, and the
    /// cooldown must have passed.
    pub(super) fn try_start(&self) -> bool {
        // The leader of several voters has a majority, so at least one other voter is alive.
        let has_other_voters = self
            .raft
            .as_ref()
            .is_some_and(|raft| raft.membership().get().voters.len() > 1);
        let mut last_handover = self
            .last_handover
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let allowed =
            has_other_voters && last_handover.is_none_or(|at| at.elapsed() >= HANDOVER_COOLDOWN);
        if allowed {
            *last_handover = Some(Instant::now());
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_write_failures_count_towards_a_handover() {
        let health = WriteHealth::default();
        assert!(health.current_problem().is_none());
        health.record_refusal("too large".to_owned());
        assert_eq!(
            health.current_problem(),
            Some((None, "too large".to_owned()))
        );
        let is_long_outage = |health: &WriteHealth| {
            health
                .current_problem()
                .is_some_and(|(since, _)| since.is_some_and(|since| since >= RESIGN_AFTER))
        };
        health.record_failure("no answer".to_owned(), 2 * RESIGN_AFTER);
        assert!(is_long_outage(&health));
        // One slow failure does not count as a long outage if other writes succeeded in the
        // meantime.
        health.record_success();
        health.record_failure("no answer".to_owned(), 2 * RESIGN_AFTER);
        assert!(
            !is_long_outage(&health)
                && health
                    .current_problem()
                    .is_some_and(|(since, _)| since.is_some())
        );
    }
}
