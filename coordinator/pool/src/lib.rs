//! Client side of the shielded pool: keys, the wallet file, encrypted memos, chain scanning,
//! payments, the relayer, and the CLI commands for all of these.
//!
//! Keys and note openings never leave this machine, and no node is queried about an individual
//! note: every wallet reads all events. A proof is generated only when it is about to be sent,
//! because anyone who has seen a proof can submit it. Mainnet is refused.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

mod address;
mod amount;
mod batch;
pub mod command;
mod contract;
mod error;
mod event;
mod forecast;
mod keys;
mod ledger;
mod linkability;
pub mod memo;
mod note_selection;
mod payer;
mod payment;
mod phrase;
mod random;
mod relay;
mod scan;
mod spend;
mod text;
mod wallet;

pub use address::Address;
pub use error::PoolError;
pub use keys::Keys;
pub use wallet::Wallet;
