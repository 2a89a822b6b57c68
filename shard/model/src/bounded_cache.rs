//! Provides a bounded cache of computed values. An evicted value is recomputed when needed, so a
//! small limit only costs time.
//!
//! The cache normally evicts the least recently used value. The exception is a cyclic access
//! pattern larger than the cache, such as repeated passes over a model's layers. There the least
//! recently used value is the next to be needed, so the most recently used value is evicted
//! instead, and most of the cached values hit in every pass.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Number of evicted keys that are remembered in order to detect cycles. A proof has at most this
/// many segments.
const MAX_EVICTED_KEYS: usize = 4096;

/// The default key type: a digest of everything the value depends on.
pub type Key = [u8; 32];

/// A thread-safe cache that limits the total weight (size) of its values. The newest value always
/// stays, even if it exceeds the limit.
#[derive(Debug)]
pub struct BoundedCache<V, K = Key> {
    limit: AtomicUsize,
    table: Mutex<Table<V, K>>,
}

#[derive(Debug)]
struct Table<V, K> {
    /// Entries from least to most recently used.
    entries: VecDeque<Entry<V, K>>,
    /// Evicted keys with the time of their last use, in order of eviction.
    evicted: VecDeque<(K, u64)>,
    /// Logical clock, incremented on every use.
    clock: u64,
}

#[derive(Debug)]
struct Entry<V, K> {
    key: K,
    weight: usize,
    last_use: u64,
    value: Arc<V>,
}

impl<V, K: PartialEq> Table<V, K> {
    fn remove(&mut self, key: &K) -> Option<Entry<V, K>> {
        let index = self.entries.iter().position(|entry| &entry.key == key)?;
        self.entries.remove(index)
    }

    fn push(&mut self, key: K, value: Arc<V>, weight: usize) {
        self.clock += 1;
        self.entries.push_back(Entry {
            key,
            weight,
            last_use: self.clock,
            value,
        });
    }

    fn median_weight(&self) -> usize {
        let mut weights: Vec<usize> = self.entries.iter().map(|entry| entry.weight).collect();
        weights.sort_unstable();
        weights
            .get(weights.len().saturating_sub(1) / 2)
            .copied()
            .unwrap_or(0)
    }

    /// Makes space for `key` by evicting values until the total weight is at most `limit`. Returns
    /// the evicted values, which may be large, so that the caller can drop them outside the lock.
    fn evict_for(&mut self, key: &K, limit: usize) -> Vec<Arc<V>> {
        let mut total: usize = self.entries.iter().map(|entry| entry.weight).sum();
        let mut values = Vec::new();
        if total <= limit {
            return values;
        }
        let previous_use = self
            .evicted
            .iter()
            .rev()
            .find(|(evicted, _)| evicted == key)
            .map(|(_, last_use)| *last_use);
        while total > limit {
            // If every cached value has been used since the previous use of `key`, they all belong
            // to one cycle. Otherwise the oldest value is stale.
            let in_cycle = previous_use
                .zip(self.entries.front())
                .is_some_and(|(previous, oldest)| oldest.last_use > previous);
            let Some(entry) = (if in_cycle {
                self.entries.pop_back()
            } else {
                self.entries.pop_front()
            }) else {
                break;
            };
            total -= entry.weight;
            values.push(entry.value);
            self.evicted.push_back((entry.key, entry.last_use));
            if self.evicted.len() > MAX_EVICTED_KEYS {
                self.evicted.pop_front();
            }
        }
        values
    }
}

impl<V, K: PartialEq> BoundedCache<V, K> {
    /// Creates a cache whose values may have a total weight of at most `limit`.
    #[must_use]
    pub const fn new(limit: usize) -> Self {
        let table = Mutex::new(Table {
            entries: VecDeque::new(),
            evicted: VecDeque::new(),
            clock: 0,
        });
        Self {
            limit: AtomicUsize::new(limit),
            table,
        }
    }

