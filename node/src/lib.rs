//! The worker node of a cluster: it owns a compute device, connects to the coordinator over QUIC,
//! and runs the work items leased to it.
//!
//! A node makes no scheduling decisions. The worker treats inputs and results as opaque bytes and
//! delegates the work to an `Engine`; [`ProverEngine`] is the implementation that
//! proves.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

pub mod calibration;
pub mod config;
pub mod device;
pub mod group_memory;
mod heartbeat;
pub mod metrics;
pub mod model_cache;
pub mod out_of_memory;
pub mod preempt;
mod process;
pub mod prover_engine;
pub mod registration;
pub mod resources;
mod stages;
pub mod suites;
pub mod worker;

pub use config::NodeSettings;
pub use device::DeviceChoice;
pub use process::ProcessMember;
pub use prover_engine::{CacheLimits, ProverEngine};
pub use stages::StageHost;
pub use suites::SuiteEngine;
pub use worker::{ExitReason, Leave, Node};
