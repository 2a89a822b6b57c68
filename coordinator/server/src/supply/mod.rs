//! Compares the demand for nodes with the nodes that are capable of it.
//!
//! Once a second, the leader's `task` takes an `inventory` from the scheduler. From it, `demand`
//! computes the nodes that each kind of work needs, and `assessment` why nodes cannot do it. The
//! result is published in `state`, from which `service`, the metrics and waiting requests read.
//!
//! A node counts as unfit only on evidence.

mod assessment;
mod backlog;
pub(crate) mod backlog_service;
mod demand;
pub(crate) mod inventory;
mod saved;
pub(crate) mod service;
pub(crate) mod state;
pub(crate) mod task;
#[cfg(test)]
mod tests;
mod workload;
