//! Helpers that the tests of several crates share. No shipped code may depend on this crate.

pub mod bucket;
mod folders;
pub mod http;
mod ports;
mod random;
mod sweep;

pub use folders::target_tmp;
pub use ports::free_address;
pub use random::SplitMix64;
pub use sweep::{quick_or_long, sample};
