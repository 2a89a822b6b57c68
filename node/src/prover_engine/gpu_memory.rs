//! Sizes an engine's caches on GPUs by [`obelysk_cuda::budget`], from the memory that generation
//! leaves at the start of each item.

use super::limits::WitnessBudget;
use super::{Backend, HashSuite, LoadedModel, ProverEngine};
use obelysk_cuda::budget::{CacheBytes, GroupMemory, waiting_witness_limit};
use obelysk_cuda::{CudaBackend, Device, SharedGpus};
use obelysk_protocol::circuit::short_block::ShortBlock;
use obelysk_protocol::circuit::{BuildError, PublicInput, TokenBlocks};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::groups::Group;
use obelysk_shard::kernels::CommitKernels as _;
use std::sync::Arc;

/// Maximum number of groups that an engine remembers having run: more than any model has by default.
pub(super) const MAX_RECENT_GROUPS: usize = 128;

/// Maximum number of sizes of text whose estimates are cached.
pub(super) const MAX_ESTIMATED_SIZES: usize = 256;

/// The size of the weights of a group that has run on this engine.
pub(super) struct GroupWeights {
    model: Digest,
    bytes: usize,
}

impl<S: HashSuite, D: Device> ProverEngine<S, CudaBackend<D>> {
    /// Like [`Self::with_device_memory`], for a group of one or more GPUs. Hidden weights cannot be
    /// split, so they are proved on `first_gpu`.
    pub(crate) fn on_group(mut self, first_gpu: CudaBackend<D>) -> Self {
        let group_bytes = self.backend.own_memory().unwrap_or(0);
        self.hidden_backend = Arc::new(first_gpu);
        self.shared_gpus = Some(self.backend.shared_gpus());
        self.with_device_memory(group_bytes)
    }
}

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Shrinks the caches so that an item of this group fits. Returns `None` if the engine has no
    /// GPU, or the model no circuits for that many tokens.
    pub(super) fn fit_gpu_caches(
        &self,
        model: &LoadedModel<S, B>,
        tokens: usize,
        group: &Group,
    ) -> Option<WitnessBudget> {
        let gpus = self.shared_gpus.as_ref()?;
        let groups = self.group_memory(model, tokens, gpus).ok()?;
        let memory = groups.get(group.index())?;
        gpus.make_room(memory.min_bytes(), memory.full_bytes());
        let available_bytes = gpus.available_bytes();
        let waiting = &self.caches.groups;
        let wanted = CacheBytes::new(
            self.wanted_weight_bytes(model, group, memory),
            waiting.limit_witnesses(waiting_witness_limit(self.backend.own_memory()?)),
        );
        let origin = gpus.origin(&model.id, group.registered());
        let limits = memory.divide(available_bytes, wanted, origin);
        self.limit_weights(model, 0, Some(limits.weight_bytes));
        let waiting_bytes = waiting.limit_witnesses(limits.witness_bytes);
        let spare_bytes = available_bytes.saturating_sub(memory.full_bytes());
        let limit_bytes = self.limits.committed_bytes.min(spare_bytes);
        Some(WitnessBudget {
            limit_bytes,
            waiting_bytes,
        })
    }

    /// Returns the size of the model's cached weights once this group's are among them. The cache
    /// does not tell which it has, so the groups that have run here bound that size.
    fn wanted_weight_bytes(
        &self,
        model: &LoadedModel<S, B>,
        group: &Group,
        memory: &GroupMemory,
    ) -> usize {
        let weights = GroupWeights {
            model: model.id,
            bytes: memory.weight_bytes(),
        };
        let recent = &self.caches.recent_groups;
        recent.insert((model.id, group.index()), Arc::new(weights), 1);
        let groups = recent.values().into_iter();
        let all_bytes = groups
            .filter(|group| group.model == model.id)
            .map(|group| group.bytes)
            .sum();
        (model.cached_tile_bytes() + memory.weight_bytes()).min(all_bytes)
    }

    /// Returns the memory of each group of a job. Warns once for each size that may not fit.
    fn group_memory(
        &self,
        model: &LoadedModel<S, B>,
        tokens: usize,
        gpus: &SharedGpus,
    ) -> Result<Arc<Vec<GroupMemory>>, BuildError> {
        let estimate = || {
            let registered = &model.registered;
            let input = PublicInput::blank(&registered.descriptor, tokens);
            let groups = GroupMemory::of_proof(registered, &input)?;
            let needed_bytes = groups.iter().map(GroupMemory::min_bytes).max();
            let needed_bytes = needed_bytes.unwrap_or(0);
            gpus.make_room(needed_bytes, 0);
            super::warn_if_short(tokens, needed_bytes, gpus.available_bytes());
            Ok((groups, 1))
        };
        // The GPU waits while an estimate builds circuits, so texts with the same rows share one. A
        // short block counts, because it lets a span have more layers.
        let short_block = model.registered.short_block(tokens);
        let rows = short_block.map_or(TokenBlocks::blocks(tokens).rows(), ShortBlock::proved_rows);
        let estimates = &self.caches.group_memory;
        estimates.get_or_compute((model.id, rows), estimate)
    }

    /// Frees the weights and witnesses that are cached in the backend's memory. Waiting groups keep
    /// their trees, so they are not committed again.
    pub(crate) fn free_gpu_caches(&self) {
        self.caches.groups.limit_witnesses(0);
        for model in self.loaded_models.values() {
            model.evict_tiles();
        }
    }

    /// Makes the next item read a model's weights from disk, after those on the GPUs did not match
    /// their commitment.
    pub(super) fn distrust_gpu_weights(&self, model: &LoadedModel<S, B>) {
        if let Some(gpus) = &self.shared_gpus {
            gpus.stop_gathering(&model.id);
        }
        model.evict_tiles();
    }
}
