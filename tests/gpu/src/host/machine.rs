//! The state that the emulated devices of one machine share: their memory, and the link between
//! them.

use obelysk_ptx::Memory;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

pub(super) struct Machine {
    /// Countdown of copies and all-reduces over the link. The one that brings it to zero fails, and the
    /// link then stays down.
    copies_until_failure: AtomicUsize,
    memory: Mutex<Memory>,
}

impl Machine {
    pub(super) fn new(copies: usize) -> Self {
        Self {
            copies_until_failure: AtomicUsize::new(copies),
            memory: Mutex::default(),
        }
    }

    pub(super) fn is_linked(&self) -> bool {
        self.copies_until_failure.load(Ordering::Relaxed) > 0
    }

    /// Counts one copy and returns whether it succeeds.
    pub(super) fn try_copy(&self) -> bool {
        self.copies_until_failure
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            })
            .is_ok_and(|left| left > 1)
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
