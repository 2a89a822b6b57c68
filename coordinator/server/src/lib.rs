//! The coordinator server: it wraps the pure scheduler in [`core`](obelysk_coordinator_core) with a
//! QUIC endpoint, sessions, and result checks on blocking threads.
//!
//! This crate does the I/O and timing. It makes no scheduling decisions and knows nothing about
//! proofs: the caller supplies a [`Checker`](obelysk_net::engine::Checker), and a [`Destination`]
//! if finished proofs are to be forwarded.
//!
//! From the top down:
//!
//! 1. `startup` builds everything, and accepts connections.
//! 2. `session` serves one connection. It passes requests to `client`, `admin`, `bulk` and
//!    `services`, and these use `jobs`, `client_jobs`, `generation`, `tasks` and `delivery`.
//! 3. `shared` holds their common state. Beside it, `leadership` runs one `scheduler` per term.
//! 4. `commands` is how the others reach the scheduler. `store` and `models` track blobs, and
//!    `accounts` tracks credentials, in the replicated `records`.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]
// A lock taken in the head of a `match` or `for` is held through its body, and could block the log.
#![deny(clippy::significant_drop_in_scrutinee)]

mod accounts;
mod admin;
mod admin_queries;
mod admission;
mod bulk;
mod calibration;
mod caller;
mod catalog;
mod certificate;
mod client;
mod client_jobs;
mod clock;
mod commands;
mod config;
mod connection_limits;
mod delivery;
pub mod evidence;
mod fallback;
mod garbage;
mod generation;
mod groups;
mod handle;
mod jobs;
mod large_specs;
mod leadership;
mod limits;
mod link_test;
mod links;
mod long_jobs;
mod memory_budget;
mod model_format;
mod models;
mod observer;
pub mod overview;
mod peer_checks;
mod peer_services;
mod progress;
mod raft_membership;
mod reachability;
mod records;
pub mod recovery;
pub mod relay_access;
mod relay_keys;
pub mod replica;
mod replies;
mod scheduler;
mod services;
mod session;
mod shared;
mod sources;
mod startup;
mod state;
mod store;
mod submit;
mod supply;
mod tasks;
mod team_models;
mod team_requests;
mod team_service;
mod team_uploads;
mod write_health;

pub use accounts::is_cancellation;
pub use config::{CoordinatorConfig, CoordinatorError, LocalConfig, SubmitSettings};
pub use delivery::admission::{AUDIT_CLIENT, SERVE_CLIENT, STARKNET_CLIENT};
pub use delivery::checkpoints::Checkpoints;
pub use delivery::checkpoints::Fee;
pub use delivery::destination::{Delivery, Destination};
pub use delivery::state::SubmissionStatus;
pub use delivery::status::SUBMISSIONS_SERVICE;
pub use generation::placement_plan;
pub use handle::Handle;
pub use jobs::JobHandle;
pub use observer::{DONE, Entry, FAILED, Id, JobSummary, Replay, replay};
pub use progress::{JobResult, Phase, Progress};
pub use raft_membership::STANDALONE_REFUSAL;
pub use startup::Coordinator;
pub use state::CoordinatorState;
pub use store::StoreError;
pub use submit::{Submitter, submit_remote, submit_remote_as};
pub use tasks::state::Registrar;
