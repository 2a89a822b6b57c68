//! Tells the decoder families whose model ids are published from new ones. The former keep their
//! defaults, so that those ids stay reproducible, and only new families get better ones.
//!
//! Never add to these lists: a family that is missing from them is new, which is right for any that
//! is added.

use super::families::Family;
use super::fields::Fields;
use super::multimodal::text_settings;
use std::path::Path;

/// The `model_type` of each family of text models.
const TEXT_MODELS: [&str; 29] = [
    "deepseek_v3",
    "ernie4_5",
    "gemma",
    "gemma2",
    "gemma3_text",
    "gemma4_text",
    "gemma4_unified_text",
    "glm",
    "glm4",
    "glm4_moe",
    "glm4_moe_lite",
    "gpt2",
    "gpt_oss",
    "granite",
    "granitemoe",
    "granitemoeshared",
    "llama",
    "llama4_text",
    "ministral",
    "ministral3",
    "mistral",
    "mixtral",
    "olmoe",
    "phi3",
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "seed_oss",
    "smollm3",
];
/// The `model_type` of each kind of multimodal checkpoint. That of Qwen3-VL's mixtures is another.
const MULTIMODAL_MODELS: [&str; 11] = [
    "gemma3",
    "gemma4",
    "gemma4_unified",
    "idefics3",
    "llama4",
    "llava",
    "mistral3",
    "qwen2_5_vl",
    "qwen2_vl",
    "qwen3_vl",
    "smolvlm",
];

/// Returns whether `folder` has the configuration of a decoder whose family is not in these lists.
#[must_use]
pub fn is_new_family(folder: &Path) -> bool {
    let Ok(outer) = Fields::read(&folder.join("config.json")) else {
        return false;
    };
    // Without a type, the class alone selects the family.
    let outer_type = outer.peek("model_type").as_str().unwrap_or_default();
    let has_released_type = outer_type.is_empty()
        || TEXT_MODELS.contains(&outer_type)
        || MULTIMODAL_MODELS.contains(&outer_type);
    let Ok(mut text) = text_settings(outer) else {
        return false;
    };
    Family::detect(&mut text).is_ok_and(|family| {
        let is_gemma_mixture =
            family.model_type.starts_with("gemma4") && text.peek("enable_moe_block") == true;
        !has_released_type || !TEXT_MODELS.contains(&family.model_type) || is_gemma_mixture
    })
}
