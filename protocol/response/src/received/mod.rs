//! Reads a response as a client received or saved it. Proofs and receipts are both compared with
//! what this module reads, and it refuses any body that another parser could read differently.
//!
//! A body is parsed (`strict`, `events`), a stream is joined (`chunks`), and the result is compared
//! with the response that the server must have written (`compare`).

mod chunks;
mod compare;
mod events;
mod message;
mod strict;

pub(crate) use chunks::{cut_to_received, delta_text};
pub(crate) use compare::{Comparison, Coverage};
pub use events::event_data;
pub use message::{VerifiedCall, VerifiedMessage};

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
}

/// A response that is joined from its events, if it was streamed.
pub(crate) struct Joined {
    pub response: Value,
    /// The events, without the error that ends a failed chat or text completion.
    pub events: Option<Vec<Value>>,
    /// Whether the stream ends with an error.
    pub has_failed: bool,
}

impl Received {
    /// Parses a JSON object, a JSON list of a stream's events, or server-sent events.
    pub fn parse(body: &[u8]) -> Result<Self, ResponseError> {
        let unusable = |problem| ResponseError::Unusable(format!("the response {problem}"));
        let no_response = || {
            unusable("must be a JSON object, a list of a stream's chunks, or server-sent events")
        };
        let body = str::from_utf8(body).map_err(|_| no_response())?;
        let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
        let mut warnings = Warnings::default();
        let json = if events::is_stream(text) {
            let stream = events::read(text, text.len() < body.len())?;
            if stream.has_line_separator {
                warnings.add(
                    WarningCode::LINE_SEPARATOR,
                    "the stream has an unescaped line separator of Unicode, at which some clients \
                     lose a chunk: act on the verified message",
                );
            }
            Value::Array(stream.events)
        } else {
            strict::parse(text)?.ok_or_else(no_response)?
        };
        match &json {
            Value::Array(events) if events.is_empty() => Err(unusable(
                "has no chunks: a stream can be read only once, so keep its chunks in a list",
            )),
            Value::Array(_) | Value::Object(_) => Ok(Self { json, warnings }),
            _ => Err(no_response()),
        }
    }

    /// Returns the response, or what the last event has of it.
    pub fn last(&self) -> &Value {
        match self.json.as_array().and_then(|events| events.last()) {
            // An event of the Responses API wraps the response object.
            Some(event) if event["type"].is_string() => &event["response"],
            Some(chunk) => chunk,
            None => &self.json,
        }
    }

    /// Returns the model id that the server claims.
    pub fn claimed_model(&self) -> Option<[u8; 32]> {
        let mut id = [0; 32];
        let digits = self.last()["obelysk"]["model_id"].as_str()?;
        hex::decode_to_slice(digits, &mut id).ok().map(|()| id)
    }

    /// Joins a chat or text completion with this many choices.
    pub fn join_chunks(&self, choice_count: usize) -> Result<Joined, Mismatch> {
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
            response: chunks::join(&chunks, choice_count)?,
            events: Some(chunks),
            has_failed: error.is_some(),
        })
    }

    /// Returns a response of the Responses API, whose last event has all of it.
    pub fn join_events(&self) -> Joined {
        let events = self.json.as_array().cloned();
        Joined {
            response: self.last().clone(),
            has_failed: events.is_some() && self.last()["status"] == "failed",
            events,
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
