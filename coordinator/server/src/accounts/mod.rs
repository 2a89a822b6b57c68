//! Keeps the cluster's accounts: which credential owns each job, what it may use, and what it has
//! used. All of that is in [`Records`], so it survives a change of leader.

mod admission;
mod billing;
mod held;
mod owner;
pub(crate) mod service;
mod slots;
mod state;
mod task_jobs;
mod teams;
#[cfg(test)]
mod tests;

pub(crate) use admission::{JobRefusal, NewJob};
pub use billing::is_cancellation;
pub(crate) use billing::settle_periodically;
pub(crate) use held::{MAX_HELD, MAX_HELD_BESIDE_UNSENT, RETENTION_S};
pub(crate) use owner::Owner;
pub(crate) use slots::{Counts, Slot};
pub(crate) use state::Accounts;
pub(crate) use task_jobs::{JobEnd, TaskJob};
pub(crate) use teams::{MODEL_NOT_ALLOWED, Membership, ModelOwners};
