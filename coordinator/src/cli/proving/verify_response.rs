//! `obelysk verify --response`: verifies a whole API response against its request.

use super::batch::read_text;
use super::verify::{MAX_PROOF_BYTES, model_of_proof, print_warnings};
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::{Home, read_bounded};
use crate::cli::common::output::{Out, hex};
use clap::Args;
use obelysk_node::ModelFolder;
use obelysk_sdk::{Rejection, ResponseError, ResponseOptions, ResponseVerifier, VerifiedResponse};
use serde_json::json;
use std::path::{Path, PathBuf};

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
    "top_k",
    "top_p",
    "seed_key",
    "seed_nonce",
    "seed_signature",
    "choice",
];

/// Arguments of `verify` that concern an API response.
#[derive(Debug, Args)]
pub struct ResponseArgs {
    /// Require this response to the request of `--prompt-from`, with its content, reasoning, tool
    /// calls, log-probabilities and token counts. The file has the body that `serve` sent, or a
    /// JSON list of a stream's chunks. Sampling and limits come from the request.
    #[arg(long, value_name = "FILE", requires = "prompt_from", conflicts_with_all = REPLACED_OPTIONS)]
    pub response: Option<PathBuf>,
    /// Another proof, if the response's choices were proved in several. Can be repeated.
    #[arg(long, value_name = "FILE", requires = "response", conflicts_with_all = REPLACED_OPTIONS)]
    pub extra_proof: Vec<PathBuf>,
    /// Require that the response is dated within five minutes of this Unix time. Some chat
    /// templates put that date into the prompt.
    #[arg(long, value_name = "SECONDS", requires = "response", conflicts_with_all = REPLACED_OPTIONS)]
    pub sent_at: Option<u64>,
    /// Accept the beginning of a stream that was stopped, with a warning.
    #[arg(long, requires = "response", conflicts_with_all = REPLACED_OPTIONS)]
    pub unfinished: bool,
}

/// Verifies the response in a file. `caveats` are warnings about the choice of `given_model`.
pub fn run(
    out: &Out,
    home: &Home,
    args: &VerifyArgs,
    response: &Path,
    given_model: &ModelFolder,
    proof: Vec<u8>,
    caveats: Vec<String>,
) -> Result<(), Failure> {
    let request = args.prompt_from.as_deref();
    let request = request.ok_or_else(|| Failure::input("--response needs --prompt-from"))?;
    let model = model_of_proof(given_model, &proof);
    if let Some(expected) = args
        .model_id
        .filter(|id| ![given_model.id, model.id].contains(id))
    {
        let found = given_model.id;
        return reject(out, &model, Rejection::ModelId { found, expected }.into());
    }
    let mut options = ResponseOptions::default();
    options.tolerance = args.tolerance.unwrap_or_default();
    options.sent_at = args.exchange.sent_at;
    options.unfinished = args.exchange.unfinished;
    options.weights_checked =
        home.are_weights_checked(given_model) || home.are_weights_checked(&model);
    options.source_checked = home.is_source_checked(given_model) || home.is_source_checked(&model);
    options.max_bytes = MAX_PROOF_BYTES;
    let mut verifier = ResponseVerifier::new(model.id)
        .options(options)
        .files(&model.path)
        .registration(model.registered.write())
        .proof(proof);
    for file in &args.exchange.extra_proof {
        verifier = verifier.proof(read_bounded(file, MAX_PROOF_BYTES)?);
    }
    match verifier.verify(read_text(request)?, read_text(response)?) {
        Ok(mut verified) => {
            verified.warnings.extend(caveats);
            print(out, &verified, &options);
            Ok(())
        }
        Err(ResponseError::Rejected(reason)) => reject(out, &model, reason.into()),
        Err(error) => Err(error.into()),
    }
}

fn reject(out: &Out, model: &ModelFolder, reason: anyhow::Error) -> Result<(), Failure> {
    out.json(
        &json!({ "accepted": false, "model_id": hex(&model.id), "reason": reason.to_string() }),
    );
    out.verdict(false, "rejected", format_args!(": {reason}"));
    Err(reason).code(Code::Rejected)
}

fn print(out: &Out, verified: &VerifiedResponse, options: &ResponseOptions) {
    let mut result = json!(verified);
    result["accepted"] = json!(true);
    result["reason"] = json!(null);
    out.json(&result);
    if verified.choices.iter().all(|choice| choice.exact) {
        out.verdict(
            true,
            "accepted",
            ": the model gives this response to this request",
        );
    } else {
        out.verdict(
            true,
            &format!("accepted within tolerance {}", options.tolerance),
            "",
        );
    }
    out.field(
        "security",
        format_args!("{:.1} bits", verified.security_bits),
    );
    out.field("model id", &verified.model_id);
    out.field("not verified", verified.unverified.join(", "));
    print_warnings(out, &verified.warnings);
}
