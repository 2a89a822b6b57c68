//! Waits for a GPU or for NCCL by polling, with a timeout. The libraries' own waiting calls have no
//! timeout, so a hung GPU would block them for ever.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long a wait spins before it starts to sleep. Most waits of a proof are shorter than this,
/// and one sleep would take longer than the work that they wait for.
const SPIN_TIME: Duration = Duration::from_millis(50);
/// Time between two polls of a long wait.
const SLEEP_TIME: Duration = Duration::from_millis(1);

/// The nanoseconds for which this process has spun.
static SPUN_NANOS: AtomicU64 = AtomicU64::new(0);

/// Returns the CPU time that this process has spent waiting for GPUs.
#[must_use]
pub fn cpu_time_in_waits() -> Duration {
    Duration::from_nanos(SPUN_NANOS.load(Ordering::Relaxed))
}

/// A timeout that an environment variable can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Timeout {
    variable: &'static str,
    duration: Duration,
}

impl Timeout {
    /// Reads a number of milliseconds from the environment variable, if it is set.
    pub(super) fn from_env(variable: &'static str, default: Duration) -> Self {
        let milliseconds = std::env::var(variable).ok().and_then(|text| {
            let number = text.parse().ok().filter(|&number| number > 0);
            if number.is_none() {
                tracing::warn!("{variable} is ignored: give a positive number of milliseconds");
            }
            number
        });
        Self {
            variable,
            duration: milliseconds.map_or(default, Duration::from_millis),
        }
    }

    pub(super) const fn duration(self) -> Duration {
        self.duration
    }

    /// Calls `is_done` until it returns `true`. Returns `false` if the timeout expires first.
    pub(super) fn poll<E>(self, is_done: impl FnMut() -> Result<bool, E>) -> Result<bool, E> {
        poll(self.duration, is_done)
    }
}

impl std::fmt::Display for Timeout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seconds = self.duration.as_secs_f64();
        write!(f, "{seconds} s ({} sets this limit)", self.variable)
    }
}

/// Calls `is_done` until it returns `true`. Returns `false` if `timeout` expires first.
///
/// The timeout is counted in sleeps and not read from a clock, so that a process that was suspended
/// or starved of CPU time does not blame the GPU.
pub(super) fn poll<E>(
    timeout: Duration,
    mut is_done: impl FnMut() -> Result<bool, E>,
) -> Result<bool, E> {
    let started = Instant::now();
    let mut slept = Duration::ZERO;
    while !is_done()? {
        if started.elapsed() < SPIN_TIME {
            std::thread::yield_now();
        } else if slept < timeout {
            std::thread::sleep(SLEEP_TIME);
            slept += SLEEP_TIME;
        } else {
            return Ok(false);
        }
    }
    let spun = started.elapsed().min(SPIN_TIME);
    SPUN_NANOS.fetch_add(spun.as_nanos() as u64, Ordering::Relaxed);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_with_the_work_an_error_or_the_timeout() {
        let timeout = 3 * SLEEP_TIME;
        assert_eq!(poll(timeout, || Ok::<_, ()>(false)), Ok(false));
        assert_eq!(poll(timeout, || Err(7)), Err(7));
        // The first poll outlasts the timeout, as if the process had been suspended.
        let mut polls = 0;
        let is_done = || {
            polls += 1;
            if polls == 1 {
                std::thread::sleep(SPIN_TIME + timeout);
            }
            Ok::<_, ()>(polls == 3)
        };
        assert_eq!(poll(timeout, is_done), Ok(true));
    }
}
