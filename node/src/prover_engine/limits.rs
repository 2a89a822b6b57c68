//! Configures the size limits of a prover engine's caches, which hold model weights and committed
//! activations.

use crate::group_memory;
use obelysk_model::validate::internal::ProofSize;
use obelysk_model::validate::{DEFAULT_RATE, ResourceEstimate};
use obelysk_net::service::stages::WORKING_MEMORY_FACTOR;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::machine::{MemoryBudget, ResidentBytes};

/// Returns the size for which a job's memory is estimated.
pub(super) fn job_size(input: &PublicInput) -> ProofSize {
    // Token lists add rows and columns to the head.
    if input.output.is_empty() {
        ProofSize::of(input)
    } else {
        ProofSize::largest(input.tokens())
    }
}

/// Estimates the memory of the largest work item of a job. Returns 0 if the model has no circuit
/// for that many tokens.
pub(super) fn largest_item_bytes(descriptor: &Descriptor, size: ProofSize) -> usize {
    let segments = ResourceEstimate::for_size(descriptor, 1, size, DEFAULT_RATE)
        .map(|estimate| estimate.segments)
        .unwrap_or_default();
    // The estimate counts the weights once. A node also has their tiles (blocks prepared for the
    // backend), and a copy while it reads them.
    let largest = segments
        .iter()
        .map(|estimate| estimate.memory_bytes + (WORKING_MEMORY_FACTOR - 1) * estimate.weight_bytes)
        .max();
    usize::try_from(largest.unwrap_or(0)).unwrap_or(usize::MAX)
}

/// Estimates the memory of the largest work item of a job, for a registration that may have layer
/// groups.
pub fn largest_item_of(model: &Registered, tokens: usize) -> usize {
    largest_item_for_size(model, ProofSize::largest(tokens))
}

/// Like [`largest_item_of`], for a job whose checked rows are known.
pub fn largest_item_for_size(model: &Registered, size: ProofSize) -> usize {
    let segment_bytes = largest_item_bytes(&model.descriptor, size);
    let bytes = group_memory::largest_item_bytes(model, size.tokens(), segment_bytes as u64);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The memory for witnesses while an item runs.
pub(crate) struct WitnessBudget {
    pub(super) limit_bytes: usize,
    /// The part of it that other layer groups take.
    pub(super) waiting_bytes: usize,
}

/// The cache limits after leaving memory for a running item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EffectiveLimits {
    pub(super) weight_bytes: usize,
    pub(super) committed_bytes: usize,
}

/// Upper limits of an engine's caches, in bytes. Each cache keeps its newest entry even if that
/// alone exceeds the limit.
///
/// The default assumes a single node that has all the memory of this process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheLimits {
    pub(super) weight_bytes: usize,
    pub(crate) committed_bytes: usize,
    /// The limit for the witnesses of layer groups on a CPU, which otherwise follow the memory.
    witness_bytes: usize,
    /// The limit of the model cache, if the engine caches codewords.
    pub(super) model_cache_bytes: Option<u64>,
    budget: MemoryBudget,
    /// Live size of the weights that generation holds in memory.
    resident_weight_bytes: ResidentBytes,
}

impl Default for CacheLimits {
    fn default() -> Self {
        Self::from_budget(MemoryBudget::of_node(1))
    }
}

impl CacheLimits {
    /// Returns the limits for a node with this budget.
    #[must_use]
    pub fn from_budget(budget: MemoryBudget) -> Self {
        Self {
            weight_bytes: budget.weight_bytes(),
            committed_bytes: budget.committed_bytes(),
            witness_bytes: usize::MAX,
            model_cache_bytes: None,
            budget,
            resident_weight_bytes: ResidentBytes::default(),
        }
    }

    /// Makes the caches leave memory for the weights that are resident for generation.
    #[must_use]
    pub fn with_resident(self, resident: ResidentBytes) -> Self {
        Self {
            resident_weight_bytes: resident,
            ..self
        }
    }

    /// Returns the memory that generation currently leaves for proving.
    pub(super) fn proving_bytes(&self) -> usize {
        self.budget
            .total_bytes()
            .saturating_sub(self.resident_weight_bytes.get())
    }

