//! Computes the log-probabilities of a finished answer, and writes them as OpenAI's API does.
//!
//! They come from the same pass over the answer that its proof is later built from, so the client
//! receives exactly the proved values, whichever engine generated the tokens.

use crate::error::ApiError;
use crate::log::{Answer, Decoding, Kind};
use crate::model::Model;
use crate::scoring;
use obelysk_model::import::TextTokenizer;
use obelysk_protocol::verifier::TokenScore;
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// Returns the `logprobs` of an answer's choice, or null if the request did not ask for them.
///
/// # Errors
/// The model cannot be run over the answer.
pub async fn of_answer(
    model: &Arc<Model>,
    answer: &Answer,
    decoding: &Decoding,
) -> Result<Value, ApiError> {
    let Some(alternatives) = decoding.top_logprobs else {
        return Ok(Value::Null);
    };
    let sequence = decoding.proved_sequence(answer.sequence());
    let given = decoding.given_completion(&answer.ids, sequence);
    let unscored = answer
        .ids
        .first()
        .copied()
        .filter(|_| decoding.scores_prompt);
    let kind = answer.kind;
    let measured = scoring::for_client(model, given).await?;
    let model = model.clone();
    let write = move || {
        let writer = Writer::new(&model.about.tokenizer, alternatives as usize);
        Ok(match kind {
            Kind::Chat => writer.chat(measured.score.tokens()),
            _ => writer.completion(unscored, measured.score.tokens()),
        })
    };
    tokio::task::spawn_blocking(write)
        .await
        .map_err(ApiError::internal)?
}

/// Writes the log-probabilities of one answer.
struct Writer<'a> {
    tokenizer: &'a TextTokenizer,
    /// Ids that are decoded before each token, because tokenizers drop a space at the very start.
    context: Vec<u32>,
    context_text: String,
    /// Number of likeliest tokens to list at each position.
    alternatives: usize,
}

impl<'a> Writer<'a> {
    fn new(tokenizer: &'a TextTokenizer, alternatives: usize) -> Self {
        let context = tokenizer.encode_plain("a").unwrap_or_default();
        Self {
            tokenizer,
            context_text: tokenizer.decode(&context, true).unwrap_or_default(),
            context,
            alternatives,
        }
    }

    fn text(&self, id: u32) -> String {
        self.decode(id, true)
    }

    fn decode(&self, id: u32, names_special: bool) -> String {
        let ids = [&self.context[..], &[id]].concat();
        let text = self
            .tokenizer
            .decode(&ids, names_special)
            .unwrap_or_default();
        text.strip_prefix(&self.context_text)
            .unwrap_or(&text)
            .to_owned()
    }

    /// Writes the form of chat completions. A token that is only part of a character has no bytes.
    fn chat(&self, tokens: &[TokenScore]) -> Value {
        let entry = |id: u32, logprob: Option<f64>| {
            let text = self.text(id);
            let bytes = (!text.contains(char::REPLACEMENT_CHARACTER)).then_some(text.as_bytes());
            json!({ "token": text, "logprob": logprob, "bytes": bytes })
        };
        let position = |token: &TokenScore| {
            let top = token.top.iter().take(self.alternatives);
            let mut position = entry(token.id, token.logprob);
            position["top_logprobs"] = top.map(|top| entry(top.id, Some(top.logprob))).collect();
            position
        };
        json!({ "content": tokens.iter().map(position).collect::<Vec<_>>(), "refusal": null })
    }

    /// Writes the form of text completions. `unscored` is the first token of an echoed prompt,
    /// which follows nothing and so has no probability.
    fn completion(&self, unscored: Option<u32>, tokens: &[TokenScore]) -> Value {
        let ids = unscored
            .into_iter()
            .chain(tokens.iter().map(|token| token.id));
        let texts: Vec<String> = ids.clone().map(|id| self.text(id)).collect();
        // Special tokens are listed by name, but are not in the response's text.
        let advance = |offset: &mut usize, id: u32| {
            let length = self.decode(id, false).chars().count();
            Some(std::mem::replace(offset, *offset + length))
        };
        let top = |token: &TokenScore| {
            let likeliest = token.top.iter().take(self.alternatives);
            let listed = likeliest.map(|top| (top.id, Some(top.logprob)));
            let mut by_text = Map::new();
            for (id, logprob) in listed.chain([(token.id, token.logprob)]) {
                // Of two tokens with one text, the likelier one stays.
                by_text.entry(self.text(id)).or_insert(json!(logprob));
            }
            Value::Object(by_text)
        };
        let column = |value: &dyn Fn(&TokenScore) -> Value| -> Vec<Value> {
            let first = unscored.map(|_| Value::Null);
            first.into_iter().chain(tokens.iter().map(value)).collect()
        };
        json!({
            "text_offset": ids.scan(0, advance).collect::<Vec<usize>>(),
            "tokens": texts,
            "token_logprobs": column(&|token| json!(token.logprob)),
            "top_logprobs": column(&top),
        })
    }
}
