//! The Obelysk coordinator as a library. This crate re-exports the crates below `coordinator/`
//! under one name, including the two parts with further dependencies: proof checking and on-chain
//! submission.
//!
//! [`core`] is the pure scheduler; [`blobs`] is the content-addressed store; [`consensus`] keeps
//! the durable log; [`identity`] manages membership; [`server`] handles network I/O and timers.
//! These are all independent of the proof system. [`checker`] checks proofs, and `onchain`, with the
//! default feature `starknet`, submits them to a contract. Applications need only [`SdkExtension`].
#![forbid(unsafe_code)]

#[cfg(feature = "tools")]
pub mod bench;
pub mod local_cluster;
#[cfg(feature = "starknet")]
pub mod onchain;
mod sdk_extension;

pub use obelysk_coordinator_checker as checker;
pub use obelysk_coordinator_core as core;
pub use obelysk_coordinator_identity as identity;
pub use obelysk_coordinator_server as server;
pub use obelysk_coordinator_server::{evidence, replica};

/// The durable log: its interface, an implementation for a single coordinator, and
/// [`raft`](consensus::raft) for several coordinators.
pub mod consensus {
    pub use obelysk_coordinator_consensus::*;
    pub use obelysk_coordinator_raft as raft;
}

/// The cluster's durable state, including the documents of its certificate authority.
pub mod ledger {
    pub use obelysk_coordinator_core::ledger::*;
    pub use obelysk_coordinator_identity::LedgerStorage;
}

/// Content-addressed blob storage.
pub mod blobs {
    pub use obelysk_coordinator_blobs::*;
}

pub use blobs::{BlobError, Blobs};
pub use checker::{ProofChecker, SuiteChecker};
pub use identity::Admissions;
pub use replica::{Replica, ReplicaError};
pub use sdk_extension::SdkExtension;
pub use server::{
    Coordinator, CoordinatorConfig, CoordinatorError, CoordinatorState, Delivery, Destination,
    Handle, JobHandle, JobResult, LocalConfig, Phase, Progress, Submitter, submit_remote,
    submit_remote_as,
};
