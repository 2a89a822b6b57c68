//! `obelysk verify --response`: verifies a whole API response against its request.

use super::ancestors::Ancestors;
use super::batch::read_text;
use super::expectations::{explain_rejection, read_key_list};
use super::verify::{MAX_PROOF_BYTES, model_of_proof, print_warnings};
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::{Home, read_bounded};
use crate::cli::common::output::{Out, hex};
use clap::Args;
use obelysk_gates::compressed::{self, Statement, is_compressed};
use obelysk_protocol::verifier::{self, VerifyOptions};
use obelysk_runtime::compression;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{
    Checkpoint, DefaultSampling, LogKey, Rejection, ResponseError, ResponseOptions,
    ResponseVerifier, VerificationKey, VerifiedResponse, WarningCode, WarningPolicy, Warnings,
};
use serde_json::json;
use std::borrow::Cow;
use std::path::{Path, PathBuf};

/// Maximum size of a response's file, as for other text files.
const MAX_RESPONSE_BYTES: u64 = 16 << 20;
/// The options that the request and the response replace. None may be given and then skipped.
const REPLACED_OPTIONS: [&str; 22] = [
    "opening",
    "text",
    "prompt",
    "chat",
    "system",
    "sequence",
    "completion",
    "stop",
    "scored",
    "continuation",
    "prompt_ids",
    "completion_ids",
    "ended",
    "drawn",
    "temperature",
    "seed",
    "DecodingArgs",
    "ConstraintArgs",
    "seed_key",
    "seed_nonce",
    "seed_signature",
    "choice",
];

/// Arguments of `verify` that concern an API response.
#[derive(Debug, Args)]
pub(crate) struct ResponseArgs {
    /// Require this response to the request of `--prompt-from`, with its content, reasoning, tool
    /// calls, log-probabilities and token counts. The file has the body that `serve` sent, or a
    /// JSON list of a stream's chunks. Sampling and limits come from the request.
    #[arg(long, value_name = "FILE", requires = "prompt_from", conflicts_with_all = REPLACED_OPTIONS)]
    pub response: Option<PathBuf>,
    /// Another proof, if the response's choices were proved in several. Can be repeated.
    #[arg(long, value_name = "FILE", requires = "response", conflicts_with_all = REPLACED_OPTIONS)]
    pub extra_proof: Vec<PathBuf>,
    /// Require that the response is dated within five minutes of this Unix time. Some chat
    /// templates put that date into the prompt [default: now, if the response is that recent].
    #[arg(long, value_name = "SECONDS", requires = "response", conflicts_with_all = REPLACED_OPTIONS)]
    pub sent_at: Option<u64>,
    /// Accept the beginning of a stream that was stopped, with a warning.
    #[arg(long, requires = "response", conflicts_with_all = REPLACED_OPTIONS)]
    pub unfinished: bool,
    /// Also require the response's receipt, signed with this key: `obelysk.log_key` in the server's
    /// list of models. For a run file, only this key's signatures count.
    #[arg(long, value_name = "KEY", conflicts_with_all = REPLACED_OPTIONS)]
    pub log_key: Option<LogKey>,
    /// The sampling that you expect the server to give a request without a temperature, such as
    /// temperature=0.6,top_p=0.95. Any other gives a warning.
    #[arg(long, value_name = "SAMPLING", conflicts_with_all = REPLACED_OPTIONS)]
    pub default_sampling: Option<DefaultSampling>,
}

