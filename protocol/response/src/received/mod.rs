//! Reads a response as a client received or saved it. Proofs and receipts are both compared with
//! what this module reads, and it refuses any body that another parser could read differently.
//!
//! A body is parsed (`strict`, `events`), a stream is joined (`chunks`), and the result is compared
//! with the response that the server must have written (`compare`).

mod added;
mod alphabet;
mod anthropic;
mod chunks;
mod compare;
mod events;
mod message;
mod size;
mod strict;
mod translated;

pub(crate) use added::Unverified;
pub(crate) use alphabet::FreeBytes;
pub(crate) use chunks::cut_to_received;
pub(crate) use compare::{Comparison, Coverage};
pub use events::{event_data, is_signature};
pub use message::{VerifiedCall, VerifiedMessage};
pub use size::{MAX_PARSED_BYTES, parsed_size};
pub(crate) use translated::delta_text;

use crate::reply::{Api, Request};
use crate::verify::{Mismatch, ResponseError, malformed};
use crate::warnings::{WarningCode, Warnings};
use serde_json::Value;

/// Editors may put it at the start of a file.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// A response with one reading.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    /// The response, or the list of a stream's events.
    pub json: Value,
    /// The ways in which a client that breaks the standards could still misread it.
    pub warnings: Warnings,
    /// Whether the caller says that these are the server's bytes.
    is_raw: bool,
    /// Whether the body is server-sent events.
    is_event_stream: bool,
}

/// A response that is joined from its events, if it was streamed.
pub(crate) struct Joined {
    pub response: Value,
    /// The events, without the error that ends a failed chat or text completion.
    pub events: Option<Vec<Value>>,
    /// Whether the stream ends with an error.
    pub has_failed: bool,
}

/// The form of response that a request asks for.
#[derive(Clone, Copy)]
pub(crate) struct Form {
    pub is_streamed: bool,
    pub is_base64: bool,
}

impl From<&Request> for Form {
    fn from(request: &Request) -> Self {
        Self {
            is_streamed: request.stream,
            is_base64: request.base64,
        }
    }
}

/// Handles a change that is harmless if the caller made it, but misleads clients if the server did.
fn note_conversion(is_raw: bool, problem: &str, warnings: &mut Warnings) -> Result<(), Mismatch> {
    if is_raw {
        return Err(malformed(problem));
    }
    warnings.add(
        WarningCode::CONVERTED_RESPONSE,
        format!(
            "a client would misread the response if the server sent it like this, because \
             {problem}: verify the body as you received it"
        ),
    );
    Ok(())
}

impl Received {
    /// Parses a JSON object, a JSON list of a stream's events, or server-sent events.
    pub fn parse(body: &[u8], is_raw: bool) -> Result<Self, ResponseError> {
        let unusable = |problem| ResponseError::Unusable(format!("the response {problem}"));
        let no_response = || {
            unusable("must be a JSON object, a list of a stream's chunks, or server-sent events")
        };
        let body = str::from_utf8(body).map_err(|_| no_response())?;
        let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
        let mut warnings = Warnings::default();
        let has_mark = text.len() < body.len();
        if is_raw && has_mark {
            return Err(malformed("it begins with a byte order mark").into());
        }
        let is_event_stream = events::is_stream(text);
        let json = if is_event_stream {
            let stream = events::read(text, has_mark)?;
            if stream.has_open_event {
                let problem = "its last event lacks the empty line that ends it";
                note_conversion(is_raw, problem, &mut warnings)?;
            }
            if stream.has_line_separator {
                warnings.add(
                    WarningCode::LINE_SEPARATOR,
                    "the stream has an unescaped line separator of Unicode, at which some clients \
                     lose a chunk: act on the verified message",
                );
            }
            Value::Array(stream.events)
        } else {
            strict::parse(&anthropic::with_inputs_as_texts(text))?.ok_or_else(no_response)?
        };
        match &json {
            Value::Array(events) if events.is_empty() => Err(unusable(
                "has no chunks: a stream can be read only once, so keep its chunks in a list",
            )),
            Value::Array(_) | Value::Object(_) => Ok(Self {
                json,
                warnings,
                is_raw,
                is_event_stream,
            }),
            _ => Err(no_response()),
        }
    }

