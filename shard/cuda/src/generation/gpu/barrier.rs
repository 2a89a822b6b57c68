//! Lets the threads of a set's GPUs wait for each other and compare a value.

use super::lock;
use std::sync::{Condvar, Mutex, PoisonError};

/// A barrier that stops blocking once a thread has left, so that no thread waits for ever.
pub(super) struct Barrier {
    threads: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    is_open: bool,
    /// Number of finished meetings.
    meetings: u64,
    /// The values of the threads that have arrived.
    values: Vec<u64>,
    /// Whether all values of the latest meeting were equal.
    were_equal: bool,
}

impl Barrier {
    /// Creates a closed barrier.
    pub(crate) fn new(threads: usize) -> Self {
        Self {
            threads,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn open(&self) {
        let mut state = lock(&self.state);
        state.is_open = true;
        state.values.clear();
    }

    /// Releases the waiting threads, and all that come later.
    pub(crate) fn close(&self) {
        lock(&self.state).is_open = false;
        self.changed.notify_all();
    }

    /// Waits for all threads, and returns whether their values are equal. Returns `None` if the
    /// barrier is closed first.
    pub(crate) fn meet(&self, value: u64) -> Option<bool> {
        let mut state = lock(&self.state);
        let meeting = state.meetings;
        if state.is_open {
            state.values.push(value);
            if state.values.len() == self.threads {
                state.were_equal = state.values.iter().all(|&other| other == value);
                state.values.clear();
                state.meetings += 1;
                self.changed.notify_all();
            }
        }
        let is_pending = |state: &mut State| state.is_open && state.meetings == meeting;
        let state = self.changed.wait_while(state, is_pending);
        let state = state.unwrap_or_else(PoisonError::into_inner);
        (state.meetings != meeting).then_some(state.were_equal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_compare_values_until_one_leaves() {
        let barrier = Barrier::new(2);
        assert_eq!(barrier.meet(1), None);
        barrier.open();
        std::thread::scope(|scope| {
            let other = scope.spawn(|| [1, 2, 3].map(|value| barrier.meet(value)));
            let own = [1, 5].map(|value| barrier.meet(value));
            barrier.close();
            assert_eq!(own, [Some(true), Some(false)]);
            assert_eq!(other.join().unwrap(), [Some(true), Some(false), None]);
        });
    }
}
