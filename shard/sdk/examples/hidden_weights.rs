//! Proves an answer without revealing the weights or the prompt, and later reveals the prompt.
//!
//! Usage: `cargo run --release -p obelysk-sdk --example hidden_weights [CHECKPOINT]`.
//! The first run registers the checkpoint, by default the built-in `pocket`, as `hidden-example`.

use obelysk_sdk::{
    HiddenParts, Home, ProveOptions, Purpose, RegisterOptions, Request, Verified, Verifier,
    WarningCode,
};
use std::error::Error;

const NAME: &str = "hidden-example";
const PROMPT: &str = "And it came to pass";

fn main() -> Result<(), Box<dyn Error>> {
    let checkpoint = std::env::args().nth(1).unwrap_or("pocket".into());
    let verified = run(&Home::find()?, &checkpoint).map_err(|error| error.to_string())?;
    let text = &verified.texts()[0];
    println!("with the opening: {:?}, {:?}", text.prompt, text.completion);
    Ok(())
}

pub(crate) fn run(home: &Home, checkpoint: &str) -> Result<Verified, Box<dyn Error>> {
    // Each registration masks the weights with a new secret and gets a new id, so register once.
    if !home.names().contains(&NAME.into()) {
        let options = RegisterOptions::default().purpose(Purpose::Private);
        home.register(checkpoint, NAME, &options)?;
    }
    let model = home.open(NAME)?;
    let answer = model.generate(&Request::new(PROMPT).max_tokens(4))?;
    let options = ProveOptions::default().hide(HiddenParts {
        prompt: true,
        completion: false,
    });
    let proof = model.prove_with(&answer, &options)?;
    // Each proof uses up some of the masks. `Home::renew` makes new ones.
    println!("proofs left: {}", model.proofs_left().unwrap_or(0));

    // Anyone can verify the proof, if they accept that a hidden prompt could dictate the answer.
    let verifier = Verifier::new(&model);
    let public = verifier.clone().allow(&[WarningCode::HIDDEN_PROMPT]);
    let public = public.verify(&proof)?;
    let text = &public.texts()[0];
    println!(
        "without the opening: {:?}, {:?}",
        text.prompt, text.completion
    );

    // The opening reveals the prompt. Give it only to those who may read that.
    let opening = proof.opening().ok_or("the proof hides no text")?;
    let verifier = verifier.opening(opening.clone()).prompt(PROMPT);
    Ok(verifier.verify(&proof)?)
}
