//! Maps the tensors of a GGUF file to the names and layouts that they have in `transformers`.

use super::Header;
use super::config::Architecture;
use crate::import::byte_source::WeightFile;
use crate::import::encoded::{EncodedTensor as _, FileTensor, Layout};
use crate::import::error::quote;
use crate::import::{ImportError, TensorStore};
use anamnesis::{GgufTensorInfo, GgufType};
use std::collections::BTreeSet;

/// Divisors of the rotary frequencies at all positions.
pub(super) const ROPE_FACTORS: &str = "rope_freqs.weight";
/// LongRoPE's divisors within the original context length.
pub(super) const SHORT_FACTORS: &str = "rope_factors_short.weight";
/// LongRoPE's divisors beyond that length, where nothing is proved.
const LONG_FACTORS: &str = "rope_factors_long.weight";

/// The types that [`quantised_type_name`] accepts, for error messages.
pub(super) const SUPPORTED_TYPES: &str =
    "F32, F16, BF16, Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q2_K to Q6_K, IQ4_NL or IQ4_XS";

/// Returns the name of a quantised type, or `None` for a float type.
fn quantised_type_name(
    header: &Header,
    tensor: &GgufTensorInfo,
) -> Result<Option<&'static str>, ImportError> {
    Ok(Some(match tensor.dtype {
        GgufType::F32 | GgufType::F16 | GgufType::BF16 => return Ok(None),
        GgufType::Q8_0 => "Q8_0",
        GgufType::Q4_0 => "Q4_0",
        GgufType::Q4_1 => "Q4_1",
        GgufType::Q5_0 => "Q5_0",
        GgufType::Q5_1 => "Q5_1",
        GgufType::Q2_K => "Q2_K",
        GgufType::Q3_K => "Q3_K",
        GgufType::Q4_K => "Q4_K",
        GgufType::Q5_K => "Q5_K",
        GgufType::Q6_K => "Q6_K",
        GgufType::IQ4_NL => "IQ4_NL",
        GgufType::IQ4_XS => "IQ4_XS",
        other => {
            return Err(header.metadata.error(format!(
                "stores the tensor {} in the quantisation type {other:?}, which is not supported; \
                 use a file with {SUPPORTED_TYPES}",
                quote(&tensor.name)
            )));
        }
    }))
}

/// Returns the sorted names of the quantised types in the file.
pub(super) fn quantised_types(header: &Header) -> Result<BTreeSet<&'static str>, ImportError> {
    let names = header.tensors.iter();
    names
        .filter_map(|tensor| quantised_type_name(header, tensor).transpose())
        .collect()
}

pub(super) fn open_tensor(
    header: &Header,
    tensor: &GgufTensorInfo,
    layout: Layout,
) -> Result<FileTensor, ImportError> {
    quantised_type_name(header, tensor)?;
    // GGUF lists the fastest axis first.
    let shape: Vec<usize> = tensor.shape.iter().rev().copied().collect();
    let file = WeightFile::on_disk(header.metadata.path());
    FileTensor::new(file, tensor.data_offset, tensor.dtype, &shape, layout).ok_or_else(|| {
        header.metadata.error(format!(
            "has the tensor {} in shape {shape:?}, which does not suit its type or the settings",
            quote(&tensor.name)
        ))
    })
}

/// Reads a vector of `length` values, if the file has it.
pub(super) fn read_vector(
    header: &Header,
    name: &str,
    length: usize,
) -> Result<Option<Vec<f64>>, ImportError> {
    let Some(tensor) = header.tensor(name) else {
        return Ok(None);
    };
    if tensor.shape != [length] {
        let problem = format!("has a tensor `{name}` that does not match the head width");
        return Err(header.metadata.error(problem));
    }
    let values = open_tensor(header, tensor, Layout::Plain)?.read_rows(0..length)?;
    Ok(Some(values.into_iter().map(f64::from).collect()))
}

/// Opens all weights. `head_dim` is the number of channels per attention head.
pub(super) fn open(header: &Header, head_dim: usize) -> Result<TensorStore, ImportError> {
    let mut store = TensorStore::default();
    let mut expert_stacks = super::experts::open(header, &mut store)?;
    for tensor in &header.tensors {
        if expert_stacks.remove(&tensor.name)
            || [ROPE_FACTORS, SHORT_FACTORS, LONG_FACTORS].contains(&tensor.name.as_str())
        {
            continue;
        }
        let refuse = |problem: &str| {
            let name = quote(&tensor.name);
            header
                .metadata
                .error(format!("has the tensor {name}{problem}"))
        };
        let (name, layout) = translate(header.architecture, &tensor.name, head_dim)
            .ok_or_else(|| refuse(", which this architecture does not use"))?;
        if store.contains(&name) {
            return Err(refuse(" twice"));
        }
        store.insert_encoded(name, open_tensor(header, tensor, layout)?);
    }
    Ok(store)
}

