//! Finds two settings that a decoder's stored files may lack: an end token that only the tokenizer
//! names, and a chat template that is only in `chat_template.json`. Both are written into the stored
//! files that every verifier reads, and only if they are missing there, so that other ids stay.

use super::file::{RawObject, get, set};
use super::special::{invalid_setting, read_object};
use crate::families::Family;
use crate::fields::Fields;
use crate::generation::{GENERATION_FILE, is_setting};
use crate::multimodal::text_settings;
use crate::{ImportError, end_tokens};
use obelysk_text::eos;
use serde_json::{Value, json};
use std::path::Path;

/// The file in which a processor of `transformers` used to save its template.
const PROCESSOR_TEMPLATE_FILE: &str = "chat_template.json";

/// Returns the size of the vocabulary, if `folder` has a decoder of a supported family.
pub(super) fn decoder_vocab(folder: &Path) -> Option<u64> {
    let mut fields = text_settings(Fields::read(&folder.join("config.json")).ok()?).ok()?;
    let default = Family::detect(&mut fields).ok()?.defaults.vocab as u64;
    Some(fields.peek("vocab_size").as_u64().unwrap_or(default))
}

/// Returns the template in [`PROCESSOR_TEMPLATE_FILE`], if there is one.
pub(super) fn processor_template(folder: &Path) -> Result<Option<String>, ImportError> {
    let path = folder.join(PROCESSOR_TEMPLATE_FILE);
    match get(&read_object(&path)?, "chat_template") {
        Value::Null => Ok(None),
        Value::String(template) => Ok(Some(template)),
        other => Err(invalid_setting(&path, "chat_template", &other, "a text")),
    }
}

/// Returns a [`GENERATION_FILE`] that also has the tokenizer's end token `id`, unless the published
/// files end an answer there already. vLLM stops at both kinds.
pub(super) fn with_end_token(folder: &Path, id: u32) -> Result<Option<Vec<u8>>, ImportError> {
    let path = folder.join(GENERATION_FILE);
    let mut settings = read_object(&path)?;
    let mut config = read_object(&folder.join("config.json"))?;
    let ids_in = |file: &RawObject| eos::ids(&json!({ "eos_token_id": get(file, "eos_token_id") }));
    let stored = [&settings, &config].map(ids_in);
    let in_effect = stored.iter().find(|ids| !ids.is_empty());
    if in_effect.is_some_and(|ids| ids.contains(&id)) {
        return Ok(None);
    }
    if !path.is_file() {
        // The new file takes precedence over the settings in `config.json`, so it needs them all.
        config.retain(|name, _| is_setting(name));
        settings = config;
    }
    let mut ids = end_tokens(folder)?;
    if !ids.contains(&id) {
        ids.push(id);
    }
    set(&mut settings, "eos_token_id", &json!(ids));
    let bytes = serde_json::to_vec_pretty(&settings);
    Ok(Some(
        bytes.map_err(|source| ImportError::Json { path, source })?,
    ))
}
