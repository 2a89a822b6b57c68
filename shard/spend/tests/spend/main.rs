//! Tests the spend circuit, the prover and the zero-knowledge property. Tests of cheating provers
//! against both verifiers are in `coordinator/pool/tests/verifier`.

mod circuit;
mod golden;
mod hiding;
mod honest_proofs;
mod linear;
mod sample;
