//! Reports the outcome of a run: writes the machine-readable `run_summary.json` and
//! `verify_receipt.json`, and prints the closing summary.

use super::args::Step;
use super::model_spec::Origin;
use super::steps::{AUDIT_FOLDER, PROOF_FILE, Run};
use crate::cli::cluster::monitor::observe::format_timestamp;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use crate::cli::proving::verify;
use crate::cli::serving::stores::Uploaded;
use obelysk_net::identity::write_private;
use serde::Serialize;
use serde_json::{Value, json};

const SUMMARY_FILE: &str = "run_summary.json";
const RECEIPT_FILE: &str = "verify_receipt.json";

/// A JSON object whose first key is `format`, followed by the keys of `content`.
#[derive(Serialize)]
struct VersionedJson<'a> {
    format: &'a str,
    #[serde(flatten)]
    content: &'a Value,
}

/// Returns the transaction hashes, and whether the contract accepted the proof.
fn chain_outcome(run: &Run<'_>) -> (Vec<Value>, bool) {
    let result = run.state.step_result(Step::Submit);
    let tx_hashes = result["transactions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|transaction| transaction.get("hash").cloned());
    // A statement that had already been verified on chain gives a result with the key `sent`, but
    // no list of transactions.
    let is_verified = result["assurance"] == "verified"
        || (result.get("sent").is_some() && result.get("transactions").is_none());
    (tx_hashes.collect(), is_verified)
}

fn end_time(run: &Run<'_>, step: Step) -> Option<String> {
    Some(format_timestamp(
        run.state.finished_step(step)?.ended_unix_s * 1000,
    ))
}

/// Builds the machine-readable summary of the run. It keeps the key names of the legacy scripts.
pub(crate) fn summary(run: &Run<'_>) -> Value {
    let state = &run.state;
    let verify_result = run.state.step_result(Step::Verify);
    let audit = run.state.step_result(Step::Audit);
    let preset = if let Origin::Preset(preset) = &run.model.origin {
        preset.name.as_str()
    } else {
        ""
    };
    let hub = match &run.model.origin {
        Origin::Preset(preset) => preset.repository.as_str(),
        Origin::Source(text) => text.strip_prefix("hf:").unwrap_or_default(),
        Origin::Registered | Origin::Pocket => "",
    };
    let steps = state
        .steps
        .iter()
        .map(|record| json!({ "step": record.step, "seconds": record.seconds }));
    let last_end_unix_s = state
        .steps
        .iter()
        .map(|record| record.ended_unix_s)
        .max()
        .unwrap_or(state.created_unix_s);
    json!({
        "run_id": state.id, "preset": preset, "hf_model": hub, "model": run.model.name,
        "model_id": state.step_result(Step::Validate)["model_id"], "answers": state.step_result(Step::Inference)["answers"],
        "benchmark": state.step_result(Step::Inference)["benchmark"], "mode": verify_result["mode"], "accepted": verify_result["accepted"],
        "security_bits": verify_result["security_bits"], "proof": run.path(PROOF_FILE), "proof_dir": run.folder,
        "proof_bytes": verify_result["proof_bytes"], "audit": audit["report"], "audit_holds": audit["holds"], "stored": audit["stored"],
        "uploaded": audit["uploaded"], "embedding": verify_result["embedding"],
        "classification": verify_result["classification"],
        "submitted": chain_outcome(run).1, "steps": steps.collect::<Vec<_>>(),
        "warnings": verify_result["warnings"],
        "warning_codes": verify_result["warning_codes"],
        "total_seconds": state.steps.iter().map(|record| record.seconds).sum::<f64>(), "timestamp": format_timestamp(last_end_unix_s * 1000),
    })
}

/// Builds the receipt with the proof's local and on-chain verification results.
fn receipt(run: &Run<'_>) -> Value {
    let submission = &run.args.sending;
    let verify_result = run.state.step_result(Step::Verify);
    let (hashes, accepted) = chain_outcome(run);
    let has_transactions = !hashes.is_empty();
    let assurance = if accepted {
        "verified_on_chain"
    } else {
        "verified_here"
    };
    json!({
        "proof_file": run.path(PROOF_FILE), "model_id": verify_result["model_id"], "mode": verify_result["mode"],
        "is_verified": verify_result["accepted"], "security_bits": verify_result["security_bits"], "elapsed_seconds": verify_result["seconds"],
        "verified_at": end_time(run, Step::Verify), "accepted_onchain": accepted, "assurance_level": assurance, "tx_hashes": hashes,
        "network": submission.network, "contract": submission.contract, "submitted_at": end_time(run, Step::Submit).filter(|_| has_transactions),
        "gas_sponsored": has_transactions && submission.paymaster.is_some(), "warnings": verify_result["warnings"],
        "warning_codes": verify_result["warning_codes"],
    })
}

/// Writes the summary and, once the proof has been verified, the receipt.
///
/// # Errors
/// Fails if the folder is not writable.
pub(crate) fn write(run: &Run<'_>) -> Result<(), Failure> {
    let encode_file = |format, content: Value| {
        serde_json::to_vec_pretty(&VersionedJson {
            format,
            content: &content,
        })
    };
    write_private(
        &run.path(SUMMARY_FILE),
        &encode_file("obelysk.run_summary/1", summary(run))?,
    )?;
    if run.state.finished_step(Step::Verify).is_some() {
        write_private(
            &run.path(RECEIPT_FILE),
            &encode_file("obelysk.verify_receipt/1", receipt(run))?,
        )?;
    }
    Ok(())
}

/// Prints the closing summary.
pub(crate) fn print(out: &Out, run: &Run<'_>) {
    let summary = summary(run);
    out.json(&summary);
    out.heading("done");
    let answers = summary["answers"].as_array().into_iter().flatten();
    answers.for_each(|answer| out.field("answer", answer));
    let classification = &summary["classification"];
    if classification.is_object() {
        out.field("label", &classification["label"]);
        out.field("scores", &classification["scores"]);
    }
    if let Some(embedding) = summary["embedding"].as_array() {
        let location = run.path(SUMMARY_FILE);
        let length = embedding.len();
        out.field(
            "embedding",
            format_args!("{length} values, in {}", location.display()),
        );
    }
    if let Some(bits) = summary["security_bits"].as_f64() {
        out.field("verified", format_args!("with {bits:.1} bits of security"));
    }
    out.field("proof", run.path(PROOF_FILE).display());
    if run.args.includes(Step::Audit) {
        out.field(
            "audit",
            run.path(AUDIT_FOLDER).join("report.html").display(),
        );
    }
    if let Ok(uploaded) = serde_json::from_value::<Uploaded>(summary["uploaded"].clone()) {
        uploaded.print(out);
    }
    if let Some(file) = summary["stored"].as_str() {
        out.field("uploads", format_args!("listed in {file}"));
    }
    out.field("output folder", run.folder.display());
    let warnings: Vec<String> =
        serde_json::from_value(summary["warnings"].clone()).unwrap_or_default();
    verify::print_warnings(out, &warnings);
}
