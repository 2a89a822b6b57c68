//! Explains why a model of an unknown family is refused, by all the operators that it is known to
//! need and the circuits lack.

use super::ImportError;
use super::error::{quote, unsupported_file};
use super::fields::Fields;
use obelysk_protocol::circuit::descriptor::Experts;

/// Each missing operator, with the model types that need it. `_text` may follow a type.
const MISSING: &[(&str, &[&str])] = &[
    ("Mamba layers", &["jamba", "nemotron_h", "falcon_h1"]),
    (
        "softmax routing within groups, or queries without a latent",
        &["deepseek_v2"],
    ),
    (
        "a top-k choice of keys",
        &[
            "deepseek_v4",
            "deepseek_v41",
            "glm5_next",
            "hy_v4",
            "mistral_large4",
        ],
    ),
    ("compressed keys", &["deepseek_v4", "deepseek_v41"]),
    (
        "several residual streams",
        &[
            "deepseek_v4",
            "deepseek_v41",
            "gemma3n",
            "glm5_next",
            "hy_v4",
        ],
    ),
    ("embeddings per layer", &["gemma3n"]),
    ("keys and values from an earlier layer", &["gemma3n"]),
    (
        "branches without a norm before them",
        &["olmo2", "olmo3", "exaone4"],
    ),
    ("routing by a hash of the token", &["deepseek_v4"]),
    ("experts without a gate", &["nemotron_h"]),
    (
        "a delta rule with a decay for each channel",
        &["kimi_linear", "kimi_k3", "glm5_next", "bailing_hybrid"],
    ),
    (
        "a top-k choice of blocks of keys",
        &[
            "minimax_m3",
            "minimax_m3_vl",
            "qwen4",
            "qwen4_moe",
            "qwen4_exp",
        ],
    ),
    ("clamps in dense blocks", &["minimax_m3", "minimax_m3_vl"]),
    (
        "several residual streams with gates",
        &["qwen4", "qwen4_moe", "qwen4_exp"],
    ),
    (
        "n-gram embeddings",
        &["deepseek_v41", "qwen4_moe", "qwen4_exp"],
    ),
    (
        "a gate for each head of attention",
        &["laguna", "step3p5", "step3p7"],
    ),
    (
        "short convolutions in place of attention",
        &["lfm2", "lfm2_moe"],
    ),
    (
        "softmax routing together with latent attention",
        &["mistral4"],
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
    // SGLang's copies of DeepSeek-V4 have another type.
    let is_v4 = architecture.as_deref() == Some("DeepseekV4ForCausalLM");
    let text_type = if is_v4 { "deepseek_v4" } else { text_type };
    let excess = excess_experts(text_type, fields);
    let missing: Vec<&str> = MISSING
        .iter()
        .filter(|(_, types)| types.contains(&text_type))
        .map(|&(operator, _)| operator)
        .chain(excess.as_deref())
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

/// Describes the experts of a model that has more of them than the circuits can rank. For an unknown
/// type that would hardly be all that it needs, so nothing is said.
fn excess_experts(text_type: &str, fields: &Fields) -> Option<String> {
    if text_type != "kimi_k2" && !MISSING.iter().any(|(_, types)| types.contains(&text_type)) {
        return None;
    }
    let text = fields.peek("text_config");
    let count = [
        "n_routed_experts",
        "num_experts",
        "num_local_experts",
        "moe_num_experts",
    ]
    .into_iter()
    .find_map(|name| text[name].as_u64().or(fields.peek(name).as_u64()))?;
    let limit = Experts::MAX_COUNT;
    (count > limit.into()).then(|| format!("{count} experts, where the limit is {limit}"))
}
