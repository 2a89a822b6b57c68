//! Maintains the running sum of a job's shares of the combined row in mode 2, where all segments
//! are opened together through one random linear combination of their committed rows. Each
//! segment's share is added when it passes its check, so the shares need not be loaded again once
//! the last one has arrived.
//!
//! The sum is only a cache. It is used if it consists of exactly the accepted shares; otherwise the
//! shares are loaded and summed again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Mutex, PoisonError};

use obelysk_model::bounded_cache::{BoundedCache, Key};
use obelysk_protocol::field::{ONE, QM31};
use obelysk_protocol::wire::BlobRef;
use obelysk_shard::kernels::CommitKernels;

/// Memory budget for sums: enough for four jobs of a 70B model.
const MAX_BYTES: usize = 256 << 20;

struct RunningSum<B: CommitKernels> {
    /// For each segment, the blob that contained its share.
    parts: BTreeMap<usize, BlobRef>,
    /// The sum so far: a vector over the extension field `QM31`, in the backend's representation.
    sum: Option<B::Ext>,
}

/// Running sums by job and aggregated step.
pub(super) struct ShareSums<B: CommitKernels> {
    sums: BoundedCache<Mutex<RunningSum<B>>>,
    /// Held while a sum is looked up or created, so that two concurrent first shares do not each
    /// create a sum.
    creation_lock: Mutex<()>,
}

impl<B: CommitKernels> ShareSums<B> {
    pub(super) const fn new() -> Self {
        Self {
            sums: BoundedCache::new(MAX_BYTES),
            creation_lock: Mutex::new(()),
        }
    }

    /// Adds `share`, which arrived in the blob `part`, unless the sum already includes a share of
    /// this segment.
    pub(super) fn add(&self, backend: &B, key: Key, segment: usize, part: BlobRef, share: B::Ext) {
        let bytes = backend.ext_len(&share) * size_of::<QM31>();
        let empty = || {
            Ok::<_, Infallible>((
                Mutex::new(RunningSum {
                    parts: BTreeMap::new(),
                    sum: None,
                }),
                bytes,
            ))
        };
        let creation_guard = self
            .creation_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let Ok(running_sum) = self.sums.get_or_compute(key, empty);
        drop(creation_guard);
        let mut running_sum = running_sum.lock().unwrap_or_else(PoisonError::into_inner);
        if running_sum.parts.contains_key(&segment) {
            return;
        }
        running_sum.sum = Some(match &running_sum.sum {
            Some(sum) => backend.weighted_sum(&[(sum, ONE), (&share, ONE)]),
            None => share,
        });
        running_sum.parts.insert(segment, part);
    }

    /// Removes the sum under `key`, and returns it if it was made from exactly these parts, one for
    /// each segment.
    pub(super) fn take(&self, key: &Key, parts: &[BlobRef]) -> Option<B::Ext> {
        let running_sum = self.sums.get(key)?;
        self.sums.remove(key);
        let mut running_sum = running_sum.lock().unwrap_or_else(PoisonError::into_inner);
        let is_exact = running_sum
            .parts
            .iter()
            .map(|(segment, part)| (*segment, part))
            .eq(parts.iter().enumerate());
        running_sum.sum.take().filter(|_| is_exact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_node::NodeBackend;

    #[test]
    fn a_sum_is_used_only_if_it_consists_of_the_accepted_shares() {
        let backend = NodeBackend::default();
        let part = |value: u8| BlobRef::of(&[value]);
        // Shares arrive as (segment, value). The shares with values 1 and 2 are the accepted ones.
        let has_sum = |arrivals: &[(usize, u8)]| {
            let sums = ShareSums::new();
            for &(segment, value) in arrivals {
                sums.add(
                    &backend,
                    [0; 32],
                    segment,
                    part(value),
                    backend.ext(vec![ONE; 16]),
                );
            }
            let accepted = [part(1), part(2)];
            let has_sum = sums.take(&[0; 32], &accepted).is_some();
            assert!(sums.take(&[0; 32], &accepted).is_none());
            has_sum
        };
        assert!(has_sum(&[(1, 2), (0, 1)]));
        assert!(has_sum(&[(0, 1), (0, 9), (1, 2)]));
        assert!(!has_sum(&[(0, 9), (0, 1), (1, 2)]));
        assert!(!has_sum(&[(0, 1)]));
    }
}
