//! Shares a fixed number of slots, such as connections, among credentials.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::owner::Owner;

/// The last quarter of the slots is reserved for credentials that have fewer than this.
const GUARANTEED_SLOTS: usize = 4;

/// Returns whether a credential that has `own` of the `used` slots may take another.
pub(super) const fn may_take(capacity: usize, used: usize, own: usize) -> bool {
    used < capacity - capacity / 4 || used < capacity && own < GUARANTEED_SLOTS
}

/// Counts how many of something each key holds.
pub(crate) struct Counts<K>(Arc<Mutex<BTreeMap<K, usize>>>);

/// One of the things that [`Counts`] counts, until it is dropped.
pub(crate) struct Slot<K: Ord> {
    counts: Counts<K>,
    key: K,
}

impl<K> Default for Counts<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K> Counts<K> {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<K, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord + Copy> Counts<K> {
    pub(crate) fn take(&self, key: K) -> Slot<K> {
        self.take_locked(&mut self.lock(), key)
    }

    pub(crate) fn has(&self, key: &K) -> bool {
        self.lock().contains_key(key)
    }

    /// Takes one of `capacity` slots, unless this key has one already.
    pub(crate) fn take_only(&self, key: K, capacity: usize) -> Option<Slot<K>> {
        let mut counts = self.lock();
        (counts.len() < capacity && !counts.contains_key(&key))
            .then(|| self.take_locked(&mut counts, key))
    }

    fn take_locked(&self, counts: &mut BTreeMap<K, usize>, key: K) -> Slot<K> {
        *counts.entry(key).or_default() += 1;
        let counts = Self(self.0.clone());
        Slot { counts, key }
    }
}

impl Counts<Owner> {
    /// Takes one of `capacity` slots, unless that would crowd out other credentials.
    pub(crate) fn take_fairly(&self, owner: Owner, capacity: usize) -> Option<Slot<Owner>> {
        let mut counts = self.lock();
        let own = counts.get(&owner).copied().unwrap_or(0);
        may_take(capacity, counts.values().sum(), own).then(|| self.take_locked(&mut counts, owner))
    }
}

impl<K: Ord> Slot<K> {
    /// Returns whether no other slot has this key.
    pub(crate) fn is_only(&self) -> bool {
        self.counts.lock().get(&self.key) == Some(&1)
    }
}

impl<K: Ord> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        match counts.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use obelysk_net::identity::Id;

    use super::*;

    #[test]
    fn a_flood_leaves_slots_for_other_credentials() {
        let counts = Counts::default();
        let flood = |client| {
            let owner = Owner::Client(Id([client; 32]));
            std::iter::from_fn(|| counts.take_fairly(owner, 32)).collect::<Vec<_>>()
        };
        let mut slots = [0, 1, 2, 3].map(flood);
        assert_eq!(slots.each_ref().map(Vec::len), [24, 4, 4, 0]);
        slots[0].clear();
        assert_eq!(flood(3).len(), 16);
        drop(slots);
        assert!(counts.lock().is_empty());
    }
}
