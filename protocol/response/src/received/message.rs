//! Defines the answer that a verdict hands to a program, which then need not parse the response.

use crate::reply::{EncoderAnswer, EncoderTask};
use serde::Serialize;
use serde_json::Value;

/// The verified answer of one choice, in one form for all APIs, streamed or not. Parts that it does
/// not have are `None` or empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct VerifiedMessage {
    /// The text outside reasoning and calls, with any echoed prompt.
    pub content: Option<String>,
    /// The model's reasoning.
    pub reasoning: Option<String>,
    /// The `refusal` of OpenAI's API. `serve` has none: a model that declines does so in `content`.
    pub refusal: Option<String>,
    /// The calls.
    pub tool_calls: Vec<VerifiedCall>,
    /// `stop`, `tool_calls` or `length`; `None` for an encoder and for an unfinished stream.
    pub finish_reason: Option<String>,
    /// The vector of an embedding model.
    pub embedding: Option<Vec<f32>>,
    /// A classifier's label.
    pub label: Option<String>,
    /// A classifier's score of each label, or a reranker's one score of the document.
    pub scores: Option<Vec<f32>>,
}

// A number that JSON can carry is never NaN.
impl Eq for VerifiedMessage {}

/// One call of a tool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct VerifiedCall {
    /// The id by which the tool's result refers to it. From level 0.2.2 on, the proof fixes it. Below, it
    /// follows from the response's id, which the server chooses.
    pub id: String,
    /// The tool's name.
    pub name: String,
    /// The text of a JSON object. From level 0.2.2 on, it may be cut off or malformed, unless the
    /// tool is strict and the finish reason is `tool_calls`.
    pub arguments: String,
}

impl VerifiedMessage {
    /// Reads a choice of a chat or text completion.
    pub(crate) fn of_choice(choice: &Value) -> Self {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let message = &choice["message"];
        let call = |call: &Value| VerifiedCall {
            id: text(&call["id"]).unwrap_or_default(),
            name: text(&call["function"]["name"]).unwrap_or_default(),
            arguments: text(&call["function"]["arguments"]).unwrap_or_default(),
        };
        let calls = message["tool_calls"].as_array().into_iter().flatten();
        Self {
            content: text(&message["content"]).or_else(|| text(&choice["text"])),
            reasoning: text(&message["reasoning"]),
            refusal: text(&message["refusal"]),
            tool_calls: calls.map(call).collect(),
            finish_reason: text(&choice["finish_reason"]),
            ..Self::default()
        }
    }

    pub(crate) fn of_encoder(task: EncoderTask, answer: &EncoderAnswer) -> Self {
        let values = || answer.values.clone();
        Self {
            embedding: (task == EncoderTask::Embed).then(values),
            label: (task == EncoderTask::Classify).then(|| answer.label.clone()),
            scores: (task != EncoderTask::Embed).then(values),
            ..Self::default()
        }
    }
}
