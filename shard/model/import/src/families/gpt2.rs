//! GPT-2, whose class has its own names for most sizes but also accepts the standard names.

use super::{DefaultTokens, Defaults, Family, llama};
use crate::config::MAX_DIMENSION;
use crate::decoder::MAX_LAYERS;
use crate::fields::Fields;
use crate::layout::Layout;
use crate::{DecoderSpec, HiddenAct, ImportError};
use serde_json::json;

pub(super) const FAMILY: Family = Family {
    architecture: "GPT2LMHeadModel",
    model_type: "gpt2",
    defaults: Defaults {
        vocab: 50_257,
        width: 768,
        layers: 12,
        heads: 12,
        positions: 1024,
        norm_eps: 1e-5,
        tied: true,
        special_tokens: DefaultTokens {
            bos: Some(50_256),
            eos: &[50_256],
        },
        ..llama::FAMILY.defaults
    },
    layout: Layout::LLAMA,
    read,
};

fn read(family: &Family, fields: &mut Fields) -> Result<DecoderSpec, ImportError> {
    let defaults = &family.defaults;
    let mut size = |gpt2_name: &str, standard_name: &str, limit: usize, default: usize| {
        let name = if fields.has(gpt2_name) {
            gpt2_name
        } else {
            standard_name
        };
        fields.take_size_or(name, limit, default)
    };
    let width = size("n_embd", "hidden_size", MAX_DIMENSION, defaults.width)?;
    let heads = size(
        "n_head",
        "num_attention_heads",
        MAX_DIMENSION,
        defaults.heads,
    )?;
    let layers = size("n_layer", "num_hidden_layers", MAX_LAYERS, defaults.layers)?;
    let positions = size(
        "n_positions",
        "max_position_embeddings",
        MAX_DIMENSION,
        defaults.positions,
    )?;
    if !width.is_multiple_of(heads) {
        return Err(fields.unsupported_error("n_head", &json!(heads), "a divisor of n_embd"));
    }
    let head_dim = width / heads;
    let scales_attention = fields.take_flag("scale_attn_weights", true)?;
    fields.require(
        "scale_attn_by_inverse_layer_idx",
        &json!(false),
        "false (the same attention scale in all layers)",
    );

    Ok(DecoderSpec {
        architecture: family.architecture.to_owned(),
        vocab: fields.take_size_or("vocab_size", MAX_DIMENSION, defaults.vocab)?,
        width,
        layers,
        heads,
        kv_heads: heads,
        head_dim,
        ffn: fields
            .take_size("n_inner", MAX_DIMENSION)?
            .unwrap_or(4 * width),
        positions,
        norm_eps: fields.take_epsilon("layer_norm_epsilon", defaults.norm_eps)?,
        layer_norm: true,
        activation: read_activation(fields)?,
        gated: false,
        position_table: true,
        rope: Vec::new(),
        rope_amplitude: 1.0,
        attention_scale: if scales_attention {
            1.0 / (head_dim as f64).sqrt()
        } else {
            1.0
        },
        windows: vec![None; layers],
        score_cap: None,
        logit_cap: None,
        embed_scale: 1.0,
        qk_norm: false,
        post_norms: false,
        norm_offset: 0.0,
        tied: fields.take_flag("tie_word_embeddings", defaults.tied)?,
        qkv_bias: true,
        inner_bias: true,
        bos: None,
        eos: Vec::new(),
        extras: Box::default(),
    })
}

fn read_activation(fields: &mut Fields) -> Result<HiddenAct, ImportError> {
    match fields.take_string("activation_function")?.as_deref() {
        None | Some("gelu_new" | "gelu_pytorch_tanh" | "gelu_fast") => Ok(HiddenAct::GeluTanh),
        Some("gelu") => Ok(HiddenAct::Gelu),
        Some("silu" | "swish") => Ok(HiddenAct::Silu),
        Some(other) => Err(fields.unsupported_error(
            "activation_function",
            &json!(other),
            "gelu_new, gelu or silu",
        )),
    }
}
