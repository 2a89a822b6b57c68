//! Defines the part of an answer that a receipt covers. The server and the auditor derive it from
//! the generated tokens, and the client reads it from the response.

use super::Api;
use super::statement::digest;
use crate::reply::anthropic::arguments::{to_input, tokens};
use crate::reply::{EncoderAnswer, Reply, ToolCall};
use data_encoding::BASE64;
use obelysk_protocol::transcript::Digest;
use serde::Serialize;
use serde_json::json;

/// The way an answer ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// It has a finish reason other than `length`.
    Stop,
    /// It reached the token limit.
    Length,
    /// Its stream failed before a finish reason.
    #[default]
    Error,
}

impl End {
    /// Converts the finish reason of a response or of a log entry.
    pub fn of(finish: &str) -> Self {
        match finish {
            "error" => Self::Error,
            "length" => Self::Length,
            _ => Self::Stop,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Call {
    /// An id that derives from the answer's tokens, which a receipt's reader does not have.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    name: String,
    arguments: String,
}

/// An answer as a client receives it, in one form for all APIs, streamed or not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DeliveredAnswer {
    #[serde(skip_serializing_if = "String::is_empty")]
    reasoning: String,
    /// A classifier's label.
    #[serde(skip_serializing_if = "String::is_empty")]
    label: String,
    /// The text outside reasoning and tool calls, or an embedding or scores in base64.
    text: String,
    calls: Vec<Call>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_sequence: Option<String>,
    /// The way it ends.
    pub end: End,
}

impl DeliveredAnswer {
    /// Returns what a client receives of a reply, whose content includes any echoed prompt.
    pub fn of_reply(api: Api, reply: Reply, end: End) -> Self {
        // The Responses API sends a call that is not streamed only with the end of the answer.
        let is_sent =
            |call: &ToolCall| api != Api::Responses || end != End::Error || call.id.is_some();
        let as_received = |call: ToolCall| Call {
            id: call.id,
            name: call.name,
            arguments: match api {
                // A client parses the input, and may print it differently.
                Api::Messages => tokens(&to_input(&call.arguments)).concat(),
                _ => call.arguments,
            },
        };
        Self {
            reasoning: reply.reasoning,
            label: String::new(),
            text: reply.content,
            calls: reply
                .calls
                .into_iter()
                .filter(is_sent)
                .map(as_received)
                .collect(),
            // That API has no field for it either.
            stop_sequence: reply
                .stop_sequence
                .filter(|_| api != Api::Responses && end == End::Stop),
            end,
        }
    }

    /// Returns what a client receives of an embedding.
    pub fn of_vector(vector: &[f32]) -> Self {
        // The addition removes the sign of a zero, as JavaScript does when it writes JSON.
        let bytes: Vec<u8> = vector
            .iter()
            .flat_map(|value| (value + 0.0).to_le_bytes())
            .collect();
        Self {
            text: BASE64.encode(&bytes),
            end: End::Stop,
            ..Self::default()
        }
    }

    /// Returns what a client receives of any encoder.
    pub fn of_encoder(answer: &EncoderAnswer) -> Self {
        Self {
            label: answer.label.clone(),
            ..Self::of_vector(&answer.values)
        }
    }

    /// Returns the digest that a receipt has for this answer.
    pub fn digest(&self) -> Digest {
        digest(&json!(self))
    }
}
