//! Limits writes to the replicated log to one per key per minute. Changes in between are deferred,
//! so the latest value wins.

use std::collections::{BTreeMap, BTreeSet};

/// Minimum interval between two records of a key. A peer that reports a new value every second must
/// not fill the replicated log.
const MIN_INTERVAL_MS: u64 = 60_000;

/// Tracks when each key was last recorded and which keys have changed since. Holds only keys
/// recorded within the last minute.
#[derive(Debug, Clone)]
pub(super) struct RateLimiter<K> {
    recorded_at_ms: BTreeMap<K, u64>,
    deferred: BTreeSet<K>,
}

impl<K> Default for RateLimiter<K> {
    fn default() -> Self {
        Self {
            recorded_at_ms: BTreeMap::new(),
            deferred: BTreeSet::new(),
        }
    }
}

impl<K: Copy + Ord> RateLimiter<K> {
    /// Returns whether `key` may be recorded now. If not, [`RateLimiter::take_due`] returns it
    /// later.
    pub(super) fn try_acquire(&mut self, key: K, now_ms: u64) -> bool {
        if self
            .recorded_at_ms
            .get(&key)
            .is_some_and(|recorded_ms| now_ms < recorded_ms + MIN_INTERVAL_MS)
        {
            self.deferred.insert(key);
            return false;
        }
        self.deferred.remove(&key);
        self.recorded_at_ms.insert(key, now_ms);
        true
    }

    /// Removes and returns the deferred keys whose interval has passed.
    pub(super) fn take_due(&mut self, now_ms: u64) -> BTreeSet<K> {
        self.recorded_at_ms
            .retain(|_, recorded_ms| now_ms < *recorded_ms + MIN_INTERVAL_MS);
        let (still_deferred, due) = std::mem::take(&mut self.deferred)
            .into_iter()
            .partition(|key| self.recorded_at_ms.contains_key(key));
        self.deferred = still_deferred;
        due
    }
}
