//! Defines the part of an answer that a receipt covers. The server and the auditor derive it from
//! the generated tokens, and the client reads it from the response.

use super::classifiers::{read_labels, read_scores};
use super::{Api, digest};
use crate::answers::FAILED;
use crate::engine::Finish;
use data_encoding::BASE64;
use obelysk_protocol::transcript::Digest;
use obelysk_response::reply::{EncoderAnswer, Reply};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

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
    /// Converts a finish reason.
    pub fn of(finish: &str) -> Self {
        match finish {
            FAILED => Self::Error,
            _ if finish == Finish::Length.name() => Self::Length,
            _ => Self::Stop,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Call {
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
    /// The way it ends.
    pub end: End,
}

/// The answers of a response, by their indices.
pub(super) type Answers = BTreeMap<usize, DeliveredAnswer>;

impl DeliveredAnswer {
    /// Returns what a client receives of a reply, whose content includes any echoed prompt.
    pub fn of_reply(api: Api, reply: Reply, end: End) -> Self {
        let mut answer = Self {
            reasoning: reply.reasoning,
            text: reply.content,
            end,
            ..Self::default()
        };
        // The Responses API sends calls only with the end of the answer.
        if api != Api::Responses || end != End::Error {
            let calls = reply.calls.into_iter();
            answer.calls.extend(calls.map(|call| Call {
                name: call.name,
                arguments: call.arguments,
            }));
        }
        answer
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

    /// Reads the answers of a response, which is an object or the list of a stream's events.
    /// Returns `None` if it is malformed, or if clients could read different answers from it.
    pub fn read_all(api: Api, response: &Value) -> Option<Answers> {
        let has_only = |own| {
            let names = ["choices", "data", "output", "response", "delta", "results"];
            events(response)
                .iter()
                .all(|event| lacks_others(event, &names, own))
        };
        let is_stream = response.is_array();
        match api {
            Api::Chat if has_only(&["choices"]) => {
                read_choices(response, if is_stream { "delta" } else { "message" })
            }
            Api::Completions if has_only(&["choices"]) => read_choices(response, "text"),
            Api::Embeddings if has_only(&["data"]) => read_embeddings(response),
            Api::Classify if has_only(&["data"]) => read_labels(response),
            Api::Rerank if has_only(&["results"]) => read_scores(response),
            Api::Responses if is_stream && has_only(&["response", "delta"]) => {
                Some([(0, read_response_events(events(response))?)].into())
            }
            Api::Responses if has_only(&["output"]) => Some([(0, read_response(response)?)].into()),
            _ => None,
        }
    }

    fn push_call(&mut self, function: &Value) -> Option<()> {
        self.calls.push(Call {
            name: function["name"].as_str()?.to_owned(),
            arguments: function["arguments"].as_str()?.to_owned(),
        });
        Some(())
    }

    /// Adds an output item of the Responses API.
    fn push_item(&mut self, item: &Value) -> Option<()> {
        match (item["type"].as_str()?, list(&item["content"])?) {
            ("function_call", []) => self.push_call(item),
            ("reasoning", [part])
                if part["type"] == "reasoning_text" && self.reasoning.is_empty() =>
            {
                self.reasoning += part["text"].as_str().filter(|text| !text.is_empty())?;
                Some(())
            }
            ("message", [part]) if part["type"] == "output_text" && self.text.is_empty() => {
                self.text += part["text"].as_str()?;
                Some(())
            }
            _ => None,
        }
    }
}

/// Returns the events of a stream, or a whole response as the only one.
pub fn events(response: &Value) -> &[Value] {
    response
        .as_array()
        .map_or(std::slice::from_ref(response), Vec::as_slice)
}

/// Whether an object has none of the fields `names`, other than `own`.
fn lacks_others(object: &Value, names: &[&str], own: &[&str]) -> bool {
    names
        .iter()
        .all(|name| own.contains(name) || object[*name].is_null())
}

/// Reads a list that may be absent.
pub(super) fn list(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Null => Some(&[]),
        other => other.as_array().map(Vec::as_slice),
    }
}

/// Reads a text that may be absent.
fn text(value: &Value) -> Option<&str> {
    value.as_str().or(value.is_null().then_some(""))
}

/// Reads the choices of a chat or text completion, whose content is in `field`.
fn read_choices(response: &Value, field: &str) -> Option<Answers> {
    let mut answers = Answers::new();
    for event in events(response) {
        for (position, choice) in list(&event["choices"])?.iter().enumerate() {
            let index = usize::try_from(choice["index"].as_u64()?).ok()?;
            let answer = answers.entry(index).or_default();
            // Clients find a choice by its position, and stop reading at its finish reason.
            let expected_position = if response.is_array() { 0 } else { index };
            if position != expected_position
                || answer.end != End::Error
                || !lacks_others(choice, &["text", "message", "delta"], &[field])
                || choice[field]["reasoning"] != choice[field]["reasoning_content"]
            {
                return None;
            }
            let content = &choice[field];
            answer.text += text(if field == "text" {
                content
            } else {
                &content["content"]
            })?;
            answer.reasoning += text(&content["reasoning"])?;
            for call in list(&content["tool_calls"])? {
                answer.push_call(&call["function"])?;
            }
            answer.end = choice["finish_reason"].as_str().map_or(End::Error, End::of);
        }
    }
    Some(answers)
}

fn read_embeddings(response: &Value) -> Option<Answers> {
    let read = |(index, item): (usize, &Value)| {
        let vector: Vec<f32> = match &item["embedding"] {
            Value::String(encoded) => {
                match BASE64.decode(encoded.as_bytes()).ok()?.as_chunks::<4>() {
                    (values, []) => values.iter().copied().map(f32::from_le_bytes).collect(),
                    _ => return None,
                }
            }
            numbers => serde_json::from_value(numbers.clone()).ok()?,
        };
        // The server chooses the receipt's API, so an embedding must not also read as a label.
        (item["index"] == index && lacks_others(item, &["label", "probs"], &[]))
            .then(|| (index, DeliveredAnswer::of_vector(&vector)))
    };
    response["data"]
        .as_array()?
        .iter()
        .enumerate()
        .map(read)
        .collect()
}

/// Reads a response object of the Responses API.
fn read_response(response: &Value) -> Option<DeliveredAnswer> {
    let end = match response["status"].as_str()? {
        "completed" => End::Stop,
        "incomplete" => End::Length,
        _ => End::Error,
    };
    let mut answer = DeliveredAnswer {
        end,
        ..DeliveredAnswer::default()
    };
    for item in list(&response["output"])? {
        answer.push_item(item)?;
    }
    // Some clients add this field, and others would pass on the server's.
    let summary = &response["output_text"];
    (summary.is_null() || *summary == answer.text).then_some(answer)
}

/// Reads a stream of the Responses API. It repeats the answer several times, and all copies must
/// agree.
fn read_response_events(events: &[Value]) -> Option<DeliveredAnswer> {
    let mut answer = DeliveredAnswer::default();
    let mut announced_name = "";
    let mut items = DeliveredAnswer::default();
    let mut texts = Vec::new();
    let mut reasonings = Vec::new();
    let mut whole = None;
    for event in events {
        if whole.is_some() {
            return None;
        }
        match event["type"].as_str()?.trim_start_matches("response.") {
            "output_text.delta" => answer.text += event["delta"].as_str()?,
            "output_text.done" => texts.push(&event["text"]),
            "reasoning_text.delta" => answer.reasoning += event["delta"].as_str()?,
            "reasoning_text.done" => reasonings.push(&event["text"]),
            "content_part.done" if event["part"]["type"] == "reasoning_text" => {
                reasonings.push(&event["part"]["text"]);
            }
            "content_part.done" => texts.push(&event["part"]["text"]),
            // Clients append the deltas to what these events announce.
            "output_item.added" => {
                let item = &event["item"];
                (text(&item["arguments"])?.is_empty() && list(&item["content"])?.is_empty())
                    .then_some(())?;
                announced_name = text(&item["name"])?;
            }
            "content_part.added" if event["part"]["text"] == "" => {}
            "created" | "in_progress" if list(&event["response"]["output"])?.is_empty() => {}
            "output_item.done" => items.push_item(&event["item"])?,
            "function_call_arguments.delta" => {
                answer
                    .push_call(&json!({ "name": announced_name, "arguments": event["delta"] }))?;
            }
            "function_call_arguments.done" => {
                answer.calls.last().filter(|call| {
                    event["name"] == call.name && event["arguments"] == call.arguments
                })?;
            }
            "completed" | "incomplete" | "failed" => {
                whole = Some(read_response(&event["response"])?)
            }
            "error" => {}
            _ => return None,
        }
    }
    let whole = whole?;
    answer.end = whole.end;
    items.end = whole.end;
    // A failed stream has nothing but deltas, and perhaps a finished item of reasoning.
    if whole == DeliveredAnswer::default() && items.reasoning == answer.reasoning {
        items.reasoning.clear();
    }
    let agrees = whole == items
        && (whole == answer || whole == DeliveredAnswer::default())
        && reasonings.iter().all(|text| **text == answer.reasoning);
    (agrees && texts.iter().all(|text| **text == answer.text)).then_some(answer)
}
