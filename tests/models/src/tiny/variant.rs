//! Writes tiny checkpoints of the families that only the int16 decoder supports. Each is derived
//! from the checkpoint of a related [`Family`].

use super::{Family, Options, Rope, Tensors, deepseek_v3, gemma4, uniform, unit_gain_spread};
use obelysk_model::toy::Prng;
use serde_json::{Value, json};
use std::io;
use std::path::Path;

/// Number of experts. It is not a power of two, so that tests cover the padding.
const EXPERTS: usize = 5;
/// Number of experts that each token uses.
const ACTIVE_EXPERTS: usize = 2;

/// A decoder family that extends a [`Family`]. The mixtures have five experts, two of them active,
/// or one in Llama 4. DeepSeek-V3 has two groups of four.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Variant {
    /// `GraniteForCausalLM`.
    Granite,
    /// `GraniteMoeForCausalLM`.
    GraniteMoe,
    /// `MixtralForCausalLM`.
    Mixtral,
    /// `Qwen3MoeForCausalLM`.
    Qwen3Moe,
    /// `OlmoeForCausalLM`.
    Olmoe,
    /// `Gemma3ForCausalLM`. Even layers have a sliding window and their own rotary frequencies.
    Gemma3,
    /// `SmolLM3ForCausalLM`. Odd layers have no rotation.
    SmolLm3,
    /// `Llama4ForCausalLM` with QK norms and experts in every layer. Odd layers have no rotation.
    Llama4Scout,
    /// Like [`Self::Llama4Scout`], but without QK norms, and even layers are dense.
    Llama4Maverick,
    /// `GptOssForCausalLM`, with a limit so low that the clamps take effect.
    GptOss,
    /// Dense `Gemma4ForCausalLM`.
    Gemma4,
    /// `DeepseekV3ForCausalLM`.
    DeepSeekV3,
    /// `Gemma4ForCausalLM` with experts beside its dense blocks. [`Self::ALL`] lacks it.
    Gemma4Moe,
}

impl Variant {
    /// All variants.
    pub const ALL: [Self; 12] = [
        Self::Granite,
        Self::GraniteMoe,
        Self::Mixtral,
        Self::Qwen3Moe,
        Self::Olmoe,
        Self::Gemma3,
        Self::SmolLm3,
        Self::Llama4Scout,
        Self::Llama4Maverick,
        Self::GptOss,
        Self::Gemma4,
        Self::DeepSeekV3,
    ];

    /// Returns options for a small model. With experts, `ffn` is the inner width of one.
    #[must_use]
    pub fn options(self) -> Options {
        let base = Options::for_family(self.base());
        match self {
            Self::Granite | Self::SmolLm3 => Options { tied: true, ..base },
            Self::GraniteMoe => Options {
                ffn: 32,
                tied: true,
                ..base
            },
            Self::Mixtral | Self::Qwen3Moe | Self::Olmoe => Options { ffn: 48, ..base },
            Self::Llama4Scout => Options {
                ffn: 32,
                rope: Rope::Llama3,
                ..base
            },
            Self::Llama4Maverick => Options { ffn: 32, ..base },
            Self::GptOss => Options {
                ffn: 32,
                window: Some(24),
                bias: true,
                ..base
            },
            Self::Gemma4 | Self::Gemma4Moe => Options {
                head_dim: 16,
                ..base
            },
            Self::DeepSeekV3 => Options {
                width: 32,
                ffn: 32,
                ..base
            },
            Self::Gemma3 => Options {
                rope: Rope::Linear,
                ..base
            },
        }
    }

    /// Writes a checkpoint into `folder`, which must exist.
    ///
    /// # Errors
    /// As [`write`](super::write).
    pub fn write(self, folder: &Path, seed: u64, options: &Options) -> io::Result<()> {
        super::write_settings(self.base(), &self.config(options), folder, options)?;
        let mut tensors = super::tensors(self.base(), seed, options);
        let mut rng = Prng::new(!seed);
        for l in 0..options.layers {
            self.adapt_layer(l, options, &mut rng, &mut tensors);
        }
        super::save(&tensors, options, folder)
    }

    fn base(self) -> Family {
        match self {
            Self::Qwen3Moe => Family::Qwen3,
            Self::Gemma3 | Self::Gemma4 | Self::Gemma4Moe => Family::Gemma2,
            _ => Family::Mistral,
        }
    }

