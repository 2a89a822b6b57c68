//! Implements `obelysk cluster job fetch`. Everything that it prints about the proof comes from the
//! verifier, because the coordinator could return the proof of another text.

use super::args::FetchArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use crate::cli::proving::proof_report::{name_for_verify, verify_command};
use crate::cli::proving::score_report::ScoredSequences;
use crate::cli::proving::texts::{sampling_params, sequence_lengths};
use crate::cli::proving::{hidden_text, verify};
use obelysk_runtime::cluster::jobs::require_fetchable;
use obelysk_runtime::text::encoder_output::embedding;
use obelysk_sdk::{FetchedProof, Model};
use std::time::Duration;

/// Runs `job fetch`.
pub(crate) fn run(out: &Out, home: &Home, args: &FetchArgs) -> Result<(), Failure> {
    let cluster = args.access.cluster(out, home)?;
    let job = cluster.job(&args.id)?;
    require_fetchable(&job).map_err(obelysk_sdk::Error::from)?;
    // A missing model is reported before the wait.
    let model = match &args.model {
        Some(name) => cluster.open(name)?,
        None => cluster.model_of(&job)?,
    };
    if args.wait && model.id() == job.model.0 && !job.state.has_ended() {
        cluster.wait(job.id, args.timeout.map(Duration::from_secs))?;
    }
    let proof = cluster.fetch(&model, job.id)?;
    proof.save(&args.out)?;
    print(out, home, args, &model, &proof);
    Ok(())
}

fn print(out: &Out, home: &Home, args: &FetchArgs, model: &Model, proof: &FetchedProof) {
    let verdict = proof.verdict();
    let statement = verdict.accepted();
    let decoder = model.text_decoder();
    let scored = ScoredSequences {
        ids: &statement.ids,
        sequences: &statement.sequences,
        scores: verdict.scores(),
    };
    let text = decoder
        .text(&statement.ids)
        .filter(|_| statement.sequences.is_empty());
    out.json(&serde_json::json!({
        "job": proof.status().id, "model_id": hex(&model.id()), "model_folder": model.path(),
        "proof": args.out, "proof_bytes": proof.bytes().len(),
        "security_bits": statement.security_bits, "tokens": statement.ids.len(),
        "ids": hidden_text::json_ids(&statement.ids),
        "sequences": sequence_lengths(&statement.sequences),
        "sampling": sampling_params(&statement.sequences), "texts": proof.texts(), "text": text,
        "ends": decoder.completion_ends(&statement.ids, &statement.sequences),
        "scores": scored.scores_json(), "embedding": embedding(model.folder(), decoder, statement),
        "decoding": scored.decoding_json(),
        "classification": decoder.classify(&statement.output),
        "warnings": verify::warnings(verdict), "warning_codes": verify::warning_codes(verdict),
    }));
    out.field("job", proof.status().id);
    let seconds = proof.verification_time().as_secs_f64();
    let size = proof.bytes().len();
    verify::print(out, model.folder(), decoder, verdict, size, seconds);
    out.field("proof", args.out.display());
    let folder_name = model.path().file_name().unwrap_or_default();
    let name = args
        .model
        .clone()
        .unwrap_or_else(|| folder_name.to_string_lossy().into_owned());
    let name = name_for_verify(home, model, &name);
    out.field("check it", verify_command("", &args.out, &name, scored));
}
