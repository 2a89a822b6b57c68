//! Proves jobs. [`prove`] checks a job and its proof, and [`local_prover`] hands it to
//! `obelysk-shard` with the kernels of a CPU or of GPUs.

pub mod admission;
pub mod caches;
pub mod chain;
pub mod chain_job;
pub mod device;
pub mod estimate;
mod gpu_fault;
pub mod group_job;
pub mod hidden;
pub mod job_bytes;
pub mod links;
pub mod local_prover;
pub mod nodes;
pub mod prices;
pub mod prove;