    fn has_five_experts(self) -> bool {
        !matches!(
            self,
            Self::Granite
                | Self::Gemma3
                | Self::SmolLm3
                | Self::Gemma4
                | Self::Gemma4Moe
                | Self::DeepSeekV3
        )
    }

    fn config(self, options: &Options) -> Value {
        let mut config = super::config(self.base(), options);
        let (class, model_type) = match self {
            Self::Granite => ("Granite", "granite"),
            Self::GraniteMoe => ("GraniteMoe", "granitemoe"),
            Self::Mixtral => ("Mixtral", "mixtral"),
            Self::Qwen3Moe => ("Qwen3Moe", "qwen3_moe"),
            Self::Olmoe => ("Olmoe", "olmoe"),
            Self::Gemma3 => ("Gemma3", "gemma3_text"),
            Self::SmolLm3 => ("SmolLM3", "smollm3"),
            Self::Llama4Scout | Self::Llama4Maverick => ("Llama4", "llama4_text"),
            Self::GptOss => ("GptOss", "gpt_oss"),
            Self::Gemma4 | Self::Gemma4Moe => ("Gemma4", "gemma4_text"),
            Self::DeepSeekV3 => ("DeepseekV3", "deepseek_v3"),
        };
        config["architectures"] = json!([format!("{class}ForCausalLM")]);
        config["model_type"] = json!(model_type);
        config["pad_token_id"] = Value::Null;
        if self.has_five_experts() {
            let count = match self {
                Self::Qwen3Moe | Self::Olmoe => "num_experts",
                _ => "num_local_experts",
            };
            config[count] = json!(EXPERTS);
            config["num_experts_per_tok"] = json!(ACTIVE_EXPERTS);
        }
        match self {
            Self::Granite | Self::GraniteMoe => {
                config["embedding_multiplier"] = json!(0.75);
                config["attention_multiplier"] = json!(0.2);
                config["residual_multiplier"] = json!(0.6);
                config["logits_scaling"] = json!(6.0);
            }
            Self::Qwen3Moe => {
                config["intermediate_size"] = json!(ACTIVE_EXPERTS * options.ffn);
                config["moe_intermediate_size"] = json!(options.ffn);
                config["norm_topk_prob"] = json!(true);
            }
            Self::Gemma3 => {
                config["attn_logit_softcapping"] = Value::Null;
                config["final_logit_softcapping"] = Value::Null;
                config["rope_local_base_freq"] = json!(100.0);
                config["sliding_window_pattern"] = json!(2);
            }
            Self::SmolLm3 => {
                config["no_rope_layer_interval"] = json!(2);
                config["use_sliding_window"] = json!(options.window.is_some());
            }
            Self::Llama4Scout | Self::Llama4Maverick => {
                let is_scout = self == Self::Llama4Scout;
                config["num_experts_per_tok"] = json!(1);
                config["no_rope_layer_interval"] = json!(2);
                config["use_qk_norm"] = json!(is_scout);
                config["interleave_moe_layer_step"] = json!(if is_scout { 1 } else { 2 });
                config["intermediate_size_mlp"] = json!(2 * options.ffn);
            }
            Self::GptOss => config["swiglu_limit"] = json!(2.0),
            Self::Gemma4 => gemma4::adapt_config(&mut config, options),
            Self::Gemma4Moe => gemma4::adapt_config_with_experts(&mut config, options),
            Self::DeepSeekV3 => deepseek_v3::adapt_config(&mut config, options),
            Self::Mixtral | Self::Olmoe => {}
        }
        config
    }

    /// Returns whether layer `l` is a dense one among layers with experts.
    fn is_dense_layer(self, l: usize) -> bool {
        self == Self::Llama4Maverick && l.is_multiple_of(2)
    }

