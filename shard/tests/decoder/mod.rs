//! Toy decoders through witness, prover and verifier: every equation on its own, whole proofs, false completions.

mod forged;
pub mod forger;
mod opened;
pub mod place;
mod segments;
mod tiles;
mod toys;
mod whole;
mod wide;
