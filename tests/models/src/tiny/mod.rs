//! Writes tiny random checkpoints of every decoder family in the Hugging Face layout, for testing
//! code that reads checkpoints.
//!
//! The output depends only on the seed and the options. The options cover every setting that the
//! importer supports. Combinations that a family does not have (such as biases in Phi-3) are
//! written anyway, to test that the importer rejects them. The tokenizer has a token for every
//! byte, so it can encode any text.

mod deepseek_v3;
mod gemma4;
mod gpt2;
mod hybrid;
mod variant;

use obelysk_model::seeded::tokenizer;
use obelysk_model::toy::Prng;
use safetensors::{Dtype, tensor::TensorView};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

pub use hybrid::write_hybrid;
pub use obelysk_model::seeded::tokenizer::{BOS, EOS, MIN_VOCAB};
pub use variant::Variant;

/// The decoder families, apart from their newer [`Variant`]s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// `LlamaForCausalLM`.
    Llama,
    /// `Qwen3ForCausalLM`.
    Qwen3,
    /// `MistralForCausalLM`.
    Mistral,
    /// `Phi3ForCausalLM`.
    Phi3,
    /// `Gemma2ForCausalLM`.
    Gemma2,
    /// `Qwen2ForCausalLM`.
    Qwen2,
    /// `GPT2LMHeadModel`.
    Gpt2,
}

/// Provable families with distinctive features: each has one that no other family has.
pub const FAMILIES: [Family; 5] = [
    Family::Llama,
    Family::Qwen3,
    Family::Mistral,
    Family::Phi3,
    Family::Gemma2,
];
/// All families.
pub const ALL: [Family; 7] = [
    Family::Llama,
    Family::Qwen3,
    Family::Mistral,
    Family::Phi3,
    Family::Gemma2,
    Family::Qwen2,
    Family::Gpt2,
];

/// Number format of the weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightFormat {
    /// IEEE single precision.
    F32,
    /// IEEE half precision.
    F16,
    /// The bfloat16 format: the upper 16 bits of an f32.
    Bf16,
}

/// Scaling of the rotary position embedding (RoPE).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rope {
    /// No scaling.
    Plain,
    /// Linear scaling by a factor of 2.
    Linear,
    /// Llama 3 scaling by a factor of 8 with a ramp. The original context length is a quarter of
    /// `positions`.
    Llama3,
    /// LongRoPE, with factors that grow with the channel index. The original context length is a
    /// quarter of `positions`.
    Longrope,
}

/// Shape and settings of a tiny model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Vocabulary size, at least [`MIN_VOCAB`].
    pub vocab: usize,
    /// Hidden width.
    pub width: usize,
    /// Number of layers.
    pub layers: usize,
    /// Number of query heads.
    pub heads: usize,
    /// Number of key/value heads.
    pub kv_heads: usize,
    /// Channels per head.
    pub head_dim: usize,
    /// Inner width of the feed-forward block.
    pub ffn: usize,
    /// `max_position_embeddings`.
    pub positions: usize,
    /// Window size of the layers that use sliding-window attention.
    pub window: Option<usize>,
    /// Whether the head's weights are tied to the embedding.
    pub tied: bool,
    /// `attention_bias`: whether q, k and v have biases.
    pub bias: bool,
    /// RoPE scaling.
    pub rope: Rope,
    /// Number format of the stored weights.
    pub stored: WeightFormat,
    /// Number of weight files. With more than one, an index file is also written.
    pub shards: usize,
}

impl Options {
    /// Returns options for a small model with the family's distinctive group size (query heads per
    /// key/value head), head width, window and weight tying.
    #[must_use]
    pub fn for_family(family: Family) -> Self {
        let base = Self {
            vocab: 320,
            width: 64,
            layers: 2,
            heads: 4,
            kv_heads: 2,
            head_dim: 16,
            ffn: 96,
            positions: 512,
            window: None,
            tied: false,
            bias: false,
            rope: Rope::Plain,
            stored: WeightFormat::Bf16,
            shards: 1,
        };
        match family {
            Family::Llama => Self {
                rope: Rope::Llama3,
                ..base
            },
            Family::Qwen3 => Self {
                heads: 5,
                kv_heads: 1,
                head_dim: 32,
                ..base
            },
            Family::Mistral => base,
            Family::Phi3 => Self {
                width: 96,
                heads: 4,
                kv_heads: 4,
                head_dim: 24,
                window: Some(64),
                ..base
            },
            Family::Gemma2 => Self {
                head_dim: 32,
                window: Some(24),
                tied: true,
                ..base
            },
            Family::Qwen2 => Self {
                bias: true,
                tied: true,
                ..base
            },
            Family::Gpt2 => Self {
                kv_heads: 4,
                bias: true,
                tied: true,
                ..base
            },
        }
    }
}

