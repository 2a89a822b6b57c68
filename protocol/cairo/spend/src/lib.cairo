//! The verifier of a spend as a class: the twin of `protocol/spend`, as `docs/pool-proof.md` specifies both.
//!
//! Each module follows the Rust file of its name. A failed check panics. The class has no storage, no owner and no constructor, and
//! makes no system call.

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

    /// Returns only if `proof` is a proof of the statement with these ten felts.
    #[external(v0)]
    fn verify(self: @ContractState, statement: Span<felt252>, proof: Span<felt252>) {
        crate::verifier::verify(statement, proof);
    }
}
