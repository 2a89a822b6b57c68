//! Measures this process's resource usage: the CPU time of all its threads, and its peak memory.

use bytesize::ByteSize;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Returns the CPU time that all threads of this process have used so far.
#[must_use]
pub fn cpu_time() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(
        u64::try_from(now.tv_sec).unwrap_or(0),
        u32::try_from(now.tv_nsec).unwrap_or(0),
    )
}

/// Divides the process's CPU time equally among the timers that are running.
#[derive(Debug)]
struct SharedClock {
    timers: u32,
    /// The process's CPU time at the last update.
    divided: Duration,
    /// The time of a timer that had always been running.
    share: Duration,
}

static CLOCK: Mutex<SharedClock> = Mutex::new(SharedClock {
    timers: 0,
    divided: Duration::ZERO,
    share: Duration::ZERO,
});

/// Brings the clock up to date, changes its number of timers, and returns its share.
fn update_clock(added_timers: i32) -> Duration {
    let mut clock = CLOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let now = cpu_time();
    let part = now.saturating_sub(clock.divided) / clock.timers.max(1);
    clock.share += part;
    clock.divided = now;
    clock.timers = clock.timers.saturating_add_signed(added_timers);
    clock.share
}

/// Estimates the CPU time of a work item or of a pass of generation. Whenever several run at once,
/// each gets an equal part of the process's CPU time, so that no second is counted twice.
#[derive(Debug)]
pub struct CpuTimer {
    share_at_start: Duration,
}

impl CpuTimer {
    /// Starts timing a work item.
    #[must_use]
    pub fn begin() -> Self {
        Self {
            share_at_start: update_clock(1),
        }
    }

    /// Returns the item's CPU time so far.
    #[must_use]
    pub fn spent(&self) -> Duration {
        update_clock(0).saturating_sub(self.share_at_start)
    }
}

impl Drop for CpuTimer {
    fn drop(&mut self) {
        update_clock(-1);
    }
}

/// Returns the CPU time that all threads of another process have used so far. Returns zero if it
/// has ended, or if the system does not report this.
#[must_use]
pub fn cpu_time_of(process: u32) -> Duration {
    std::fs::read_to_string(format!("/proc/{process}/stat"))
        .ok()
        .and_then(|stat| parse_cpu_time(&stat))
        .unwrap_or_default()
}

/// Linux always reports CPU time to user space in hundredths of a second (`USER_HZ`).
const TICKS_PER_SECOND: u64 = 100;

/// Sums fields 14 and 15 (counted from 1) of proc_pid_stat(5). The process name before them may
/// contain spaces and parentheses.
fn parse_cpu_time(stat: &str) -> Option<Duration> {
    let (_, after_name) = stat.rsplit_once(')')?;
    // The first field after the name is field 3, so skipping 11 reaches field 14, the user time.
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis(
        user.checked_add(system)?
            .checked_mul(1000 / TICKS_PER_SECOND)?,
    ))
}

/// Formats a byte count in binary units, such as MiB.
#[must_use]
pub fn format_bytes(bytes: u64) -> String {
    format!("{:.2}", ByteSize(bytes).display().iec())
}

/// Returns the peak resident memory of this process, or 0 if the system does not report it.
#[must_use]
pub fn peak_memory_bytes() -> u64 {
    std::fs::read_to_string("/proc/self/status")
        .ok()
        .and_then(|status| parse_peak_memory(&status))
        .unwrap_or(0)
}

fn parse_peak_memory(status: &str) -> Option<u64> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_shared_between_timers_and_proc_files_are_parsed() {
        let before = cpu_time();
        let sum = std::hint::black_box((0..5_000_000u64).fold(0, |a, b| a ^ b.wrapping_mul(3)));
        assert!(cpu_time() > before, "{sum}");
        // Other tests in this process may be timing items too.
        let before = cpu_time();
        let item = CpuTimer::begin();
        let other_item = CpuTimer::begin();
        let sum = std::hint::black_box((0..5_000_000u64).fold(sum, |a, b| a ^ b.wrapping_mul(5)));
        let other_part = other_item.spent();
        drop(other_item);
        let part = item.spent();
        let total = cpu_time() - before;
        assert!(
            other_part > Duration::ZERO && part >= other_part && part + other_part <= total,
            "{sum} {part:?} {other_part:?} {total:?}"
        );
        let stat = "7 (a) b) S 1 7 7 0 -1 4 10 20 0 0 130 14 11 12 20 0 1 0 5\n";
        assert_eq!(parse_cpu_time(stat), Some(Duration::from_millis(1440)));
        assert_eq!(cpu_time_of(u32::MAX), Duration::ZERO);
        assert_eq!(parse_cpu_time("7 (a) S 1"), None);
        assert_eq!(
            parse_peak_memory("VmPeak:\t 1 kB\nVmHWM:\t   2048 kB\n"),
            Some(2 << 20)
        );
        assert_eq!(parse_peak_memory("VmPeak:\t 1 kB\n"), None);
    }
}
