//! Defines the parts of a reply, and writes them in the JSON of Chat Completions.

use serde_json::{Value, json};

/// Prefix of a chat completion's id. A response's id ends with the digits of its first proof id.
pub const CHAT_PREFIX: &str = "chatcmpl-";
/// Prefix of a text completion's id.
pub const COMPLETION_PREFIX: &str = "cmpl-";
/// Prefix of an id in the Responses API.
pub const RESPONSE_PREFIX: &str = "resp_";
/// Length of a call's id. Mistral's templates accept only nine letters or digits.
const CALL_ID_LENGTH: usize = 9;

/// One call of a tool.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ToolCall {
    /// The tool's name.
    pub name: String,
    /// A JSON object. If the model writes JSON, this is exactly its text.
    pub arguments: String,
}

/// An answer as the client receives it, or the next piece of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply {
    /// The model's reasoning, all of which precedes the content.
    pub reasoning: String,
    /// The text outside reasoning and calls.
    pub content: String,
    /// The complete calls.
    pub calls: Vec<ToolCall>,
}

impl Reply {
    /// Adds the next piece.
    pub fn append(&mut self, piece: &Self) {
        self.reasoning += &piece.reasoning;
        self.content += &piece.content;
        self.calls.extend_from_slice(&piece.calls);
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
        self.fields(response_id, choice, Some(earlier_calls))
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
            let mut written = json!({
                "id": call_id(response_id, choice, position), "type": "function",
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

/// Derives a call's id from the id of its chat response, so that a receipt covers both.
#[must_use]
pub fn call_id(response_id: &str, choice: usize, call: usize) -> String {
    let digest = blake3::hash(format!("\"{response_id}\" {choice} {call}").as_bytes());
    digest.to_hex()[..CALL_ID_LENGTH].to_owned()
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
