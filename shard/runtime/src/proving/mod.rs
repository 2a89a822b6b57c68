//! Proves jobs. [`prove`] checks a job and its proof, and [`local_prover`] hands it to
//! `obelysk-shard` with the kernels of a CPU or of GPUs.

pub mod admission;
pub mod caches;
#[doc(hidden)]
pub mod chain;
#[doc(hidden)]
pub mod chain_job;
pub mod device;
#[doc(hidden)]
pub mod estimate;
mod gpu_fault;
#[doc(hidden)]
pub mod group_job;
pub mod hidden;
pub mod job_bytes;
#[doc(hidden)]
pub mod links;
pub mod local_prover;
#[doc(hidden)]
pub mod nodes;
#[doc(hidden)]
pub mod prices;
pub mod prove;
