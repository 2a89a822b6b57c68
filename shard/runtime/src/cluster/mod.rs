//! Acts as the client of a running cluster.

pub mod admin;
pub mod blocking;
pub(crate) mod copies;
pub mod credentials;
pub mod jobs;
pub mod remote;
pub mod renewal;
pub mod submit;
#[cfg(feature = "prover")]
pub(crate) mod task_job;
