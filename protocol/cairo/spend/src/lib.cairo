//! The contract class that verifies spend proofs. It mirrors the Rust verifier in `protocol/spend`;
//! `docs/specification/pool-proof.md` specifies both.
//!
//! Each module follows the Rust file of the same name. A failed check panics. The class has no
//! storage, no owner and no constructor, and makes no system calls.

mod circuit;
mod code;
mod kernels;
mod permutation;
mod shape;
mod statement;
mod steps;
mod verifier;

#[starknet::contract]
pub mod SpendVerifier {
    #[storage]
    struct Storage {}

    /// Panics unless `proof` is a valid proof of `statement`, which consists of ten felts.
    #[external(v0)]
    fn verify(self: @ContractState, statement: Span<felt252>, proof: Span<felt252>) {
        crate::verifier::verify(statement, proof);
    }
}
