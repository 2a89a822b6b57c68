//! Compares an audited log entry with the request and the answer for which a client has a receipt.
//! The server signed both, so a difference is evidence against it.

use super::assessment::Criteria;
use super::requests::CheckedEntry;
use super::texts::{DecodedText, Ending};
use crate::answers::{CANCELLED, FAILED};
use crate::receipt::{Api, ClientReceipts, DeliveredAnswer, End, Exchange, MAX_SKEW_SECONDS};
use obelysk_model::import::TextTokenizer;
use obelysk_response::reply::{
    Dialect, EncodedPrompt, Kind, Prompt, Reply, ReplyDecoder, Request, STRICT, is_truncation,
};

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

/// The operator's influence on the date that a chat template inserts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PromptDate {
    /// The prompt has no date, or the client's clock allows only this one.
    Fixed,
    /// The operator could have chosen another date.
    Unconfirmed,
}

/// The choices that the operator had in an entry that matches its receipt.
pub(super) struct Choices {
    pub date: PromptDate,
    /// The warning for an entry that fits the client's request only as an `EarlierPrompt`.
    pub dialect_warning: Option<&'static str>,
    /// Whether the answer has as many tokens as the request allows.
    pub has_requested_length: bool,
}

/// Checks an entry against its receipt. The caller compares the entry's text with its tokens, and
/// checks its seed.
pub(super) fn compare(
    receipts: &ClientReceipts,
    criteria: &Criteria,
    entry: &CheckedEntry<'_>,
    decoded: Option<&DecodedText>,
) -> Result<Choices, Mismatch> {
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
    let is_whole = exchange
        .receipt
        .ignored
        .iter()
        .any(|name| is_truncation(name));
    let mut prompt = prompt.clone();
    prompt.limit_truncation((!is_whole).then_some(model.max_pair_tokens));
    if let Some(logged) = super::texts::logged_request(line, body) {
        prompt.restore_key_order(&logged);
    }
    let prompt = &prompt;
    let (Some(tokenizer), Some(decoded), true) =
        (&model.tokenizer, decoded, model.has_files_for(prompt))
    else {
        return Err(Mismatch::NoFiles);
    };
    let earlier = model.earlier_prompt(original, line, body);
    let served = earlier.as_ref().map_or(prompt, |earlier| &earlier.prompt);
    require(model.gives_tokens(served, line, body), "prompt")?;
    let date = check_date(exchange, served, entry)?;
    let chose_level = request.kind == Kind::Chat
        && !request.has_known_level()
        && !model.is_newest_prompt(original, line, body);
    let prompt_warning = (earlier.as_ref().map(|earlier| earlier.warning))
        .or(Dialect::Unnamed.warning().filter(|_| chose_level));
    let choices = |dialect: Dialect| Choices {
        date,
        dialect_warning: prompt_warning.or(dialect.warning()),
        has_requested_length: request.max_tokens == Some(line.completion_tokens as usize),
    };
    if let Some(parameter) = entry.difference(request) {
        return Err(Mismatch::Other(parameter));
    }

    if api.encoder_task().is_some() {
        let result = decoded.classification.clone();
        require(
            result.is_none() == (api == Api::Embeddings),
            "kind of request",
        )?;
        let digest = match result {
            Some(result) => DeliveredAnswer::of_encoder(&request.encoder.answer(result)).digest(),
            None => decoded.embedding_digest.ok_or(Mismatch::NoFiles)?,
        };
        return require(digest == signed.digest, "answer").map(|()| choices(Dialect::Current));
    }
    let mut mismatch = Mismatch::Other("schema");
    for dialect in Dialect::ALL {
        for is_released in [false, true] {
            let reading = Reading {
                dialect,
                has_earlier_prompt: earlier.as_ref().is_some_and(|it| it.skips_reasoning),
                is_released,
            };
            let Some(encoded) = reading.encode(exchange, request, signed.index, entry) else {
                continue;
            };
            let (mut reply, mut end) = replay(
                request,
                &encoded,
                signed.index,
                entry,
                tokenizer,
                decoded.ending,
            )?;
            // A stream can also fail after its answer was logged as complete.
            if exchange.failed.contains(&signed.index) {
                end = End::Error;
            }
            if request.token_options.echo {
                reply.content.insert_str(0, &prompt.echo(tokenizer));
            }
            if DeliveredAnswer::of_reply(api, reply, end).digest() == signed.digest {
                return Ok(choices(dialect));
            }
            mismatch = Mismatch::Other("answer");
        }
    }
    Err(mismatch)
}

/// One way in which a server may have read a request.
struct Reading {
    dialect: Dialect,
    /// Whether the entry's prompt fits the request only as an `EarlierPrompt`.
    has_earlier_prompt: bool,
    /// Whether the answer is constrained by the rules of grammar 1.
    is_released: bool,
}

