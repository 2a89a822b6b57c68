//! Prints the result of `prove`: what a new proof or a detached job states, what it cost, and which
//! command comes next.

use super::continuing::{self, Earlier};
use super::expectations::sampling_flags;
use super::prompts::Prompts;
use super::score_report::ScoredSequences;
use super::texts::{print_classification, sampling_params, sequence_lengths};
use super::{hidden_text, verify};
use crate::cli::args::ProveArgs;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::common::shell::quote;
use crate::cli::starknet::model_cost::JobCost;
use obelysk_sdk::{CompressedProof, DetachedJob, Inference, JobId, Model, Proof};
use serde_json::{Value, json};
use std::path::Path;

/// The inputs to the report of `prove` that are known before the job runs.
pub(crate) struct ProofReport<'a> {
    pub args: &'a ProveArgs,
    pub model: &'a Model,
    /// The prompts, and the lines of a batch that were skipped.
    pub lines: Prompts,
    pub inference: Inference,
    /// The cost on Starknet, if the proof is meant for a contract.
    pub chain_cost: Option<JobCost>,
    /// The file that the proof continues.
    pub earlier: Option<Earlier>,
}

impl ProofReport<'_> {
    /// Prints the proof, which was saved at `path`, or else its compressed form was.
    pub(crate) fn print_proof(
        &self,
        out: &Out,
        home: &Home,
        proof: &Proof,
        compressed: Option<&CompressedProof>,
        path: &Path,
    ) {
        let model = self.model;
        let scored = ScoredSequences::from(&self.inference);
        let opening = proof.opening_path(path);
        // Without a coordinator the answer was computed here, so nobody else could have chosen it.
        let warnings = match self.args.coordinator {
            Some(_) => scored.model_warnings(home, model.folder()),
            None => Vec::new(),
        };
        let mut result = self.with_statement(json!({
            "job": proof.job(), "proof": path, "opening": opening,
            "proof_bytes": proof.bytes().len(), "mode": proof.mode() as u8, "nodes": proof.nodes(),
            "phases": proof.phases(), "seconds": proof.proving_time().as_secs_f64(),
            "core_seconds": proof.cpu_time().as_secs_f64(),
            "peak_memory_bytes": proof.peak_memory_bytes(),
            "times_multiplied": proof.times_multiplied(),
            "classification": proof.classification(), "warnings": warnings,
            "checkpoint": proof.checkpoint().map(|checkpoint| hex(checkpoint.id())),
            "inherited_tokens": proof.inherited_tokens(), "new_tokens": proof.new_tokens(),
            "links": proof.links(), "why_not_inherited": proof.why_not_inherited(),
        }));
        if let Some(compressed) = compressed {
            result["proof_bytes"] = json!(compressed.bytes().len());
            result["original_bytes"] = json!(proof.bytes().len());
            result["key"] = json!(compressed.key().to_string());
        }
        out.json(&result);
        scored.print(out, model.text_decoder());
        if let Some(result) = proof.classification() {
            print_classification(out, result);
        }
        out.field("proof", path.display());
        if let Some(path) = opening {
            out.field(
                "opening",
                format_args!(
                    "{}: anyone with this file can read what the proof hides (verify --opening)",
                    path.display()
                ),
            );
        }
        let earlier = self.earlier.as_ref();
        continuing::print(out, proof, earlier);
        print_details(out, proof);
        if let Some(compressed) = compressed {
            let size = format_size(compressed.bytes().len() as u64);
            out.field("compressed to", size);
            out.field("key", compressed.key());
        }
        if let Some(left) = model.proofs_left() {
            out.field("proofs left", left);
        }
        let name = name_for_verify(home, model, &self.args.model);
        let constraint = self.args.completions.constraint.flags();
        let before = earlier.map_or("", |earlier| earlier.verify_args(proof));
        out.field(
            "check it",
            verify_command(before, path, &name, scored) + &constraint,
        );
        verify::print_warnings(out, &warnings);
    }

    /// Prints a job that continues without this process, and the commands that follow it.
    pub(crate) fn print_detached(&self, out: &Out, home: &Home, job: &DetachedJob) {
        let id = job.status.id;
        let state = job.status.state.name();
        out.json(&self.with_statement(json!({ "job": id, "joined": job.joined, "state": state })));
        if job.joined {
            out.note(&format!(
                "joined job {id}, which was submitted earlier with the same input"
            ));
        }
        ScoredSequences::from(&self.inference).print(out, self.model.text_decoder());
        out.field("job", id);
        out.field("state", format_args!("{state}; no proof is verified yet"));
        if let Some(left) = self.model.proofs_left() {
            out.field("proofs left", left);
        }
        let address = self.args.coordinator.as_deref().unwrap_or_default();
        let model = name_for_verify(home, self.model, &self.args.model);
        print_job_commands(
            out,
            id,
            address,
            self.args.client.as_deref(),
            Some((&model, "proof.obk")),
        );
    }

    /// Adds the keys that describe the job's statement to a JSON object.
    fn with_statement(&self, mut result: Value) -> Value {
        let Self {
            model,
            lines,
            inference,
            ..
        } = self;
        let sequences = inference.sequences();
        let statement = json!({
            "model_id": hex(&model.id()), "model_folder": model.path(),
            "proofs_left": model.proofs_left(), "starknet": self.chain_cost,
            "tokens": inference.ids().len(), "ids": inference.ids(),
            "sequences": sequence_lengths(sequences), "sampling": sampling_params(sequences),
            "texts": inference.texts(), "ends": inference.ends(), "out_of_range": inference.out_of_range(),
            "scores": ScoredSequences::from(inference).scores_json(),
            "decoding": ScoredSequences::from(inference).decoding_json(),
            "refused": lines.skipped, "ignored": lines.ignored, "lines": lines.line_numbers(),
        });
        if let (Some(result), Value::Object(statement)) = (result.as_object_mut(), statement) {
            result.extend(statement);
        }
        result
    }
}