/// Verifies the response of `--response`. `caveats` are warnings about the choice of `given_model`.
pub(crate) fn run(
    out: &Out,
    home: &Home,
    args: &VerifyArgs,
    mut ancestors: Ancestors<'_>,
    given_model: &ModelFolder,
    proof: Vec<u8>,
    caveats: &Warnings,
) -> Result<(), Failure> {
    let (Some(request), Some(response)) = (&args.prompt_from, &args.exchange.response) else {
        return Err(Failure::input("--response needs --prompt-from"));
    };
    let model = model_of_proof(given_model, &proof);
    if let Some(expected) = args
        .model_id
        .filter(|id| ![given_model.id, model.id].contains(id))
    {
        let found = given_model.id;
        let reason = Rejection::ModelId { found, expected }.into();
        return reject(out, &model, reason, caveats, None);
    }
    if let Err(reason) = ancestors.check() {
        return reject(out, &model, reason, caveats, ancestors.missing());
    }
    let mut options = ResponseOptions::default();
    options.tolerance = args.tolerance.unwrap_or_default();
    options.sent_at = args.exchange.sent_at;
    options.unfinished = args.exchange.unfinished;
    options.log_key = args.exchange.log_key;
    options.default_sampling = args.exchange.default_sampling;
    options.weights_checked =
        home.are_weights_checked(given_model) || home.are_weights_checked(&model);
    options.source_checked = home.is_source_checked(given_model) || home.is_source_checked(&model);
    options.max_bytes = MAX_PROOF_BYTES;
    // They are judged below, with those about the model.
    options.warnings = WarningPolicy::ALLOW_ALL;
    let mut proofs = vec![proof];
    for file in &args.exchange.extra_proof {
        let proof = read_bounded(file, MAX_PROOF_BYTES)?;
        ancestors.add_proof(&proof);
        proofs.push(proof);
    }
    let key_list = args.key_list.as_deref().map(read_key_list).transpose()?;
    let is_given = args.key.is_some() || key_list.is_some();
    let key = match &proofs[..] {
        _ if is_given && !proofs.iter().all(|proof| is_compressed(proof)) => {
            Err(compressed::not_compressed())
        }
        [proof] if !is_given && is_compressed(proof) => derive_key(out, home, &model, proof),
        _ => Ok(args.key),
    };
    options.key = match key {
        Ok(key) => key,
        Err(reason) => return reject(out, &model, reason.into(), caveats, None),
    };
    let mut verifier = ResponseVerifier::new(model.id)
        .options(options)
        .files(&model.path)
        .registration(model.registered.write());
    verifier = proofs.into_iter().fold(verifier, ResponseVerifier::proof);
    if let Some(list) = key_list {
        verifier = verifier.key_list(list);
    }
    let mut checkpoints: Vec<_> = ancestors.checkpoints().cloned().collect();
    let outcome = verifier.verify_from(read_text(request)?, read_body(response)?, &mut checkpoints);
    let mut verified = match outcome {
        Ok(verified) => verified,
        Err(ResponseError::Rejected(reason)) => {
            return reject(out, &model, reason.into(), &Warnings::default(), None);
        }
        Err(ResponseError::NeedsCheckpoint(id)) => {
            let reason = explain_rejection(verifier::Rejection::NeedsCheckpoint(id).into());
            return reject(out, &model, reason, &Warnings::default(), Some(hex(&id)));
        }
        Err(error) => return Err(error.into()),
    };
    let mut warnings = Warnings::default();
    for (&code, text) in verified.warning_codes.iter().zip(&verified.warnings) {
        warnings.add(code, text);
    }
    warnings.append(caveats);
    let policy = (args.warnings.policy())
        .allowing(WarningCode::TOLERANCE, true)
        .allowing(WarningCode::UNFINISHED_STREAM, options.unfinished);
    if let Err(refused) = super::strict::check(policy, &warnings) {
        return reject(out, &model, refused, &warnings, None);
    }
    verified.warnings = warnings.to_vec();
    verified.warning_codes = warnings.codes().to_vec();
    // Of several choices, the first is the one that a client usually continues.
    let first_id = verified
        .choices
        .first()
        .and_then(|it| it.checkpoint.as_ref());
    let checkpoint = checkpoints
        .iter()
        .find(|it| Some(&hex(it.id())) == first_id);
    ancestors.save(checkpoint)?;
    print(out, &verified, &options, &ancestors, checkpoint);
    Ok(())
}

