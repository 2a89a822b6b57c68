//! Proves the segments of an LLM inference on one machine. This crate contains the compute kernels,
//! witness generation, the prover steps and model registration.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![deny(unsafe_code)]

pub mod ceilings;
mod compat;
pub mod element_bytes;
pub mod group;
pub mod hidden;
pub mod hiding;
pub mod job;
pub mod kernels;
pub mod local;
mod packed;
pub mod peak;
pub mod prover;
pub mod registration;
mod unfilled;
pub mod witness;
mod zeroed;
