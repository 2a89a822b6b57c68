//! The Obelysk proof protocol: the field, transcript, circuits, proof format and verifier, on which
//! all parties must agree byte for byte.
//!
//! This crate uses no I/O, clock, randomness, threads or `unsafe`. The verifier is the
//! specification, and the provers in `obelysk-shard` mirror it step by step.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

pub mod circuit;
pub mod field;
pub mod masks;
pub mod transcript;
pub mod verifier;

/// Protocol version. It is absorbed into every statement and transcript fork (a segment's own
/// transcript), and written into every proof.
pub const PROTOCOL_VERSION: u32 = 2;
