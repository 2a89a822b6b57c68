//! Converts what [`ResponseBuilder`](crate::response::ResponseBuilder) builds to the API that the
//! client called.

use crate::responses::ResponseStore;
use axum::response::sse::Event;
use obelysk_response::received::event_data;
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

/// Copies the number of cached tokens into `obelysk`. The Responses API has a field for it in
/// `usage`, but the verifiers of release 0.2.0 reject any value there but 0.
fn with_cached_tokens(mut response: Value) -> Value {
    if let Some(count) = response.pointer("/usage/prompt_tokens_details/cached_tokens") {
        response["obelysk"]["cached_tokens"] = count.clone();
    }
    response
}

impl Adapter {
    /// Converts a non-streaming response.
    pub fn response(mut self, response: Value) -> Value {
        let Self::Responses { writer, store, key } = &mut self else {
            return response;
        };
        let response = writer.response(&with_cached_tokens(response));
        store.save(key, writer);
        response
    }

    /// Converts the next chunk of a stream to events.
    pub fn events(&mut self, chunk: Value) -> Vec<Event> {
        let Self::Responses { writer, store, key } = self else {
            return vec![Event::default().data(event_data(&chunk))];
        };
        let named = |event: &Value| {
            Event::default()
                .event(event["type"].as_str().unwrap_or_default())
                .data(event_data(event))
        };
        let events = writer.events(&with_cached_tokens(chunk));
        store.save(key, writer);
        events.iter().map(named).collect()
    }

    /// Returns the event that ends a complete stream, if the API has one.
    pub fn last_event(&self) -> Option<Event> {
        matches!(self, Self::Unchanged).then(|| Event::default().data("[DONE]"))
    }
}
