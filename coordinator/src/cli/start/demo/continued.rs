//! Implements `obelysk demo --continued`, which proves a text in two steps. The second proof covers
//! only the tokens that the first one lacks.

use super::{DEFAULT_NODES, Outcome, first_prompt, name_to_type, save_and_verify};
use crate::cli::args::DemoArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex, plural};
use crate::cli::common::shell::quote;
use crate::cli::proving::{proof_report, verify};
use obelysk_runtime::models::pocket::{POCKET, POCKET_INT16};
use obelysk_sdk::{
    DeviceChoice, Inference, Message, Model, Prompt, ProveOptions, Prover, RegisterOptions, Request,
};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The second message to a model with a chat template.
const FOLLOW_UP: &str = "Tell me more.";

/// Opens the built-in model under its second name, registering it first if necessary. A stored
/// `pocket` may be an int8 decoder, which cannot continue a proof.
pub(super) fn open_pocket(out: &Out, home: &Home) -> Result<Model, Failure> {
    if home.names().iter().any(|name| name == POCKET_INT16) {
        return home.open_registered(out, POCKET_INT16);
    }
    let options = RegisterOptions::default();
    Ok(home.sdk(out).register(POCKET, POCKET_INT16, &options)?)
}

/// An answer with its verified proof.
struct Step {
    inference: Inference,
    outcome: Outcome,
    file: PathBuf,
}

/// What both steps share.
struct Demo<'a> {
    out: &'a Out,
    home: &'a Home,
    model: &'a Model,
    prover: Prover,
    max_tokens: usize,
}

/// Proves and verifies an answer, and then one that continues it.
pub(super) fn run(out: &Out, home: &Home, args: &DemoArgs, model: &Model) -> Result<(), Failure> {
    let prover = home.sdk(out).prover(DeviceChoice::Cpu)?;
    // A model that cannot continue a proof is refused before it generates anything.
    prover.check(model, &ProveOptions::default().continuable(true), false)?;
    let mut demo = Demo {
        out,
        home,
        model,
        prover: prover.nodes(args.nodes.unwrap_or(DEFAULT_NODES)),
        max_tokens: args.max_tokens,
    };
    let (text, prompt) = first_prompt(args, model.folder());
    let first = demo.step(prompt.clone(), None, first_file(&args.out))?;
    demo.print(&format!("Step 1: completed and proved “{text}”"), &first);
    let prompt = next_prompt(prompt, &first.inference);
    let second = demo.step(prompt, Some(&first), args.out.clone())?;
    demo.print("Step 2: went on, and proved only the new tokens", &second);

    out.json(&json!({
        "prompt": text,
        "model_id": hex(&model.folder().id),
        "accepted": true,
        "steps": [demo.json(&first), demo.json(&second)],
        "fidelity": crate::cli::model::commands::fidelity_report(out, model.folder()),
    }));
    out.field(
        "check it again",
        format_args!(
            "obelysk verify {} {} --model {}",
            quote(&first.file),
            quote(&second.file),
            quote(name_to_type(home, args, model.folder()))
        ),
    );
    Ok(())
}

/// Returns the first step's file, which lies beside the second one's: `proof.first.obk`.
fn first_file(second: &Path) -> PathBuf {
    second.with_extension("first.obk")
}

/// Returns a prompt that begins with the first step's whole text.
fn next_prompt(first: Prompt, answer: &Inference) -> Prompt {
    match first {
        Prompt::Messages(mut messages) => {
            messages.push(Message::new("assistant", answer.completion()));
            messages.push(Message::new("user", FOLLOW_UP));
            Prompt::Messages(messages)
        }
        _ => Prompt::Ids(answer.ids().to_vec()),
    }
}

impl Demo<'_> {
    /// Generates an answer, proves it into `file` and verifies that.
    fn step(
        &mut self,
        prompt: Prompt,
        earlier: Option<&Step>,
        file: PathBuf,
    ) -> Result<Step, Failure> {
        let request = Request::new(prompt).max_tokens(self.max_tokens);
        let inference = self.model.generate(&request)?;
        let mut proving = ProveOptions::default().continuable(true);
        let mut verifying = verify::options(self.home, self.model.folder());
        // The verifier starts from the checkpoint of its own verdict, never from the prover's.
        if let Some(checkpoint) = earlier.and_then(|step| step.outcome.verdict.checkpoint()) {
            proving = proving.parent(checkpoint);
            verifying = verifying.checkpoint(checkpoint);
        }
        let proof = self.prover.prove(self.model, &inference, &proving)?;
        let outcome = save_and_verify(self.model, proof, &file, &verifying)?;
        Ok(Step {
            inference,
            outcome,
            file,
        })
    }

    fn print(&self, heading: &str, step: &Step) {
        let Outcome {
            proof,
            verdict,
            verify_seconds,
        } = &step.outcome;
        let (out, size) = (self.out, proof.bytes().len());
        out.heading(heading);
        proof_report::print_details(out, proof);
        out.heading("Verified without the model's weights");
        let (folder, decoder) = (self.model.folder(), self.model.text_decoder());
        verify::print(out, folder, decoder, verdict, size, *verify_seconds);
        let tokens = plural(verdict.accepted().ids.len(), "token");
        out.field(
            "inherited",
            format_args!("{} of {tokens}", verdict.inherited_tokens()),
        );
        out.field(
            "proof file",
            format_args!("{} ({})", step.file.display(), format_size(size as u64)),
        );
    }

    fn json(&self, step: &Step) -> Value {
        let Outcome {
            proof,
            verdict,
            verify_seconds,
        } = &step.outcome;
        let accepted = verdict.accepted();
        let decoder = self.model.text_decoder();
        json!({
            "ids": accepted.ids,
            "texts": decoder.decode_sequences(&accepted.ids, &accepted.sequences),
            "inherited_tokens": verdict.inherited_tokens(),
            "nodes": proof.nodes(),
            "seconds": proof.proving_time().as_secs_f64(),
            "core_seconds": proof.cpu_time().as_secs_f64(),
            "proof": step.file,
            "proof_bytes": proof.bytes().len(),
            "security_bits": accepted.security_bits,
            "verify_seconds": verify_seconds,
            "warnings": verify::warnings(verdict),
            "warning_codes": verify::warning_codes(verdict),
        })
    }
}
