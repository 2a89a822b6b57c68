//! Models through witness, prover and verifier. One program, as each would compile the prover anew.

mod decoder;
#[path = "../../tests/soundness/equations.rs"]
mod equations;
mod families;
mod golden;
mod language;
mod segment;
#[path = "../src/prover/tests/view.rs"]
mod view;
mod whole;
