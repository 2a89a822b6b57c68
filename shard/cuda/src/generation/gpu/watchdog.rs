//! Watches the threads of a pass on several GPUs from outside, because a thread that is blocked
//! inside the driver cannot apply its own timeout. NCCL's manual warns that a graph launch can block
//! if one process drives several GPUs.

use crate::device::TimeLimits;
use std::time::Duration;

/// The time between two looks. Times are counted in these, so that a process that was suspended
/// does not blame the GPUs.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// The time in which threads that are not blocked notice that the link has failed.
const CANCEL_TIME: Duration = Duration::from_secs(2);
/// The time that an abort gets, beyond that of a wait for a hung GPU.
const ABORT_TIME: Duration = Duration::from_secs(20);
/// The exit code of a node that has lost its GPU.
const EXIT_CODE: i32 = 3;

/// The next action of the thread that started a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    /// A call is blocked, so the link counts as failed.
    Fail,
    Abort,
    /// Even the abort has not ended the pass.
    Exit,
}

/// Decides when a pass is stuck. It reads no clock.
pub(super) struct Watchdog {
    limits: TimeLimits,
    /// For each rank, its count at the latest look, and for how long it has had that.
    ranks: Vec<(u64, Duration)>,
    since_failure: Duration,
}

impl Watchdog {
    pub(crate) fn new(limits: TimeLimits, ranks: usize) -> Self {
        Self {
            limits,
            ranks: vec![(0, Duration::ZERO); ranks],
            since_failure: Duration::ZERO,
        }
    }

    /// Takes one look. A rank counts the starts and ends of its calls on the link, so an odd count
    /// means that it is inside one.
    pub(crate) fn tick(&mut self, counts: impl Iterator<Item = u64>, has_failed: bool) -> Action {
        if has_failed {
            self.since_failure += TICK;
            return match self.since_failure.checked_sub(CANCEL_TIME) {
                None => Action::Wait,
                Some(time) if time < self.limits.device_wait + ABORT_TIME => Action::Abort,
                Some(_) => Action::Exit,
            };
        }
        let mut action = Action::Wait;
        for ((seen, time), count) in self.ranks.iter_mut().zip(counts) {
            let is_same_call = count % 2 == 1 && count == *seen;
            *time = if is_same_call {
                *time + TICK
            } else {
                Duration::ZERO
            };
            *seen = count;
            if *time > self.limits.link_call {
                action = Action::Fail;
            }
        }
        action
    }
}

/// Ends the process, so that its supervisor starts it again. Only that frees a blocked driver.
pub(super) fn exit() -> ! {
    unsafe extern "C" {
        safe fn _exit(code: i32) -> !;
    }
    // The log may be written by a thread that never gets to it.
    eprintln!(
        "error: a call into the GPU driver is still blocked after NCCL was aborted, so this \
         process exits. If that happens again, set OBELYSK_GPU_GRAPHS=off, or \
         OBELYSK_GPU_PARALLELISM=pipeline"
    );
    // An ordinary exit would run the driver's handlers, which wait for the blocked call.
    _exit(EXIT_CODE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: TimeLimits = TimeLimits {
        link_call: Duration::from_secs(60),
        device_wait: Duration::from_secs(300),
    };

    /// Returns the seconds until the first `action`, if it comes within an hour.
    fn seconds_until(action: Action, has_failed: bool, count: impl Fn(u64) -> u64) -> Option<u64> {
        let mut watchdog = Watchdog::new(LIMITS, 2);
        let comes = |&tick: &u64| watchdog.tick([0, count(tick)].into_iter(), has_failed) == action;
        (1..36_000).find(comes).map(|ticks| ticks / 10)
    }

    #[test]
    fn only_a_call_that_does_not_return_fails_the_link() {
        assert_eq!(seconds_until(Action::Fail, false, |_| 7), Some(60));
        // One rank uploads weights for an hour; another makes calls of 50 s each.
        assert_eq!(seconds_until(Action::Fail, false, |_| 8), None);
        let slow_calls = |tick| tick / 500 * 2 + 1;
        assert_eq!(seconds_until(Action::Fail, false, slow_calls), None);
    }

    #[test]
    fn the_process_exits_only_after_an_abort_and_a_hung_gpus_timeout() {
        assert_eq!(seconds_until(Action::Abort, true, |_| 7), Some(2));
        assert_eq!(seconds_until(Action::Exit, true, |_| 7), Some(322));
        assert_eq!(seconds_until(Action::Exit, false, |_| 7), None);
    }
}
