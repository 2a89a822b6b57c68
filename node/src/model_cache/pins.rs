//! Keeps segments on disk while they are in use. If the cache cannot hold what all nodes of the
//! process use at once, they take turns.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::files::shared_file_bytes;
use super::{ModelCache, SegmentId, State};
use obelysk_net::error::TransportError;
use obelysk_net::trace::hex;

/// Interval at which a waiting node looks for space.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A node waits at most this long for others to finish their work items.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// A guard that keeps a segment's files from being evicted.
pub(crate) struct PinnedSegment {
    cache: Arc<ModelCache>,
    key: SegmentId,
}

impl std::fmt::Debug for PinnedSegment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "segment {} of model {}", self.key.1, hex(&self.key.0))
    }
}

impl PinnedSegment {
    pub(super) fn new(cache: &Arc<ModelCache>, state: &mut State, key: SegmentId) -> Self {
        *state.pin_counts.entry(key).or_default() += 1;
        cache.own_pins.fetch_add(1, Ordering::Relaxed);
        Self {
            cache: cache.clone(),
            key,
        }
    }

    /// Marks the segment as suspect after its files could not be used. Before the next work on it,
    /// its weights are verified, downloaded again if they are damaged, and always committed to
    /// again.
    pub(crate) fn invalidate(&self) {
        let mut state = self.cache.state();
        state.verified_segments.remove(&self.key);
        if let Some(cached_model) = state.models.get(&self.key.0) {
            if let Some(group) = cached_model.group_of(self.key.1) {
                let _ = std::fs::remove_file(cached_model.tree_path(group));
            }
            let _ = std::fs::remove_file(
                cached_model
                    .committed_file(self.key.1, self.cache.codewords)
                    .path,
            );
        }
    }
}

impl Drop for PinnedSegment {
    fn drop(&mut self) {
        let mut state = self.cache.state();
        self.cache.own_pins.fetch_sub(1, Ordering::Relaxed);
        if let Some(users) = state.pin_counts.get_mut(&self.key) {
            *users -= 1;
            if *users == 0 {
                state.pin_counts.remove(&self.key);
            }
        }
    }
}

impl ModelCache {
    /// Pins segments once they fit beside those that other nodes use. `is_wanted` is called while
    /// this waits.
    pub(super) async fn pin(
        self: &Arc<Self>,
        model: [u8; 32],
        segments: Range<u32>,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<Vec<PinnedSegment>, TransportError> {
        let keys: Vec<SegmentId> = segments.map(|segment| (model, segment)).collect();
        let started = Instant::now();
        loop {
            {
                let mut state = self.state();
                if started.elapsed() > MAX_WAIT || !self.must_wait(&state, &keys) {
                    let pin = |&key| PinnedSegment::new(self, &mut state, key);
                    return Ok(keys.iter().map(pin).collect());
                }
            }
            if !is_wanted() {
                return Err(TransportError::Unwanted);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns whether other nodes have pinned segments beside which these do not fit.
    fn must_wait(&self, state: &State, keys: &[SegmentId]) -> bool {
        if state.pin_counts.values().sum::<usize>() == self.own_pins.load(Ordering::Relaxed) {
            return false;
        }
        let pinned: BTreeSet<&SegmentId> = state.pin_counts.keys().chain(keys).collect();
        let segment_bytes = |(model, segment): &SegmentId| {
            let cached_model = state.models.get(model)?;
            cached_model.segment_bytes(*segment, self.codewords)
        };
        let models = state.models.values();
        let needed_bytes = models
            .map(|cached_model| shared_file_bytes(&cached_model.manifest))
            .chain(pinned.into_iter().filter_map(segment_bytes))
            .fold(0, u64::saturating_add);
        needed_bytes > self.effective_limit()
    }
}
