//! The zero-knowledge proof of a spend in the shielded pool: its circuit, its encoding as felts,
//! and its verifier, as specified in `docs/specification/pool-proof.md`.
//!
//! The crate uses no I/O, randomness or threads, and does not panic on any felts.
//! `protocol/cairo/spend` is the same verifier in Cairo, and `shard/spend` is the prover.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

pub mod circuit;
mod error;
pub mod exchange;
pub mod kernels;
pub mod proof;
pub mod shape;
pub mod soundness;
pub mod verifier;

pub use error::Error;
pub use proof::MAX_FELTS;
pub use verifier::{verify, verify_felts};

/// Class hash of this verifier's Cairo implementation,
/// `protocol/cairo/artifacts/spend.sierra.json`.
pub const VERIFIER_CLASS: &str = "0x6809c9c9c781f46d5f9c96db20621b4906f7a88b575333a69a7d341414ee92";
/// Whether proofs of this format hide their witness (`docs/specification/pool-proof.md`, section
/// 6). If they do not, wallets use only local nodes.
pub const HIDES: bool = true;
