//! Selects the text model in the checkpoints of Gemma 3 and Llama 4 that also have a vision tower.

use super::ImportError;
use super::fields::Fields;
use serde_json::{Value, json};
use std::path::Path;

/// The `model_type` and the architecture of each such checkpoint.
const WRAPPERS: [(&str, &str); 2] = [
    ("gemma3", "Gemma3ForConditionalGeneration"),
    ("llama4", "Llama4ForConditionalGeneration"),
];
/// Settings of the whole checkpoint that take precedence over the text model's.
const OUTER_SETTINGS: [&str; 4] = [
    "quantization_config",
    "transformers_weights",
    "bos_token_id",
    "eos_token_id",
];

/// Returns whether the checkpoint in `folder` has a vision tower, which the importer leaves out.
///
/// # Errors
/// Fails if `config.json` cannot be read.
pub fn omits_vision_tower(folder: &Path) -> Result<bool, ImportError> {
    Ok(wrapper_type(&Fields::read(&folder.join("config.json"))?).is_some())
}

fn wrapper_type(fields: &Fields) -> Option<&'static str> {
    let named = &fields.peek("architectures")[0];
    let (model_type, _) = WRAPPERS.into_iter().find(|(model_type, architecture)| {
        fields.peek("model_type") == model_type && (named.is_null() || named == architecture)
    })?;
    Some(model_type)
}

/// Returns the settings of the text model. Those of other checkpoints are returned as they are.
pub(super) fn text_settings(mut outer: Fields) -> Result<Fields, ImportError> {
    let Some(model_type) = wrapper_type(&outer) else {
        return Ok(outer);
    };
    let text = outer.take_object("text_config")?;
    let mut text =
        text.ok_or_else(|| outer.missing_error("text_config", "the settings of its text model"))?;
    text.set("model_type", json!(format!("{model_type}_text")));
    text.take("architectures");
    for name in OUTER_SETTINGS {
        if let Some(value) = outer.take(name) {
            text.set(name, value);
        }
    }
    if model_type == "gemma3" {
        // Gemma's outer class has the head, and does not cap its logits.
        let is_tied = outer.take_flag("tie_word_embeddings", true)?;
        text.set("tie_word_embeddings", is_tied.into());
        text.set("final_logit_softcapping", Value::Null);
    }
    Ok(text)
}

/// Returns a stored tensor's name within the text model, if it has that model's prefix.
pub(super) fn text_tensor_name(stored: &str) -> Option<&str> {
    let name = stored.strip_prefix("model.").unwrap_or(stored);
    name.strip_prefix("language_model.")
}

pub(super) fn is_vision_tensor(stored: &str) -> bool {
    let name = stored.strip_prefix("model.").unwrap_or(stored);
    ["vision_tower.", "vision_model.", "multi_modal_projector."]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}
