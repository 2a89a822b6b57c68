//! Toy language models through witness, prover and verifier: every equation on its own, whole proofs, false completions.

#[expect(dead_code, reason = "shared with the soundness tests")]
#[path = "../../../tests/soundness/equations.rs"]
mod equations;
mod hiding;
mod link;
mod long;
mod padded;
#[expect(dead_code, reason = "shared with the toy decoders' tests")]
#[path = "../decoder/place.rs"]
mod place;
mod reader;
mod segments;
mod text;
mod toys;
#[path = "../../src/prover/tests/view.rs"]
mod view;
mod whole;
