//! A benchmark's scores as a folder of proofs, which `score` writes and `verify --batch` checks.
//!
//! The folder has nothing but `000000.obk`, `000001.obk` and so on. In that order, their sequences
//! are those of the file of questions, so no index has to be trusted. Only one proof is in memory
//! at a time.

mod questions;
mod results;

pub(crate) use questions::{Questions, ScoredText};
pub(crate) use results::Results;

use super::verify::{self, MAX_PROOF_BYTES};
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::{Home, read_bounded, write_private};
use crate::cli::common::output::{Out, hex};
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_sdk::{Model, Verifier, WarningCode, WarningPolicy, Warnings};
use serde_json::json;
use std::path::{Path, PathBuf};

/// A function that scores and proves some texts.
type Prover<'a> = dyn FnMut(&[ScoredText]) -> Result<Vec<u8>, Failure> + 'a;

fn proof_path(folder: &Path, number: usize) -> PathBuf {
    folder.join(format!("{number:06}.obk"))
}

/// Writes the proofs that `folder` lacks, each of at most `max_tokens` unless one text is longer.
/// Those of an earlier run are verified and kept.
pub(crate) fn complete(
    out: &Out,
    model: &Model,
    questions: &mut Questions<'_>,
    folder: &Path,
    max_tokens: usize,
    prove: &mut Prover<'_>,
) -> Result<Results, Failure> {
    std::fs::create_dir_all(folder).map_err(|error| {
        Failure::input(format!(
            "cannot create the folder {} for the batch's proofs: {error}",
            folder.display()
        ))
    })?;
    let verifier = score_verifier(model);
    let total = questions.remaining();
    let mut results = Results::default();
    while questions.remaining() > 0 || proof_path(folder, results.proofs).exists() {
        let path = proof_path(folder, results.proofs);
        let is_kept = path.exists();
        if !is_kept {
            write_private(&path, &prove(questions.next_proof(max_tokens)?)?)?;
        }
        let proof = read_bounded(&path, MAX_PROOF_BYTES)?;
        results
            .add(&verifier, &proof, questions)
            .map_err(|failure| {
                Failure::input(format!(
                    "{}: {}; remove it and the proofs after it, or choose another --out",
                    path.display(),
                    failure.error
                ))
            })?;
        let action = if is_kept { "kept" } else { "proved" };
        let done = total - questions.remaining();
        out.note(&format!(
            "{action} {}: {done} of {total} texts",
            path.display()
        ));
    }
    Ok(results)
}

/// Runs `verify --batch` on a folder of proofs, or on a single proof.
pub(crate) fn verify(
    out: &Out,
    home: &Home,
    args: &VerifyArgs,
    batch: &Path,
) -> Result<(), Failure> {
    if !args.earlier_proofs().is_empty() {
        return Err(Failure::input(
            "--batch takes one proof or one folder: give the folder that `score` wrote",
        ));
    }
    let paths: Vec<PathBuf> = if args.proof().is_dir() {
        let numbered = (0..).map(|number| proof_path(args.proof(), number));
        numbered.take_while(|path| path.is_file()).collect()
    } else {
        args.proofs.clone()
    };
    let read = |path: &PathBuf| read_bounded(path, MAX_PROOF_BYTES);
    let mut first_proof = paths.first().map(read).transpose()?;
    let model = verify::open_model(out, home, args, first_proof.as_deref().unwrap_or_default())?;
    let mut warnings = Warnings::default();
    warnings.add_all(WarningCode::EARLIER_REGISTRATION, model.warning());
    let folder = model.folder();
    let files = ModelFiles::of(folder);
    let mut questions = Questions::read(out, folder, &files, batch, args.chat.to_chat())?;
    warnings.add_all(
        WarningCode::UNCHECKED_TEMPLATE,
        questions.template_warning(),
    );
    let verifier = args
        .model_id
        .into_iter()
        .fold(score_verifier(&model), Verifier::model_id);
    let mut results = Results::default();
    let mut reason = None;
    let bar = out.bar(paths.len(), "verifying");
    for path in &paths {
        let proof = first_proof.take().map_or_else(|| read(path), Ok)?;
        match results.add(&verifier, &proof, &mut questions) {
            Ok(()) => bar.inc(1),
            Err(Failure {
                code: Code::Rejected,
                error,
            }) => {
                reason = Some(format!("{}: {error}", path.display()));
                break;
            }
            Err(failure) => return Err(failure),
        }
    }
    bar.finish_and_clear();
    if reason.is_none()
        && let Some(text) = questions.pop()?
    {
        reason = Some(format!(
            "the proofs end before line {} of {} is scored: run `score` again to add the missing ones",
            text.line,
            batch.display()
        ));
    }
    results.warnings.append(&warnings);
    let warnings = &results.warnings;
    // Scores are what `--batch` asks for.
    let allowed = [&args.warnings.allow[..], &[WarningCode::SCORED_TEXT]].concat();
    let refused = super::strict::check(WarningPolicy::strict(&allowed), warnings).err();
    if let Some(reason) = reason.or(refused.map(|refused| refused.to_string())) {
        out.json(&json!({ "accepted": false, "reason": reason, "model_id": hex(&folder.id), "warnings": warnings.texts(), "warning_codes": warnings.codes() }));
        out.verdict(false, "rejected", format_args!(": {reason}"));
        return Err(Failure {
            code: Code::Rejected,
            ..Failure::input(reason)
        });
    }
    out.verdict(
        true,
        "accepted as the scores of every text in the batch",
        "",
    );
    results.print(out, json!({ "accepted": true, "reason": null }));
    Ok(())
}

/// Returns a verifier of scores that leaves the warnings to its caller.
fn score_verifier(model: &Model) -> Verifier<'_> {
    Verifier::new(model).scored(true).allow(WarningCode::ALL)
}
