//! Runs the jobs that compress a proof or register a model (see [`obelysk_net::service::task_jobs`]).
//!
//! Such a job is a graph of *tasks*, which nodes run beside their leases. `dispatch` shares the nodes among
//! the jobs, `graph` and `votes` decide which results count, and `journal` stores them for the next leader.
//! The job's record is in `accounts`, so that it is admitted, listed and billed like a proof.

mod compression;
pub(crate) mod dispatch;
mod error;
mod graph;
pub(crate) mod jobs;
pub(crate) mod journal;
mod registration;
mod runs;
pub(crate) mod service;
pub(crate) mod state;
mod store;
mod votes;
pub(crate) mod worker;
