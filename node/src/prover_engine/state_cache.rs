//! Retains the keys and values of the groups that a node has proved in links of continued proofs.
//!
//! They reveal their text, so they stay in memory, within the budget of the other caches.

use obelysk_model::bounded_cache::Key;
use obelysk_model::machine::{CacheMemory, MemoryClaim, MemoryUse};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of entries. Those of groups without attention take no memory of the budget.
const MAX_ENTRIES: usize = 16_384;
/// A state is dropped if it is not used for this long, so that an erased text does not outlive its log.
const MAX_IDLE_TIME: Duration = Duration::from_secs(3600);

/// States by their keys. Clones of a state share its memory.
pub(super) struct StateCache<T> {
    memory: CacheMemory,
    max_bytes: usize,
    /// The next to be evicted comes first.
    entries: Mutex<VecDeque<Entry<T>>>,
}

struct Entry<T> {
    key: Key,
    state: T,
    claim: MemoryClaim,
    last_use: Instant,
    /// The number of links that have continued it.
    children: u32,
}

impl<T: Clone> StateCache<T> {
    pub(crate) const fn new(memory: CacheMemory, max_bytes: usize) -> Self {
        Self {
            memory,
            max_bytes,
            entries: Mutex::new(VecDeque::new()),
        }
    }

    fn entries(&self) -> MutexGuard<'_, VecDeque<Entry<T>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_entry(&self, key: &Key) -> Option<Entry<T>> {
        let mut entries = self.entries();
        let index = entries.iter().position(|entry| entry.key == *key)?;
        entries.remove(index)
    }

    /// Returns a state, and marks it as used.
    pub(crate) fn get(&self, key: &Key) -> Option<T> {
        let mut entry = self.take_entry(key)?;
        entry.last_use = Instant::now();
        let state = entry.state.clone();
        self.entries().push_back(entry);
        Some(state)
    }

    pub(crate) fn remove(&self, key: &Key) {
        self.take_entry(key);
    }

    /// Adds a state. Like a prefix, it saves more time per byte than other caches, which give way.
    pub(crate) fn insert(&self, key: Key, state: T, bytes: usize) {
        let children = self.take_entry(&key).map_or(0, |entry| entry.children);
        if bytes <= self.max_bytes {
            let entry = Entry {
                key,
                state,
                claim: self.memory.claim(MemoryUse::Prefixes, bytes),
                last_use: Instant::now(),
                children,
            };
            self.entries().push_back(entry);
            self.trim();
        }
    }

    /// Notes that a link has continued a state. A conversation's earlier step is seldom needed again, and
    /// goes first. One with several children may be a shared system prompt, and stays.
    pub(crate) fn note_child(&self, key: &Key) {
        if let Some(mut entry) = self.take_entry(key) {
            entry.children = entry.children.saturating_add(1);
            match entry.children {
                1 => self.entries().push_front(entry),
                _ => self.entries().push_back(entry),
            }
        }
    }

    /// Drops the states that have been idle for too long.
    pub(crate) fn expire(&self, now: Instant) {
        let is_recent = |entry: &Entry<T>| now.duration_since(entry.last_use) < MAX_IDLE_TIME;
        self.entries().retain(is_recent);
    }

    /// Evicts states until the rest fit the limit, and the process is not short of memory.
    pub(crate) fn trim(&self) {
        let mut entries = self.entries();
        let mut total: usize = entries.iter().map(|entry| entry.claim.bytes()).sum();
        while !entries.is_empty()
            && (total > self.max_bytes
                || entries.len() > MAX_ENTRIES
                || self.memory.excess_bytes(MemoryUse::Prefixes) > 0)
            && let Some(first) = entries.pop_front()
        {
            total -= first.claim.bytes();
        }
    }

    pub(crate) fn clear(&self) {
        self.entries().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: char) -> Key {
        [name as u8; 32]
    }

    fn names(cache: &StateCache<char>) -> String {
        cache.entries().iter().map(|entry| entry.state).collect()
    }

    #[test]
    fn the_least_recently_used_states_give_way_to_the_limit_and_to_running_work() {
        let memory = CacheMemory::new(100);
        let cache = StateCache::new(memory.clone(), 60);
        cache.insert(key('a'), 'a', 25);
        cache.insert(key('b'), 'b', 25);
        assert_eq!(cache.get(&key('a')), Some('a'));
        cache.insert(key('x'), 'x', 61);
        cache.insert(key('c'), 'c', 25);
        assert_eq!(names(&cache), "ac");
        let _work = memory.claim(MemoryUse::Work, 70);
        cache.trim();
        assert_eq!(names(&cache), "c");
        cache.expire(Instant::now());
        assert_eq!(names(&cache), "c");
        cache.expire(Instant::now() + MAX_IDLE_TIME);
        assert_eq!(names(&cache), "");
    }

    #[test]
    fn a_long_conversation_evicts_neither_another_nor_their_system_prompt() {
        let cache = StateCache::new(CacheMemory::new(100), 40);
        cache.insert(key('s'), 's', 10);
        for (parent, child) in [('s', 'x'), ('s', '1'), ('1', '2'), ('2', '3'), ('3', '4')] {
            assert_eq!(cache.get(&key(parent)), Some(parent));
            cache.note_child(&key(parent));
            cache.insert(key(child), child, 10);
        }
        for name in ['s', 'x', '4'] {
            assert_eq!(cache.get(&key(name)), Some(name));
        }
    }
}
