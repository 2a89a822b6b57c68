//! Decides when the allocator returns freed memory to the kernel.
//!
//! A long proof frees gigabytes after each layer and needs them again for the next. mimalloc's own
//! timer returns all free memory however busy the process is, and the kernel then clears every page
//! once more. A thread replaces that timer, and also looks at the CPU time and the available memory.

use obelysk_net::usage;
use obelysk_runtime::machine::{self, Memory};
use std::time::Duration;

/// The time between two decisions. It is longer than the pauses between the work items of a job.
pub(crate) const INTERVAL: Duration = Duration::from_secs(30);
/// A process is busy if it used this much CPU time in an interval: a tenth of a core.
const MIN_BUSY_TIME: Duration = Duration::from_secs(3);
/// Memory is scarce if less than the total divided by this number is available.
const SCARCE_MEMORY_DIVISOR: u64 = 4;

/// Starts a thread that calls `release` after each interval, unless the freed memory should stay.
/// Returns whether the thread runs.
pub(crate) fn watch(release: fn()) -> bool {
    // Returning pages does not help under such a limit, and a thread takes address space.
    if machine::has_address_space_limit() {
        return false;
    }
    let thread = std::thread::Builder::new().name("freed-memory".to_owned());
    let started = thread.spawn(move || {
        loop {
            let before = usage::cpu_time();
            std::thread::sleep(INTERVAL);
            // This allocates, which matters: mimalloc collects only on a thread that has a heap.
            let memory = machine::memory();
            if !should_retain(usage::cpu_time().saturating_sub(before), memory) {
                release();
            }
        }
    });
    started.is_ok()
}

/// Returns whether the process is likely to reuse its freed memory, and no other process lacks it.
fn should_retain(cpu_time: Duration, memory: Memory) -> bool {
    cpu_time >= MIN_BUSY_TIME && memory.free > memory.total / SCARCE_MEMORY_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_process_with_enough_memory_retains_it() {
        let memory = |free| Memory { total: 100, free };
        assert!(should_retain(INTERVAL, memory(50)));
        assert!(!should_retain(INTERVAL / 100, memory(50)));
        assert!(!should_retain(INTERVAL, memory(20)));
        // This system does not report its memory.
        assert!(!should_retain(INTERVAL, Memory::default()));
    }
}
