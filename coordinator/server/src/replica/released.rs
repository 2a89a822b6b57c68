//! Deletes a follower's copies of a job's blobs once the job has ended, as the leader does with its
//! own. Garbage collection alone would keep them for an hour, which a busy cluster's disks cannot hold.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_coordinator_blobs::Blobs;
use obelysk_coordinator_consensus::Machine;
use obelysk_coordinator_core::ledger::{Entry, SharedLedger};
use obelysk_protocol::wire::BlobRef;

use crate::models::referenced_blobs;

/// Time for which a released blob stays. An identical job may have stored it again, and that job's
/// log entries may still be on their way.
const GRACE: Duration = Duration::from_secs(10);
/// The same for a released blob that arrives again. It is usually a late copy for the job that has
/// ended, but may be an identical job's result that is still being checked.
const GRACE_AFTER_ARRIVAL: Duration = Duration::from_secs(60);
/// Maximum number of blobs that await deletion. Any others are left to garbage collection.
const MAX_RELEASED: usize = 1 << 16;

/// The ledger, with a record of the blobs that its entries have released.
#[derive(Debug, Clone)]
pub(super) struct ReleasedBlobs {
    ledger: SharedLedger,
    due_at: Arc<Mutex<BTreeMap<BlobRef, Instant>>>,
}

impl ReleasedBlobs {
    pub(super) fn new(ledger: SharedLedger) -> Self {
        Self {
            ledger,
            due_at: Arc::default(),
        }
    }

    pub(super) const fn ledger(&self) -> &SharedLedger {
        &self.ledger
    }

    fn due_at(&self) -> MutexGuard<'_, BTreeMap<BlobRef, Instant>> {
        self.due_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn release(&self, blobs: impl IntoIterator<Item = BlobRef>) {
        let due = Instant::now() + GRACE;
        let mut due_at = self.due_at();
        let room = MAX_RELEASED.saturating_sub(due_at.len());
        due_at.extend(blobs.into_iter().take(room).map(|blob| (blob, due)));
    }

    /// Postpones the deletion of a blob that the leader is storing again.
    pub(super) fn keep(&self, blob: BlobRef) {
        if let Some(due) = self.due_at().get_mut(&blob) {
            *due = Instant::now() + GRACE_AFTER_ARRIVAL;
        }
    }

    /// Deletes the blobs whose grace period has ended, unless something references them. A leader
    /// deletes nothing here, because it also needs blobs that are not in the ledger yet.
    pub(super) async fn delete(&self, blobs: &Blobs, is_follower: impl Fn() -> bool) {
        let now = Instant::now();
        let is_due = |at: &Instant| *at <= now;
        let candidates: Vec<BlobRef> = self
            .due_at()
            .iter()
            .filter(|(_, at)| is_due(at))
            .map(|(blob, _)| *blob)
            .collect();
        if !is_follower() {
            // What was released before this term waits until the term has ended.
            for blob in candidates {
                if blobs.is_shared() || !blobs.has(blob).await.unwrap_or(false) {
                    self.due_at().remove(&blob);
                }
            }
            return;
        }
        if !candidates.is_empty() {
            let referenced = referenced_blobs(&self.ledger, blobs).await;
            if !referenced.is_complete() {
                return;
            }
            let is_needed = |blob: &BlobRef| {
                referenced.blobs.contains(blob)
                    || !is_follower()
                    || !self.due_at().get(blob).is_some_and(is_due)
            };
            if let Err(error) = blobs.discard(&candidates, is_needed).await {
                tracing::debug!(%error, "blobs of a job that has ended stay until the next collection");
            }
        }
        self.due_at().retain(|_, at| !is_due(at));
    }
}

impl Machine for ReleasedBlobs {
    fn apply(&mut self, index: u64, entry: &[u8]) {
        if let Some(
            Entry::Published { job, .. } | Entry::Failed { job, .. } | Entry::Forgotten { job },
        ) = Entry::decode(entry)
        {
            let blobs = self.ledger.lock().blobs_of(job);
            self.release(blobs);
        }
        self.ledger.apply(index, entry);
    }

    fn reads(&self, entry: &[u8]) -> Result<(), String> {
        self.ledger.reads(entry)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.ledger.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        // The snapshot may skip the entries that ended these jobs.
        let blobs = self.ledger.lock().blobs();
        self.release(blobs.into_values().flatten());
        self.ledger.restore(snapshot)
    }
}