/// Prints the commands that follow a detached job. Only a job with a model and a file has a proof to fetch.
pub(crate) fn print_job_commands(
    out: &Out,
    job: JobId,
    address: &str,
    credential: Option<&Path>,
    model_and_file: Option<(&str, &str)>,
) {
    let mut target = format!("{job} --coordinator {address}");
    if let Some(file) = credential {
        target += &format!(" --client {}", quote(file));
    }
    out.field(
        "wait for it",
        format_args!("obelysk cluster job wait {target}"),
    );
    if let Some((model, file)) = model_and_file {
        out.field(
            "fetch it",
            format_args!(
                "obelysk cluster job fetch {target} --model {} --out {}",
                quote(model),
                quote(file)
            ),
        );
    }
    out.field(
        "cancel it",
        format_args!("obelysk cluster job cancel {target}"),
    );
}

/// Returns the `verify` command that accepts a proof of these sequences, apart from the flags of a
/// constraint. `before` has the quoted arguments that precede the proof.
pub(crate) fn verify_command(
    before: &str,
    proof: &Path,
    model: &str,
    scored: ScoredSequences<'_>,
) -> String {
    let sampling = scored.sequences.first().and_then(|first| first.sampling);
    let flags = sampling.map_or_else(String::new, sampling_flags) + &scored.verify_flags();
    format!(
        "obelysk verify {before}{} --model {}{flags}",
        quote(proof),
        quote(model)
    )
}

/// Returns the `--model` with which `verify` finds the model that the user called `name`. A model
/// that came from a coordinator has no name on this machine.
pub(crate) fn name_for_verify(home: &Home, model: &Model, name: &str) -> String {
    if model.path().starts_with(home.cache()) {
        model.path().display().to_string()
    } else {
        name.to_owned()
    }
}

/// Prints a proof's size and time.
pub(crate) fn print_cost(out: &Out, proof: &Proof) {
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
pub(crate) fn print_details(out: &Out, proof: &Proof) {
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
