//! Prints a new proof: what it states, what it cost, and how to check it.

use super::expectations::sampling_flags;
use super::prompts::Prompts;
use super::score_report::ScoredSequences;
use super::texts::{print_classification, sampling_params, sequence_lengths};
use super::{hidden_text, verify};
use crate::cli::args::ProveArgs;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::starknet::model_cost::JobCost;
use obelysk_sdk::{Inference, Model, Proof};

/// The result of `prove`.
pub struct ProofReport {
    pub model: Model,
    /// The prompts, and the lines of a batch that were skipped.
    pub lines: Prompts,
    pub inference: Inference,
    pub proof: Proof,
    /// The cost on Starknet, if the proof is meant for a contract.
    pub chain_cost: Option<JobCost>,
}

impl ProofReport {
    pub fn print(&self, out: &Out, home: &Home, args: &ProveArgs) {
        let Self {
            model,
            lines,
            inference,
            proof,
            chain_cost,
        } = self;
        let scored = ScoredSequences::from(inference);
        let sequences = inference.sequences();
        let opening = proof.opening_path(&args.out);
        let proofs_left = model.proofs_left();
        // Without a coordinator the answer was computed here, so nobody else could have chosen it.
        let warnings = match args.coordinator {
            Some(_) => scored.model_warnings(home, model.folder()),
            None => Vec::new(),
        };
        out.json(&serde_json::json!({
            "model_id": hex(&model.id()), "model_folder": model.path(), "proofs_left": proofs_left,
            "proof": args.out, "opening": opening, "proof_bytes": proof.bytes().len(),
            "mode": proof.mode() as u8, "nodes": proof.nodes(), "phases": proof.phases(),
            "seconds": proof.proving_time().as_secs_f64(),
            "core_seconds": proof.cpu_time().as_secs_f64(),
            "peak_memory_bytes": proof.peak_memory_bytes(), "starknet": chain_cost,
            "tokens": inference.ids().len(), "ids": inference.ids(),
            "sequences": sequence_lengths(sequences), "sampling": sampling_params(sequences),
            "texts": inference.texts(), "ends": inference.ends(), "scores": scored.scores_json(),
            "classification": proof.classification(), "warnings": warnings,
            "refused": lines.skipped, "ignored": lines.ignored, "lines": lines.line_numbers(),
        }));
        scored.print(out, model.text_decoder());
        if let Some(result) = proof.classification() {
            print_classification(out, result);
        }
        out.field("proof", args.out.display());
        if let Some(path) = opening {
            out.field(
                "opening",
                format_args!(
                    "{}: anyone with this file can read what the proof hides (verify --opening)",
                    path.display()
                ),
            );
        }
        print_details(out, proof);
        if let Some(left) = proofs_left {
            out.field("proofs left", left);
        }
        let sampling = sequences.first().and_then(|sequence| sequence.sampling);
        let flags = sampling.map_or_else(String::new, sampling_flags) + &scored.verify_flags();
        let name = name_for_verify(home, model, &args.model);
        out.field(
            "check it",
            format_args!(
                "obelysk verify {} --model {name}{flags}",
                args.out.display()
            ),
        );
        verify::print_warnings(out, &warnings);
    }
}

/// Returns the `--model` with which `verify` finds the model that the user called `name`. A model
/// that came from a coordinator has no name on this machine.
pub fn name_for_verify(home: &Home, model: &Model, name: &str) -> String {
    if model.path().starts_with(home.cache()) {
        model.path().display().to_string()
    } else {
        name.to_owned()
    }
}

/// Prints a proof's size and time.
pub fn print_cost(out: &Out, proof: &Proof) {
    out.field("proof size", format_size(proof.bytes().len() as u64));
    out.field(
        "time",
        format_args!(
            "{:.2} s wall, {:.2} s CPU",
            proof.proving_time().as_secs_f64(),
            proof.cpu_time().as_secs_f64()
        ),
    );
}

/// Prints a proof's size and cost. Memory and phases need `--verbose`.
pub fn print_details(out: &Out, proof: &Proof) {
    print_cost(out, proof);
    if proof.nodes() > 0 {
        out.field("nodes", proof.nodes());
    }
    if !out.verbose() {
        return;
    }
    out.field("tokens", hidden_text::display_ids(proof.token_ids()));
    out.field("mode", proof.mode() as u8);
    out.field("peak memory", format_size(proof.peak_memory_bytes()));
    for phase in proof.phases() {
        let cpu = phase
            .core_seconds
            .map(|seconds| format!(", {seconds:.2} s CPU"))
            .unwrap_or_default();
        out.field(
            &format!("  {}", phase.name),
            format_args!("{:.2} s{cpu}", phase.seconds),
        );
    }
}
