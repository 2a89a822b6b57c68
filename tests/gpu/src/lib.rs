//! Devices that stand for a GPU where there is none, in tests and in `obelysk-bench`.
//!
//! [`host`] interprets the kernels' PTX on the CPU, so tests can compare its output byte for byte
//! with the backends of `obelysk-shard`. [`counts`] counts the operations of a proof on it.
//! [`estimate`] prices those operations for a named GPU.

pub mod counts;
pub mod estimate;
pub mod host;
