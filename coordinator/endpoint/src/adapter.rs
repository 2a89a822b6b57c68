//! Converts what [`ResponseBuilder`](crate::response::ResponseBuilder) builds to the API that the
//! client called.

use crate::responses::ResponseStore;
use axum::response::sse::Event;
use obelysk_response::reply::ResponseWriter;
use serde_json::Value;

/// Converts one response.
pub enum Adapter {
    /// A chat or text completion passes unchanged.
    Unchanged,
    /// A response of the Responses API is translated, and stored for the API key with the id `key`.
    Responses {
        writer: Box<ResponseWriter>,
        store: ResponseStore,
        key: String,
    },
}

impl Adapter {
    /// Converts a non-streaming response.
    pub fn response(mut self, response: Value) -> Value {
        let Self::Responses { writer, store, key } = &mut self else {
            return response;
        };
        let response = writer.response(&response);
        store.save(key, writer);
        response
    }

    /// Converts the next chunk of a stream to events.
    pub fn events(&mut self, chunk: Value) -> Vec<Event> {
        let Self::Responses { writer, store, key } = self else {
            return vec![Event::default().data(chunk.to_string())];
        };
        let named = |event: &Value| {
            Event::default()
                .event(event["type"].as_str().unwrap_or_default())
                .data(event.to_string())
        };
        let events = writer.events(&chunk);
        store.save(key, writer);
        events.iter().map(named).collect()
    }

    /// Returns the event that ends a complete stream, if the API has one.
    pub fn last_event(&self) -> Option<Event> {
        matches!(self, Self::Unchanged).then(|| Event::default().data("[DONE]"))
    }
}
