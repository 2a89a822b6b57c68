//! `obelysk verify`: verifies a proof on one thread, using only the proof and the registration,
//! without weights. Showing or comparing text also needs the model's tokenizer in the same folder.
//!
//! The verdict comes from the SDK's [`Verifier`]. Other commands that report
//! a verdict use the helpers in this module.

use super::ancestors::Ancestors;
use super::expectations::{self, explain_rejection};
use super::ranking::{Ranking, check_candidates};
use super::request_prompt::RequestPrompt;
use super::score_report::ScoredSequences;
use super::texts::{TextDecoder, print_classification, sampling_params, sequence_lengths};
use super::{hidden_text, request_prompt, strict, verify_response, verify_run};
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::{Home, read_rest, unreadable};
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::model::register;
use obelysk_gates::compressed::{CompressedProof, skip_to_header};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::verdict::{registration_warning, scale_warning};
use obelysk_protocol::verifier::{Tolerance, Verdict, VerifyOptions, Warning};
use obelysk_response::run_file::{SIGNATURE_BYTES, is_run_file};
use obelysk_runtime::models::model_folder::ModelFolder;
pub(crate) use obelysk_runtime::models::model_folder::model_of_proof;
pub(crate) use obelysk_runtime::text::encoder_output::embedding;
use obelysk_sdk::{CompletionEnd, Model, Prompt, Verifier, WarningCode, Warnings};
use std::fs::File;
use std::io::{BufReader, Read as _};
use std::time::Instant;

/// Size limit for a proof file, far above any proof that this version can produce. A larger file is
/// not read into memory.
pub(crate) const MAX_PROOF_BYTES: u64 = 1 << 30;

/// Runs `verify`.
pub(crate) fn run(out: &Out, home: &Home, args: &VerifyArgs) -> Result<(), Failure> {
    if args.proof().is_dir() {
        return Err(Failure::input(format!(
            "cannot read {}: it is a folder; if `score` wrote it, give its questions with --batch",
            args.proof().display()
        )));
    }
    // The file may be a pipe, so its start is read only once.
    let unreadable = unreadable(args.proof());
    let mut file = File::open(args.proof()).map_err(&unreadable)?;
    let mut start = Vec::new();
    let mut signature = file.by_ref().take(SIGNATURE_BYTES as u64);
    signature.read_to_end(&mut start).map_err(&unreadable)?;
    if is_run_file(&start) {
        return verify_run::run(
            out,
            home,
            args,
            start.as_slice().chain(BufReader::new(file)),
        );
    }
    check_proof_flags(args)?;
    let proof_bytes = read_rest(file, start, args.proof(), MAX_PROOF_BYTES)?;
    let mut ancestors = Ancestors::read(args)?;
    let model = open_model(out, home, args, &proof_bytes)?;
    // Warnings about the model and the prompt that the proof is compared with.
    let mut caveats = Warnings::default();
    caveats.add_all(WarningCode::EARLIER_REGISTRATION, model.warning());
    ancestors.verify_earlier(&model)?;
    ancestors.add_proof(&proof_bytes);
    if args.exchange.response.is_some() {
        return verify_response::run(
            out,
            home,
            args,
            ancestors,
            model.folder(),
            proof_bytes,
            &caveats,
        );
    }
    let verifier = build_verifier(&model, args, &ancestors, &proof_bytes, &mut caveats)?;
    verify_and_print(out, args, &ancestors, &verifier, &proof_bytes, caveats)
}

/// Refuses the flags that a proof without a response would skip.
fn check_proof_flags(args: &VerifyArgs) -> Result<(), Failure> {
    let exchange = &args.exchange;
    if args.rerun {
        return Err(Failure::input("--rerun needs a run file, not a proof"));
    }
    if exchange.response.is_none()
        && (exchange.log_key.is_some() || exchange.default_sampling.is_some())
    {
        let text = "--log-key and --default-sampling need --response, or a run file";
        return Err(Failure::input(text));
    }
    Ok(())
}

/// Returns a verifier with the expectations of the arguments, and of the request in
/// `--prompt-from`.
fn build_verifier<'a>(
    model: &'a Model,
    args: &VerifyArgs,
    ancestors: &Ancestors<'_>,
    proof: &[u8],
    caveats: &mut Warnings,
) -> Result<Verifier<'a>, Failure> {
    let Some(file) = &args.prompt_from else {
        return Ok(ancestors.offer_to(expectations::build_verifier(model, args)?));
    };
    let mut prompts = request_prompt::read(model.folder(), file)?;
    let verifier = ancestors.offer_to(expectations::build_verifier(model, args)?);
    // A stored proof may have the prompt of another dialect.
    let is_proved = |prompt: &RequestPrompt| {
        let verifier = verifier.clone().prompt(Prompt::Ids(prompt.ids.clone()));
        verifier.prepare(proof).is_ok_and(|it| it.run().is_ok())
    };
    let earlier = prompts.iter().skip(1).position(is_proved);
    let prompt = prompts.swap_remove(earlier.map_or(0, |index| index + 1));
    caveats.append(&prompt.warnings);
    Ok(verifier.prompt(Prompt::Ids(prompt.ids)))
}

