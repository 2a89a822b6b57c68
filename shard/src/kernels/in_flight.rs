//! Keeps several independent tasks in flight on one backend.
//!
//! Each task has a host thread, and all threads feed the backend's one queue. While a task waits for
//! a result or computes on the host, a GPU runs the kernels of the others.

use super::CommitKernels;
use obelysk_parallel::WorkMeter;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

/// Numbered tasks, which start in the order of their numbers.
#[derive(Clone, Copy)]
pub struct InFlight<'a> {
    /// Number of tasks.
    pub count: usize,
    /// The most tasks that may run at once.
    pub threads: usize,
    /// Runs the task with this number.
    pub task: &'a (dyn Fn(usize) + Sync),
}

impl InFlight<'_> {
    /// Runs the tasks one after the other.
    pub fn run_in_order(self) {
        (0..self.count).for_each(self.task);
    }

    /// Runs the tasks on the calling thread and on new ones. If a task unwinds, no other starts, and
    /// the calling thread unwinds with the same payload once the running tasks have ended.
    pub fn run_on_threads(self) {
        let next = AtomicUsize::new(0);
        let failure = Mutex::new(None);
        let run_tasks = || {
            let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            let numbers = numbers.take_while(|&number| number < self.count);
            if let Err(payload) = catch_unwind(AssertUnwindSafe(|| numbers.for_each(self.task))) {
                next.store(self.count, Ordering::Relaxed);
                let mut first = failure.lock().unwrap_or_else(PoisonError::into_inner);
                first.get_or_insert(payload);
            }
        };
        let meter = WorkMeter::of_this_thread();
        let span = tracing::Span::current();
        std::thread::scope(|scope| {
            for _ in 1..self.threads {
                // If a thread cannot start, the others take its tasks.
                let run = || span.in_scope(|| meter.measure(run_tasks));
                drop(std::thread::Builder::new().spawn_scoped(scope, run));
            }
            run_tasks();
        });
        if let Some(payload) = failure.into_inner().unwrap_or_else(PoisonError::into_inner) {
            resume_unwind(payload);
        }
    }
}

/// Runs `work` on each item, with up to `threads` in flight, and returns the results in order.
pub(crate) fn map_in_flight<T: Send, R: Send>(
    backend: &impl CommitKernels,
    threads: usize,
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let slot = |item| Mutex::new((Some(item), None));
    let slots: Vec<_> = items.into_iter().map(slot).collect();
    let task = |number: usize| {
        let (item, result) = &mut *slots[number].lock().unwrap_or_else(PoisonError::into_inner);
        *result = item.take().map(&work);
    };
    backend.run_in_flight(InFlight {
        count: slots.len(),
        threads,
        task: &task,
    });
    let results = slots.into_iter().filter_map(|slot| slot.into_inner().ok());
    results.filter_map(|(_, result)| result).collect()
}