/// Returns a tensor's name in `transformers`, and how llama.cpp's converter changed it.
fn translate(architecture: Architecture, name: &str, head_dim: usize) -> Option<(String, Layout)> {
    let (module, parameter) = name.rsplit_once('.')?;
    if !["weight", "bias"].contains(&parameter) {
        return None;
    }
    let is_gpt2 = architecture == Architecture::Gpt2;
    let (path, part) = match module.strip_prefix("blk.") {
        None => (outer_module(is_gpt2, module)?.to_owned(), module),
        Some(rest) => {
            let (layer, part) = rest.split_once('.')?;
            let layer: u32 = layer.parse().ok()?;
            let path = if is_gpt2 {
                format!("transformer.h.{layer}.{}", gpt2_module(part)?)
            } else {
                format!("model.layers.{layer}.{}", layer_module(architecture, part)?)
            };
            (path, part)
        }
    };
    let layout = match (architecture, part) {
        (
            Architecture::Llama | Architecture::Granite | Architecture::GraniteMoe,
            "attn_q" | "attn_k",
        ) => Layout::RotaryPairs { head_dim },
        (Architecture::Gemma2 | Architecture::Gemma3, _) if part.ends_with("_norm") => {
            Layout::PlusOne
        }
        (Architecture::Gpt2, "attn_qkv" | "attn_output" | "ffn_up" | "ffn_down")
            if parameter == "weight" =>
        {
            Layout::Transposed
        }
        _ => Layout::Plain,
    };
    Some((format!("{path}.{parameter}"), layout))
}

fn outer_module(is_gpt2: bool, module: &str) -> Option<&'static str> {
    Some(match (module, is_gpt2) {
        ("output", _) => "lm_head",
        ("token_embd", false) => "model.embed_tokens",
        ("output_norm", false) => "model.norm",
        ("token_embd", true) => "transformer.wte",
        ("position_embd", true) => "transformer.wpe",
        ("output_norm", true) => "transformer.ln_f",
        _ => return None,
    })
}

fn layer_module(architecture: Architecture, part: &str) -> Option<&'static str> {
    Some(match (part, architecture) {
        ("attn_norm", _) => "input_layernorm",
        ("attn_q", _) => "self_attn.q_proj",
        ("attn_k", _) => "self_attn.k_proj",
        ("attn_v", _) => "self_attn.v_proj",
        ("attn_qkv", Architecture::Phi3) => "self_attn.qkv_proj",
        ("attn_q_norm", _) => "self_attn.q_norm",
        ("attn_k_norm", _) => "self_attn.k_norm",
        ("attn_output", _) => "self_attn.o_proj",
        ("post_attention_norm", Architecture::Gemma2 | Architecture::Gemma3) => {
            "post_attention_layernorm"
        }
        ("ffn_norm", Architecture::Gemma2 | Architecture::Gemma3) => "pre_feedforward_layernorm",
        ("post_ffw_norm", Architecture::Gemma2 | Architecture::Gemma3) => {
            "post_feedforward_layernorm"
        }
        ("ffn_norm", _) => "post_attention_layernorm",
        ("ffn_gate_inp", Architecture::Llama) => "block_sparse_moe.gate",
        ("ffn_gate_inp", Architecture::GraniteMoe) => "block_sparse_moe.router.layer",
        ("ffn_gate_inp", Architecture::Qwen3Moe) => "mlp.gate",
        ("ffn_gate", _) => "mlp.gate_proj",
        ("ffn_up", Architecture::Phi3) => "mlp.gate_up_proj",
        ("ffn_up", _) => "mlp.up_proj",
        ("ffn_down", _) => "mlp.down_proj",
        _ => return None,
    })
}

fn gpt2_module(part: &str) -> Option<&'static str> {
    Some(match part {
        "attn_norm" => "ln_1",
        "attn_qkv" => "attn.c_attn",
        "attn_output" => "attn.c_proj",
        "ffn_norm" => "ln_2",
        "ffn_up" => "mlp.c_fc",
        "ffn_down" => "mlp.c_proj",
        _ => return None,
    })
}
