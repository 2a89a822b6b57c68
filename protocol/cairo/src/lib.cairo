//! The on-chain verifier for proofs of suite 2 (Poseidon252). Mirrors the Rust verifier in
//! `protocol/src/verifier`.
//!
//! Each module follows the Rust file of the same name step by step, and rejects everything that the
//! Rust code rejects. A failed check panics.

pub mod aggregate;
pub mod blocks;
pub mod contract;
pub mod entry;
pub mod field;
pub mod final_sumcheck;
pub mod joint_session;
pub mod libraries;
pub mod lists;
pub mod logup;
pub mod merkle;
pub mod mle;
pub mod opening;
pub mod parts;
pub mod plan;
pub mod points;
pub mod product;
pub mod program;
pub mod registry;
pub mod relations;
pub mod segment;
pub mod session;
pub mod soundness;
pub mod statement;
pub mod store;
pub mod stream;
pub mod sum;
pub mod sumcheck;
pub mod table;
pub mod tiles;
pub mod transcript;
pub mod verdict;
pub mod words;
