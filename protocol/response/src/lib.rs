//! Connects an API request and its response with the token ids of a proof.
//!
//! The server and every verifier run this code, so they cannot disagree. It opens no file or
//! connection and reads no clock, and therefore also runs in browsers.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

pub mod grammar;
pub mod json;
pub mod reply;
pub mod schema;
pub mod seed;
pub mod verify;
