//! The sizes of an engine's caches, and the folder that it spills to.

use crate::machine::MemoryBudget;
use std::path::PathBuf;

/// Limits of an engine's caches, in bytes. Each cache keeps its newest entry even if that alone exceeds the limit.
///
/// The default is that of one node with all the memory of this process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheLimits {
    pub(super) weight_bytes: usize,
    pub(super) committed_bytes: usize,
    pub(super) joint_bytes: usize,
    pub(super) spill_folder: PathBuf,
}

impl Default for CacheLimits {
    fn default() -> Self {
        Self::of(MemoryBudget::of_node(1))
    }
}

impl CacheLimits {
    /// The limits of a node with this budget, which spills to the system's temporary folder.
    #[must_use]
    pub fn of(budget: MemoryBudget) -> Self {
        Self {
            weight_bytes: budget.weight_bytes(),
            committed_bytes: budget.committed_bytes(),
            joint_bytes: budget.joint_bytes(),
            spill_folder: std::env::temp_dir(),
        }
    }

    /// Sets the limit for one model's weights and their tiles together.
    #[must_use]
    pub fn with_weight_bytes(self, weight_bytes: usize) -> Self {
        Self { weight_bytes, ..self }
    }

    /// Sets the limit for committed values. A segment that is evicted is committed to again when it is proved or opened.
    #[must_use]
    pub fn with_committed_bytes(self, committed_bytes: usize) -> Self {
        Self { committed_bytes, ..self }
    }

    /// Sets the limit for the state of segments between joint steps. What exceeds it is spilled to disk.
    #[must_use]
    pub fn with_joint_bytes(self, joint_bytes: usize) -> Self {
        Self { joint_bytes, ..self }
    }

    /// Sets the folder for spilled joint state, which must exist. Its files have no names, so they vanish with the process.
    #[must_use]
    pub fn with_spill_folder(self, spill_folder: PathBuf) -> Self {
        Self { spill_folder, ..self }
    }
}
