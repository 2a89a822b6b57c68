//! Toy language models through witness, prover and verifier: every equation on its own, whole proofs, false completions.

mod biases;
mod budget;
mod hiding;
mod link;
mod long;
mod padded;
mod reader;
mod segments;
mod text;
mod toys;
mod whole;
