//! The relay: an HTTP server that stores audit reports within quotas, shows each owner their own,
//! and can forward them to permanent storage.
//!
//! A report is a named set of files. It is listed only once every file has arrived, matches its
//! digest and is durable. The relay has a blob store of its own, so a coordinator's garbage
//! collection never sees a report.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

mod body;
mod config;
mod error;
mod forward;
mod index;
mod marketplace;
mod owners;
mod parts;
mod report;
mod routes;
mod server;
mod service;
mod storage;
#[cfg(test)]
mod tests;

pub use config::{RelayConfig, is_local_url};
pub use error::{RelayError, RequestError};
pub use forward::Forwarder;
pub use owners::{Member, Membership};
pub use server::{MemberKeys, Relay, RelayOptions};
