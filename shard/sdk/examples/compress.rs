//! Compresses a proof, and verifies it with a key that does not come from the prover.
//!
//! Usage: `cargo run --release -p obelysk-sdk --example compress [MODEL]`.
//! It takes minutes and about 6 GB of memory, even with the default model, the built-in `pocket`.

use obelysk_sdk::{CompressOptions, Home, Request, Verified, Verifier};
use std::error::Error;

const PROMPT: &str = "And it came to pass";

fn main() -> Result<(), Box<dyn Error>> {
    let model = std::env::args().nth(1).unwrap_or("pocket".into());
    let verified = run(&Home::find()?, &model).map_err(|error| error.to_string())?;
    println!("{PROMPT}{}", verified.texts()[0].completion);
    Ok(())
}

pub(crate) fn run(home: &Home, model: &str) -> Result<Verified, Box<dyn Error>> {
    let model = home.open(model)?;
    let answer = model.generate(&Request::new(PROMPT).max_tokens(8))?;
    let proof = model.prove(&answer)?;
    let small = model.compress(&proof, &CompressOptions::default())?;
    let [before, after] = [proof.bytes(), small.bytes()].map(<[u8]>::len);
    println!("from {before} to {after} bytes");

    // A key stands for the model and the lengths. A verifier derives it once, and can then keep it.
    let lengths = answer.sequences()[0];
    let key = model.verification_key(lengths.prompt, Some(lengths.completion))?;
    let verifier = Verifier::new(&model).key(key).prompt(PROMPT);
    Ok(verifier.verify(&small)?)
}
