//! Determines how much memory this process may use: the minimum of the machine's RAM, its cgroup
//! limits and its resource limits. Divides that memory, and the disk, among the caches.

mod budget;
mod cache_memory;
mod cgroup;
mod disk_budget;

pub use budget::{MemoryBudget, ResidentBytes, share_among_processes};
pub use cache_memory::{CacheMemory, MemoryClaim, MemoryUse, release_memory, release_memory_with};
pub use disk_budget::{CODEWORD_FOLDER, CODEWORD_PREFIX, DiskBudget, DiskClaim};

use std::fs::read_to_string;
use std::path::Path;

/// Total and available memory, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Memory {
    /// Total memory, or 0 if the system does not report it.
    pub total: u64,
    /// Memory that a process can allocate now without causing swapping.
    pub free: u64,
}

/// A limit on memory, and how much of it is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limit {
    bytes: u64,
    used: u64,
}

/// Returns the memory that this process may use: the machine's, capped by the limits of all
/// enclosing cgroups (v1 and v2), `RLIMIT_AS` and `RLIMIT_DATA`.
#[must_use]
pub fn memory() -> Memory {
    process_limits()
        .into_iter()
        .fold(shared_memory(), apply_limit)
}

/// Returns the memory that this process shares with the others on its machine or in its container.
fn shared_memory() -> Memory {
    let machine = read_to_string("/proc/meminfo")
        .ok()
        .and_then(|text| from_meminfo(&text))
        .unwrap_or_default();
    cgroup::limits(Path::new("/"))
        .into_iter()
        .fold(machine, apply_limit)
}

/// Returns whether this process has a limit that also counts memory that is mapped but unused.
#[must_use]
pub fn has_address_space_limit() -> bool {
    !process_limits().is_empty()
}

/// Returns the limits that apply to this process alone.
fn process_limits() -> Vec<Limit> {
    let read = |path| read_to_string(path).unwrap_or_default();
    from_rlimits(&read("/proc/self/limits"), &read("/proc/self/status"))
}

/// Parses the soft `RLIMIT_AS` and `RLIMIT_DATA`, omitting those that are "unlimited".
fn from_rlimits(limits: &str, status: &str) -> Vec<Limit> {
    let limit = |name: &str, usage: &str| {
        let line = limits.lines().find_map(|line| line.strip_prefix(name))?;
        let bytes = line.split_ascii_whitespace().next()?.parse().ok()?;
        Some(Limit {
            bytes,
            used: kib_field(status, usage).unwrap_or(0),
        })
    };
    [
        limit("Max address space", "VmSize"),
        limit("Max data size", "VmData"),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Parses a line such as `MemTotal: 2048 kB` into bytes.
fn kib_field(text: &str, name: &str) -> Option<u64> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    line.trim()
        .strip_suffix("kB")?
        .trim()
        .parse::<u64>()
        .ok()?
        .checked_mul(1024)
}

fn from_meminfo(text: &str) -> Option<Memory> {
    let total = kib_field(text, "MemTotal")?;
    Some(Memory {
        total,
        free: kib_field(text, "MemAvailable").unwrap_or(0).min(total),
    })
}

fn apply_limit(memory: Memory, limit: Limit) -> Memory {
    let free_bytes = limit.bytes.saturating_sub(limit.used);
    if memory.total == 0 {
        return Memory {
            total: limit.bytes,
            free: free_bytes,
        };
    }
    Memory {
        total: memory.total.min(limit.bytes),
        free: memory.free.min(free_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_capped_by_the_smaller_of_machine_and_container() {
        let machine =
            from_meminfo("MemTotal:       2048 kB\nMemFree: 1 kB\nMemAvailable:   1024 kB\n")
                .expect("read");
        assert_eq!(
            machine,
            Memory {
                total: 2 << 20,
                free: 1 << 20
            }
        );
        assert_eq!(
            apply_limit(
                machine,
                Limit {
                    bytes: 1 << 20,
                    used: 1 << 19
                }
            ),
            Memory {
                total: 1 << 20,
                free: 1 << 19
            }
        );
        assert_eq!(
            apply_limit(
                machine,
                Limit {
                    bytes: 1 << 40,
                    used: 0
                }
            ),
            machine
        );
        assert_eq!(from_meminfo("MemTotal: lots\n"), None);
        let actual = memory();
        assert!(actual.free <= actual.total, "{actual:?}");
    }

    #[test]
    fn soft_resource_limits_are_parsed_with_their_usage() {
        let limits = "Limit              Soft Limit  Hard Limit  Units\nMax data size      3000        \
             unlimited   bytes\nMax stack size     100         unlimited   bytes\nMax address \
             space  9000        10000       bytes\n";
        let status = "VmSize:\t 4 kB\nVmData:\t 1 kB\n";
        assert_eq!(
            from_rlimits(limits, status),
            [
                Limit {
                    bytes: 9000,
                    used: 4096
                },
                Limit {
                    bytes: 3000,
                    used: 1024
                }
            ]
        );
        assert_eq!(
            from_rlimits("Max data size  unlimited  unlimited  bytes\n", status),
            []
        );
    }
}