fn verify_and_print(
    out: &Out,
    args: &VerifyArgs,
    ancestors: &Ancestors<'_>,
    verifier: &Verifier<'_>,
    proof_bytes: &[u8],
    mut caveats: Warnings,
) -> Result<(), Failure> {
    let verification = verifier.prepare(proof_bytes)?;
    let model = verification.model().folder();
    let decoder = verification.model().text_decoder();
    let notes = verification.coded_notes();
    notes.iter().for_each(|note| out.note(note));
    let started = Instant::now();
    let outcome = (ancestors.check()).and_then(|()| verification.run().map_err(explain_rejection));
    let seconds = started.elapsed().as_secs_f64();
    let outcome = outcome.and_then(|verdict| {
        // With `--seed-key`, check that the server derived the sampling seed from the user's nonce.
        args.derived_seed
            .check(&model.id, verdict.accepted(), args.sequence)?;
        if !args.continuation.is_empty() {
            check_candidates(verdict.accepted(), decoder, &args.continuation)?;
        }
        Ok(verdict)
    });
    let valid = outcome.as_ref().ok();
    let mut ranking = valid
        .map(|verdict| Ranking::new(&sequences_of(verdict)))
        .unwrap_or_default();
    let has_own_candidates = !args.continuation.is_empty()
        || (args.prompt_ids.is_some() && args.completion_ids.is_some());
    if let Some(verdict) = valid.filter(|_| !has_own_candidates) {
        let doubts = ranking.distrust(verdict.accepted(), decoder);
        caveats.add_all(WarningCode::PROVER_CANDIDATES, doubts);
    }
    if let Some((file, verdict)) = args.prompt_from.as_ref().zip(valid) {
        let statement = verdict.accepted();
        let ends = decoder.completion_ends(&statement.ids, &statement.sequences);
        let is_cut_off = ends.get(args.sequence) == Some(&Some(CompletionEnd::CutOff));
        let request = request_prompt::parameters(file)?;
        caveats.append(&request_prompt::compare(
            &request, args, verdict, is_cut_off,
        ));
    }
    let mut all_warnings = caveats.clone();
    all_warnings.append(notes);
    let proved_warnings = valid.map(|verdict| verification.warnings(verdict));
    let proved_warnings = proved_warnings.unwrap_or_default();
    all_warnings.append(&proved_warnings);
    let outcome = outcome.and_then(|verdict| {
        strict::check(verification.policy(), &all_warnings)?;
        Ok(verdict)
    });
    let verdict = outcome.as_ref().ok();
    let checkpoint = verdict.and_then(Verdict::checkpoint);
    if verdict.is_some() {
        ancestors.save(checkpoint)?;
    }
    let statement = verdict.map(Verdict::accepted);
    // An accepted proof names the key that was derived or trusted.
    let key = verdict.and_then(|_| CompressedProof::read(proof_bytes).ok());
    let is_in_known_list = (key.as_ref())
        .is_some_and(|proof| matches!(proof.statement().trusted_key(None, None), Ok(Some(_))));
    let key = key.map(|proof| proof.named_key().to_string());
    out.json(&serde_json::json!({
        "accepted": statement.is_some(),
        "key": key,
        "derivation": verdict.and_then(Verdict::derivation),
        "security_bits": statement.map(|statement| statement.security_bits),
        "seconds": seconds,
        "proof_bytes": proof_bytes.len(),
        "model_id": hex(&model.id),
        "hidden": model.registered.has_hidden_weights(),
        "mode": Header::read(&mut Reader::new(skip_to_header(proof_bytes))).ok().map(|header| header.mode).or(statement.map(|statement| statement.mode as u8)),
        "checkpoint": checkpoint.map(|checkpoint| hex(checkpoint.id())),
        "inherited_tokens": verdict.map(Verdict::inherited_tokens),
        "trusted_checkpoints": verdict.map(|_| ancestors.trusted_json()),
        "needed_checkpoint": ancestors.missing(),
        "reason": outcome.as_ref().err().map(ToString::to_string),
        "warnings": all_warnings.texts(),
        "warning_codes": all_warnings.codes(),
        "tolerance": verdict.and_then(used_tolerance).map(Tolerance::nats),
        "scored": verdict.map(scored_sequences),
        "scores": verdict.map(|verdict| sequences_of(verdict).scores_json()),
        "likeliest": verdict.map(|_| ranking.json()),
        "uncompared_seeds": verdict.map(Verdict::uncompared_seeds),
        "ids": statement.map(|statement| hidden_text::json_ids(&statement.ids)),
        "sequences": statement.map(|statement| sequence_lengths(&statement.sequences)),
        "sampling": statement.map(|statement| sampling_params(&statement.sequences)),
        "decoding": verdict.map(|verdict| sequences_of(verdict).decoding_json()),
        "texts": statement.map(|statement| decoder.decode_sequences(&statement.ids, &statement.sequences)),
        "ends": statement.map(|statement| decoder.completion_ends(&statement.ids, &statement.sequences)),
        "text": statement.filter(|statement| statement.sequences.is_empty()).and_then(|statement| decoder.text(&statement.ids)),
        "digest": statement.map(|statement| hex(&statement.digest)),
        "embedding": statement.and_then(|statement| embedding(model, decoder, statement)),
        "pair": statement.and_then(|statement| decoder.text_pair(&statement.ids)),
        "classification": statement.and_then(|statement| decoder.classify(&statement.output)),
    }));
    match outcome {
        Ok(verdict) => {
            out.verdict(
                true,
                &headline(&verdict),
                statement_kind(args, decoder, &verdict),
            );
            if let Some((key, derivation)) = key.zip(verdict.derivation()) {
                let source = match (&args.key_list, args.key) {
                    (Some(_), _) => "from the given key list",
                    (None, Some(given)) if given.to_string() != key => "from the given model key",
                    (None, Some(_)) => "as given",
                    (None, None) if is_in_known_list => "from this release's list for the model",
                    (None, None) => "derived from the registration (the first time on all cores)",
                };
                out.field("key", format_args!("{key}, {source}"));
                out.field("derivation", derivation);
            }
            print_statement(out, model, decoder, &verdict, proof_bytes.len(), seconds);
            ancestors.print(out, verdict.checkpoint(), verdict.inherited_tokens());
            print_warnings(out, &proved_warnings);
            ranking.print(out);
            print_warnings(out, &caveats);
            Ok(())
        }
        Err(reason) => {
            caveats.iter().for_each(|caveat| out.note(caveat));
            out.verdict(false, "rejected", format_args!(": {reason}"));
            Err(Failure {
                code: Code::Rejected,
                error: reason,
            })
        }
    }
}

