//! Defines the parts of a reply, and writes them in the JSON of Chat Completions.

use super::call_ids::call_id;
use serde_json::{Value, json};

/// Prefix of a chat completion's id. A response's id ends with the digits of its first proof id.
pub const CHAT_PREFIX: &str = "chatcmpl-";
/// Prefix of a text completion's id.
pub const COMPLETION_PREFIX: &str = "cmpl-";
/// Prefix of an id in the Responses API.
pub const RESPONSE_PREFIX: &str = "resp_";

/// One call of a tool.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ToolCall {
    /// The tool's name.
    pub name: String,
    /// A JSON object. If the model writes JSON, this is exactly its text. From level 0.2.2 on, that
    /// may be cut off or malformed.
    pub arguments: String,
    /// Its id, at the levels that derive one from the answer. Otherwise [`call_id`] gives it.
    pub id: Option<String>,
}

impl ToolCall {
    /// Creates a call that has no id of its own.
    pub(crate) fn new(name: impl Into<String>, arguments: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            arguments: arguments.into(),
            id: None,
        }
    }
}

/// An answer as the client receives it, or the next piece of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply {
    /// The model's reasoning, all of which precedes the content.
    pub reasoning: String,
    /// The text outside reasoning and calls.
    pub content: String,
    /// The calls. A later piece may continue the last one.
    pub calls: Vec<ToolCall>,
    /// In a piece, the text that continues the arguments of an earlier piece's call.
    pub more_arguments: String,
    /// The stop sequence that ended a whole answer without calls, if its response names that.
    pub stop_sequence: Option<String>,
}

impl Reply {
    /// Adds the next piece.
    pub fn append(&mut self, piece: &Self) {
        self.reasoning += &piece.reasoning;
        self.content += &piece.content;
        self.continue_call(&piece.more_arguments);
        self.calls.extend_from_slice(&piece.calls);
    }

    /// Adds to the arguments of the last call, which an earlier piece may have.
    pub(super) fn continue_call(&mut self, arguments: &str) {
        match self.calls.last_mut() {
            Some(call) => call.arguments += arguments,
            None => self.more_arguments += arguments,
        }
    }

    /// Divides a piece into those that get a chunk each. As at OpenAI, a call with an id of its own
    /// is announced without arguments.
    #[must_use]
    pub fn into_chunks(mut self) -> Vec<Self> {
        if self.calls.iter().all(|call| call.id.is_none()) {
            return vec![self];
        }
        let calls = std::mem::take(&mut self.calls);
        let mut chunks = vec![self];
        for mut call in calls {
            let mut announcement = Self::default();
            let mut rest = Self::default();
            rest.continue_call(&std::mem::take(&mut call.arguments));
            announcement.calls.push(call);
            chunks.extend([announcement, rest]);
        }
        chunks.retain(|chunk| *chunk != Self::default());
        chunks
    }

    /// Returns the `message` of a choice of the chat response with this id.
    #[must_use]
    pub fn message(&self, response_id: &str, choice: usize) -> Value {
        let mut message = self.fields(response_id, choice, None);
        message["role"] = json!("assistant");
        message["refusal"] = Value::Null;
        message
    }

    /// Returns the `delta` of a streamed choice that has already sent `earlier_calls` calls.
    #[must_use]
    pub fn delta(&self, response_id: &str, choice: usize, earlier_calls: usize) -> Value {
        if self.more_arguments.is_empty() {
            return self.fields(response_id, choice, Some(earlier_calls));
        }
        let function = json!({ "arguments": self.more_arguments });
        json!({ "tool_calls": [{ "index": earlier_calls.saturating_sub(1), "function": function }] })
    }

    fn fields(&self, response_id: &str, choice: usize, earlier_calls: Option<usize>) -> Value {
        let has_content = self.calls.is_empty() || !self.content.is_empty();
        let mut fields = json!({ "content": has_content.then_some(&self.content) });
        if !self.reasoning.is_empty() {
            // vLLM has used both names, and each client knows one of them.
            fields["reasoning"] = json!(self.reasoning);
            fields["reasoning_content"] = json!(self.reasoning);
        }
        let write_call = |(position, call): (usize, &ToolCall)| {
            let id = call.id.clone();
            let id = id.unwrap_or_else(|| call_id(response_id, choice, position));
            let mut written = json!({
                "id": id, "type": "function",
                "function": { "name": call.name, "arguments": call.arguments },
            });
            if earlier_calls.is_some() {
                written["index"] = json!(position);
            }
            written
        };
        if !self.calls.is_empty() {
            let positions = earlier_calls.unwrap_or(0)..;
            fields["tool_calls"] = positions.zip(&self.calls).map(write_call).collect();
        }
        fields
    }
}

/// Returns the finish reason that a client gets for an answer that is logged with `finish`.
#[must_use]
pub fn finish_reason(finish: &'static str, call_count: usize) -> &'static str {
    if finish == "stop" && call_count > 0 {
        "tool_calls"
    } else {
        finish
    }
}

/// Returns a response's `usage`. The reasoning tokens are among the completion tokens.
#[must_use]
pub fn usage(prompt_tokens: usize, completion_tokens: usize, reasoning_tokens: usize) -> Value {
    let mut usage = json!({
        "prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens,
        "total_tokens": prompt_tokens + completion_tokens,
    });
    if reasoning_tokens > 0 {
        usage["completion_tokens_details"] = json!({ "reasoning_tokens": reasoning_tokens });
    }
    usage
}
