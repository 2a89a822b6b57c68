//! Divides a machine's disk and host memory among the nodes of one process. These functions are
//! pure, so `bench fleet` can ask them about a machine that does not exist yet.

use std::ops::Range;
use std::path::Path;

use obelysk_model::fetch::space::RESERVE_BYTES;
use obelysk_model::validate::internal::ProofSize;
use obelysk_model::validate::{DEFAULT_RATE, ResourceEstimate};
use obelysk_model::weights::segment_shapes;
use obelysk_net::service::stages::{WORKING_MEMORY_FACTOR, resident_limit};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{BuildError, segment_count};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::codeword_cache::CodewordCache;
use obelysk_shard::prover::group_tree::GroupTree;
use obelysk_shard::registration::Codewords;

use crate::group_memory::largest_item_bytes;
use crate::model_cache::ungrouped::committed_file_bytes;
use obelysk_runtime::machine::MemoryBudget;

/// The default of `fetch_models_bytes`, with which only the disk limits the model cache.
pub const UNLIMITED: u64 = u64::MAX;
/// An unlimited cache leaves this much of its disk free, for a coordinator's jobs and for other
/// programs. A fraction would shrink with every further process that shares the disk.
const FREE_DISK_BYTES: u64 = 16 << 30;
/// An unlimited cache may take this much of a smaller disk.
const MIN_UNLIMITED_BYTES: u64 = 64 << 30;
/// The generation memory divided by this number is for KV caches and for activations saved for a
/// later proof; the rest is for weights.
const SEQUENCE_MEMORY_DIVISOR: usize = 4;

/// The host memory of a process. Each of its nodes proves in an equal part, and one generates with
/// what all parts set aside for that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessResources {
    node_budget: MemoryBudget,
    nodes: u32,
}

impl ProcessResources {
    /// Describes a process that has `memory_bytes` for `nodes` nodes.
    #[must_use]
    pub fn new(memory_bytes: u64, nodes: u32) -> Self {
        let nodes = nodes.max(1);
        Self {
            node_budget: MemoryBudget::new(memory_bytes / u64::from(nodes)),
            nodes,
        }
    }

    /// Returns the number of nodes.
    #[must_use]
    pub const fn nodes(self) -> u32 {
        self.nodes
    }

    /// Returns the budget of each node.
    #[must_use]
    pub const fn node_budget(self) -> MemoryBudget {
        self.node_budget
    }

    /// Returns the memory of each node.
    #[must_use]
    pub const fn node_memory_bytes(self) -> u64 {
        self.node_budget.total_bytes() as u64
    }

    /// Returns the generating node's memory for saved hidden states, and for the KV caches that it
    /// needs if the CPU generates.
    #[must_use]
    pub const fn sequence_bytes(self) -> u64 {
        self.node_sequence_bytes() * self.nodes as u64
    }

    /// Returns the memory for weights that the generating node offers: that of the GPUs with these
    /// budgets if there are any, because a stage that exceeds it is much slower.
    #[must_use]
    pub fn stage_weight_bytes(self, gpu_budgets: &[usize]) -> u64 {
        if gpu_budgets.is_empty() {
            self.node_weight_bytes() * u64::from(self.nodes)
        } else {
            obelysk_cuda::budget::offered_weight_bytes(gpu_budgets) as u64
        }
    }

    /// Returns the host memory for the weights of a model that generates on the CPU. It leaves each
    /// node enough to prove the model's largest segment.
    #[must_use]
    pub fn cpu_weight_bytes(self, descriptor: &Descriptor) -> u64 {
        let node_bytes = resident_limit(
            self.node_weight_bytes(),
            self.node_memory_bytes(),
            largest_segment_bytes(descriptor),
        );
        node_bytes * u64::from(self.nodes)
    }

    pub(crate) const fn node_sequence_bytes(self) -> u64 {
        (self.node_budget.generation_bytes() / SEQUENCE_MEMORY_DIVISOR) as u64
    }

    const fn node_weight_bytes(self) -> u64 {
        self.node_budget.generation_bytes() as u64 - self.node_sequence_bytes()
    }
}

/// Returns the host memory that a node needs to load a model, and to be assigned any work item of a
/// text with this many tokens.
///
/// # Errors
/// Fails if the model has no circuit for that many tokens.
pub fn node_memory_needed(model: &Registered, tokens: usize) -> Result<u64, BuildError> {
    node_memory_for_size(model, ProofSize::largest(tokens))
}