impl Reading {
    /// Returns the prompt of one answer, if the entry has exactly the constraint that follows from
    /// its request, or like it has none.
    fn encode(
        &self,
        exchange: &Exchange,
        request: &Request,
        index: usize,
        entry: &CheckedEntry<'_>,
    ) -> Option<EncodedPrompt> {
        let CheckedEntry {
            line, body, model, ..
        } = *entry;
        let mut prompt = request.answer_prompts().nth(index)?.0.clone();
        // A stored entry's prompt may make the model skip its reasoning before JSON.
        if self.has_earlier_prompt {
            prompt.skip_reasoning();
        } else if (self.is_released || !self.dialect.separates_reasoning())
            && prompt.skip_reasoning()
            && !model.gives_tokens(&prompt, line, body)
        {
            return None;
        }
        let mut encoded = model.encode_in(&prompt, exchange.receipt.created, self.dialect)?;
        let mut request = request.clone();
        if self.is_released {
            request = request.released()?;
            // The server must not use grammar 1 for a request whose level has grammar 2.
            let is_constrained = entry.constraint.is_some();
            if is_constrained && request.has_known_level() && request.level.has_grammar_2() {
                return None;
            }
            if !exchange.receipt.ignores(STRICT) {
                request.constrain_call(&encoded.format);
            }
            entry.restore_numbers(&mut request, &mut encoded);
        } else if request.may_be_constrained() {
            entry.constrain(&mut request, &mut encoded)?;
        }
        let hides_waiver = request.ignores(STRICT) && !exchange.receipt.ignores(STRICT);
        (request.decoding.constraint == entry.constraint && !hides_waiver).then_some(encoded)
    }
}

/// Compares the date in an entry's prompt with the signed time.
fn check_date(
    exchange: &Exchange,
    prompt: &Prompt,
    entry: &CheckedEntry<'_>,
) -> Result<PromptDate, Mismatch> {
    let CheckedEntry {
        line, body, model, ..
    } = *entry;
    if !model.uses_date(prompt) {
        return Ok(PromptDate::Fixed);
    }
    let created = exchange.receipt.created;
    let fits = |time| model.gives_tokens_at(prompt, line, body, time);
    // The prompt is rendered shortly before the response is created.
    if created > line.t / 1000 + MAX_SKEW_SECONDS
        || !(fits(created) || fits(created.saturating_sub(MAX_SKEW_SECONDS)))
    {
        return Err(Mismatch::Other("date"));
    }
    // All times that would have passed both this check and the client's are within this margin.
    let margin = 3 * MAX_SKEW_SECONDS + 1;
    let is_fixed =
        exchange.has_client_time && fits(created.saturating_sub(margin)) && fits(created + margin);
    Ok(if is_fixed {
        PromptDate::Fixed
    } else {
        PromptDate::Unconfirmed
    })
}

/// Returns the reply that an entry's tokens give and its end, and checks that they obey the
/// request's `max_tokens` and `stop`.
fn replay(
    request: &Request,
    encoded: &EncodedPrompt,
    index: usize,
    entry: &CheckedEntry<'_>,
    tokenizer: &TextTokenizer,
    ending: Ending,
) -> Result<(Reply, End), Mismatch> {
    let CheckedEntry { line, body, .. } = *entry;
    let (prompt, completion) = body
        .ids
        .split_at_checked(line.prompt_tokens as usize)
        .ok_or(Mismatch::Other("prompt"))?;
    // An answer may be shorter, because the server has a limit of its own.
    if request
        .max_tokens
        .is_some_and(|limit| completion.len() > limit)
    {
        return Err(Mismatch::Other("max_tokens"));
    }
    let logged_end = End::of(&line.finish);
    let decoder = || {
        ReplyDecoder::new(&encoded.format, prompt, &request.stops)
            .for_request(request)
            .for_choice(index, entry.decoding.sampling())
    };
    let reply = if [CANCELLED, FAILED].contains(&line.finish.as_str()) {
        let sent = decoder().replay_interrupted(tokenizer, completion, body.text.len());
        (sent.text == body.text).then_some((sent.reply, logged_end))
    } else {
        let read = |end_token: Option<u32>| {
            let sent = decoder().read(tokenizer, completion, end_token.as_slice());
            let end = match logged_end {
                // The client gets `length` for an answer that ends before its JSON does.
                End::Stop => sent.has_ended.then(|| End::of(sent.finish_reason))?,
                end => end,
            };
            (sent.text == body.text).then_some((sent.reply, end))
        };
        let last = completion.last().copied();
        match ending {
            Ending::AtEndToken => read(last),
            Ending::Unknown => read(None).or_else(|| read(last)),
            Ending::CutOff | Ending::ContinuesAfterEnd => read(None),
        }
    };
    reply.ok_or(Mismatch::Other("stop sequence"))
}
