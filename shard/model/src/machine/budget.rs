//! Divides a node's memory into budgets: half for generation and half for proving.

use super::{process_limits, shared_memory};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

/// The memory that is assumed where the system does not report any.
pub(super) const ASSUMED_BYTES: u64 = 16 << 30;

/// Number of node processes that share this machine's memory.
static PROCESSES: AtomicU32 = AtomicU32::new(1);

/// Declares that `processes` node processes, this one included, share the machine or container.
/// Later budgets are divided accordingly.
pub fn share_among_processes(processes: u32) {
    PROCESSES.store(processes.max(1), Ordering::Relaxed);
}

/// The size of the weights that a node keeps in memory for generation. The generation stage updates
/// it, and the prover sizes its caches accordingly.
#[derive(Debug, Clone, Default)]
pub struct ResidentBytes(Arc<AtomicUsize>);

impl ResidentBytes {
    /// Returns the size in bytes.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Updates the size for every clone.
    pub fn set(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

impl PartialEq for ResidentBytes {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

impl Eq for ResidentBytes {}

/// The memory budget of one node. The budgets of single caches are upper limits: together they take
/// only what [`CacheMemory`](super::CacheMemory) has free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    bytes: usize,
}

impl MemoryBudget {
    /// Creates a budget of `bytes` in total.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self {
            bytes: usize::try_from(bytes).unwrap_or(usize::MAX),
        }
    }

    /// Returns the budget of each of the `nodes` nodes in this process, based on the memory that
    /// the process may use.
    #[must_use]
    pub fn of_node(nodes: u32) -> Self {
        let shared_bytes = Some(shared_memory().total)
            .filter(|total| *total > 0)
            .unwrap_or(ASSUMED_BYTES);
        let own_share = shared_bytes / u64::from(PROCESSES.load(Ordering::Relaxed));
        let process_bytes = process_limits()
            .iter()
            .map(|limit| limit.bytes)
            .fold(own_share, u64::min);
        Self::new(process_bytes / u64::from(nodes.max(1)))
    }

    /// Returns the total budget.
    #[must_use]
    pub const fn total_bytes(self) -> usize {
        self.bytes
    }

    /// Returns the budget for a generation stage: resident packed weights and KV caches.
    #[must_use]
    pub const fn generation_bytes(self) -> usize {
        self.bytes / 2
    }

    /// Returns the budget for all caches, while generation and a work item need `used_bytes`: two
    /// thirds of the rest, so that other processes can grow too.
    #[must_use]
    pub const fn cache_bytes(self, used_bytes: usize) -> usize {
        (self.bytes - self.reserve_bytes()).saturating_sub(used_bytes) / 3 * 2
    }

    /// Returns the memory that matrix products may retain even if the reserve is not free.
    #[must_use]
    pub(crate) const fn product_bytes(self) -> usize {
        self.bytes / 12
    }

    /// Returns the budget for the prover's cache of weights and their tiles.
    #[must_use]
    pub const fn weight_bytes(self) -> usize {
        self.bytes / 6
    }

    /// Returns the budget for the trees of waiting layer groups, or for the committed segments of a
    /// model without layer groups.
    #[must_use]
    pub const fn committed_bytes(self) -> usize {
        self.bytes / 6
    }

    /// Returns the reserve that is never given to caches or work items. It covers KV caches,
    /// connections and the allocator's unused space.
    #[must_use]
    pub const fn reserve_bytes(self) -> usize {
        self.bytes / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_share_the_process_and_caches_leave_memory_for_the_running_item() {
        assert_eq!(
            MemoryBudget::of_node(4).total_bytes(),
            MemoryBudget::of_node(1).total_bytes() / 4
        );
        let budget = MemoryBudget::new(24 << 30);
        let cached = budget.generation_bytes() + budget.weight_bytes() + budget.committed_bytes();
        assert_eq!(
            (budget.generation_bytes(), budget.total_bytes() - cached),
            (12 << 30, 4 << 30)
        );
    }
}
