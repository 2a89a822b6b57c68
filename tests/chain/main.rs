//! Tests the inputs of the Starknet verifier contract: the programs (circuits encoded as felts) of
//! toy models, the interpreter that re-verifies honest proofs from those programs, and the encoding
//! and decoding of calldata.

#[path = "../../shard/tests/decoder/toys.rs"]
#[expect(dead_code, reason = "shared with the toy decoders' tests")]
mod toys;

// The toy int16 decoders.
#[path = "../../shard/tests/int16/toys.rs"]
mod wide_toys;

mod calls;
mod features;
mod forecast;
mod golden;
mod groups;
mod int16;
mod joint;
mod one_witness;
mod programs;
mod proofs;
mod published;
