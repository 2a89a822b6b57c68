//! Tests the inputs of the Starknet verifier contract: the programs (circuits encoded as felts) of
//! toy models, the interpreter that re-verifies honest proofs from those programs, and the encoding
//! and decoding of calldata.
//!
//! The modules that make proofs compile the prover again, so they need the feature `long-tests`.

#[path = "../../shard/tests/decoder/toys.rs"]
#[expect(dead_code, reason = "shared with the toy decoders' tests")]
mod toys;

// The toy int16 decoders.
#[cfg(feature = "long-tests")]
#[path = "../../shard/tests/int16/toys.rs"]
mod wide_toys;

#[cfg(feature = "long-tests")]
mod calls;
#[cfg(feature = "long-tests")]
mod features;
#[cfg(feature = "long-tests")]
mod forecast;
mod golden;
#[cfg(feature = "long-tests")]
mod groups;
#[cfg(feature = "long-tests")]
mod int16;
#[cfg(feature = "long-tests")]
mod joint;
#[cfg(feature = "long-tests")]
mod one_witness;
mod programs;
#[cfg(feature = "long-tests")]
mod proofs;
#[cfg(feature = "long-tests")]
mod published;