/// Like [`node_memory_needed`], for a text whose checked rows are known.
///
/// # Errors
/// As [`node_memory_needed`].
pub fn node_memory_for_size(model: &Registered, size: ProofSize) -> Result<u64, BuildError> {
    let descriptor = &model.descriptor;
    let layers = descriptor.layer_count() as u64;
    let segment = ResourceEstimate::for_size(descriptor, layers, size, DEFAULT_RATE)?;
    let loading_bytes = WORKING_MEMORY_FACTOR * largest_segment_bytes(descriptor);
    Ok(largest_item_bytes(model, size.tokens(), segment.memory_bytes).max(loading_bytes))
}

/// Returns the space that a model's segments take in the model cache: their weights, and what is
/// computed from them for proving. The registration and the tokenizer are not counted.
#[must_use]
pub fn model_disk_bytes(model: &Registered, segments: Range<usize>) -> u64 {
    let weights = segments
        .clone()
        .map(|segment| segment_bytes(&model.descriptor, segment));
    let groups = model.groups();
    let computed_bytes: u64 = if groups.count() > 1 {
        let is_within = |group: &&Range<usize>| segments.contains(&group.start);
        let trees = groups.ranges().iter().filter(is_within).count();
        trees as u64 * GroupTree::bytes(model.opening().log_n())
    } else {
        let committed = |segment| committed_file_bytes(model, Codewords::default(), segment);
        segments.map(committed).sum()
    };
    computed_bytes + weights.sum::<u64>()
}

/// Returns the space that the cached codewords of the layer groups within these segments take. Only
/// a CPU caches them, and it proves without those that do not fit.
#[must_use]
pub fn codeword_disk_bytes(model: &Registered, segments: Range<usize>) -> u64 {
    let Some(cache) = CodewordCache::new(model, Path::new("")) else {
        return 0;
    };
    let groups = model.groups();
    (groups.ranges().iter().enumerate())
        .filter(|(_, group)| segments.contains(&group.start))
        .map(|(index, _)| cache.file_bytes(index))
        .sum()
}

/// Returns the space that a process's model cache may take. `disk_bytes` is the disk's free space
/// together with what the cache already has.
#[must_use]
pub fn model_cache_limit(fetch_models_bytes: u64, disk_bytes: u64) -> u64 {
    let limit = if fetch_models_bytes == UNLIMITED {
        disk_bytes
            .saturating_sub(FREE_DISK_BYTES)
            .max(MIN_UNLIMITED_BYTES)
    } else {
        fetch_models_bytes
    };
    limit.min(disk_bytes.saturating_sub(RESERVE_BYTES))
}

/// Returns the size of a segment's weights, which take one byte per digit.
fn segment_bytes(descriptor: &Descriptor, segment: usize) -> u64 {
    let shapes = segment_shapes(descriptor, segment);
    let weights = shapes.iter().map(|(_, inputs, outputs)| inputs * outputs);
    (weights.sum::<usize>() * descriptor.weight_digits()) as u64
}

fn largest_segment_bytes(descriptor: &Descriptor) -> u64 {
    let sizes = (0..segment_count(descriptor)).map(|segment| segment_bytes(descriptor, segment));
    sizes.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_disk_limits_the_model_cache_unless_a_setting_is_lower() {
        assert_eq!(model_cache_limit(UNLIMITED, 500 * GIB), 484 * GIB);
        assert_eq!(model_cache_limit(UNLIMITED, 70 * GIB), 64 * GIB);
        assert_eq!(model_cache_limit(UNLIMITED, GIB), GIB - RESERVE_BYTES);
        assert_eq!(model_cache_limit(490 * GIB, 500 * GIB), 490 * GIB);
        assert_eq!(model_cache_limit(GIB, RESERVE_BYTES / 2), 0);
    }

    #[test]
    fn generation_has_the_same_host_memory_however_many_nodes_prove() {
        for nodes in [1, 8] {
            let process = ProcessResources::new(64 * GIB, nodes);
            assert_eq!(process.node_memory_bytes() * u64::from(nodes), 64 * GIB);
            assert_eq!(process.sequence_bytes(), 8 * GIB);
            assert_eq!(process.stage_weight_bytes(&[]), 24 * GIB);
        }
    }
}
