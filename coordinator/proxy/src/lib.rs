//! A local proxy that verifies each response of `obelysk serve` before a client can act on it.
//!
//! A request in any API becomes a chat request (`prepare`). Its stream is read within limits
//! (`stream`), and in a chat without tools, text goes on at once (`hold`, `unproved`). The proxy
//! verifies that one exchange (`verify`), and writes the rest of the turn from the verified message (`reply`).
//! With `--sample`, the receipt releases a turn, and only a few proofs are demanded afterwards (`sample`).
//! `export` turns what it has kept into one file for others.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

mod args;
mod body;
mod delivery;
mod error;
mod evidence;
mod exchange;
mod export;
mod guard;
mod hold;
mod model;
mod prefixes;
mod prepare;
mod proxy;
mod reply;
mod routes;
mod sample;
mod seeds;
mod start;
mod state;
mod stream;
mod turn;
mod unproved;
mod upstream;
mod verdict;
mod verify;

pub use args::ProxyArgs;
pub use error::StartError;
pub use export::{ExportArgs, Exported, export};
pub use model::TrustedModel;
pub use proxy::Severity;
pub use start::{Listening, start};
