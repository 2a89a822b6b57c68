//! The hiding proof of a spend: its circuit, its felts and its verifier, as `docs/pool-proof.md` specifies them.
//!
//! It has no I/O, chance or threads, and is total on any felts. `protocol/cairo/spend` is its twin, `shard/spend` the prover.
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
pub use proof::MOST_FELTS;
pub use verifier::{verify, verify_felts};

/// The class that is this verifier: `protocol/cairo/artifacts/spend.sierra.json`.
pub const VERIFIER_CLASS: &str = "0x6809c9c9c781f46d5f9c96db20621b4906f7a88b575333a69a7d341414ee92";
/// Whether proofs of this format hide their witness (`docs/pool-proof.md`, section 6). Wallets keep to local nodes unless they do.
pub const HIDES: bool = true;
