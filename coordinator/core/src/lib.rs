//! The cluster's scheduler: a pure function from state and input to effects. It uses no clock,
//! network, threads, randomness or hash maps.
//!
//! It maintains these invariants:
//!
//! - Every lease has a unique number, its *epoch*.
//! - An item has at most one accepted result until that is explicitly retracted
//!   ([`JobEvent::Redo`]).
//! - A result counts only for the inputs that it was computed from.
//! - A node is quarantined only for a result that arrived intact and is wrong.
//!
//! A proof has a forward, a commit and a prove item for each layer group. Forward results (hidden
//! states) are trusted until the group's commit, which recomputes them, contradicts them.
//!
//! A job that compresses or registers has items of the kind `Task`, for the steps of its graph (`task_graph`).
//! Their results are checked by a vote, or by the coordinator's verifier.
//!
//! [`ledger`] contains the part of the state that survives a change of leader. It is a pure
//! function of the log.
//!
//! The modules form layers, and each imports only from its own layer or those before it, without
//! cycles:
//!
//! 1. Plain data: `types`, `limits`, `outcome`, `fact`, `messages`, `task_messages` and `inconsistency`.
//! 2. Data structures that know nothing of [`State`], such as `leases`, `agenda`, `fleet`, `job`
//!    and [`ledger`].
//! 3. `state`, which combines them.
//! 4. The methods of [`State`] by topic, such as `members`, `results`, `verdicts` and `schedule`.
//! 5. `apply`, which passes each input to its handler. Start reading there.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

mod acceptance;
mod advance;
mod agenda;
mod apply;
mod audit;
pub mod autoscale;
mod choose;
pub mod demand;
mod departures;
mod estimates;
mod fact;
mod fleet;
mod gpu_memory;
mod gpu_speed;
mod groups;
mod hedge;
mod inconsistency;
mod item_cost;
mod job;
mod leases;
pub mod ledger;
mod limits;
mod links;
#[cfg(test)]
mod lying_stage_tests;
mod member_table;
mod members;
mod messages;
mod migration;
mod needs;
mod outbox;
mod outcome;
mod partition;
mod persistence;
mod placement;
mod plan;
mod rate_limit;
mod readmission;
mod reservations;
mod restore;
mod results;
mod schedule;
mod share_table;
mod shares;
mod spare_nodes;
mod state;
mod state_holders;
mod stored;
mod task_graph;
mod task_messages;
mod task_nodes;
mod tasks;
mod ticket_table;
mod tickets;
mod types;
mod verdicts;
pub mod view;
mod votes;
mod weights;
mod worker_set;
mod workers;

pub use obelysk_coordinator_consensus::MAX_TERM;

pub use fact::{CostEstimates, Fact, RunChange};
pub use fleet::MAX_FAULTS;
pub use limits::{MAX_ATTEMPTS, MAX_JOBS, MAX_NODE_DEATHS};
pub use messages::{Effect, Input};
pub use outbox::Outbox;
pub use outcome::{JobEvent, JobFailure, Report};
pub use share_table::DEFAULT_PRIORITY;
pub use state::State;
pub use task_messages::{
    TaskCheck, TaskEffect, TaskInput, TaskOffer, TaskProgress, TaskRecord, TaskRequest,
    TaskSettings,
};
pub use types::{JobId, Needs, NodeId, Policy, Work};
pub use votes::describe_node;
