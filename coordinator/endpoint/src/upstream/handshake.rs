//! Identifies an upstream at startup: its engine, model, context length and tokenizer.

use super::client::Client;
use super::{Connection, Engine, ModelFacts, UpstreamError, UpstreamOptions, vllm};
use obelysk_model::import::TextTokenizer;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;

/// Time for the whole handshake. None of its requests waits for more than one token.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// A text that both tokenizers must read the same ids as. It has no space before punctuation,
/// which some engines remove when they decode.
const PROBE_TEXT: &str = "The quick brown fox measured 1234 extraordinary neighbourhoods";

/// The response to `GET /v1/models`.
#[derive(Deserialize)]
struct ModelList {
    data: Vec<ModelEntry>,
}

#[derive(Deserialize)]
struct ModelEntry {
    id: String,
    owned_by: Option<String>,
    /// The context length of vLLM and SGLang.
    max_model_len: Option<usize>,
    /// The properties that llama.cpp adds.
    meta: Option<LlamaCppMeta>,
}

#[derive(Deserialize)]
struct LlamaCppMeta {
    /// The context length of one slot.
    n_ctx: Option<usize>,
}

/// Connects to an upstream and checks it against the registered model's tokenizer.
pub(super) async fn connect(
    options: &UpstreamOptions,
    model: ModelFacts,
    tokenizer: &TextTokenizer,
) -> Result<Connection, UpstreamError> {
    let timed_out = |_| UpstreamError::Unreachable("it did not answer in time".to_owned());
    tokio::time::timeout(HANDSHAKE_TIMEOUT, identify(options, model, tokenizer))
        .await
        .map_err(timed_out)?
}

async fn identify(
    options: &UpstreamOptions,
    model: ModelFacts,
    tokenizer: &TextTokenizer,
) -> Result<Connection, UpstreamError> {
    let client = Client::new(&options.url, options.key.as_deref())?;
    let list: ModelList = client.get("/v1/models").await?;
    let entry = choose_model(&client, list.data, options.model.as_deref())?;
    let engine = match (options.engine, entry.owned_by.as_deref()) {
        (Some(engine), _) => engine,
        (None, Some("llamacpp")) => Engine::LlamaCpp,
        (None, Some("vllm")) => Engine::Vllm,
        (None, Some("sglang")) => Engine::Sglang,
        (None, _) => return Err(UpstreamError::UnknownEngine),
    };
    let context = entry
        .max_model_len
        .or(entry.meta.and_then(|meta| meta.n_ctx));
    let plain_token = tokenizer.encode_plain("a").unwrap_or_default().pop();
    let mut connection = Connection {
        client,
        engine,
        model_name: entry.id,
        model,
        // llama.cpp and SGLang keep one position of their context free.
        max_tokens: context
            .filter(|&tokens| tokens > 2)
            .map(|tokens| tokens - 1),
        can_sample: false,
        plain_token: plain_token.unwrap_or_default(),
    };
    compare_tokenizers(&connection, tokenizer).await?;
    connection.can_sample = connection.model.logit_fraction.is_some()
        && match engine {
            Engine::LlamaCpp => true,
            Engine::Vllm => vllm::has_noise_processor(&connection).await?,
            Engine::Sglang => false,
        };
    Ok(connection)
}

/// Returns the model with this name, or the only one if no name is given.
fn choose_model(
    client: &Client,
    mut entries: Vec<ModelEntry>,
    name: Option<&str>,
) -> Result<ModelEntry, UpstreamError> {
    let index = match name {
        Some(name) => entries.iter().position(|entry| entry.id == name),
        None => (entries.len() == 1).then_some(0),
    };
    if let Some(index) = index {
        return Ok(entries.swap_remove(index));
    }
    if entries.is_empty() {
        return Err(UpstreamError::Malformed("it lists no model".to_owned()));
    }
    let names: Vec<String> = entries
        .iter()
        .map(|entry| format!("`{}`", entry.id))
        .collect();
    Err(UpstreamError::ModelChoice(client.quote(&names.join(", "))))
}

/// Has the upstream decode ids of this model's tokenizer. How it would split a text does not
/// matter, because it never receives one.
async fn compare_tokenizers(
    connection: &Connection,
    tokenizer: &TextTokenizer,
) -> Result<(), UpstreamError> {
    let Connection {
        client, model_name, ..
    } = connection;
    let ids = tokenizer.encode_plain(PROBE_TEXT).unwrap_or_default();
    let ours = tokenizer.decode(&ids, false).unwrap_or_default();
    let request = json!({ "model": model_name, "tokens": ids });
    let response: Value = match client.post("/detokenize", &request).await {
        // A gateway may hide this route. Another tokenizer then shows in the gaps of any answer.
        Err(UpstreamError::Refused {
            status: 404 | 405 | 501,
            ..
        }) => return Ok(()),
        Err(UpstreamError::Refused { message, .. }) => {
            let reason = format!("it cannot decode this model's token ids ({message})");
            return Err(UpstreamError::OtherTokenizer(reason));
        }
        response => response?,
    };
    let key = match connection.engine {
        Engine::LlamaCpp => "content",
        Engine::Vllm => "prompt",
        Engine::Sglang => "text",
    };
    let missing = || UpstreamError::Malformed(format!("/detokenize returned no `{key}`"));
    let theirs = response[key].as_str().ok_or_else(missing)?;
    if theirs.trim() == ours.trim() {
        return Ok(());
    }
    Err(UpstreamError::OtherTokenizer(format!(
        "it reads the ids of \"{ours}\" as \"{}\"",
        client.quote(theirs)
    )))
}
