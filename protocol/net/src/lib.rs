//! Networking code shared by coordinators, nodes and clients: addresses, keys and tokens, the QUIC
//! transport, metrics and tracing. [`engine`] defines the interface between the cluster and the
//! proof system.
//!
//! The crate contains no policy and does not depend on model or kernel code, so a change to those
//! recompiles neither this crate nor crates that depend only on it.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

pub mod address;
pub mod backoff;
pub mod crypto;
pub mod disk_reserve;
pub mod engine;
pub mod error;
pub mod http;
pub mod identity;
pub mod leader;
pub mod metrics;
pub mod models;
pub mod scrape;
pub mod service;
pub mod submit;
pub mod trace;
pub mod traffic;
pub mod transport;
pub mod usage;
pub mod watch;

pub use address::CoordinatorAddress;

/// The version of the product, which peers report to each other. Crates that have a version of their
/// own report this one instead.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