    /// Changes the limit, and evicts the least recently used values until the rest fit. The newest
    /// value always stays.
    pub fn set_limit(&self, limit: usize) {
        let mut table = self.table();
        self.limit.store(limit, Ordering::Relaxed);
        let mut total: usize = table.entries.iter().map(|entry| entry.weight).sum();
        let mut evicted = Vec::new();
        while total > limit
            && table.entries.len() > 1
            && let Some(entry) = table.entries.pop_front()
        {
            total -= entry.weight;
            evicted.push(entry.value);
        }
        drop(table);
        drop(evicted);
    }

    /// Evicts values until at most `weight` remains, without changing the limit. The newest stays,
    /// and then the oldest, which the next pass of a cycle needs first.
    pub fn shrink_to(&self, weight: usize) {
        let mut table = self.table();
        let mut total: usize = table.entries.iter().map(|entry| entry.weight).sum();
        let mut evicted = Vec::new();
        while total > weight
            && let Some(index) = table.entries.len().checked_sub(2)
            && let Some(entry) = table.entries.remove(index)
        {
            total -= entry.weight;
            evicted.push(entry.value);
        }
        drop(table);
        drop(evicted);
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    fn table(&self) -> MutexGuard<'_, Table<V, K>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the value for `key` if it is cached, and marks it as used.
    pub fn get(&self, key: &K) -> Option<Arc<V>> {
        let mut table = self.table();
        let entry = table.remove(key)?;
        table.push(entry.key, entry.value.clone(), entry.weight);
        Some(entry.value)
    }

    /// Caches a value of this weight, evicting others as needed.
    pub fn insert(&self, key: K, value: Arc<V>, weight: usize) {
        let mut table = self.table();
        let replaced = table.remove(&key);
        let evicted = table.evict_for(&key, self.limit().saturating_sub(weight));
        table.evicted.retain(|(other, _)| *other != key);
        table.push(key, value, weight);
        drop(table);
        drop((replaced, evicted));
    }

    /// Prepares to compute the value for `key` while the value for `in_use` is needed: evicts other
    /// values until `weight`, the total of those two, fits. Returns `false`, and evicts nothing, if
    /// `key` is already cached or the two exceed the limit.
    pub fn make_space(&self, key: &K, weight: usize, in_use: &K) -> bool {
        let mut table = self.table();
        let is_cached = table.entries.iter().any(|entry| &entry.key == key);
        let Some(limit) = self.limit().checked_sub(weight).filter(|_| !is_cached) else {
            return false;
        };
        let in_use = table.remove(in_use);
        let evicted = table.evict_for(key, limit);
        if let Some(entry) = in_use {
            table.push(entry.key, entry.value, entry.weight);
        }
        drop(table);
        drop(evicted);
        true
    }

    /// Returns all values, from least to most recently used.
    #[must_use]
    pub fn values(&self) -> Vec<Arc<V>> {
        self.table()
            .entries
            .iter()
            .map(|entry| entry.value.clone())
            .collect()
    }

    /// Removes the value for `key`, if any.
    pub fn remove(&self, key: &K) {
        let removed = self.table().remove(key);
        drop(removed);
    }

    /// Removes all values.
    pub fn clear(&self) {
        // Values may be large, so they are dropped outside the lock.
        let dropped = std::mem::take(&mut self.table().entries);
        drop(dropped);
    }

    /// Returns the value for `key`. On a miss, calls `compute` for the value and its weight, and
    /// caches the result. `compute` runs outside the lock, so two callers may both compute the same
    /// value.
    ///
    /// Space for a value of the median weight is freed first, so that the new value and the value
    /// it replaces are not in memory together.
    ///
    /// # Errors
    /// Returns the error of `compute`.
    pub fn get_or_compute<E>(
        &self,
        key: K,
        compute: impl FnOnce() -> Result<(V, usize), E>,
    ) -> Result<Arc<V>, E> {
        if let Some(value) = self.get(&key) {
            return Ok(value);
        }
        let mut table = self.table();
        let limit = self.limit().saturating_sub(table.median_weight());
        let evicted = table.evict_for(&key, limit);
        drop(table);
        drop(evicted);
        let (value, weight) = compute()?;
        let value = Arc::new(value);
        self.insert(key, value.clone(), weight);
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowering_the_limit_evicts_at_once_and_raising_it_adds_capacity() {
        let cache = BoundedCache::new(30);
        let values = |cache: &BoundedCache<u8, u8>| {
            cache
                .values()
                .iter()
                .map(|value| **value)
                .collect::<Vec<_>>()
        };
        (0..3).for_each(|key| cache.insert(key, Arc::new(key), 10));
        cache.set_limit(25);
        assert_eq!(values(&cache), [1, 2]);
        cache.set_limit(0);
        assert_eq!(values(&cache), [2]);
        cache.set_limit(40);
        (3..6).for_each(|key| cache.insert(key, Arc::new(key), 10));
        assert_eq!(values(&cache), [2, 3, 4, 5]);
    }

    #[test]
    fn keeps_the_most_recently_used_values_within_the_limit() {
        let cache = BoundedCache::<u8>::new(10);
        let get = |key: u8, weight: usize| {
            *cache
                .get_or_compute([key; 32], || Ok::<_, ()>((key, weight)))
                .unwrap()
        };
        let is_cached = |key: u8| cache.get(&[key; 32]).is_some();
        assert_eq!((get(1, 4), get(2, 4), get(1, 4), get(3, 4)), (1, 2, 1, 3));
        assert!(!is_cached(2) && is_cached(1) && is_cached(3));
        get(4, 100);
        assert!(is_cached(4) && !is_cached(1) && !is_cached(3));
        let result = cache.get_or_compute([5; 32], || Err(cache.values().len()));
        assert_eq!(
            result,
            Err(0),
            "the oversized value must be evicted before the next value is computed"
        );
        assert_eq!((get(6, 1), get(7, 1)), (6, 7));
        cache.remove(&[6; 32]);
        assert!(!is_cached(6) && is_cached(7));
        cache.clear();
        assert!(cache.values().is_empty());
    }

    #[test]
    fn making_space_spares_the_value_in_use_and_keeps_a_cycle_hitting() {
        let cache = BoundedCache::<(), usize>::new(5);
        assert!(!cache.make_space(&1, 6, &0));
        let mut loads = 0;
        for current in (0..8).cycle().take(3 * 8) {
            assert_eq!(
                count_hits(&cache, current..current + 1),
                usize::from(loads > 0)
            );
            let next = (current + 1) % 8;
            if cache.make_space(&next, 2, &current) {
                assert!(cache.get(&current).is_some() && cache.values().len() < 5);
                cache.insert(next, Arc::new(()), 1);
                loads += 1;
            }
        }
        assert!(loads <= 8 + 2 * 5, "{loads}");
    }

    /// Returns the number of hits in one pass over these keys, each of weight 1.
    fn count_hits(cache: &BoundedCache<(), usize>, keys: std::ops::Range<usize>) -> usize {
        keys.filter(|key| {
            let mut hit = true;
            let compute = || {
                hit = false;
                Ok::<_, ()>(((), 1))
            };
            cache.get_or_compute(*key, compute).unwrap();
            hit
        })
        .count()
    }

    #[test]
    fn a_cycle_larger_than_the_cache_still_hits() {
        for cycle in [21, 25, 82] {
            let cache = BoundedCache::new(20);
            assert_eq!(count_hits(&cache, 0..cycle), 0);
            for pass in 0..100 {
                let hit_count = count_hits(&cache, 0..cycle);
                assert!(
                    hit_count >= 18,
                    "{hit_count} hits in pass {pass} over {cycle} keys"
                );
            }
            assert_eq!(cache.values().len(), 20);
        }
    }

    #[test]
    fn values_from_an_earlier_cycle_are_evicted() {
        let cache = BoundedCache::new(20);
        for _ in 0..3 {
            count_hits(&cache, 0..30);
        }
        // First new keys, then keys that were evicted long ago.
        for keys in [100..120, 0..20] {
            count_hits(&cache, keys.clone());
            count_hits(&cache, keys.clone());
            assert_eq!(count_hits(&cache, keys), 20);
        }
    }
}