    /// Returns the name, shape and spread of the experts of Llama 4 and gpt-oss, which are stacked
    /// and stored by input, and of gpt-oss's sinks and biases.
    fn stacked_tensors(self, l: usize, options: &Options) -> Vec<(String, Vec<usize>, f32)> {
        let block = match self {
            Self::Llama4Scout | Self::Llama4Maverick if !self.is_dense_layer(l) => "feed_forward",
            Self::GptOss => "mlp",
            _ => return Vec::new(),
        };
        let Options { width, ffn, .. } = *options;
        let matrix = |name: &str, shape: &[usize]| {
            (
                format!("{block}.{name}"),
                shape.to_vec(),
                unit_gain_spread(shape[1]),
            )
        };
        let bias = |name: &str, shape: &[usize]| (name.to_owned(), shape.to_vec(), 0.5);
        let mut tensors = vec![
            matrix("router.weight", &[EXPERTS, width]),
            matrix("experts.gate_up_proj", &[EXPERTS, width, 2 * ffn]),
            matrix("experts.down_proj", &[EXPERTS, ffn, width]),
        ];
        if self == Self::GptOss {
            tensors.extend([
                ("self_attn.sinks".to_owned(), vec![options.heads], 3.0),
                bias("mlp.router.bias", &[EXPERTS]),
                bias("mlp.experts.gate_up_proj_bias", &[EXPERTS, 2 * ffn]),
                bias("mlp.experts.down_proj_bias", &[EXPERTS, width]),
            ]);
            tensors.extend(
                options
                    .bias
                    .then(|| bias("self_attn.o_proj.bias", &[width])),
            );
        }
        tensors
    }

    /// Adds the norms and the experts of layer `l`.
    fn adapt_layer(self, l: usize, options: &Options, rng: &mut Prng, tensors: &mut Tensors) {
        let prefix = format!("model.layers.{l}");
        if self.has_five_experts() {
            tensors.retain(|name, _| !name.starts_with(&format!("{prefix}.mlp.")));
        }
        for (name, shape, spread) in self.stacked_tensors(l, options) {
            let values = uniform(rng, &shape, 0.0, spread);
            tensors.insert(format!("{prefix}.{name}"), (shape, values));
        }
        let mut add = |name: &str, shape: &[usize], centre: f32, spread: f32| {
            let values = uniform(rng, shape, centre, spread);
            tensors.insert(format!("{prefix}.{name}.weight"), (shape.to_vec(), values));
        };
        for (name, heads) in [
            ("self_attn.q_norm", options.heads),
            ("self_attn.k_norm", options.kv_heads),
        ] {
            match self {
                Self::Gemma3 => add(name, &[options.head_dim], 0.0, 0.25),
                Self::Olmoe => add(name, &[heads * options.head_dim], 1.0, 0.25),
                _ => {}
            }
        }
        let mut matrix = |name: &str, shape: &[usize]| {
            add(name, shape, 0.0, unit_gain_spread(shape[shape.len() - 1]));
        };
        let Options { width, ffn, .. } = *options;
        let (block, [gate, up, down]) = match self {
            Self::GraniteMoe => {
                matrix("block_sparse_moe.router.layer", &[EXPERTS, width]);
                matrix("block_sparse_moe.input_linear", &[EXPERTS, 2 * ffn, width]);
                matrix("block_sparse_moe.output_linear", &[EXPERTS, width, ffn]);
                return;
            }
            Self::Mixtral => ("block_sparse_moe", ["w1", "w3", "w2"]),
            Self::Qwen3Moe | Self::Olmoe => ("mlp", ["gate_proj", "up_proj", "down_proj"]),
            Self::Llama4Scout | Self::Llama4Maverick => {
                let (block, inner) = if self.is_dense_layer(l) {
                    ("feed_forward", 2 * ffn)
                } else {
                    ("feed_forward.shared_expert", ffn)
                };
                matrix(&format!("{block}.gate_proj"), &[inner, width]);
                matrix(&format!("{block}.up_proj"), &[inner, width]);
                matrix(&format!("{block}.down_proj"), &[width, inner]);
                return;
            }
            Self::Granite | Self::Gemma3 | Self::SmolLm3 | Self::GptOss => return,
            Self::Gemma4 => return gemma4::adapt_layer(l, options, rng, tensors),
            Self::Gemma4Moe => return gemma4::adapt_layer_with_experts(l, options, rng, tensors),
            Self::DeepSeekV3 => return deepseek_v3::adapt_layer(l, options, rng, tensors),
        };
        matrix(&format!("{block}.gate"), &[EXPERTS, width]);
        for e in 0..EXPERTS {
            matrix(&format!("{block}.experts.{e}.{gate}"), &[ffn, width]);
            matrix(&format!("{block}.experts.{e}.{up}"), &[ffn, width]);
            matrix(&format!("{block}.experts.{e}.{down}"), &[width, ffn]);
        }
    }
}
