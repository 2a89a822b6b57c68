//! Runs registered models on one machine, for the SDK, a cluster's nodes and the servers.
//!
//! [`models`] and [`text`] are all that a verifier needs. The feature `prover` adds the modules
//! that register, generate, prove, compress and talk to a cluster.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

#[cfg(feature = "prover")]
pub mod cluster;
#[cfg(feature = "prover")]
pub mod compression;
pub mod error;
#[cfg(feature = "prover")]
pub mod extension;
pub mod host;
#[cfg(feature = "prover")]
pub mod inference;
pub mod models;
#[cfg(feature = "prover")]
pub mod proving;
#[cfg(feature = "prover")]
pub mod register;
#[cfg(feature = "prover")]
mod stored;
pub mod text;
#[cfg(feature = "prover")]
pub mod ungrouped;

pub use error::Error;
#[cfg(feature = "prover")]
pub use obelysk_model::machine;

/// The CPU kernels that nodes use.
#[cfg(feature = "prover")]
pub type NodeBackend = obelysk_shard::kernels::simd::Simd;
/// The hash suite of models that are not verified on chain, including the calibration model.
pub type NodeSuite = obelysk_protocol::transcript::Blake2s;
