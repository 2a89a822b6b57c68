//! Limits the number of running and queued answers with a pool of slots. One API key cannot take
//! every slot.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Reserved slots, which are released on drop.
pub struct SlotGuard {
    _global: OwnedSemaphorePermit,
    _per_key: OwnedSemaphorePermit,
}

/// The pool of slots.
pub struct Slots {
    global: Arc<Semaphore>,
    capacity: usize,
    /// Maximum number of slots that one key may hold.
    max_per_key: usize,
    by_key: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl Slots {
    /// Creates `capacity` slots, of which one key may hold three quarters.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let capacity = capacity.min(Semaphore::MAX_PERMITS);
        Self {
            global: Arc::new(Semaphore::new(capacity)),
            capacity,
            max_per_key: (capacity - capacity / 4).max(1),
            by_key: Mutex::default(),
        }
    }

    /// Returns the limit per key, which is also the maximum number of answers in one request.
    #[must_use]
    pub(crate) const fn max_per_key(&self) -> usize {
        self.max_per_key
    }

    /// Returns the number of reserved slots.
    pub(crate) fn used(&self) -> usize {
        self.capacity - self.global.available_permits()
    }

    /// Reserves `count` slots for a key. Returns `None` if too few are free.
    #[must_use]
    pub fn try_acquire(&self, key: &str, count: usize) -> Option<SlotGuard> {
        let count = u32::try_from(count).ok()?;
        let mut by_key = self.by_key.lock().unwrap_or_else(PoisonError::into_inner);
        let per_key = by_key
            .entry(key.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(self.max_per_key)))
            .clone();
        drop(by_key);
        let per_key = per_key.try_acquire_many_owned(count).ok()?;
        self.global
            .clone()
            .try_acquire_many_owned(count)
            .ok()
            .map(|global_permit| SlotGuard {
                _global: global_permit,
                _per_key: per_key,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_key_leaves_slots_for_others() {
        let slots = Slots::new(8);
        assert_eq!(slots.max_per_key(), 6);
        let taken = slots.try_acquire("a", 6).unwrap();
        assert!(slots.try_acquire("a", 1).is_none());
        let other = slots.try_acquire("b", 2).unwrap();
        assert!(slots.try_acquire("b", 1).is_none());
        drop((taken, other));
        assert!(slots.try_acquire("a", 7).is_none() && slots.try_acquire("b", 6).is_some());
    }
}
