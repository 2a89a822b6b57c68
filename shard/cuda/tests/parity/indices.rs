//! Compares the kernels for indexed scores with the reference backend.

use obelysk_cuda::full_check::indexed_scores;
use obelysk_cuda::{CudaBackend, Device};

/// A group of GPUs shards the longer columns.
pub fn kernels<D: Device>(backend: &CudaBackend<D>) {
    indexed_scores(&backend.with_shard_threshold(10)).unwrap();
}
