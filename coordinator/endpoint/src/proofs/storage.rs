//! Limits the disk space of the proofs. The oldest expire early, and can be demanded again.

use super::record::Variant;
use super::{Inner, Proofs};
use obelysk_net::identity::unix_now;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval between scans for expired proofs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// The same while the proofs exceed their limit.
pub(crate) const URGENT_SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// No proof expires sooner to make room, so that its client can download it.
const MIN_RETENTION: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Storage {
    max_bytes: Option<u64>,
    /// The size at the last sweep, and that of the proofs since.
    pub(super) bytes: u64,
}

impl Storage {
    fn is_over_limit(&self) -> bool {
        self.max_bytes.is_some_and(|limit| self.bytes > limit)
    }

    pub(super) fn sweep_interval(&self) -> Duration {
        if self.is_over_limit() {
            URGENT_SWEEP_INTERVAL
        } else {
            SWEEP_INTERVAL
        }
    }
}

impl Inner {
    /// Returns the time of each file's latest use, and its size, newest first.
    fn stored_files(&self) -> Vec<(u64, u64)> {
        let mut files = BTreeMap::new();
        for record in self.records.values() {
            for variant in Variant::ALL {
                if let Some(proof) = record.stored(variant).and_then(|state| state.proof()) {
                    let file = files.entry((variant, proof.digest)).or_insert((0, 0));
                    *file = (proof.unix_s, proof.bytes).max(*file);
                }
            }
        }
        let mut files: Vec<_> = files.into_values().collect();
        files.sort_unstable_by(|a, b| b.cmp(a));
        files
    }

    /// Returns the age beyond which proofs must go, if they take more than nine tenths of their limit.
    /// The other tenth is room for those until the next sweep.
    fn retention_within_limit(&self) -> Option<Duration> {
        let limit = self.storage.max_bytes?;
        let mut total = 0;
        let (unix_s, _) = self.stored_files().into_iter().find(|(_, bytes)| {
            total += bytes;
            total > limit - limit / 10
        })?;
        let age_s = unix_now().saturating_sub(unix_s + 1);
        Some(Duration::from_secs(age_s).max(MIN_RETENTION))
    }
}

impl Proofs {
    pub(crate) fn set_max_bytes(&self, max_bytes: Option<u64>) {
        self.inner().storage.max_bytes = max_bytes;
    }

    /// Returns whether the last sweep left the proofs over their limit.
    pub(crate) fn is_storage_full(&self) -> bool {
        let inner = self.inner();
        (inner.sharing.other_prover()).map_or(inner.is_storage_full, |it| it.is_storage_full)
    }

    /// Deletes the proofs that are older than `retention`, or for which there is no room.
    pub(super) fn sweep(&self, retention: Option<Duration>) {
        if !self.is_prover() {
            return;
        }
        if let Err(error) = self.clean_bucket() {
            tracing::warn!(%error, "cannot delete unused objects");
        }
        let within_limit = self.inner().retention_within_limit();
        let mut retention = retention.into_iter().chain(within_limit).min();
        loop {
            // New proofs then continue no parent that is about to go.
            self.inner().retention = retention;
            if let Some(retention) = retention {
                self.delete_expired(retention);
            }
            let mut inner = self.inner();
            inner.storage.bytes = inner.stored_files().iter().map(|(_, bytes)| bytes).sum();
            // A chain of continued proofs goes only with its newest, so a shorter time may be needed.
            retention = retention.filter(|it| *it > MIN_RETENTION && inner.storage.is_over_limit());
            retention = retention.map(|it| (it / 2).max(MIN_RETENTION));
            if retention.is_none() {
                inner.is_storage_full = inner.storage.is_over_limit();
                return;
            }
        }
    }
}
