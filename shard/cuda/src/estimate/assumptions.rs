//! The rates and delays that the estimates of generation and of proofs both assume.

/// Share of a multiprocessor's peak rates that kernels reach.
pub const EFFICIENCY: f64 = 0.8;
/// The time that even an empty kernel occupies the GPU.
pub const MIN_KERNEL_SECONDS: f64 = 2e-6;
/// Host time in the driver for a launch or an upload.
pub const CALL_SECONDS: f64 = 3e-6;
/// Time from the end of the queued work until a waiting host goes on.
pub const WAIT_SECONDS: f64 = 10e-6;
/// Bytes per second between host and GPU. One core fills the pinned buffers no faster.
pub const COPY_BYTES_PER_SECOND: f64 = 12e9;
