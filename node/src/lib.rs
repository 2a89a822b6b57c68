//! A node process: owns a device, dials the coordinator over QUIC, runs leased work.
//!
//! Takes no cluster decisions. The worker knows no proofs: work is done by an [`Engine`](engine::Engine), bytes are opaque;
//! [`ProverEngine`] is the one that proves.
#![forbid(unsafe_code)]

pub mod calibration;
pub mod config;
pub mod device;
mod heartbeat;
pub mod hidden;
pub mod job_bytes;
mod joint;
pub mod joint_bytes;
pub mod library;
pub mod machine;
pub mod metrics;
pub mod model_folder;
pub mod preempt;
pub mod prover_engine;
#[doc(hidden)]
pub mod registration;
mod stages;
pub mod suites;
pub mod whole;
pub mod worker;

pub use config::NodeConfig;
pub use device::{DeviceChoice, DeviceEngine};
pub use model_folder::{ModelFolder, ModelFolderError};
pub use obelysk_net::engine::{
    CheckError, Checker, Engine, EngineError, Joined, Pieces, Trial, Verdict, WorkKind, WorkOutput, WorkRequest,
};
pub use obelysk_net::error::NodeError;
pub use obelysk_net::identity::{IdentityStore, Token};
#[doc(hidden)]
pub use obelysk_net::service;
pub use obelysk_net::{CoordinatorAddress, address, engine, error, identity, models, scrape, trace, traffic, transport, usage};
pub use prover_engine::{CacheLimits, ProverEngine};
pub use stages::StageHost;
pub use suites::SuiteEngine;
pub use worker::{ExitReason, Leave, Node};

/// The kernels that nodes of this release compute with.
pub type NodeBackend = obelysk_shard::kernels::simd::Simd;
/// The hash suite of models that are not for contracts, that of calibration among them. [`SuiteEngine`] proves models of all suites.
pub type NodeSuite = obelysk_protocol::transcript::Blake2s;