/// Opens the model against which the proof is verified.
pub(crate) fn open_model(
    out: &Out,
    home: &Home,
    args: &VerifyArgs,
    proof: &[u8],
) -> Result<Model, Failure> {
    register::with_advice(home, &args.model, || {
        home.sdk(out)
            .open_for_proof(&args.model, proof, args.model_id)
    })
}

/// Returns the first line for an accepted proof, which says if a completion is not the model's own.
fn headline(verdict: &Verdict) -> String {
    let tolerance =
        used_tolerance(verdict).map(|tolerance| format!(" within tolerance {tolerance}"));
    let scored = match scored_sequences(verdict).len() {
        0 => "",
        count if count == verdict.scores().len() => " as scored text, not as the model's answer",
        _ => ", in part as scored text that is not the model's answer",
    };
    format!("accepted{}{scored}", tolerance.unwrap_or_default())
}

/// Returns the rest of the first line: what the proof states, as far as the caller has not said it.
fn statement_kind(args: &VerifyArgs, decoder: &TextDecoder, verdict: &Verdict) -> &'static str {
    let statement = verdict.accepted();
    if statement.sequences.is_empty() || !scored_sequences(verdict).is_empty() {
        return "";
    }
    let ends = decoder.completion_ends(&statement.ids, &statement.sequences);
    let is_cut = args.max_tokens.is_none()
        && args.prompt_from.is_none()
        && args.stop.is_empty()
        && ends.contains(&Some(CompletionEnd::CutOff));
    let has_prompt =
        args.prompt.is_some() || args.prompt_from.is_some() || args.prompt_ids.is_some();
    match (has_prompt, is_cut) {
        (true, false) => "",
        (true, true) => ": the beginning of an answer",
        (false, false) => ": an answer to the prover's prompt",
        (false, true) => ": the beginning of an answer to the prover's prompt",
    }
}

