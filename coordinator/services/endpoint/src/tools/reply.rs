//! Moves the calls in a chat response, or in the chunks of its stream, from `content` to
//! `tool_calls`.

use super::parser::{CallParser, CallRules};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Length of a call's id. Mistral's templates accept only nine letters or digits.
const CALL_ID_LENGTH: usize = 9;

/// Derives a call's id from the id of its chat response, so that a receipt covers both.
pub fn call_id(response_id: &Value, answer: u64, call: usize) -> String {
    let digest = blake3::hash(format!("{response_id} {answer} {call}").as_bytes());
    digest.to_hex()[..CALL_ID_LENGTH].to_owned()
}

/// Extracts the calls from all answers of one response.
pub struct CallExtractor {
    rules: CallRules,
    /// The state of each answer, by its index.
    answers: BTreeMap<u64, AnswerState>,
}

struct AnswerState {
    parser: CallParser,
    call_count: usize,
}

impl CallExtractor {
    /// Starts a response.
    pub const fn new(rules: CallRules) -> Self {
        Self {
            rules,
            answers: BTreeMap::new(),
        }
    }

    /// Rewrites a whole response, or the next chunk of a stream. A streamed call arrives in one
    /// piece, because only a complete call is known to be one.
    pub fn rewrite(&mut self, response: &mut Value) {
        let response_id = response["id"].clone();
        let choices = response.get_mut("choices").and_then(Value::as_array_mut);
        for choice in choices.into_iter().flatten() {
            let index = choice["index"].as_u64().unwrap_or_default();
            let answer = self.answers.entry(index).or_insert_with(|| AnswerState {
                parser: CallParser::new(self.rules.clone()),
                call_count: 0,
            });
            let is_last = !choice["finish_reason"].is_null();
            let is_chunk = choice.get("delta").is_some();
            let message = &mut choice[if is_chunk { "delta" } else { "message" }];
            let parsed = answer
                .parser
                .push(message["content"].as_str().unwrap_or_default(), is_last);
            let mut calls = Vec::new();
            for call in parsed.calls {
                let mut call = json!({
                    "id": call_id(&response_id, index, answer.call_count), "type": "function",
                    "function": { "name": call.name, "arguments": call.arguments },
                });
                if is_chunk {
                    call["index"] = json!(answer.call_count);
                }
                answer.call_count += 1;
                calls.push(call);
            }
            message["content"] =
                json!((calls.is_empty() || !parsed.text.is_empty()).then_some(parsed.text));
            if !calls.is_empty() {
                message["tool_calls"] = json!(calls);
            }
            if answer.call_count > 0 && choice["finish_reason"] == "stop" {
                choice["finish_reason"] = json!("tool_calls");
            }
        }
    }
}
