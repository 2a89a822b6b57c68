//! The shielded pool contract, specified in `docs/specification/pool-contract.md`. `protocol/notes`
//! implements the same hashes and Merkle tree in Rust.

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
