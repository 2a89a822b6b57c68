//! Runs toy int8 decoders through witness generation, prover and verifier: each equation
//! separately, complete proofs, and false completions.

mod end_to_end;
pub mod fixture;
mod forged;
pub mod forger;
mod function_tables;
mod segments;
mod tiles;
pub mod toys;
mod wide;
