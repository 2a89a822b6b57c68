//! Models and executors that only tests need. No shipped code may depend on this crate.
//!
//! The unit tests of `obelysk-model` compile [`reference`](mod@reference) and `toy/decoder.rs` as modules of
//! their own crate, so those files reach each other only through `super`.

pub mod reference;
pub mod tiny;
pub mod toy;