/// Returns the key that the registration gives a compressed proof's statement. Deriving it is slow, so the proof must
/// first pass under the key that it names.
fn derive_key(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    proof: &[u8],
) -> Result<Option<VerificationKey>, verifier::Rejection> {
    let mut derived = None;
    let derive = |statement: &Statement| {
        Ok(*derived.insert(compression::key(
            out,
            Some(home),
            &model.registered,
            statement,
        )?))
    };
    // The statement is compared with the request later.
    let options = VerifyOptions::any_statement().any_masks(true);
    compressed::verify(&model.registered, &model.id, proof, &options, derive)?;
    Ok(derived)
}

/// Reads a response without changing its line ends or a mark of UTF-8, of which the verifier must
/// judge. UTF-16 comes from PowerShell, and never from a server.
fn read_body(path: &Path) -> Result<Vec<u8>, Failure> {
    let bytes = read_bounded(path, MAX_RESPONSE_BYTES)?;
    match obelysk_files::decode_text(&bytes) {
        Ok(Cow::Borrowed(_)) => Ok(bytes),
        Ok(Cow::Owned(converted)) => Ok(converted.into_bytes()),
        Err(error) => Err(Failure::input(format!("{}: {error}", path.display()))),
    }
}

fn reject(
    out: &Out,
    model: &ModelFolder,
    reason: anyhow::Error,
    warnings: &Warnings,
    needed_checkpoint: Option<String>,
) -> Result<(), Failure> {
    out.json(&json!({
        "accepted": false, "model_id": hex(&model.id), "reason": reason.to_string(),
        "warnings": warnings.texts(), "warning_codes": warnings.codes(),
        "needed_checkpoint": needed_checkpoint,
    }));
    out.verdict(false, "rejected", format_args!(": {reason}"));
    Err(reason).code(Code::Rejected)
}

/// Returns the ways in which the proved response falls short of the request, for the first line.
fn qualifications(verified: &VerifiedResponse, options: &ResponseOptions) -> Vec<String> {
    let mut parts = Vec::new();
    if verified.choices.iter().any(|choice| !choice.exact) {
        parts.push(format!("within tolerance {}", options.tolerance));
    }
    for (names, verb) in [(&verified.waived, "waived"), (&verified.ignored, "ignored")] {
        let names: Vec<_> = names
            .iter()
            .map(|name| name.escape_debug().to_string())
            .collect();
        if !names.is_empty() {
            parts.push(format!(
                "without `{}`, which the server {verb}",
                names.join("`, `")
            ));
        }
    }
    parts
}

fn print(
    out: &Out,
    verified: &VerifiedResponse,
    options: &ResponseOptions,
    ancestors: &Ancestors<'_>,
    checkpoint: Option<&Checkpoint>,
) {
    let inherited_tokens = verified.choices.first().map_or(0, |it| it.inherited_tokens);
    let mut result = json!(verified);
    result["checkpoint"] = json!(checkpoint.map(|it| hex(it.id())));
    result["inherited_tokens"] = json!(inherited_tokens);
    result["trusted_checkpoints"] = ancestors.trusted_json();
    result["accepted"] = json!(true);
    result["reason"] = json!(null);
    out.json(&result);
    let parts = qualifications(verified, options);
    if parts.is_empty() {
        out.verdict(
            true,
            "accepted",
            ": the model gives this response to this request",
        );
    } else {
        out.verdict(true, &format!("accepted {}", parts.join(", and ")), "");
    }
    out.field(
        "security",
        format_args!("{:.1} bits", verified.security_bits),
    );
    out.field("model id", &verified.model_id);
    if let Some(derivation) = verified.choices.iter().find_map(|it| it.derivation) {
        out.field("derivation", derivation);
    }
    if verified.receipt {
        out.field("receipt", "signed with the log's key");
    }
    ancestors.print(out, checkpoint, inherited_tokens);
    out.field("not verified", verified.unverified.join(", "));
    print_warnings(out, &verified.warnings);
}
