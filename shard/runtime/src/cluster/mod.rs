//! Acts as the client of a running cluster.

pub mod credentials;
pub mod remote;
pub mod submit;
