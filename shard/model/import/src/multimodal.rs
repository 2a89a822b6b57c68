//! Selects the text model in checkpoints that also read images or sound.

use super::ImportError;
use super::fields::Fields;
use serde_json::{Value, json};
use std::path::Path;

/// A class that puts other encoders in front of a text model.
struct Wrapper {
    model_type: &'static str,
    /// The class's name, without `ForConditionalGeneration`.
    class: &'static str,
    /// The `model_type` of the text model's family.
    text_type: &'static str,
    /// Whether the text model's own `model_type` takes precedence.
    is_generic: bool,
    /// Whether the text model's settings may be at the top level.
    may_be_flat: bool,
    /// Whether the head is tied by default.
    tied: bool,
    /// Translates the text model's settings into its family's.
    adapt: fn(&mut Fields),
}

impl Wrapper {
    const fn new(model_type: &'static str, class: &'static str, text_type: &'static str) -> Self {
        Self {
            model_type,
            class,
            text_type,
            is_generic: false,
            may_be_flat: false,
            tied: false,
            adapt: |_| (),
        }
    }
}

const WRAPPERS: &[Wrapper] = &[
    Wrapper {
        adapt: gemma3,
        tied: true,
        ..Wrapper::new("gemma3", "Gemma3", "gemma3_text")
    },
    Wrapper {
        tied: true,
        ..Wrapper::new("gemma4", "Gemma4", "gemma4_text")
    },
    Wrapper {
        tied: true,
        ..Wrapper::new("gemma4_unified", "Gemma4Unified", "gemma4_unified_text")
    },
    Wrapper::new("llama4", "Llama4", "llama4_text"),
    Wrapper::new("qwen3_5", "Qwen3_5", "qwen3_5_text"),
    Wrapper::new("qwen3_5_moe", "Qwen3_5Moe", "qwen3_5_moe_text"),
    Wrapper {
        is_generic: true,
        tied: true,
        ..Wrapper::new("mistral3", "Mistral3", "mistral")
    },
    Wrapper {
        is_generic: true,
        ..Wrapper::new("llava", "Llava", "llama")
    },
    Wrapper {
        is_generic: true,
        ..Wrapper::new("idefics3", "Idefics3", "llama")
    },
    Wrapper {
        is_generic: true,
        ..Wrapper::new("smolvlm", "SmolVLM", "llama")
    },
    Wrapper {
        adapt: qwen2_vl,
        may_be_flat: true,
        ..Wrapper::new("qwen2_vl", "Qwen2VL", "qwen2")
    },
    Wrapper {
        adapt: qwen2_vl,
        may_be_flat: true,
        ..Wrapper::new("qwen2_5_vl", "Qwen2_5_VL", "qwen2")
    },
    Wrapper {
        adapt: qwen3_vl,
        ..Wrapper::new("qwen3_vl", "Qwen3VL", "qwen3")
    },
    Wrapper {
        adapt: qwen3_vl_moe,
        ..Wrapper::new("qwen3_vl_moe", "Qwen3VLMoe", "qwen3_moe")
    },
];

/// Gemma 3's outer class has the head, and does not cap its logits.
fn gemma3(text: &mut Fields) {
    text.set("final_logit_softcapping", Value::Null);
}

/// For text, the three axes of Qwen2-VL's rotation all hold the token's position.
fn qwen2_vl(text: &mut Fields) {
    for name in ["rope_scaling", "rope_parameters"] {
        let mut scaling = text.peek(name).clone();
        if scaling.get("rope_type").unwrap_or(&scaling["type"]) == "mrope" {
            scaling["rope_type"] = json!("default");
            text.set(name, scaling);
        }
    }
    text.set_default("rope_theta", json!(1e6));
    text.set_default("rms_norm_eps", json!(1e-5));
    for (name, default) in [
        ("vocab_size", 152_064),
        ("hidden_size", 8192),
        ("intermediate_size", 29_568),
        ("num_hidden_layers", 80),
        ("num_attention_heads", 64),
        ("num_key_value_heads", 8),
        ("max_window_layers", 80),
        ("bos_token_id", 151_643),
        ("eos_token_id", 151_645),
    ] {
        if !text.has(name) {
            text.set(name, json!(default));
        }
    }
}

