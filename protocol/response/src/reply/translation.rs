//! Translates the requests of every API to Chat Completions, and chat responses back. The server,
//! the proxy, verifiers and audits all do so here, so the rest of them knows only chats.

use super::anthropic::{self, MessageWriter};
use super::api::Api;
use super::error::RequestError;
use super::fields::Fields;
use super::level::VerifierLevel;
use super::responses::{self, ResponseContext, ResponseWriter, ToolNames};
use crate::json::{members, repair_surrogates};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// What the response to a request needs, besides the response to its chat request.
#[derive(Clone)]
pub struct Translation {
    pub(crate) context: Context,
    left_out: Vec<String>,
}

#[derive(Clone)]
pub(crate) enum Context {
    Unchanged,
    Responses(ResponseContext, ToolNames),
    Messages,
}

/// Returns the body of the chat request that a request to `api` stands for. That of an API which
/// [is not translated](Api::is_translated) is unchanged. `lookup` returns the
/// [stored items](ApiWriter::take_stored_items) of earlier responses.
///
/// # Errors
/// A parameter is invalid or unsupported, or `lookup` does not know an id.
pub fn translate(
    api: Api,
    body: &[u8],
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<(Vec<u8>, Translation), RequestError> {
    if !api.is_translated() {
        return Ok((body.to_vec(), Translation::new(Context::Unchanged)));
    }
    // These APIs skip no invalid parameter.
    translate_fields(api, Fields::read(body)?, body, lookup)
}

/// Like [`translate`], for a request that a client saved without its response. It may have invalid
/// parameters, but no references.
///
/// # Errors
/// As [`translate`].
pub fn translate_saved(api: Api, body: &[u8]) -> Result<Vec<u8>, RequestError> {
    if !api.is_translated() {
        return Ok(body.to_vec());
    }
    // A lenient reading would drop the constraints that only some levels obey.
    let fields = Fields::read(body).or_else(|_| Fields::read_leniently(body))?;
    Ok(translate_fields(api, fields, body, &|_| None)?.0)
}

fn translate_fields(
    api: Api,
    mut fields: Fields,
    body: &[u8],
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<(Vec<u8>, Translation), RequestError> {
    let context = if api == Api::Messages {
        anthropic::to_chat_request(&mut fields, &repair_surrogates(body))?;
        Context::Messages
    } else {
        let context = responses::to_chat_request(&mut fields, lookup)?;
        let names = ToolNames::of(&context.settings["tools"]);
        Context::Responses(context, names)
    };
    // The chat request has no trace of it.
    if fields.has_lone_surrogate {
        VerifierLevel::V0_2_2.require(&mut fields, "input")?;
    }
    let translation = Translation {
        context,
        left_out: super::tools::left_out(&fields),
    };
    Ok((fields.into_body(), translation))
}

impl Translation {
    const fn new(context: Context) -> Self {
        Self {
            context,
            left_out: Vec::new(),
        }
    }

    /// Returns as much of a request's translation as its receipt covers. That excludes the
    /// parameters that a response repeats, and so needs no earlier response.
    pub(crate) fn for_receipt(api: Api, request: &Value, response: &Value) -> Self {
        Self::new(match api {
            Api::Responses => {
                // Only this parameter has the name of an answer's field.
                let context = ResponseContext {
                    settings: json!({ "text": response["text"] }),
                    items: Vec::new(),
                };
                Context::Responses(context, ToolNames::of(&request["tools"]))
            }
            Api::Messages => Context::Messages,
            _ => Context::Unchanged,
        })
    }

    /// Returns the names, such as `tools.web_search`, of the parts that the chat request lacks. It
    /// has a field of each name instead, so that its response lists them as ignored.
    pub fn left_out(&self) -> &[String] {
        &self.left_out
    }

    /// Removes those fields from the chat request, for a caller that reports them itself.
    pub fn without_left_out(&self, chat_body: &[u8]) -> Vec<u8> {
        let mut fields = members(str::from_utf8(chat_body).unwrap_or_default());
        if self.left_out.is_empty() || fields.is_empty() {
            return chat_body.to_vec();
        }
        fields.retain(|name, _| !self.left_out.contains(name));
        serde_json::to_vec(&fields).unwrap_or_default()
    }

    /// Starts the response.
    pub fn writer(&self) -> ApiWriter {
        ApiWriter(match &self.context {
            Context::Unchanged => Writer::Unchanged,
            Context::Responses(context, names) => {
                let writer = ResponseWriter::with_names(context.clone(), names.clone());
                Writer::Responses(Box::new(writer))
            }
            Context::Messages => Writer::Messages(MessageWriter::default()),
        })
    }

    /// Returns what later requests may refer to, if this is the request's complete response.
    pub(crate) fn stored_items(&self, response: &Value) -> BTreeMap<String, String> {
        match &self.context {
            Context::Responses(context, _) => responses::stored_items(&context.items, response),
            _ => BTreeMap::new(),
        }
    }
}

/// Writes one response in the API of its request.
pub struct ApiWriter(Writer);

enum Writer {
    Unchanged,
    Responses(Box<ResponseWriter>),
    Messages(MessageWriter),
}

impl ApiWriter {
    /// Translates a chat response that is not streamed. The result is a text because a [`Value`]
    /// would sort the keys of a call's input.
    pub fn body(&mut self, chat: &Value) -> String {
        let response = self.response(chat);
        match self.0 {
            Writer::Messages(_) => anthropic::print_message(&response),
            _ => response.to_string(),
        }
    }

    /// Like [`Self::body`], but the `input` of each call in a message is the text of its JSON.
    pub(crate) fn response(&mut self, chat: &Value) -> Value {
        match &mut self.0 {
            Writer::Unchanged => chat.clone(),
            Writer::Responses(writer) => writer.response(&with_cached_tokens(chat)),
            Writer::Messages(writer) => writer.response(&with_cached_tokens(chat)),
        }
    }

    /// Translates the next chunk of a stream. The name of an event is its `type`, if it has one.
    /// The chunk with `usage` or `error` ends a translated stream.
    pub fn events(&mut self, chunk: &Value) -> Vec<Value> {
        match &mut self.0 {
            Writer::Unchanged => vec![chunk.clone()],
            Writer::Responses(writer) => writer.events(&with_cached_tokens(chunk)),
            Writer::Messages(writer) => writer.events(&with_cached_tokens(chunk)),
        }
    }

    /// Returns the JSON lists of items to which later requests may refer, by their ids. There are
    /// none before the response is complete.
    pub fn take_stored_items(&mut self) -> BTreeMap<String, String> {
        match &mut self.0 {
            Writer::Responses(writer) => writer.take_stored_items(),
            _ => BTreeMap::new(),
        }
    }

    /// Returns an event that says nothing, for clients whose idle timer ignores comments, if the
    /// stream can have one now. Verifiers accept no such event.
    pub fn keep_alive(&mut self) -> Option<Value> {
        match &mut self.0 {
            Writer::Unchanged => None,
            Writer::Responses(writer) => writer.keep_alive(),
            Writer::Messages(_) => Some(json!({ "type": "ping" })),
        }
    }

    /// Whether a complete stream ends with `data: [DONE]`.
    pub const fn ends_with_done(&self) -> bool {
        matches!(self.0, Writer::Unchanged)
    }
}

/// Copies the number of cached tokens into `obelysk`, where both translated APIs have it besides `usage`.
fn with_cached_tokens(chat: &Value) -> Value {
    let mut chat = chat.clone();
    if let Some(count) = chat.pointer("/usage/prompt_tokens_details/cached_tokens")
        && chat["obelysk"].is_object()
    {
        chat["obelysk"]["cached_tokens"] = count.clone();
    }
    chat
}

/// Translates the body of an error of Chat Completions, which has this HTTP status.
pub fn error_body(api: Api, status: u16, body: &Value) -> Value {
    if api == Api::Messages {
        return anthropic::error_body(status, &body["error"]);
    }
    let is_refused = body["error"]["code"] == "unsupported_parameter";
    let mut body = body.clone();
    if api == Api::Responses
        && let Some(param) = body.pointer_mut("/error/param")
    {
        match param.as_str() {
            // A client that sent this field itself is told so.
            Some("messages") if !is_refused => *param = json!("input"),
            Some("response_format") => *param = json!("text.format"),
            _ => {}
        }
    }
    body
}
