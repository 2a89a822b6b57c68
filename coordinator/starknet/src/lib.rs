//! A Starknet client that manages accounts and fees, sends transactions in order and tracks their
//! outcomes.
//!
//! Only `submit` deals with the contents of a proof. RPC nodes are trusted only to report the state
//! of the chain. Every transaction is hashed and signed locally, written to a journal (a
//! write-ahead log) before it is sent, and never resent under a second nonce while the first could
//! still be executed.
//!
//! The caller decides what is sent. A private key stays in memory only as long as its [`Account`],
//! and is written to disk only by `chain account`.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

pub mod abi;
pub mod account;
mod arguments;
pub mod chain;
pub mod class;
pub mod command;
mod confirmation;
pub mod declare;
pub mod deploy;
pub mod devnet;
mod error;
pub mod events;
pub mod fee;
pub mod forecast;
pub mod journal;
mod keystore;
pub mod model_cost;
mod network;
mod new_account;
mod number;
pub mod origin;
pub mod outside_execution;
pub mod paymaster;
mod provider;
pub mod receipt;
pub mod release;
pub mod rpc;
pub mod sender;
pub mod session;
pub mod submit;
pub mod terminal;
pub mod transaction;
pub mod variables;

pub use account::Account;
pub use chain::Chain;
pub use error::ChainError;
pub use starknet_rust_core::types::Felt;
