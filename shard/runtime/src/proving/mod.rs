//! Proves jobs. A [`job::Job`] is one statement or a chain of them, and an [`executor::Executor`] runs it
//! [in this process](in_process) or on [`nodes`], and verifies the proof.

pub mod admission;
pub mod caches;
pub mod chain;
pub mod cost;
pub mod device;
pub mod estimate;
pub mod executor;
mod gpu_fault;
pub mod hidden;
pub mod in_process;
pub mod job;
pub mod job_bytes;
pub mod link_spec;
pub mod links;
pub mod local_prover;
pub mod nodes;
pub mod prices;
pub mod statement;
