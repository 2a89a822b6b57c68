//! Translates the options of `verify` into the expectations of a [`Verifier`], and its rejections
//! into advice.

use super::{decoding, hidden_text, token_ids};
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::Failure;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::sampling::TEMPERATURE_PARTS;
use obelysk_protocol::verifier::{self, SamplingPolicy, VerifyError};
use obelysk_sdk::error::ExpectationError;
use obelysk_sdk::{Model, Prompt, Rejection, Verifier};
use std::path::Path;

/// Returns a verifier with the expectations that the arguments state.
pub(crate) fn build_verifier<'a>(
    model: &'a Model,
    args: &VerifyArgs,
) -> Result<Verifier<'a>, Failure> {
    if args.chat.chat && args.prompt.is_none() {
        return Err(if model.is_decoder() {
            Failure::input(
                "--chat applies to the prompt: give the user's message with --prompt, or remove \
                 --chat",
            )
        } else {
            ExpectationError::PromptForEncoder.into()
        });
    }
    // A derived seed belongs to one answer, so the seed and `--ended` then apply only to that
    // answer.
    let mut verifier = Verifier::new(model)
        // The command verifies one proof, so retaining circuits would only cost memory.
        .cache_limit(0)
        .allow(&args.warnings.allow)
        .sequence(args.sequence)
        .ended(args.ended)
        .tolerance(args.tolerance.unwrap_or_default())
        .scored(args.scored)
        .decoding(args.decoding.parse()?)
        .only_selected_sequence(args.derived_seed.seed().is_some());
    if let Some(constraint) = args.constraint.parse()? {
        verifier = verifier.constraint(constraint);
    }
    if let Some(id) = args.model_id {
        verifier = verifier.model_id(id);
    }
    if let Some(key) = args.key {
        verifier = verifier.key(key);
    }
    if let Some(file) = &args.key_list {
        verifier = verifier.key_list(read_key_list(file)?);
    }
    verifier = match (&args.text, &args.text_pair) {
        (Some(text), Some(pair)) => verifier.text_pair(text, pair),
        (Some(text), None) => verifier.text(text),
        (None, Some(_)) => return Err(Failure::input("--text-pair needs --text")),
        (None, None) => verifier,
    };
    if let Some(text) = &args.prompt {
        verifier = verifier.prompt(match args.chat.to_chat() {
            Some(chat) => Prompt::chat(chat.system, text),
            None => Prompt::from(text.as_str()),
        });
    }
    if let Some(text) = &args.completion {
        verifier = verifier.completion(text);
    }
    verifier = args
        .max_tokens
        .into_iter()
        .fold(verifier, Verifier::max_tokens);
    verifier = args.stop.iter().fold(verifier, Verifier::stop);
    if let Some(file) = &args.prompt_ids {
        verifier = verifier.prompt_ids(read_sequences(file)?);
    }
    if let Some(file) = &args.completion_ids {
        verifier = verifier.completion_ids(read_sequences(file)?);
    }
    if let Some(policy) = sampling_policy(args) {
        verifier = verifier.sampling_policy(policy);
    }
    if let Some(file) = &args.opening {
        verifier = verifier.opening(hidden_text::read_opening(file)?);
    }
    Ok(verifier)
}

/// Reads the file of a key list.
pub(crate) fn read_key_list(file: &Path) -> Result<obelysk_sdk::KeyList, Failure> {
    let bytes = crate::cli::common::home::read_bounded(file, 1 << 16)?;
    obelysk_sdk::KeyList::read(&bytes)
        .map_err(|error| Failure::input(format!("{}: {error}", file.display())))
}

/// Reads lists of token ids. An empty list marks a skipped batch line, which has no sequence.
fn read_sequences(file: &Path) -> Result<Vec<Vec<u32>>, Failure> {
    let mut lists = token_ids::read(file)?;
    lists.retain(|ids| !ids.is_empty());
    Ok(lists)
}

/// Formats the `verify` flags that require this temperature and seed.
pub(crate) fn sampling_flags(sampling: Sampling) -> String {
    format!(
        " --temperature {} --seed {}",
        f64::from(sampling.temperature) / f64::from(TEMPERATURE_PARTS),
        sampling.seed
    )
}

/// Returns the sampling policy that the arguments select, if any.
fn sampling_policy(args: &VerifyArgs) -> Option<SamplingPolicy> {
    match args.temperature {
        Some(temperature) => Some(SamplingPolicy::expecting(
            temperature,
            args.seed.or(args.derived_seed.seed()),
        )),
        None if args.drawn => Some(SamplingPolicy::Any),
        None => None,
    }
}

/// Converts a rejection into an error that also names the flags that would accept the proof, if
/// there are any.
pub(crate) fn explain_rejection(rejection: Rejection) -> anyhow::Error {
    match rejection {
        Rejection::Proof(verifier::Rejection::Proof(VerifyError::Drawn(sampling))) => {
            anyhow::anyhow!(
                "the proof is valid, but its answer was sampled ({sampling}), and whoever chose \
                 the seed may have tried many: if you chose it, accept the answer with{}; \
                 --sampled accepts any seed, with a warning",
                sampling_flags(sampling)
            )
        }
        Rejection::Proof(inexact @ verifier::Rejection::Inexact { .. }) => anyhow::anyhow!(
            "{inexact}. --tolerance T accepts an answer of another engine, and lets its server \
             pick any token within T nats of the model's choice, so set T by the engine that you \
             expect, not by the proof; --scored accepts a text that `score` proved"
        ),
        Rejection::Proof(other @ verifier::Rejection::Truncation { found: Some(found) }) => {
            anyhow::anyhow!(
                "{other}: if you asked for them, accept the answer with{}",
                decoding::flags(&found.into())
            )
        }
        Rejection::Proof(ref other @ verifier::Rejection::Decoding { ref found, .. })
            if !found.is_plain() =>
        {
            anyhow::anyhow!(
                "{other}. Whoever chose these options could have dictated the answer: if you asked \
                 for them, accept it with{}, and with your --temperature and --seed if it was \
                 sampled",
                decoding::flags(found)
            )
        }
        Rejection::Proof(verifier::Rejection::Masked) => anyhow::anyhow!(
            "the proof has a constrained answer, and a list, a pattern or a schema can dictate \
             the answer: give your --schema, --one-of, --regex or --choices, or check it against \
             your request with --prompt-from and --response"
        ),
        Rejection::Proof(verifier::Rejection::NeedsCheckpoint(id)) => anyhow::anyhow!(
            "the proof continues checkpoint {}, which was not given: name the proofs \
             that it continues before it, oldest first, or give --checkpoint with the file that \
             --save-checkpoint stored when you verified them",
            hex::encode(id)
        ),
        other => other.into(),
    }
}
