//! Proves LLM inference on one machine. [`obelysk_protocol::verifier`] defines the protocol and its
//! terms.
//!
//! # The way of a proof
//!
//! 1. [`registration`] commits to the weights of each layer group, once per model.
//! 2. [`local`] proves all groups in one process. A cluster runs the same steps on its nodes.
//! 3. [`group`] commits to one group's values and, once the seed is known, proves and opens it.
//! 4. [`job`] does the work of one span. It runs the model, has [`witness`] fill the circuit's
//!    columns, and passes the [`hidden_state`] on.
//! 5. [`prover`] writes the protocol's messages, with one module for each step of the verifier.
//! 6. [`kernels`] do the arithmetic, and never see a transcript.
//!
//! The module `continued` runs step 2 for each link of a continued proof.
//! [`hiding`] replaces step 4 for hidden weights. The module `ungrouped` serves only proofs
//! without layer groups, and int8 decoders; skip it on a first reading.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![deny(unsafe_code)]

pub mod ceilings;
pub mod codeword_cache;
pub mod continued;
pub mod group;
pub mod hidden_state;
pub mod hiding;
pub mod job;
pub mod kernels;
pub mod local;
mod packed;
pub mod peak;
pub mod prover;
pub mod registration;
mod unfilled;
mod ungrouped;
pub mod witness;
mod zeroed;

pub use zeroed::OUT_OF_MEMORY;

pub use hidden_state as hidden;
