//! Serves the jobs that compress a proof or register a model (see [`obelysk_net::service::task_jobs`]).
//!
//! Such a job is a graph of *tasks*, which the scheduler leases to nodes and checks. This module opens the
//! jobs, plans and verifies compressions, and carries the tasks to the nodes (`worker`). A job's results are a
//! *run* in the ledger. Its record is in `accounts`, so that it is admitted, listed and billed like a proof.

mod compression;
mod error;
mod ids;
pub(crate) mod jobs;
pub(crate) mod opening;
mod registration;
mod runs;
pub(crate) mod service;
pub(crate) mod state;
mod store;
pub(crate) mod stored;
pub(crate) mod supervisor;
pub(crate) mod worker;