    /// Returns the limits while an item that needs `item_bytes` runs. The weight cache shrinks
    /// first, as rereading weights costs less than committing again.
    pub(super) fn limits_during_item(&self, item_bytes: usize) -> EffectiveLimits {
        let reserved_bytes = item_bytes.saturating_add(self.budget.reserve_bytes());
        let free_bytes = self.proving_bytes().saturating_sub(reserved_bytes);
        let committed_bytes = self.committed_bytes.min(free_bytes);
        EffectiveLimits {
            weight_bytes: self.weight_bytes.min(free_bytes - committed_bytes),
            committed_bytes,
        }
    }

    /// Returns the most that the witnesses of layer groups may take while an item that needs
    /// `item_bytes` runs on the CPU. The process's account of memory may allow less.
    pub(super) fn witness_limit(&self, item_bytes: usize) -> usize {
        let used_bytes = item_bytes.saturating_add(self.resident_weight_bytes.get());
        self.budget.cache_bytes(used_bytes).min(self.witness_bytes)
    }

    /// Like [`Self::limits_during_item`], for a GPU's caches. Its weights are tiles, of which it
    /// would like to keep `tile_bytes`.
    pub(super) fn limits_on_gpu(
        &self,
        gpu_bytes: usize,
        tile_bytes: usize,
        item_bytes: usize,
    ) -> EffectiveLimits {
        let free_bytes = gpu_bytes.saturating_sub(item_bytes);
        let committed_bytes = self.committed_bytes.min(free_bytes);
        EffectiveLimits {
            weight_bytes: tile_bytes.min(free_bytes - committed_bytes),
            committed_bytes,
        }
    }

    /// Returns the host memory for committed layer groups, without their witnesses.
    pub(super) const fn waiting_group_bytes(&self) -> usize {
        self.budget.committed_bytes()
    }

    /// Returns the host memory for the keys and values of continued proofs.
    pub(super) const fn state_bytes(&self) -> usize {
        self.budget.committed_bytes()
    }

    /// Sets the limit for one model's weights and their tiles together.
    #[must_use]
    pub fn with_weight_bytes(self, weight_bytes: usize) -> Self {
        Self {
            weight_bytes,
            ..self
        }
    }

    /// Sets the limit for committed values. A group that is evicted is committed to again when it
    /// is proved.
    #[must_use]
    pub(crate) fn with_committed_bytes(self, committed_bytes: usize) -> Self {
        Self {
            committed_bytes,
            witness_bytes: committed_bytes,
            ..self
        }
    }

    /// Makes a CPU cache the codewords of the layer groups that it proves repeatedly. Those of
    /// downloaded models take only what the models leave of `model_cache_bytes`.
    #[must_use]
    pub fn with_cached_codewords(self, model_cache_bytes: u64) -> Self {
        Self {
            model_cache_bytes: Some(model_cache_bytes),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpus_caches_leave_room_for_the_item() {
        let limits = CacheLimits::default().with_committed_bytes(8);
        for (item_bytes, weight_bytes, committed_bytes) in
            [(7, 6, 8), (10, 3, 8), (16, 0, 5), (30, 0, 0)]
        {
            assert_eq!(
                limits.limits_on_gpu(21, 6, item_bytes),
                EffectiveLimits {
                    weight_bytes,
                    committed_bytes
                }
            );
        }
    }

    #[test]
    fn caches_shrink_for_resident_weights_and_the_running_item_weight_cache_first() {
        let resident = ResidentBytes::default();
        let limits =
            CacheLimits::from_budget(MemoryBudget::new(2400)).with_resident(resident.clone());
        // Maps an item's size to the limits of the weight cache and of the cache of committed
        // values.
        let fit = |item_bytes| {
            (
                limits.limits_during_item(item_bytes).weight_bytes,
                limits.limits_during_item(item_bytes).committed_bytes,
            )
        };
        assert_eq!(
            [0, 1000, 1100, 1500, 1800, usize::MAX].map(fit),
            [(400, 400), (400, 400), (300, 400), (0, 300), (0, 0), (0, 0)]
        );
        resident.set(900);
        assert_eq!([0, 200, 600].map(fit), [(400, 400), (300, 400), (0, 300)]);
        assert_eq!(
            [0, 300, 900].map(|item| limits.witness_limit(item)),
            [600, 400, 0]
        );
        assert_eq!(limits.with_committed_bytes(7).witness_limit(0), 7);
    }
}
