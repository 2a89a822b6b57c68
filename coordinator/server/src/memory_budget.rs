//! Budgets the memory for results in transit to the blob store and for transient blobs, which are
//! held in memory because they need not outlive the leader. Memory is reserved before the bytes
//! arrive and released when they are dropped. The blob store's cache shrinks by the reserved
//! amount, so that both stay within one limit. Checks of nodes' results have a separate budget.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use obelysk_coordinator_blobs::Blobs;
use obelysk_wire::BlobRef;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Accounting granularity. Every blob counts as at least this many bytes.
const UNIT_BYTES: u64 = 1 << 10;
/// Maximum time that a result waits for memory. It is shorter than a node's response timeout, so
/// that the node receives the reason.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Minimum budgets for blobs and for checks. With the default `max_store_bytes`, they keep a
/// coordinator with a durable store under 2 GB for a job of a 70B model.
const MIN_BLOB_BYTES: u64 = 256 << 20;
const MIN_CHECK_BYTES: u64 = 768 << 20;

/// Returns the memory budget for blobs when there is a durable store, whose files the kernel caches
/// anyway. It is a 32nd of `max_store_bytes`, so it grows once that is raised beyond its default of
/// 8 GiB.
pub(super) fn blob_bytes(max_store_bytes: u64) -> u64 {
    (max_store_bytes / 32)
        .max(MIN_BLOB_BYTES)
        .min(max_store_bytes)
}

/// The memory budget for checks that run at the same time.
#[derive(Debug, Clone)]
pub(super) struct CheckMemory {
    free_units: Arc<Semaphore>,
    total_units: u32,
}

impl CheckMemory {
    /// Creates a budget of a twelfth of `max_store_bytes`, but at least `MIN_CHECK_BYTES`.
    pub(super) fn new(max_store_bytes: u64) -> Self {
        let units = units_of((max_store_bytes / 12).max(MIN_CHECK_BYTES));
        Self {
            free_units: Arc::new(Semaphore::new(units as usize)),
            total_units: units,
        }
    }

    /// Waits for `bytes`, in order of arrival. A check that needs more than the limit runs alone.
    pub(super) async fn reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        self.free_units
            .clone()
            .acquire_many_owned(units_of(bytes).min(self.total_units))
            .await
            .ok()
    }
}

fn units_of(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES))
        .unwrap_or(u32::MAX)
        .max(1)
}

/// The memory budget for blobs, shared with the blob store's cache.
#[derive(Debug, Clone)]
pub(super) struct BlobMemory {
    free_units: Arc<Semaphore>,
    total_units: u32,
    blobs: Blobs,
    /// Serialises updates of the cache limit, so that a stale value cannot win.
    cache_limit_lock: Arc<Mutex<()>>,
}

/// Memory reserved for one blob, released on drop.
#[derive(Debug)]
pub(super) struct MemoryReservation {
    permit: Option<OwnedSemaphorePermit>,
    budget: BlobMemory,
}

impl BlobMemory {
    /// Creates a budget of `bytes`. The cache of `blobs` may use whatever is not reserved.
    pub(super) fn new(bytes: u64, blobs: Blobs) -> Self {
        let units = units_of(bytes);
        blobs.shrink_cache(bytes);
        Self {
            free_units: Arc::new(Semaphore::new(units as usize)),
            total_units: units,
            blobs,
            cache_limit_lock: Arc::default(),
        }
    }

    /// Returns the units that a blob reserves: at most three quarters of the budget, because the
    /// nodes' small contributions to aggregated openings (mode 2) may hold the rest until their
    /// jobs end.
    fn units_to_reserve(&self, blob: BlobRef) -> u32 {
        units_of(blob.length).min(self.total_units - self.total_units / 4)
    }

    /// Reserves memory for a blob, or returns `None` after a timeout.
    pub(super) async fn reserve(&self, blob: BlobRef) -> Option<MemoryReservation> {
        let permit = tokio::time::timeout(
            RESERVE_TIMEOUT,
            self.free_units
                .clone()
                .acquire_many_owned(self.units_to_reserve(blob)),
        )
        .await;
        Some(self.reservation(permit.ok()?.ok()?))
    }

    /// Reserves memory for a blob if enough is free now.
    pub(super) fn try_reserve(&self, blob: BlobRef) -> Option<MemoryReservation> {
        Some(
            self.reservation(
                self.free_units
                    .clone()
                    .try_acquire_many_owned(self.units_to_reserve(blob))
                    .ok()?,
            ),
        )
    }

    fn reservation(&self, permit: OwnedSemaphorePermit) -> MemoryReservation {
        self.update_cache_limit();
        MemoryReservation {
            permit: Some(permit),
            budget: self.clone(),
        }
    }

    fn update_cache_limit(&self) {
        let _guard = self
            .cache_limit_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        self.blobs
            .shrink_cache(self.free_units.available_permits() as u64 * UNIT_BYTES);
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        drop(self.permit.take());
        self.budget.update_cache_limit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_checks_wait_for_each_other_and_one_beyond_the_limit_runs_alone() {
        let memory = CheckMemory::new(8 << 30);
        let must_wait = async |bytes| {
            tokio::time::timeout(Duration::from_millis(20), memory.reserve(bytes))
                .await
                .is_err()
        };
        let running = memory.reserve(500 << 20).await;
        assert!(must_wait(300 << 20).await && !must_wait(200 << 20).await);
        drop(running);
        let _alone = memory.reserve(u64::MAX).await.expect("open");
        assert!(must_wait(1).await);
    }

    #[tokio::test]
    async fn reservations_and_the_cache_share_one_limit() {
        let folder = tempfile::tempdir().expect("folder");
        let blobs = Blobs::local(folder.path(), 8 << 10).expect("opens");
        let budget = BlobMemory::new(8 << 10, blobs.clone());
        for salt in 0..8 {
            blobs.put(vec![salt; 1 << 10]).await.expect("put");
        }
        assert_eq!(blobs.cached_bytes(), 8 << 10);
        let blob = |length| BlobRef {
            digest: [0; 32],
            length,
        };
        let first = budget
            .reserve(blob(5 << 10))
            .await
            .expect("within the budget");
        assert_eq!(blobs.cached_bytes(), 3 << 10);
        let short_timeout = Duration::from_millis(50);
        let timed_out = tokio::time::timeout(short_timeout, budget.reserve(blob(4 << 10)))
            .await
            .is_err();
        assert!(
            budget.try_reserve(blob(4 << 10)).is_none() && timed_out,
            "full"
        );
        drop(first);
        let largest_reservation = budget
            .reserve(blob(u64::MAX))
            .await
            .expect("capped at three quarters of the budget");
        assert_eq!(blobs.cached_bytes(), 2 << 10);
        drop(largest_reservation);
        blobs.put(vec![9; 1 << 10]).await.expect("put");
        assert_eq!(blobs.cached_bytes(), 3 << 10);
    }
}