    /// Whether no client can have added fields to it.
    pub(crate) const fn is_from_server(&self) -> bool {
        self.is_raw || self.is_event_stream
    }

    /// Checks that the response has the form that its request asks for. A client that expects
    /// events finds none in JSON, and one that expects base64 takes a list of numbers for bytes.
    pub(crate) fn check_form(&self, form: Form, warnings: &mut Warnings) -> Result<(), Mismatch> {
        let embedding = &self.json["data"][0]["embedding"];
        if form.is_streamed && self.json.is_object() {
            note_conversion(self.is_raw, "it is not the requested stream", warnings)?;
        }
        if form.is_base64 && embedding.is_array() {
            let problem = "its embeddings are not in the requested base64";
            note_conversion(self.is_raw, problem, warnings)?;
        }
        // Otherwise the caller may have saved a list of events, or left out of the request what a
        // client's helper adds to it.
        let has_other_form = form.is_streamed != self.is_event_stream
            || (self.json.is_array() && !self.is_event_stream)
            || (embedding.is_string() && !form.is_base64);
        if self.is_raw && has_other_form {
            return Err(malformed("it does not have the requested form"));
        }
        Ok(())
    }

    /// Returns the response, or what the last event has of it.
    pub fn last(&self) -> &Value {
        match self.json.as_array().and_then(|events| events.last()) {
            // An event of the Responses API wraps the response object.
            Some(event) if event["type"].is_string() && !self.is_message() => &event["response"],
            Some(chunk) => chunk,
            None => &self.json,
        }
    }

    /// Whether it has the form of Anthropic's Messages API.
    pub fn is_message(&self) -> bool {
        self.json["type"] == "message" || self.json[0]["type"] == "message_start"
    }

    /// Returns the model id that the server claims.
    pub(crate) fn claimed_model(&self) -> Option<[u8; 32]> {
        let mut id = [0; 32];
        let digits = self.last()["obelysk"]["model_id"].as_str()?;
        hex::decode_to_slice(digits, &mut id).ok().map(|()| id)
    }

    /// Joins a chat or text completion with this many choices.
    pub(crate) fn join_chunks(&self, choice_count: usize) -> Result<Joined, Mismatch> {
        let Some(mut chunks) = self.json.as_array().cloned() else {
            return Ok(self.whole());
        };
        let error = chunks.pop_if(|last| !last["error"].is_null() && last["choices"].is_null());
        let has_more = |error: &Value| {
            let mut fields = error.as_object().into_iter().flatten();
            fields.any(|(name, value)| name != "error" && name != "obelysk" && !value.is_null())
        };
        if error.as_ref().is_some_and(has_more) {
            return Err(malformed("its last chunk has more than an error"));
        }
        Ok(Joined {
            response: chunks::join(&chunks, choice_count, self.is_event_stream)?,
            events: Some(chunks),
            has_failed: error.is_some(),
        })
    }

    /// Joins a response of an API that is translated.
    pub(crate) fn join_events(&self, api: Api) -> Result<Joined, Mismatch> {
        match self.json.as_array() {
            None => Ok(self.whole()),
            Some(events) if api == Api::Messages => anthropic::join(events),
            // In the Responses API, the last event has the whole response.
            Some(events) => Ok(Joined {
                response: self.last().clone(),
                events: Some(events.clone()),
                has_failed: self.last()["status"] == "failed",
            }),
        }
    }

    /// Returns a response that cannot be streamed.
    pub fn whole(&self) -> Joined {
        Joined {
            response: self.json.clone(),
            events: None,
            has_failed: false,
        }
    }
}