fn qwen3_vl(text: &mut Fields) {
    text.set_default("rope_theta", json!(5e5));
    text.set_default("max_position_embeddings", json!(128_000));
    text.take("use_sliding_window");
}

/// This class always renormalises the routing weights.
fn qwen3_vl_moe(text: &mut Fields) {
    qwen3_vl(text);
    text.set("norm_topk_prob", json!(true));
    if !text.has("num_local_experts") {
        text.set_default("num_experts", json!(60));
    }
    for (name, default) in [
        ("intermediate_size", 5632),
        ("moe_intermediate_size", 1408),
        ("num_attention_heads", 16),
        ("num_key_value_heads", 16),
        ("num_experts_per_tok", 4),
    ] {
        if !text.has(name) {
            text.set(name, json!(default));
        }
    }
}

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
    let fields = Fields::read(&folder.join("config.json"))?;
    // MiMo-V2.5 has one class, with or without its encoders.
    let is_mimo = fields.peek("model_type") == "mimo_v2" && fields.has("vision_config");
    Ok(is_mimo || find_wrapper(&fields).is_some())
}

fn find_wrapper(fields: &Fields) -> Option<&'static Wrapper> {
    let named = &fields.peek("architectures")[0];
    WRAPPERS.iter().find(|wrapper| {
        fields.peek("model_type") == wrapper.model_type
            && (named.is_null() || *named == format!("{}ForConditionalGeneration", wrapper.class))
    })
}

/// Returns the settings of the text model. Those of other checkpoints are returned as they are.
pub(super) fn text_settings(mut outer: Fields) -> Result<Fields, ImportError> {
    let Some(wrapper) = find_wrapper(&outer) else {
        return Ok(outer);
    };
    let is_tied = outer.take_flag("tie_word_embeddings", wrapper.tied)?;
    let mut text = match outer.take_object("text_config")? {
        Some(mut text) => {
            for name in OUTER_SETTINGS {
                if let Some(value) = outer.take(name) {
                    text.set(name, value);
                }
            }
            text
        }
        None if wrapper.may_be_flat => outer,
        None => return Err(outer.missing_error("text_config", "the settings of its text model")),
    };
    if !wrapper.is_generic {
        text.take("model_type");
    }
    text.set_default("model_type", json!(wrapper.text_type));
    text.take("architectures");
    // Either flag lets the embedding stand in for an absent head. A stored head is always used.
    let is_tied = text.take_flag("tie_word_embeddings", false)? || is_tied;
    text.set("tie_word_embeddings", is_tied.into());
    (wrapper.adapt)(&mut text);
    Ok(text)
}

/// Returns a stored tensor's name within the text model, if it has that model's prefix.
pub(super) fn text_tensor_name(stored: &str) -> Option<&str> {
    let name = stored.strip_prefix("model.").unwrap_or(stored);
    name.strip_prefix("language_model.")
        .or_else(|| name.strip_prefix("text_model."))
}

/// Returns whether only a multimodal checkpoint has this tensor. Qwen2-VL's text has no prefix.
pub fn marks_multimodal(stored: &str) -> bool {
    text_tensor_name(stored).is_some() || stored.starts_with("visual.")
}

/// Returns whether a tensor of a multimodal checkpoint serves only images or sound.
pub fn is_vision_tensor(stored: &str) -> bool {
    let name = stored.strip_prefix("model.").unwrap_or(stored);
    [
        "vision_tower.",
        "vision_model.",
        "vision_embedder.",
        "visual.",
        "audio_tower.",
        "audio_encoder.",
        "speech_embeddings.",
        "multi_modal_projector.",
        "connector.",
        "embed_vision.",
        "embed_audio.",
    ]
    .iter()
    .any(|prefix| name.starts_with(prefix))
}
