//! A local proxy that verifies each response of `obelysk serve` before a client can act on it.
//!
//! A request in any API becomes a chat request (`prepare`). Its stream is read within limits
//! (`stream`), and in a chat without tools, text goes on at once (`hold`, `unproved`). The proxy
//! verifies that one exchange (`verify`), and writes the rest of the turn from the verified message (`reply`).
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

mod args;
mod body;
mod delivery;
mod error;
mod evidence;
mod guard;
mod hold;
mod model;
mod prepare;
mod proxy;
mod reply;
mod routes;
mod seeds;
mod start;
mod state;
mod stream;
mod turn;
mod unproved;
mod upstream;
mod verify;

pub use args::ProxyArgs;
pub use error::StartError;
pub use model::TrustedModel;
pub use proxy::Severity;
pub use start::{Listening, start};
