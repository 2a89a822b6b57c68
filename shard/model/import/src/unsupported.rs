//! Explains why a model of an unknown family is refused, by all the operators that it is known to
//! need and the circuits lack.

use super::ImportError;
use super::error::{quote, unsupported_file};
use super::fields::Fields;

/// Each missing operator, with the model types that need it. `_text` may follow a type.
const MISSING: &[(&str, &[&str])] = &[
    (
        "Mamba layers",
        &["granitemoehybrid", "jamba", "nemotron_h", "falcon_h1"],
    ),
    (
        "softmax routing within groups, or queries without a latent",
        &["deepseek_v2"],
    ),
    (
        "a top-k choice of keys",
        &["deepseek_v32", "deepseek_v4", "glm_moe_dsa"],
    ),
    ("compressed keys", &["deepseek_v4"]),
    ("several residual streams", &["deepseek_v4", "gemma3n"]),
    ("embeddings per layer", &["gemma3n"]),
    ("keys and values from an earlier layer", &["gemma3n"]),
    (
        "branches without a norm before them",
        &["olmo2", "olmo3", "exaone4"],
    ),
];

/// Returns the error for a `config.json` whose family is not in the registry.
pub(super) fn refusal(
    architecture: Option<String>,
    model_type: Option<String>,
    fields: &Fields,
) -> ImportError {
    let name = model_type.as_deref().unwrap_or_default();
    // What a multimodal model lacks is in its text model, because the rest would be left out.
    let text = fields.peek("text_config");
    let text_type = text["model_type"]
        .as_str()
        .unwrap_or(name)
        .trim_end_matches("_text");
    let missing: Vec<&str> = MISSING
        .iter()
        .filter(|(_, types)| types.contains(&text_type))
        .map(|&(operator, _)| operator)
        .collect();
    let is_vision = ["vision_config", "patch_size", "image_size", "num_channels"]
        .iter()
        .any(|name| fields.has(name));
    let cause = if !missing.is_empty() {
        format!("needs {}", missing.join("; and "))
    } else if is_vision && text.is_null() {
        "is a vision model".to_owned()
    } else {
        let unnamed = || "(none named in config.json)".to_owned();
        return ImportError::Architecture(architecture.or(model_type).unwrap_or_else(unnamed));
    };
    let problem = format!(
        "has the model type {}, which is not supported because it {cause}; use a text model of a \
         family in docs/reference/architectures.md",
        quote(name)
    );
    unsupported_file(fields.file(), problem)
}
