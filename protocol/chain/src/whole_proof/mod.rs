//! Encodes whole proofs for the contract that repeats their verification, in a *session* of many
//! transactions. It reads each circuit as a *program*. Default proofs are compressed instead, so skip
//! this on a first reading.

pub(super) mod calls;
pub mod cost;
pub(super) mod interpret;
pub mod joint;
pub mod lists;
mod lower;
pub(super) mod parts;
mod patch;
pub(super) mod probe;
pub mod program;
pub(super) mod separate;
pub(super) mod session;
mod words;