/// Writes `config.json`, `generation_config.json`, weights and tokenizer files into `folder`, which
/// must exist.
///
/// # Errors
/// Fails if the vocabulary is smaller than [`MIN_VOCAB`], `shards` is zero, or a file cannot be
/// written.
pub fn write(family: Family, folder: &Path, seed: u64, options: &Options) -> io::Result<()> {
    write_settings(family, &config(family, options), folder, options)?;
    save(&tensors(family, seed, options), options, folder)
}

/// Checks the options, and writes every file but the weights.
fn write_settings(
    family: Family,
    config: &Value,
    folder: &Path,
    options: &Options,
) -> io::Result<()> {
    if options.vocab < MIN_VOCAB || options.shards == 0 {
        let text = format!(
            "a tiny model needs a vocabulary of at least {MIN_VOCAB} and at least one shard"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    let write_json = |name: &str, value: &Value| {
        std::fs::write(folder.join(name), serde_json::to_vec_pretty(value)?)
    };
    let adds_bos = matches!(family, Family::Llama | Family::Mistral | Family::Gemma2);
    write_json("config.json", config)?;
    write_json(
        "generation_config.json",
        &json!({ "bos_token_id": BOS, "eos_token_id": [EOS, tokenizer::END] }),
    )?;
    write_json(
        "tokenizer.json",
        &tokenizer::tokenizer(adds_bos, options.vocab),
    )?;
    write_json(
        "tokenizer_config.json",
        &tokenizer::tokenizer_config(adds_bos, options.positions),
    )
}

/// Returns the `config.json` of a tiny model.
#[must_use]
pub fn config(family: Family, options: &Options) -> Value {
    let (architecture, model_type) = match family {
        Family::Gpt2 => return gpt2::config(options),
        Family::Qwen2 => ("Qwen2ForCausalLM", "qwen2"),
        Family::Llama => ("LlamaForCausalLM", "llama"),
        Family::Qwen3 => ("Qwen3ForCausalLM", "qwen3"),
        Family::Mistral => ("MistralForCausalLM", "mistral"),
        Family::Phi3 => ("Phi3ForCausalLM", "phi3"),
        Family::Gemma2 => ("Gemma2ForCausalLM", "gemma2"),
    };
    let mut out = json!({
        "architectures": [architecture],
        "model_type": model_type,
        "attention_bias": options.bias,
        "attention_dropout": 0.0,
        "bos_token_id": BOS,
        "eos_token_id": EOS,
        "head_dim": options.head_dim,
        "hidden_act": "silu",
        "hidden_size": options.width,
        "initializer_range": 0.02,
        "intermediate_size": options.ffn,
        "max_position_embeddings": options.positions,
        "num_attention_heads": options.heads,
        "num_hidden_layers": options.layers,
        "num_key_value_heads": options.kv_heads,
        "rms_norm_eps": 1e-6,
        "rope_theta": 10_000.0,
        "rope_scaling": rope_scaling(options),
        "tie_word_embeddings": options.tied,
        "torch_dtype": match options.stored { WeightFormat::F32 => "float32", WeightFormat::F16 => "float16", WeightFormat::Bf16 => "bfloat16" },
        "use_cache": true,
        "vocab_size": options.vocab,
    });
    let family_fields = match family {
        Family::Llama => json!({ "mlp_bias": false, "pretraining_tp": 1 }),
        Family::Gpt2 => json!({}),
        Family::Qwen2 | Family::Qwen3 => json!({
            "use_sliding_window": options.window.is_some(), "sliding_window": options.window, "max_window_layers": options.layers / 2
        }),
        Family::Mistral => json!({ "sliding_window": options.window }),
        Family::Phi3 => json!({
            "sliding_window": options.window, "original_max_position_embeddings": original_context_length(options), "embd_pdrop": 0.0
        }),
        Family::Gemma2 => json!({
            "sliding_window": options.window,
            "hidden_act": "gelu_pytorch_tanh",
            "hidden_activation": "gelu_pytorch_tanh",
            "query_pre_attn_scalar": options.head_dim + 8,
            "attn_logit_softcapping": 5.0,
            "final_logit_softcapping": 3.0,
        }),
    };
    if let (Value::Object(out), Value::Object(family_fields)) = (&mut out, family_fields) {
        out.extend(family_fields);
    }
    out
}

/// Returns the context length before RoPE scaling extends it.
fn original_context_length(options: &Options) -> usize {
    match options.rope {
        Rope::Llama3 | Rope::Longrope => (options.positions / 4).max(2),
        _ => options.positions,
    }
}

fn rope_scaling(options: &Options) -> Value {
    let factors = |step: f64| {
        (0..options.head_dim / 2)
            .map(|i| 1.0 + i as f64 * step)
            .collect::<Vec<_>>()
    };
    match options.rope {
        Rope::Plain => Value::Null,
        Rope::Linear => json!({ "rope_type": "linear", "factor": 2.0 }),
        Rope::Llama3 => json!({
            "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
            "original_max_position_embeddings": original_context_length(options),
        }),
        Rope::Longrope => {
            json!({ "type": "longrope", "short_factor": factors(0.05), "long_factor": factors(0.5) })
        }
    }
}

/// Map from a tensor's name to its shape and values.
type Tensors = BTreeMap<String, (Vec<usize>, Vec<f32>)>;

/// Generates the values of a tensor, uniform within `spread` of `centre`.
fn uniform(rng: &mut Prng, shape: &[usize], centre: f32, spread: f32) -> Vec<f32> {
    (0..shape.iter().product())
        .map(|_| centre + spread * rng.range(-32_768, 32_767) as f32 / 32_768.0)
        .collect()
}

/// Returns the spread of uniform weights that preserve the variance of their inputs.
fn unit_gain_spread(inputs: usize) -> f32 {
    (3.0 / inputs as f32).sqrt()
}

/// Generates the model's tensors.
fn tensors(family: Family, seed: u64, options: &Options) -> Tensors {
    if family == Family::Gpt2 {
        return gpt2::tensors(seed, options);
    }
    let mut rng = Prng::new(seed);
    let mut out = Tensors::new();
    let is_gemma = family == Family::Gemma2;
    let mut add_tensor = |name: &str, shape: &[usize], centre: f32, spread: f32| {
        let data = uniform(&mut rng, shape, centre, spread);
        out.insert(name.to_owned(), (shape.to_vec(), data));
    };
    let width = options.width;
    let ffn = options.ffn;
    let query_width = options.heads * options.head_dim;
    let kv_width = options.kv_heads * options.head_dim;
    // Gemma adds 1 to the stored gain of a norm.
    let norm_centre = if is_gemma { 0.0 } else { 1.0 };
    add_tensor(
        "model.embed_tokens.weight",
        &[options.vocab, width],
        0.0,
        if is_gemma {
            unit_gain_spread(width)
        } else {
            1.0
        },
    );
    add_tensor("model.norm.weight", &[width], norm_centre, 0.25);
    if !options.tied {
        add_tensor(
            "lm_head.weight",
            &[options.vocab, width],
            0.0,
            2.0 * unit_gain_spread(width),
        );
    }
    for l in 0..options.layers {
        let mut add_to_layer = |name: &str, shape: &[usize], centre: f32, spread: f32| {
            add_tensor(&format!("model.layers.{l}.{name}"), shape, centre, spread);
        };
        let norms: &[&str] = match family {
            Family::Gemma2 => &[
                "input",
                "post_attention",
                "pre_feedforward",
                "post_feedforward",
            ],
            _ => &["input", "post_attention"],
        };
        for norm in norms {
            add_to_layer(
                &format!("{norm}_layernorm.weight"),
                &[width],
                norm_centre,
                0.25,
            );
        }
        if family == Family::Phi3 {
            add_to_layer(
                "self_attn.qkv_proj.weight",
                &[query_width + 2 * kv_width, width],
                0.0,
                unit_gain_spread(width),
            );
            add_to_layer(
                "mlp.gate_up_proj.weight",
                &[2 * ffn, width],
                0.0,
                unit_gain_spread(width),
            );
        } else {
            for (name, n) in [("q", query_width), ("k", kv_width), ("v", kv_width)] {
                add_to_layer(
                    &format!("self_attn.{name}_proj.weight"),
                    &[n, width],
                    0.0,
                    unit_gain_spread(width),
                );
                if options.bias {
                    add_to_layer(&format!("self_attn.{name}_proj.bias"), &[n], 0.0, 0.25);
                }
            }
            add_to_layer(
                "mlp.gate_proj.weight",
                &[ffn, width],
                0.0,
                unit_gain_spread(width),
            );
            add_to_layer(
                "mlp.up_proj.weight",
                &[ffn, width],
                0.0,
                unit_gain_spread(width),
            );
        }
        if family == Family::Qwen3 {
            add_to_layer("self_attn.q_norm.weight", &[options.head_dim], 1.0, 0.25);
            add_to_layer("self_attn.k_norm.weight", &[options.head_dim], 1.0, 0.25);
        }
        // Qwen2 has no bias on the output projection; in the other families, `attention_bias` adds
        // one there too.
        if options.bias && family != Family::Qwen2 {
            add_to_layer("self_attn.o_proj.bias", &[width], 0.0, 0.0);
        }
        add_to_layer(
            "self_attn.o_proj.weight",
            &[width, query_width],
            0.0,
            unit_gain_spread(query_width),
        );
        add_to_layer(
            "mlp.down_proj.weight",
            &[width, ffn],
            0.0,
            unit_gain_spread(ffn),
        );
    }
    out
}

/// Writes the tensors as safetensors files, with an index if there are several shards.
fn save(tensors: &Tensors, options: &Options, folder: &Path) -> io::Result<()> {
    let encode_values = |data: &[f32]| -> Vec<u8> {
        match options.stored {
            WeightFormat::F32 => data.iter().flat_map(|v| v.to_le_bytes()).collect(),
            WeightFormat::F16 => data
                .iter()
                .flat_map(|v| half::f16::from_f32(*v).to_le_bytes())
                .collect(),
            WeightFormat::Bf16 => data
                .iter()
                .flat_map(|v| half::bf16::from_f32(*v).to_le_bytes())
                .collect(),
        }
    };
    let dtype = match options.stored {
        WeightFormat::F32 => Dtype::F32,
        WeightFormat::F16 => Dtype::F16,
        WeightFormat::Bf16 => Dtype::BF16,
    };
    let encoded: Vec<(&String, &Vec<usize>, Vec<u8>)> = tensors
        .iter()
        .map(|(n, (s, d))| (n, s, encode_values(d)))
        .collect();
    let mut weight_map = BTreeMap::new();
    let mut total_bytes = 0;
    for (i, shard) in encoded
        .chunks(encoded.len().div_ceil(options.shards))
        .enumerate()
    {
        let name = match options.shards {
            1 => "model.safetensors".to_owned(),
            n => format!("model-{:05}-of-{n:05}.safetensors", i + 1),
        };
        let views = shard
            .iter()
            .map(|(n, s, b)| TensorView::new(dtype, s.to_vec(), b).map(|v| (n.as_str(), v)));
        let views = views
            .collect::<Result<Vec<_>, _>>()
            .map_err(io::Error::other)?;
        std::fs::write(
            folder.join(&name),
            safetensors::serialize(views, None).map_err(io::Error::other)?,
        )?;
        weight_map.extend(shard.iter().map(|(n, ..)| ((*n).clone(), name.clone())));
        total_bytes += shard.iter().map(|(.., b)| b.len()).sum::<usize>();
    }
    if options.shards > 1 {
        let index = json!({ "metadata": { "total_size": total_bytes }, "weight_map": weight_map });
        std::fs::write(
            folder.join("model.safetensors.index.json"),
            serde_json::to_vec_pretty(&index)?,
        )?;
    }
    Ok(())
}
