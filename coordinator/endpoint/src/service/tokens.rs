//! Converts between texts and token ids without running a model, for vLLM's `/tokenize` and `/detokenize`
//! and for Anthropic's count of tokens.

use super::{Service, read_body};
use crate::admission::Caller;
use crate::error::ApiError;
use crate::model::Model;
use crate::receipt::Api;
use axum::body::Body;
use obelysk_net::identity::unix_now;
use obelysk_response::reply::translate;
use obelysk_text::tokenizer::Tokenize as _;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The fields of a request to `/tokenize`. With `messages`, the others are those of a chat.
#[derive(Deserialize)]
struct TokenizeRequest {
    model: Option<String>,
    prompt: Option<String>,
    messages: Option<IgnoredAny>,
    add_special_tokens: Option<bool>,
    return_token_strs: Option<bool>,
}

#[derive(Deserialize)]
struct DetokenizeRequest {
    model: Option<String>,
    tokens: Vec<u32>,
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body)
        .map_err(|error| ApiError::invalid_field("invalid_value", "body", error.to_string()))
}

/// Returns the chat request in a request to `/tokenize`. The other fields keep their text, because the order
/// of a tool's keys reaches the prompt.
fn chat_body(body: &[u8], model: &Model) -> Result<Vec<u8>, ApiError> {
    let mut fields: BTreeMap<String, Box<RawValue>> = parse(body)?;
    fields.remove("add_special_tokens");
    fields.remove("return_token_strs");
    let name = to_raw_value(&model.about.name).map_err(ApiError::internal)?;
    fields.insert("model".to_owned(), name);
    serde_json::to_vec(&fields).map_err(ApiError::internal)
}

impl Service {
    /// Returns the number of tokens in the prompt of a request to the Messages API, even if they
    /// are too many for the model.
    ///
    /// # Errors
    /// The request is invalid.
    pub async fn count_tokens(&self, caller: &Caller, body: Body) -> Result<usize, ApiError> {
        let (body, _) = translate(Api::Messages, &read_body(body).await?, &|_| None)?;
        Ok(self.chat_ids(caller, &body).await?.len())
    }

    /// Returns the tokens of a text, or of a chat's prompt, even if they are too many for the model.
    ///
    /// # Errors
    /// The request is invalid.
    pub async fn tokenize(&self, caller: &Caller, body: Body) -> Result<Value, ApiError> {
        let body = read_body(body).await?;
        let request: TokenizeRequest = parse(&body)?;
        let model = self.named_or_only_model(request.model.as_deref(), caller)?;
        let invalid = |param, text| ApiError::invalid_field("invalid_value", param, text);
        let ids = match (request.prompt, request.messages) {
            (Some(text), None) => {
                let model = model.clone();
                let add_special = request.add_special_tokens.unwrap_or(true);
                let encode = move || model.about.tokenizer.to_ids(&text, add_special);
                let ids = self.run_in_slot(caller, encode).await?;
                ids.ok_or_else(|| invalid("prompt", "the model's tokenizer refuses this text"))?
            }
            (None, Some(_)) if request.add_special_tokens == Some(true) => {
                let text =
                    "a chat gets its special tokens from the template: remove `add_special_tokens`";
                return Err(invalid("add_special_tokens", text));
            }
            (None, Some(_)) => self.chat_ids(caller, &chat_body(&body, &model)?).await?,
            _ => return Err(invalid("prompt", "give either `prompt` or `messages`")),
        };
        let spell = |id: &u32| model.about.tokenizer.spelling(*id);
        let spellings = (request.return_token_strs == Some(true))
            .then(|| ids.iter().map(spell).collect::<Vec<_>>());
        Ok(json!({
            "count": ids.len(), "max_model_len": model.longest, "tokens": ids, "token_strs": spellings,
        }))
    }

    /// Returns the text of token ids, with their special tokens.
    ///
    /// # Errors
    /// The request is invalid, or has an id that the model lacks.
    pub async fn detokenize(&self, caller: &Caller, body: Body) -> Result<Value, ApiError> {
        let request: DetokenizeRequest = parse(&read_body(body).await?)?;
        let model = self.named_or_only_model(request.model.as_deref(), caller)?;
        let invalid = |text: String| ApiError::invalid_field("invalid_value", "tokens", text);
        let vocab = model.about.registered.descriptor.vocab();
        // The tokenizer would skip it silently.
        if let Some(id) = request.tokens.iter().find(|&&id| id >= vocab) {
            return Err(invalid(format!(
                "{id} is not among the model's {vocab} tokens"
            )));
        }
        let decode = move || model.about.tokenizer.decode(&request.tokens, true);
        let text = self.run_in_slot(caller, decode).await?;
        Ok(json!({ "prompt": text.map_err(|error| invalid(error.to_string()))? }))
    }

    fn named_or_only_model(
        &self,
        name: Option<&str>,
        caller: &Caller,
    ) -> Result<Arc<Model>, ApiError> {
        let name = match (name, &self.models[..]) {
            (Some(name), _) => name,
            (None, [only]) => only.about.name.as_str(),
            (None, _) => {
                let text = "this server has several models: name one in `model`";
                return Err(ApiError::invalid_field("invalid_value", "model", text));
            }
        };
        self.model(name, caller).cloned()
    }

    /// Returns the prompt of a chat request.
    async fn chat_ids(&self, caller: &Caller, body: &[u8]) -> Result<Vec<u32>, ApiError> {
        let (request, model) = self.read(caller, Api::Chat, body)?;
        let encode = move || -> Result<Vec<u32>, ApiError> {
            let template = model.about.template.clone();
            let template = template.map(|template| template.at_time(unix_now()));
            let template = template.as_ref().map(AsRef::as_ref);
            let mut ids = Vec::new();
            for (prompt, _) in &request.prompts {
                ids.extend(
                    prompt
                        .encode(&model.about.tokenizer, template, request.dialect)?
                        .ids,
                );
            }
            Ok(ids)
        };
        self.run_in_slot(caller, encode).await?
    }

    /// Runs a tokenizer on a blocking thread. The slot limits how many run at once, also if their clients
    /// have gone.
    async fn run_in_slot<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let slot = self.acquire_slots(caller, 1)?;
        let run = move || {
            let _slot = slot;
            work()
        };
        (tokio::task::spawn_blocking(run).await).map_err(ApiError::internal)
    }
}