/// Returns the caller's tolerance, if an answer needed it.
fn used_tolerance(verdict: &Verdict) -> Option<Tolerance> {
    verdict.warnings().iter().find_map(|warning| match warning {
        Warning::Tolerance(tolerance) => Some(*tolerance),
        _ => None,
    })
}

/// Returns the sequences that were accepted although they are not the model's answers.
fn scored_sequences(verdict: &Verdict) -> &[usize] {
    let sequences = verdict.warnings().iter().find_map(|warning| match warning {
        Warning::Scored(sequences) => Some(sequences.as_slice()),
        _ => None,
    });
    sequences.unwrap_or_default()
}

fn sequences_of(verdict: &Verdict) -> ScoredSequences<'_> {
    ScoredSequences {
        ids: &verdict.accepted().ids,
        sequences: &verdict.accepted().sequences,
        scores: verdict.scores(),
    }
}

/// Returns the default verifier options. They record whether a registration or `model check` with
/// this home folder has confirmed that the model's weights allow at most one output per input.
pub(crate) fn options(home: &Home, model: &ModelFolder) -> VerifyOptions {
    VerifyOptions::default()
        .weights_checked(home.are_weights_checked(model))
        .source_checked(home.is_source_checked(model))
}

/// Returns a verdict's warnings, for the JSON key `warnings`.
pub(crate) fn warnings(verdict: &Verdict) -> Vec<String> {
    verdict.warnings().iter().map(ToString::to_string).collect()
}

/// Returns their codes, for the JSON key `warning_codes`.
pub(crate) fn warning_codes(verdict: &Verdict) -> Vec<WarningCode> {
    verdict.warnings().iter().map(WarningCode::from).collect()
}

/// Returns the warnings that apply to every proof of a model, for commands that rely on a proof
/// without printing its verdict.
pub(crate) fn model_warnings(home: &Home, model: &ModelFolder) -> Vec<String> {
    registration_warning(&model.registered, home.are_weights_checked(model))
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// Returns the warning for a conclusion in nats, unless [`model_warnings`] already implies it.
pub(crate) fn unchecked_scale(home: &Home, model: &ModelFolder) -> Option<String> {
    scale_warning(&model.registered, home.is_source_checked(model))
        .filter(|_| model_warnings(home, model).is_empty())
        .map(|warning| warning.to_string())
}

/// Prints warnings on stdout, so that they stay with the result that they qualify.
pub(crate) fn print_warnings(out: &Out, warnings: &[String]) {
    warnings.iter().for_each(|warning| out.warning(warning));
}

/// Prints the statement of an accepted proof, and the verdict's warnings.
pub(crate) fn print(
    out: &Out,
    model: &ModelFolder,
    decoder: &TextDecoder,
    verdict: &Verdict,
    proof_size: usize,
    seconds: f64,
) {
    print_statement(out, model, decoder, verdict, proof_size, seconds);
    print_warnings(out, &warnings(verdict));
}

fn print_statement(
    out: &Out,
    model: &ModelFolder,
    decoder: &TextDecoder,
    verdict: &Verdict,
    proof_size: usize,
    seconds: f64,
) {
    let statement = verdict.accepted();
    out.field(
        "security",
        format_args!("{:.1} bits", statement.security_bits),
    );

    out.field("model id", hex(verdict.model_id()));
    // Only a registration with hidden weights has an epoch, the id of its masked commitments.
    if model.registered.has_hidden_weights() {
        out.field(
            "weights",
            "hidden: the same for every proof with this model id, and known to the party that \
             registered them",
        );
    }
    if out.verbose() {
        out.field("mode", statement.mode as u8);
    }
    // Without a tokenizer, the ids are all there is to show of an encoder's input.
    if out.verbose() || (statement.sequences.is_empty() && decoder.tokenizer().is_err()) {
        out.field("tokens", hidden_text::display_ids(&statement.ids));
    }
    if let Some(vector) = embedding(model, decoder, statement) {
        let leading_values: Vec<String> = vector
            .iter()
            .take(8)
            .map(|value| format!("{value:+.5}"))
            .collect();
        out.field(
            "embedding",
            format_args!("[{}, …]", leading_values.join(", ")),
        );
    }
    sequences_of(verdict).print_unranked(
        out,
        decoder,
        verdict.uncompared_seeds(),
        used_tolerance(verdict),
    );
    if let Some(result) = decoder.classify(&statement.output) {
        print_classification(out, &result);
    }
    out.field("proof size", format_size(proof_size as u64));
    out.field(
        "verified in",
        format_args!("{:.3} s on one thread", seconds),
    );
}
