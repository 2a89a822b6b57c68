//! Devices of one machine. On the processor every kernel could read all memory, so this refuses what a card would: addresses of another one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What its devices share.
pub(super) struct Machine {
    /// Copies between them that succeed before their way fails for good.
    copies: AtomicUsize,
    /// End and device of every piece of memory, by its start.
    memory: Mutex<BTreeMap<u64, (u64, usize)>>,
}

impl Machine {
    pub(super) fn new(copies: usize) -> Self {
        Self { copies: AtomicUsize::new(copies), memory: Mutex::default() }
    }

    pub(super) fn is_linked(&self) -> bool {
        self.copies.load(Ordering::Relaxed) > 0
    }

    /// Whether one more copy succeeds.
    pub(super) fn copies(&self) -> bool {
        self.copies.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok_and(|left| left > 1)
    }

    fn memory(&self) -> MutexGuard<'_, BTreeMap<u64, (u64, usize)>> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn taken(&self, start: u64, bytes: usize, device: usize) {
        self.memory().insert(start, (start + bytes as u64, device));
    }

    pub(super) fn given_back(&self, start: u64) {
        self.memory().remove(&start);
    }

    /// Whether any of these numbers is an address in the memory of another device.
    pub(super) fn is_foreign(&self, device: usize, mut numbers: impl Iterator<Item = u64>) -> bool {
        let memory = self.memory();
        numbers.any(|at| memory.range(..=at).next_back().is_some_and(|(_, &(end, of))| at < end && of != device))
    }
}
