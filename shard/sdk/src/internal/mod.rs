//! Building blocks that the command line and the cluster node share with this crate. They may
//! change in any release, except where `obelysk-node` re-exports them.

pub mod admission;
pub mod cluster;
mod compat;
pub mod defaults;
pub mod detokenizer;
pub mod device;
pub mod encoder;
pub mod generate;
pub mod generation_devices;
mod gpu_fault;
pub mod hidden;
pub mod hidden_text;
pub mod home;
pub mod host;
pub mod job_bytes;
pub mod known;
pub mod local_prover;
pub mod local_source;
pub mod machine;
pub mod manifest;
pub mod model_files;
pub mod model_folder;
pub mod pocket;
pub mod prompts;
pub mod prove;
pub mod register;
pub mod remote;
pub mod reproduce;
pub mod resolve;
pub mod score;
pub mod texts;
pub mod verification;

/// The CPU kernels that nodes of this release use.
pub type NodeBackend = obelysk_shard::kernels::simd::Simd;
/// The hash suite of models that are not verified on chain, including the calibration model.
pub type NodeSuite = obelysk_protocol::transcript::Blake2s;
