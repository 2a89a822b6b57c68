//! Holds committed layer groups until they are proved. When memory is short, the oldest lose their
//! witnesses, which are recomputed span by span. A group that is dropped is committed again.

use obelysk_model::bounded_cache::Key;
use obelysk_shard::group::CommittedGroup;
use obelysk_shard::job::Backend;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::job_bytes::CommitBlob;

/// Maximum number of waiting groups: four for each job of a busy coordinator.
const MAX_GROUPS: usize = 256;

/// A group between its commit and prove items.
pub(super) struct WaitingGroup<B: Backend> {
    pub key: Key,
    pub commit: CommitBlob,
    pub committed: CommittedGroup<B>,
    /// The host memory that remains without witnesses: the tree of values and the spans' inputs.
    pub base_bytes: usize,
}

/// The waiting groups, oldest first.
pub(super) struct GroupCache<B: Backend>(Mutex<VecDeque<WaitingGroup<B>>>);

impl<B: Backend> GroupCache<B> {
    pub const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    fn groups(&self) -> MutexGuard<'_, VecDeque<WaitingGroup<B>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn take(&self, key: &Key) -> Option<WaitingGroup<B>> {
        let mut groups = self.groups();
        let index = groups.iter().position(|group| group.key == *key)?;
        groups.remove(index)
    }

    /// Adds a group, and drops older ones until all take at most `base_limit` without witnesses.
    pub fn insert(&self, group: WaitingGroup<B>, base_limit: usize) {
        let mut bytes = self.base_bytes() + group.base_bytes;
        let mut groups = self.groups();
        while (bytes > base_limit || groups.len() >= MAX_GROUPS)
            && let Some(oldest) = groups.pop_front()
        {
            bytes = bytes.saturating_sub(oldest.base_bytes);
        }
        groups.push_back(group);
    }

    pub fn base_bytes(&self) -> usize {
        self.groups().iter().map(|group| group.base_bytes).sum()
    }

    /// Evicts the witnesses that do not fit `limit`, and returns the size of the others.
    pub fn limit_witnesses(&self, limit: usize) -> usize {
        let mut bytes = 0;
        for group in self.groups().iter_mut().rev() {
            if bytes + group.committed.witness_bytes() > limit {
                group.committed.evict_witnesses();
            }
            bytes += group.committed.witness_bytes();
        }
        bytes
    }

    pub fn clear(&self) {
        self.groups().clear();
    }
}
