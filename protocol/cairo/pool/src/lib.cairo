//! A shielded pool. `protocol/notes` is its hashes and its tree in Rust, `docs/pool-contract.md` its reference.

pub mod asset;
pub mod bounds;
pub mod contract;
pub mod digest;
pub mod hash;
pub mod interface;
pub mod poseidon2;
pub mod store;
pub mod token;
pub mod tree;
