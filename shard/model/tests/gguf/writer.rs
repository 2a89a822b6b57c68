//! Converts tiny checkpoints to GGUF as llama.cpp's converter does. Candle quantises the weights
//! and writes the file.

use candle_core::quantized::gguf_file::{self, Value};
use candle_core::quantized::{GgmlDType, QTensor};
use candle_core::{DType, Device, Tensor};
use obelysk_model::import::{DecoderSpec, ModelConfig, import_model};
use obelysk_test_models::tiny::{self, Family, Options, Rope};
use std::collections::BTreeMap;
use std::path::Path;

/// Parts of tensor names in `transformers` and in GGUF, in the order in which they are replaced.
const NAMES: [(&str, &str); 31] = [
    ("model.embed_tokens", "token_embd"),
    ("model.norm", "output_norm"),
    ("lm_head", "output"),
    ("model.layers", "blk"),
    ("input_layernorm", "attn_norm"),
    ("self_attn.q_proj", "attn_q"),
    ("self_attn.k_proj", "attn_k"),
    ("self_attn.v_proj", "attn_v"),
    ("self_attn.qkv_proj", "attn_qkv"),
    ("self_attn.o_proj", "attn_output"),
    ("self_attn.q_norm", "attn_q_norm"),
    ("self_attn.k_norm", "attn_k_norm"),
    ("post_attention_layernorm", "post_attention_norm"),
    ("pre_feedforward_layernorm", "ffn_norm"),
    ("post_feedforward_layernorm", "post_ffw_norm"),
    ("mlp.gate_proj", "ffn_gate"),
    ("mlp.gate_up_proj", "ffn_up"),
    ("mlp.up_proj", "ffn_up"),
    ("mlp.down_proj", "ffn_down"),
    ("transformer.wte", "token_embd"),
    ("transformer.wpe", "position_embd"),
    ("transformer.ln_f", "output_norm"),
    ("transformer.h", "blk"),
    ("ln_1", "attn_norm"),
    ("ln_2", "ffn_norm"),
    ("attn.c_attn", "attn_qkv"),
    ("attn.c_proj", "attn_output"),
    ("mlp.c_fc", "ffn_up"),
    ("mlp.c_proj", "ffn_down"),
    ("attn.masked_bias", "mask"),
    ("attn.bias", "mask"),
];

/// The contents of a GGUF file.
#[derive(Clone)]
pub struct Gguf {
    pub metadata: BTreeMap<String, Value>,
    pub tensors: BTreeMap<String, Tensor>,
}

pub fn text(value: &str) -> Value {
    Value::String(value.to_owned())
}

pub fn texts<'a>(values: impl IntoIterator<Item = &'a str>) -> Value {
    Value::Array(values.into_iter().map(text).collect())
}

fn read_json(path: &Path) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

impl Gguf {
    /// Writes a tiny checkpoint into `folder`, and converts it.
    pub fn convert(family: Family, options: &Options, folder: &Path) -> Self {
        tiny::write(family, folder, 1, options).unwrap();
        if family == Family::Gemma2 {
            // GGUF cannot express another attention scale.
            let mut config = tiny::config(family, options);
            config["query_pre_attn_scalar"] = options.head_dim.into();
            std::fs::write(folder.join("config.json"), config.to_string()).unwrap();
        }
        Self::from_checkpoint(family, options, folder)
    }

    /// Converts what the checkpoint in `folder` has in common with `family`.
    pub fn from_checkpoint(family: Family, options: &Options, folder: &Path) -> Self {
        let ModelConfig::Decoder(config) = import_model(folder).unwrap().config else {
            panic!("not a decoder");
        };
        let mut gguf = Self {
            metadata: BTreeMap::new(),
            tensors: BTreeMap::new(),
        };
        gguf.add_settings(family, options, &config);
        gguf.add_tokenizer(folder);
        gguf.add_tensors(family, &config, folder);
        gguf
    }

    pub fn set(&mut self, key: &str, value: Value) {
        self.metadata.insert(key.to_owned(), value);
    }

