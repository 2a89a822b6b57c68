//! [`CudaBackend`] implements the prover's kernels as launches on a [`Device`]. Buffers stay on the
//! device between calls; only sumcheck round sums, opened symbols and Merkle roots are copied back.
//!
//! A device failure aborts the current step (see [`crate::attempt`]), so the backend never returns
//! a guessed result.

mod affine_layers;
mod binding;
mod check;
mod claim;
mod codewords;
mod commit;
mod compressed_upload;
mod constants;
mod encode;
mod final_rounds;
mod fold;
mod fractions;
mod gathered_weights;
mod gkr;
mod gram;
mod grind;
mod indices;
mod jobs;
mod joint_tree;
mod key_stream;
mod launch;
mod layer;
mod layout;
mod leaves;
mod memory;
mod microbenchmarks;
mod module;
mod monomials;
mod multi_gpu;
mod multiply;
mod overlapped;
mod pages;
mod pool;
mod poseidon;
mod program;
mod proof;
mod queued_trees;
mod range_checks;
mod sharing;
mod sources;
mod streamed;
mod sum_tables;
mod sums;
mod symbols;
mod tables;
mod tree;
mod vectors;
mod weighted_trees;
mod weights;

pub use check::self_test;
pub use codewords::Words;
pub use constants::MIN_CACHED_BYTES;
pub use fractions::Fractions;
pub use gkr::Layer;
pub use launch::{Column, Ext};
pub use microbenchmarks::BenchmarkSize;
pub(crate) use range_checks::tree_bytes;
pub(crate) use streamed::BYTES_PER_LEAF as LEAF_BYTES;
pub use tree::Tree;

use crate::device::Device;
use constants::ConstantCache;
use encode::TwiddleTables;
use launch::Buffer;
use layer::{RetainedResults, RetainedSpan};
use memory::DeviceMemory;
use multi_gpu::{GpuGroup, SHARD_MIN_LOG};
use pages::PageCache;
use poseidon::PoseidonCache;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Runs all prover kernels on one device or on [several](Self::with_peers). Caches the twiddle
/// factors of each codeword length used so far, lookup tables and parameters.
pub struct CudaBackend<D: Device> {
    device: Arc<D>,
    memory: Arc<DeviceMemory<D>>,
    twiddle_cache: Arc<Mutex<BTreeMap<u32, Arc<TwiddleTables<D>>>>>,
    constants: Arc<Mutex<ConstantCache<D>>>,
    poseidon: Arc<PoseidonCache<D>>,
    /// The resident input hidden state, if this backend was created for one particular segment.
    input_state: Option<Buffer<D>>,
    /// Whether segments leave their output state on the device, without a copy on the host.
    holds_output: bool,
    /// The results that make witnesses quick to compute again.
    retained: Arc<RetainedResults<D>>,
    /// The keys and values of continued proofs.
    pages: Arc<PageCache<D>>,
    /// The span whose results are retained, if this backend was created for one.
    retained_span: Option<Arc<RetainedSpan<D>>>,
    /// The memory for one upload of weights, if this backend was created to load them ahead.
    reserved_weights: Option<Buffer<D>>,
    /// Upper bound, in bytes, on the device memory that is treated as free.
    memory_limit: usize,
    /// The part of the free memory that this handle's thread may take, while others work too.
    share_bytes: usize,
    /// The GPU group, if this backend is the group's first GPU and acts for the whole group.
    group: Option<Arc<GpuGroup<D>>>,
    /// The group's first GPU, if this backend is one of the other members.
    first_gpu: Option<Arc<Self>>,
    /// log2 of two thresholds: the minimum length of a vector that a group shards, and the minimum
    /// size in bytes of a direct GPU-to-GPU copy.
    shard_min_log: usize,
}

impl<D: Device> Clone for CudaBackend<D> {
    /// Returns a handle to the same device and the same caches.
    fn clone(&self) -> Self {
        let device = self.device.clone();
        let tables = self.twiddle_cache.clone();
        let constants = self.constants.clone();
        let input_state = self.input_state.clone();
        Self {
            device,
            memory: self.memory.clone(),
            twiddle_cache: tables,
            constants,
            input_state,
            retained: self.retained.clone(),
            pages: self.pages.clone(),
            retained_span: self.retained_span.clone(),
            poseidon: self.poseidon.clone(),
            reserved_weights: self.reserved_weights.clone(),
            group: self.group.clone(),
            first_gpu: self.first_gpu.clone(),
            ..*self
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Creates a backend on this device.
    #[must_use]
    pub fn new(device: D) -> Self {
        Self::from_shared_device(Arc::new(DeviceMemory::new(device)))
    }

    fn from_shared_device(memory: Arc<DeviceMemory<D>>) -> Self {
        Self {
            device: memory.device.clone(),
            memory,
            twiddle_cache: Arc::default(),
            constants: Arc::default(),
            poseidon: Arc::default(),
            input_state: None,
            holds_output: false,
            retained: Arc::default(),
            pages: Arc::default(),
            retained_span: None,
            reserved_weights: None,
            memory_limit: usize::MAX,
            share_bytes: usize::MAX,
            group: None,
            first_gpu: None,
            shard_min_log: SHARD_MIN_LOG,
        }
    }

    /// Returns a backend on the same device that stores at most `memory_limit` bytes of data that
    /// can be recomputed. Results do not change. The default limit is the device's free memory. The
    /// new backend starts with empty caches.
    #[must_use]
    pub fn with_memory_limit(&self, memory_limit: usize) -> Self {
        let gpu = |gpu: &Self| Self {
            memory_limit,
            ..Self::from_shared_device(gpu.memory.clone())
        };
        Self::from_gpus(self.gpus().iter().map(gpu).collect(), self.shard_min_log)
    }

    /// Returns the number of free bytes on the device, capped by the memory limit and the share.
    fn free_bytes(&self) -> usize {
        (self.memory.free_bytes()).min(self.memory_limit.min(self.share_bytes))
    }

    /// Like [`Self::free_bytes`], with the memory that a failed allocation takes from the retained
    /// results and the cached pages.
    fn available_bytes(&self) -> usize {
        let available = self
            .memory
            .free_bytes()
            .saturating_add(self.retained.bytes() + self.pages.bytes());
        available.min(self.memory_limit.min(self.share_bytes))
    }

    /// Returns the device, or the first device of a group.
    #[must_use]
    pub fn device(&self) -> &D {
        &self.device
    }
}
