//! Completes a prompt, proves the completion and verifies the proof, all in this process.
//!
//! Usage: `cargo run --release -p obelysk-sdk --example prove_and_verify [MODEL [PROMPT]]`.
//! The default model, `pocket`, is built in and needs no download.

use obelysk_sdk::{Event, Home, Request, Verified, Verifier};
use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let model = args.next().unwrap_or("pocket".into());
    let prompt = args.next().unwrap_or("And it came to pass".into());
    // The SDK prints nothing itself, and a model's first use downloads and registers it.
    let home = Home::find()?.on_event(|event| match event {
        Event::Progress { stage, done: 0, .. } => eprintln!("{stage}..."),
        Event::Note(note) => eprintln!("note: {note}"),
        _ => {}
    });
    let verified = run(&home, &model, &prompt).map_err(|error| error.to_string())?;
    println!("{prompt}{}", verified.texts()[0].completion);
    println!("accepted at {:.1} bits", verified.security_bits());
    Ok(())
}

pub(crate) fn run(home: &Home, model: &str, prompt: &str) -> Result<Verified, Box<dyn Error>> {
    let model = home.open(model)?;
    let answer = model.generate(&Request::new(prompt).max_tokens(8))?;
    let proof = model.prove(&answer)?;

    // Without the prompt and the completion, any valid proof of this model would be accepted.
    let verifier = Verifier::new(&model)
        .prompt(prompt)
        .completion(answer.completion())
        .max_tokens(8);
    Ok(verifier.verify(&proof)?)
}
