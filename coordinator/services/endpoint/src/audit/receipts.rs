//! Compares an audited log entry with the request and the answer for which a client has a receipt.
//! The server signed both, so a difference is evidence against it.

use super::assessment::Criteria;
use super::requests::CheckedEntry;
use super::texts::DecodedText;
use crate::receipt::{Api, ClientReceipts, DeliveredAnswer, End, Exchange};
use crate::request::Request;
use crate::response::echo_text;

/// The reason why an entry is not shown to be what the client received.
#[derive(Debug, thiserror::Error)]
pub(super) enum Mismatch {
    #[error("no client has a receipt for it")]
    NoReceipt,
    #[error(
        "the client's request cannot be read; if it continues a response, save that one before it: {0}"
    )]
    Request(String),
    #[error(
        "it cannot be compared with the client's receipt: put the model's public files beside its registration"
    )]
    NoFiles,
    #[error("it contradicts the client's receipt: the log has another {0}")]
    Other(&'static str),
}

/// Checks an entry against its receipt. The caller compares the entry's text with its tokens, and
/// checks its seed.
pub(super) fn compare(
    receipts: &ClientReceipts,
    criteria: &Criteria,
    entry: &CheckedEntry<'_>,
    decoded: Option<&DecodedText>,
) -> Result<(), Mismatch> {
    let CheckedEntry {
        line, body, model, ..
    } = *entry;
    let require = |is_same: bool, what| is_same.then_some(()).ok_or(Mismatch::Other(what));
    let (exchange, signed) = receipts.answer(line.n).ok_or(Mismatch::NoReceipt)?;
    let api = exchange.receipt.api;
    let request = exchange
        .request
        .as_ref()
        .map_err(|error| Mismatch::Request(error.message.clone()))?;
    let names_other_model = model.name != request.model
        && criteria
            .models
            .values()
            .any(|other| other.name == request.model);
    require(
        line.model_id == hex::encode(exchange.receipt.model_id) && !names_other_model,
        "model",
    )?;
    require(line.kind == api.kind(), "kind of request")?;

    let (prompt, original) = request
        .answer_prompts()
        .nth(signed.index)
        .ok_or(Mismatch::Other("number of answers"))?;
    let (Some(tokenizer), Some(decoded), true) =
        (&model.tokenizer, decoded, model.has_files_for(prompt))
    else {
        return Err(Mismatch::NoFiles);
    };
    require(
        model.gives_tokens(prompt, line, body)
            || model.concatenated_prompt(original, line, body).is_some(),
        "prompt",
    )?;
    require(
        has_requested_sampling(exchange, request, entry),
        "temperature, top_k or top_p",
    )?;

    let digest = if api == Api::Embeddings {
        decoded.embedding_digest.ok_or(Mismatch::NoFiles)?
    } else {
        let echo = request
            .token_options
            .echo
            .then(|| echo_text(prompt, tokenizer));
        let text = echo.filter(|_| api == Api::Completions).unwrap_or_default() + &body.text;
        // A stream can also fail after its answer was logged as complete.
        let end = if exchange.failed.contains(&signed.index) {
            End::Error
        } else {
            End::of(&line.finish)
        };
        DeliveredAnswer::of_text(api, request.call_rules.as_ref(), &text, end).digest()
    };
    require(digest == signed.digest, "answer")
}

/// Whether an entry was sampled as requested, apart from what the receipt lists as ignored.
fn has_requested_sampling(
    exchange: &Exchange,
    request: &Request,
    entry: &CheckedEntry<'_>,
) -> bool {
    let ignores = |name| exchange.receipt.ignores(name);
    let Some(logged) = entry.line.sequence().sampling else {
        return request.sampling.is_none() || ignores("temperature");
    };
    request
        .sampling
        .is_some_and(|requested| requested.temperature == logged.temperature)
        && (entry.truncation == request.decoding.truncation
            || (entry.truncation.is_none() && (ignores("top_k") || ignores("top_p"))))
}
