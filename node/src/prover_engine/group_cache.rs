//! Holds committed layer groups until they are proved. When memory is short, they lose their
//! witnesses, which are recomputed span by span. A group that is dropped is committed again.

use obelysk_model::bounded_cache::Key;
use obelysk_model::machine::{CacheMemory, MemoryUse};
use obelysk_shard::group::CommittedGroup;
use obelysk_shard::job::{Backend, LinkRun};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use obelysk_runtime::proving::job_bytes::CommitBlob;

/// Maximum number of waiting groups: four for each job of a busy coordinator.
const MAX_GROUPS: usize = 256;

/// A group between its commit and prove items.
pub(super) struct WaitingGroup<B: Backend> {
    pub key: Key,
    pub job: Key,
    pub commit: CommitBlob,
    pub committed: CommittedGroup<B>,
    /// The group's keys and values and those of its parent, in a link of a continued proof.
    pub link: Option<LinkRun>,
    /// The host memory that remains without witnesses: the tree of values and the spans' inputs.
    pub base_bytes: usize,
}

/// The waiting groups, oldest first.
pub(super) struct GroupCache<B: Backend>(Mutex<VecDeque<WaitingGroup<B>>>);

impl<B: Backend> GroupCache<B> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    fn groups(&self) -> MutexGuard<'_, VecDeque<WaitingGroup<B>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn take(&self, key: &Key) -> Option<WaitingGroup<B>> {
        let mut groups = self.groups();
        let index = groups.iter().position(|group| group.key == *key)?;
        groups.remove(index)
    }

    /// Adds a group, and drops older ones until all take at most `base_limit` without witnesses.
    pub(crate) fn insert(&self, group: WaitingGroup<B>, base_limit: usize) {
        let mut bytes = self.base_bytes() + group.base_bytes;
        let mut groups = self.groups();
        while (bytes > base_limit || groups.len() >= MAX_GROUPS)
            && let Some(oldest) = groups.pop_front()
        {
            bytes = bytes.saturating_sub(oldest.base_bytes);
        }
        groups.push_back(group);
    }

    pub(crate) fn base_bytes(&self) -> usize {
        self.groups().iter().map(|group| group.base_bytes).sum()
    }

    pub(crate) fn witness_bytes(&self) -> usize {
        let groups = self.groups();
        groups.iter().map(|it| it.committed.witness_bytes()).sum()
    }

    /// Evicts the witnesses that do not fit `limit`, and returns the size of the others.
    pub(crate) fn limit_witnesses(&self, limit: usize) -> usize {
        let mut groups = self.groups();
        evict_beyond(
            groups.iter_mut().rev().map(|group| &mut group.committed),
            limit,
        )
    }

    /// Makes room for a CPU's item of `job`, and returns the size of the witnesses that remain. Other
    /// jobs leave it half of the memory, because they may have ended.
    pub(crate) fn make_room(
        &self,
        backend: &B,
        job: &Key,
        limit: usize,
        will_commit: bool,
    ) -> usize {
        let memory = CacheMemory::of_process();
        let usable = limit.min(self.witness_bytes() + memory.free_bytes(MemoryUse::Witnesses));
        let mut groups = self.groups();
        let (own, others): (Vec<_>, Vec<_>) = groups.iter_mut().partition(|it| it.job == *job);
        let own_count = own.len();
        let in_order = own.into_iter().chain(others.into_iter().rev());
        let mut waiting: Vec<_> = in_order.map(|group| &mut group.committed).collect();
        evict_beyond(
            waiting[own_count..].iter_mut().map(|it| &mut **it),
            usable / 2,
        );
        let all = waiting.iter_mut().map(|it| &mut **it);
        CommittedGroup::fit_waiting(all, backend, &memory, will_commit);
        evict_beyond(waiting.into_iter(), limit)
    }

    pub(crate) fn clear(&self) {
        self.groups().clear();
    }
}

/// Retains the witnesses of the first groups that fit `limit`, and returns their size.
fn evict_beyond<'a, B: Backend + 'a>(
    groups: impl Iterator<Item = &'a mut CommittedGroup<B>>,
    limit: usize,
) -> usize {
    let mut bytes = 0;
    for group in groups {
        if bytes + group.witness_bytes() > limit {
            group.evict_witnesses();
        }
        bytes += group.witness_bytes();
    }
    bytes
}
