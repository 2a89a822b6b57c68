//! Converts what [`ResponseBuilder`](crate::response::ResponseBuilder) builds to the form that the
//! client asked for: with tool calls, or in the Responses API.

use crate::request::Request;
use crate::responses::ResponseWriter;
use crate::tools::CallExtractor;
use axum::response::sse::Event;
use serde_json::Value;

/// Converts one response. Without tools, a chat or text completion passes unchanged.
pub struct Adapter {
    calls: Option<CallExtractor>,
    writer: Option<ResponseWriter>,
}

impl Adapter {
    /// Starts the response to `request`. A request to the Responses API has a `writer`.
    pub fn new(request: &Request, writer: Option<ResponseWriter>) -> Self {
        Self {
            calls: request.call_rules.clone().map(CallExtractor::new),
            writer,
        }
    }

    /// Converts a non-streaming response.
    pub fn response(self, mut response: Value) -> Value {
        if let Some(mut calls) = self.calls {
            calls.rewrite(&mut response);
        }
        match self.writer {
            Some(writer) => writer.response(&response),
            None => response,
        }
    }

    /// Converts the next chunk of a stream to events.
    pub fn events(&mut self, mut chunk: Value) -> Vec<Event> {
        if let Some(calls) = &mut self.calls {
            calls.rewrite(&mut chunk);
        }
        let Some(writer) = &mut self.writer else {
            return vec![Event::default().data(chunk.to_string())];
        };
        let named = |event: &Value| {
            Event::default()
                .event(event["type"].as_str().unwrap_or_default())
                .data(event.to_string())
        };
        writer.events(&chunk).iter().map(named).collect()
    }

    /// Returns the event that ends a complete stream, if the API has one.
    pub fn last_event(&self) -> Option<Event> {
        self.writer
            .is_none()
            .then(|| Event::default().data("[DONE]"))
    }
}
