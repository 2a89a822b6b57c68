//! Has a cluster generate and prove an answer, and verifies it. This machine needs no weights.
//!
//! Usage: `cargo run --release -p obelysk-sdk --example cluster ADDRESS CREDENTIAL MODEL MODEL_ID`.
//! `docs/guides/rust.md` says where each argument comes from.

use obelysk_sdk::{Cluster, Home, ProveOptions, Request, Verified, Verifier};
use std::error::Error;

const PROMPT: &str = "Once upon a time";

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [address, credential, model, model_id] = &args[..] else {
        return Err("usage: cluster ADDRESS CREDENTIAL MODEL MODEL_ID".into());
    };
    let cluster = Home::find()?.cluster(address, Some(credential.as_ref()))?;
    let verified = run(&cluster, model, model_id).map_err(|error| error.to_string())?;
    println!("{PROMPT}{}", verified.texts()[0].completion);
    println!("accepted at {:.1} bits", verified.security_bits());
    for warning in verified.warnings() {
        println!("warning: {warning}");
    }
    Ok(())
}

pub(crate) fn run(cluster: &Cluster, name: &str, id: &str) -> Result<Verified, Box<dyn Error>> {
    // This downloads the registration and the tokenizer. The coordinator could send those of a
    // cheaper model, so compare the id with one that you got elsewhere.
    let model = cluster.open(name)?;
    let offered_id = model.id().map(|byte| format!("{byte:02x}")).concat();
    if offered_id != id {
        return Err(format!("the cluster's `{name}` has the id {offered_id}").into());
    }

    // The answer is only the cluster's claim until its proof has been verified.
    let answer = cluster.generate(&model, &Request::new(PROMPT).max_tokens(8))?;
    let proof = cluster.prove(&model, &answer, &ProveOptions::default())?;
    let verifier = Verifier::new(&model)
        .prompt(PROMPT)
        .completion(answer.completion())
        .max_tokens(8);
    Ok(verifier.verify(&proof)?)
}
