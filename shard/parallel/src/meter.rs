//! Counts the parallel work that a computation finishes, so that another thread can distinguish a
//! slow computation from a hung one. The unit is a piece: a run of consecutive items of a parallel
//! loop.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    /// The meter of the computation that this thread is currently running.
    static CURRENT: RefCell<Option<WorkMeter>> = const { RefCell::new(None) };
}

/// A progress counter that increases while a computation advances. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct WorkMeter(Arc<AtomicU64>);

/// Guard that restores the thread's previous meter, even if the work panics.
struct RestoreGuard(Option<WorkMeter>);

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

impl WorkMeter {
    /// Returns the meter that counts this thread's work, so that another thread can continue it.
    #[must_use]
    pub fn of_this_thread() -> Self {
        current().unwrap_or_default()
    }

    /// Runs `work`, counting every finished piece of the parallel loops in it, nested ones
    /// included. Other work on the same pool is not counted.
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        let _restore = RestoreGuard(CURRENT.replace(Some(self.clone())));
        work()
    }

    /// Counts one step of work that is not a parallel loop.
    pub fn tick(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the current count. Only an increase is meaningful, not the absolute value.
    #[must_use]
    pub fn ticks(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Returns the meter of the calling thread.
pub(crate) fn current() -> Option<WorkMeter> {
    CURRENT.with_borrow(Clone::clone)
}

/// Runs one piece of a loop under the meter of the computation that started the loop. A thread that
/// waits in one computation may steal a piece from another, so the thread's meter is replaced even
/// when `meter` is `None`.
pub(crate) fn run_piece<T>(meter: Option<&WorkMeter>, work: impl FnOnce() -> T) -> T {
    let _restore = RestoreGuard(CURRENT.replace(meter.cloned()));
    let outcome = work();
    if let Some(meter) = meter {
        meter.tick();
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prelude::*;

    fn inner_loop() -> usize {
        (0..64_usize)
            .into_par_iter()
            .map(|i| i % 2)
            .collect::<Vec<_>>()
            .len()
    }

    #[test]
    fn nested_loops_are_counted_and_loops_outside_are_not() {
        let meter = WorkMeter::default();
        let lengths: Vec<usize> = meter.measure(|| {
            (0..100_usize)
                .into_par_iter()
                .map(|_| inner_loop())
                .collect()
        });
        assert_eq!(lengths, [64; 100]);
        let ticks = meter.ticks();
        assert!(
            ticks > 100,
            "{ticks} ticks for 100 inner loops and the outer one"
        );
        inner_loop();
        assert_eq!(meter.ticks(), ticks);
    }
}
