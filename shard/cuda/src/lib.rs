//! The prover's backend for NVIDIA GPUs. It implements
//! [`CommitKernels`](obelysk_shard::kernels::CommitKernels) and
//! [`ProofKernels`](obelysk_shard::kernels::proof::ProofKernels) on top of the small [`Device`]
//! trait.
//!
//! [`gpu`] drives a real GPU through the CUDA driver and its run-time compiler. Both are loaded on
//! demand, so the project builds and starts without them. `obelysk-test-gpu` interprets the PTX of
//! the same kernels on the CPU; tests compare its output byte for byte with the backends of
//! `obelysk-shard`.
//!
//! This is the only crate that calls foreign code. No kernel has access to a Fiat-Shamir
//! transcript.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

#![deny(clippy::undocumented_unsafe_blocks)]

pub mod backend;
pub mod budget;
pub mod ceilings;
pub mod device;
pub mod estimate;
pub mod full_check;
pub mod generation;
pub mod gpu;
pub mod groups;
pub mod metered;
mod sharing;
pub mod source;

// The emulated GPU of `obelysk-test-gpu` implements the `Device` of another build of this crate, so
// unit tests compile their own.
#[cfg(test)]
extern crate self as obelysk_cuda;
#[cfg(test)]
#[path = "../../../tests/gpu/src/host/mod.rs"]
pub mod host;

pub use backend::{BenchmarkSize, CudaBackend, self_test};
pub use device::{Device, DeviceError, attempt, is_responsive};
pub use sharing::{ResidentModels, SharedGpus};
