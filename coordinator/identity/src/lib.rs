//! Manages a cluster's identities: join tokens, members, clients and evictions.
//!
//! [`Authority`] issues certificates. [`Registry`] is the pure state that makes admission
//! decisions. [`Admissions`] persists both in a [`Storage`] and is the server's entry point. The
//! crate does no networking and does not depend on how the log is stored.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]
// A lock taken in the head of a `match` or `for` is held through its body, and could block the log.
#![deny(clippy::significant_drop_in_scrutinee)]

mod admissions;
mod authority;
mod ledger;
mod registry;
mod storage;

pub use admissions::{Admissions, TokenRequest};
pub use authority::{ADMIN_CERT_LIFETIME_S, Authority, SERVER_CERT_LIFETIME_S, is_renewal_due};
pub use ledger::LedgerStorage;
pub use obelysk_coordinator_core::ledger::Document;
pub use registry::Applicant;
pub use registry::{
    AdmissionError, ClientRecord, MAX_SKEW_S, Member, Registry, TokenRecord, UNLIMITED_USES,
};
pub(crate) use storage::MemoryStorage;
pub use storage::{FileStorage, Storage, StorageError};

#[cfg(test)]
mod tests;
