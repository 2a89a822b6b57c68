//! Writes log-probabilities as OpenAI's API does.

use obelysk_protocol::verifier::TokenScore;
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Map, Value, json};

/// Writes the log-probabilities of one answer.
pub struct LogprobWriter<'a> {
    tokenizer: &'a dyn Tokenize,
    /// Ids that are decoded before each token, because tokenizers drop a space at the very start.
    context: Vec<u32>,
    context_text: String,
    /// Number of likeliest tokens to list at each position.
    alternatives: usize,
}

impl<'a> LogprobWriter<'a> {
    /// Creates a writer that lists this many alternatives at each position.
    pub fn new(tokenizer: &'a dyn Tokenize, alternatives: usize) -> Self {
        let context = tokenizer.to_ids("a", false).unwrap_or_default();
        Self {
            tokenizer,
            context_text: tokenizer.to_text(&context, true).unwrap_or_default(),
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
            .to_text(&ids, names_special)
            .unwrap_or_default();
        text.strip_prefix(&self.context_text)
            .unwrap_or(&text)
            .to_owned()
    }

    /// Returns a token's bytes, which may be only a part of a character.
    pub fn bytes(&self, id: u32) -> Option<Vec<u8>> {
        self.bytes_of(id, self.text(id))
    }

    /// Like [`Self::bytes`], but a special token has none.
    pub(crate) fn content_bytes(&self, id: u32) -> Option<Vec<u8>> {
        self.bytes_of(id, self.decode(id, false))
    }

    fn bytes_of(&self, id: u32, text: String) -> Option<Vec<u8>> {
        if !text.contains(char::REPLACEMENT_CHARACTER) {
            return Some(text.into_bytes());
        }
        let spelling = self.tokenizer.spelling(id)?;
        if spelling.contains(char::REPLACEMENT_CHARACTER) {
            return Some(text.into_bytes());
        }
        match spelling
            .strip_prefix("<0x")
            .and_then(|rest| rest.strip_suffix('>'))
        {
            Some(digits) => hex::decode(digits).ok(),
            None => spelling.chars().map(byte_of_letter).collect(),
        }
    }

    /// Writes the form of chat completions.
    pub fn chat(&self, tokens: &[TokenScore]) -> Value {
        let entry = |id: u32, logprob: Option<f64>| json!({ "token": self.text(id), "logprob": logprob, "bytes": self.bytes(id) });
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
    pub fn completion(&self, unscored: Option<u32>, tokens: &[TokenScore]) -> Value {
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

/// Inverts GPT-2's byte-level alphabet, in which a printable byte stands for itself and the others
/// are numbered from 256.
fn byte_of_letter(letter: char) -> Option<u8> {
    let mut unprintable = (0..=32).chain(127..=160).chain([173]);
    u8::try_from(letter)
        .ok()
        .or_else(|| unprintable.nth(letter as usize - 256))
}