    fn add_settings(&mut self, family: Family, options: &Options, config: &DecoderSpec) {
        let architecture = match family {
            Family::Mistral => "llama".to_owned(),
            other => format!("{other:?}").to_lowercase(),
        };
        self.set("general.architecture", text(&architecture));
        let size = |size: usize| Value::U32(size as u32);
        let number = |number: f64| Value::F32(number as f32);
        let mut settings = vec![
            ("block_count", size(config.layers)),
            ("context_length", size(options.positions)),
            ("embedding_length", size(config.width)),
            ("feed_forward_length", size(config.ffn)),
            ("attention.head_count", size(config.heads)),
        ];
        if family == Family::Gpt2 {
            settings.push(("attention.layer_norm_epsilon", number(config.norm_eps)));
        } else {
            settings.extend([
                ("attention.head_count_kv", size(config.kv_heads)),
                ("attention.key_length", size(config.head_dim)),
                ("attention.layer_norm_rms_epsilon", number(config.norm_eps)),
                ("rope.dimension_count", size(config.head_dim)),
                ("rope.freq_base", number(1e4)),
            ]);
        }
        settings.extend(
            options
                .window
                .map(|window| ("attention.sliding_window", size(window))),
        );
        settings.extend(
            config
                .score_cap
                .map(|cap| ("attn_logit_softcapping", number(cap))),
        );
        settings.extend(
            config
                .logit_cap
                .map(|cap| ("final_logit_softcapping", number(cap))),
        );
        let factor = |(i, scaled): (usize, &f64)| {
            (1e4f64.powf(-2.0 * i as f64 / config.head_dim as f64) / scaled) as f32
        };
        let factors: Vec<f32> = config.rope.iter().enumerate().map(factor).collect();
        let mut add_factors = |name: &str| {
            let tensor = Tensor::new(factors.as_slice(), &Device::Cpu).unwrap();
            self.tensors.insert(format!("{name}.weight"), tensor);
        };
        match options.rope {
            Rope::Plain => {}
            Rope::Linear => settings.extend([
                ("rope.scaling.type", text("linear")),
                ("rope.scaling.factor", number(2.0)),
            ]),
            Rope::Llama3 => add_factors("rope_freqs"),
            Rope::Longrope => {
                add_factors("rope_factors_short");
                add_factors("rope_factors_long");
                settings.extend([
                    (
                        "rope.scaling.original_context_length",
                        size(config.positions),
                    ),
                    ("rope.scaling.attn_factor", number(config.rope_amplitude)),
                ]);
            }
        }
        for (name, value) in settings {
            self.set(&format!("{architecture}.{name}"), value);
        }
    }

    fn add_tokenizer(&mut self, folder: &Path) {
        let tokenizer = read_json(&folder.join("tokenizer.json"));
        let config = read_json(&folder.join("tokenizer_config.json"));
        let mut tokens = Vec::from_iter(tokenizer["model"]["vocab"].as_object().unwrap());
        tokens.sort_by_key(|(_, id)| id.as_u64());
        let special_count = tokenizer["added_tokens"].as_array().unwrap().len();
        let types = (0..tokens.len()).map(|id| Value::I32(if id < special_count { 3 } else { 1 }));
        let merges = tokenizer["model"]["merges"].as_array().unwrap().iter();
        for (key, value) in [
            ("model", text("gpt2")),
            ("pre", text("gpt-2")),
            (
                "tokens",
                texts(tokens.iter().map(|(token, _)| token.as_str())),
            ),
            ("token_type", Value::Array(types.collect())),
            ("merges", texts(merges.map(|merge| merge.as_str().unwrap()))),
            ("bos_token_id", Value::U32(tiny::BOS)),
            ("eos_token_id", Value::U32(tiny::EOS)),
            (
                "add_bos_token",
                Value::Bool(config["add_bos_token"] == true),
            ),
        ] {
            self.set(&format!("tokenizer.ggml.{key}"), value);
        }
        self.set(
            "tokenizer.chat_template",
            text(config["chat_template"].as_str().unwrap()),
        );
    }

    fn add_tensors(&mut self, family: Family, config: &DecoderSpec, folder: &Path) {
        let path = folder.join("model.safetensors");
        for (name, tensor) in candle_core::safetensors::load(path, &Device::Cpu).unwrap() {
            let is_outside_prefix = family == Family::Gpt2 && !name.starts_with("transformer.");
            let name = if is_outside_prefix {
                format!("transformer.{name}")
            } else {
                name
            };
            let mut name = NAMES
                .iter()
                .fold(name, |name, (old, new)| name.replace(old, new));
            if name.ends_with("mask") {
                continue;
            }
            if family != Family::Gemma2 {
                name = name.replace("post_attention_norm", "ffn_norm");
            }
            let tensor = tensor.to_dtype(DType::F32).unwrap();
            let is_rotated = name.contains("attn_q.") || name.contains("attn_k.");
            let tensor = match family {
                Family::Llama | Family::Mistral if is_rotated => {
                    let heads = tensor.dim(0).unwrap() / config.head_dim;
                    let halves = tensor.reshape((heads, 2, config.head_dim / 2, ()));
                    halves.and_then(|halves| halves.transpose(1, 2)?.reshape(tensor.shape()))
                }
                Family::Gemma2 if name.ends_with("norm.weight") => tensor + 1.0,
                Family::Gpt2 if name.starts_with("blk") && tensor.rank() == 2 => tensor.t(),
                _ => Ok(tensor),
            };
            self.tensors
                .insert(name, tensor.unwrap().contiguous().unwrap());
        }
    }

    /// Returns the file's bytes, with matrices in the given type.
    pub fn to_bytes(&self, dtype: GgmlDType) -> Vec<u8> {
        let quantise = |tensor: &Tensor| {
            let dtype = if tensor.rank() >= 2 {
                dtype
            } else {
                GgmlDType::F32
            };
            QTensor::quantize(tensor, dtype).unwrap()
        };
        let quantised: Vec<QTensor> = self.tensors.values().map(quantise).collect();
        let tensors: Vec<_> = self
            .tensors
            .keys()
            .map(String::as_str)
            .zip(&quantised)
            .collect();
        let metadata: Vec<_> = self
            .metadata
            .iter()
            .map(|(key, value)| (key.as_str(), value))
            .collect();
        let mut file = std::io::Cursor::new(Vec::new());
        gguf_file::write(&mut file, &metadata, &tensors).unwrap();
        file.into_inner()
    }
}
