//! Builds an outline: a placeholder descriptor with a model's dimensions and plausible parameters,
//! available before anything is quantised. Its circuits have the same sizes as those of the real
//! model. Its other values are meaningless, and it is never registered.

use crate::bounds;
use crate::import::{DecoderSpec, EncoderConfig, HiddenAct, ImportError, ModelConfig};
use crate::preset::Preset;
use crate::quantise::{QuantiseOptions, decoder, int16};
use crate::tables::{
    gate_table, gelu, gelu_table, gelu_tanh, score_cap_table, sigmoid_table, silu,
};
use obelysk_protocol::circuit::descriptor::{
    Accumulated, Branch, BranchNorm, Decoder, DecoderLayer, DenseBlock, Descriptor, EmbedSpec,
    Encoder, Experts, Head, HeadNorm, Int16Head, Int16Layer, Int16Model, Latents, LayerFeatures,
    LayerSpec, NormSpec, OutputSpec, PostNorm, QkNorm, Requant, Residual, ResidualProjection,
    Rotary, Rotated, ScoreCap, SoftCap, Stop,
};
use obelysk_protocol::circuit::encode::MAX_LAYERS;
use obelysk_protocol::circuit::rotary::rotation_bounds;

/// Number of bits dropped from attention scores. It determines the value range of queries and keys.
const SCORE_SHIFT: u8 = 7;
/// A soft cap of 50 whose slope at zero is 1.
const SCORE_CAP: SoftCap = SoftCap::new(50 << (10 + SCORE_SHIFT), u64::MAX - u64::MAX / 400);
/// Context length assumed for a preset without learned position embeddings.
const PRESET_POSITIONS: usize = 4096;
/// Fraction bits of the activation function's input and output in an int16 decoder.
const ACTIVATION_FRACTION: i32 = 12;
/// Fraction bits of the sigmoid that gates attention. They leave room for the widest mix.
const SIGMOID_FRACTION: i32 = 10;

/// Returns the outline of the model that registration produces with the default weight format. It
/// has a single layer, since all layers have the same size, unless the model is sliced: then it has
/// all slices.
///
/// # Errors
/// Returns [`ImportError::NotQuantisable`] if the model cannot be quantised.
pub fn for_default_registration(config: &ModelConfig) -> Result<Descriptor, ImportError> {
    Ok(match config {
        ModelConfig::Encoder(config) => Descriptor::Encoder(encoder(config)),
        ModelConfig::Decoder(config) if int16::check_supported(config).is_ok() => {
            Descriptor::Int16(int16_model(config))
        }
        ModelConfig::Decoder(config) => {
            config.quantisable()?;
            Descriptor::Int8(int8_decoder(config))
        }
    })
}

/// Gives an outline the model's cap on logits, if it is proved. The cap belongs to the last layer, so
/// the outline must have all its layers.
pub fn add_logit_cap(outline: &mut Int16Model, config: &DecoderSpec) {
    if int16::proved_logit_cap(config).is_some() {
        int16::set_logit_cap(outline, Some(SCORE_CAP));
    }
}

/// Returns an int8 decoder with the preset's dimensions. GPT-2 has no int8 form, so it gets the
/// circuits of the other families, including RoPE.
pub fn int8(preset: &Preset) -> Decoder {
    let config = preset_config(preset);
    let rope = vec![1.0; config.head_dim / 2];
    int8_decoder(&DecoderSpec { rope, ..config })
}

/// Returns a configuration with the preset's dimensions. Settings that do not affect sizes get the
/// values that most published models use.
pub fn preset_config(preset: &Preset) -> DecoderSpec {
    let to_usize = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
    let is_gemma = preset.architecture.starts_with("Gemma");
    // Only GPT-2 has learned position embeddings.
    let is_gpt2 = preset.positions.is_some();
    DecoderSpec {
        architecture: preset.architecture.clone(),
        vocab: to_usize(preset.vocab),
        width: to_usize(preset.width),
        layers: to_usize(preset.layers),
        heads: to_usize(preset.heads),
        kv_heads: to_usize(preset.kv_heads),
        head_dim: to_usize(preset.head_dim),
        ffn: to_usize(preset.ffn),
        positions: preset.positions.map_or(PRESET_POSITIONS, to_usize),
        norm_eps: 1e-5,
        layer_norm: is_gpt2,
        gated: !is_gpt2,
        position_table: is_gpt2,
        activation: if is_gemma || is_gpt2 {
            HiddenAct::GeluTanh
        } else {
            HiddenAct::Silu
        },
        rope: vec![
            1.0;
            if is_gpt2 {
                0
            } else {
                to_usize(preset.head_dim) / 2
            }
        ],
        rope_amplitude: 1.0,
        attention_scale: 1.0,
        windows: vec![None; to_usize(preset.layers)],
        score_cap: is_gemma.then_some(50.0),
        logit_cap: is_gemma.then_some(30.0),
        embed_scale: 1.0,
        qk_norm: preset.architecture.starts_with("Qwen3"),
        post_norms: is_gemma,
        norm_offset: 0.0,
        tied: preset.tied,
        qkv_bias: is_gpt2 || preset.architecture.starts_with("Qwen2"),
        inner_bias: is_gpt2,
        bos: None,
        eos: Vec::new(),
        extras: Box::default(),
    }
}

/// Returns a preset's configuration with a context for one sequence of `tokens` rows, which is the
/// worst case for attention. A preset states the context length only of learned positions.
#[must_use]
pub fn preset_config_for(preset: &Preset, tokens: usize) -> DecoderSpec {
    let mut config = preset_config(preset);
    if !config.position_table {
        config.positions = config.positions.max(tokens.saturating_add(1));
    }
    config
}

fn norm() -> NormSpec {
    NormSpec {
        eps: bounds::NORM_EPS_MIN,
    }
}

/// Returns a placeholder requantisation of `channels` channels with outputs in `lo..=hi`.
fn requant(channels: usize, k: u8, lo: i32, hi: i32) -> Requant {
    // `e` bits are dropped from the accumulator, and `k` more after multiplying by `m` and adding
    // `b`.
    Requant {
        e: 7,
        k,
        m: vec![128; channels],
        b: vec![1 << (k - 1); channels],
        lo,
        hi,
    }
}

fn encoder(config: &EncoderConfig) -> Encoder {
    let options = QuantiseOptions::default();
    let head_dim = (config.width / config.heads.max(1)) as u32;
    let tile_log = (config
        .width
        .trailing_zeros()
        .min(config.ffn.trailing_zeros()) as u8)
        .min(options.row_log / 2);
    let qk_limit = bounds::score_window(head_dim, SCORE_SHIFT);
    let residual = || Residual {
        shift: 5,
        gain: vec![1; config.width],
        bias: vec![0; config.width],
        mult: vec![1; config.width],
        norm: norm(),
    };
    let layer = LayerSpec {
        q: requant(config.width, 12, -qk_limit, qk_limit),
        k: requant(config.width, 12, -qk_limit, qk_limit),
        v: requant(config.width, 12, -2048, 2047),
        score_shift: SCORE_SHIFT,
        // `Stop` only drops `e` bits from the accumulator and clips it to 16 bits.
        o: Stop { e: 5 },
        attn_residual: residual(),
        up: requant(config.ffn, 8, -32_768, 32_767),
        // The table's inputs have 12 fraction bits and its outputs 11.
        activation: gelu_table(12, 11),
        down: Stop { e: 6 },
        ffn_residual: residual(),
    };
    Encoder {
        name: "outline".into(),
        vocab: config.vocab as u32,
        positions: config.positions as u32,
        types: config.types as u32,
        width: config.width as u32,
        heads: config.heads as u32,
        head_dim,
        ffn: config.ffn as u32,
        tile_k_log: tile_log,
        tile_n_log: tile_log,
        row_log: options.row_log.max(2 * tile_log),
        blowup_log: options.blowup_log,
        embed: EmbedSpec {
            scale: vec![1; config.width],
            shift: 5,
            norm: norm(),
        },
        layers: vec![layer],
        output: OutputSpec {
            gain_bits: vec![0; config.width],
            bias_bits: vec![0; config.width],
        },
    }
}

/// Builds the outline of an int16 decoder. Biases are omitted: they are parameters that no circuit
/// commits to.
fn int16_model(config: &DecoderSpec) -> Int16Model {
    let mut descriptor = int16::initial_descriptor(config, &QuantiseOptions::default());
    // `low` is the number of low bits of each input that are summed separately.
    let residual_projection = |low: u8| ResidualProjection {
        low,
        shift: 1,
        bias: Vec::new(),
    };
    let activation_fn = match config.activation {
        HiddenAct::Gelu => gelu,
        HiddenAct::GeluTanh => gelu_tanh,
        HiddenAct::Silu => silu,
    };
    let unit = 2f64.powi(ACTIVATION_FRACTION);
    let layer = Int16Layer {
        attn_norm: norm(),
        q_bias: Vec::new(),
        k_bias: Vec::new(),
        score_shift: SCORE_SHIFT,
        window: 0,
        o: residual_projection(8),
        ffn_norm: norm(),
        gate_bias: Vec::new(),
        activation: (-(1 << 15)..1 << 15)
            .map(|y| (activation_fn(f64::from(y) / unit) * unit).round() as i32)
            .collect(),
        gated: config.gated.then_some(12),
        down: residual_projection(10),
        features: Default::default(),
    };
    // One slice above the limit is enough for the outline to be refused.
    let count = if config.is_sliced() {
        config.layers.min(MAX_LAYERS + 1)
    } else {
        1
    };
    descriptor.layers = vec![layer; count];
    let sigmoid = sigmoid_table(ACTIVATION_FRACTION, SIGMOID_FRACTION);
    for (l, layer) in descriptor.layers.iter_mut().enumerate() {
        if config.has_gated_attention(l) {
            layer.activation = sigmoid.as_slice().into();
        }
        layer.features = layer_features(&config.layer_config(l), l);
    }
    descriptor.head = Int16Head {
        norm: norm(),
        bias: Vec::new(),
        fraction: None,
    };
    descriptor
}

/// Returns the features that change the size of a layer's circuit.
fn layer_features(config: &DecoderSpec, l: usize) -> LayerFeatures {
    let eps = norm().eps;
    let mut features = LayerFeatures::default();
    features.slice = config.slice(l);
    features.delta_rule = config.delta_heads(l).map(int16::placeholder_rule);
    features.output_gate = config.has_gated_attention(l);
    if config.has_sinks() {
        features.sinks = vec![0; config.heads];
    }
    features.qk_norm = config
        .qk_norm
        .then(|| QkNorm::new(config.qk_norm_per_head(), [eps; 2]));
    features.value_norm = config.extras.has_value_norm.then_some(eps);
    features.latents =
        (config.extras.latents).map(|spec| Latents::new(spec.shape().channels, [eps; 2]));
    features.sigmoid_routing = config
        .experts()
        .and_then(|experts| Some(experts.sigmoid_groups?.routing(vec![0; experts.count])));
    features.score_cap = config.score_cap.map(|_| SCORE_CAP);
    features.post_norms = config.post_norms.then_some([PostNorm::new(eps, 1); 2]);
    features.dense_block = config.extras.dense_block.map(|inner| {
        let down = ResidualProjection {
            low: 10,
            shift: 1,
            bias: Vec::new(),
        };
        DenseBlock::new(inner as u32, 12, &down, [eps; 2], 1)
    });
    features.experts = config.experts().map(|experts| {
        let mut outline = Experts::new(
            experts.count as u32,
            experts.active as u32,
            experts.renormalise,
            SCORE_SHIFT,
        );
        outline.scales_input = experts.scales_input;
        outline.has_biases = experts.has_biases;
        outline.up_clamp = config.clamped_swiglu().map(|_| [-4096, 4096]);
        outline
    });
    features
}

pub(super) fn int8_decoder(config: &DecoderSpec) -> Decoder {
    let mut descriptor = decoder::initial_descriptor(config, &QuantiseOptions::default());
    descriptor.embed.scale = vec![1; config.width];
    descriptor.layers = vec![decoder_layer(config)];
    descriptor.head = Head {
        norm: norm(),
        linear: Stop { e: 7 },
        mult: vec![128; config.vocab],
    };
    descriptor
}

fn decoder_layer(config: &DecoderSpec) -> DecoderLayer {
    let branch = || Branch {
        norm: config.post_norms.then(|| BranchNorm {
            shift: 4,
            mult: vec![1; config.width],
            norm: norm(),
        }),
        shift: 5,
        mult: vec![1; config.width],
    };
    // Assume that inputs are split into two limbs, their low 8 bits and the rest: this gives the
    // larger circuit, and long weight rows require it.
    let accumulated = Accumulated { e: 9, limbs: 2 };
    DecoderLayer {
        attn_norm: norm(),
        q: rotated_projection(config, config.heads),
        k: rotated_projection(config, config.kv_heads),
        v: requant(config.kv_heads * config.head_dim, 12, -2048, 2047),
        score_shift: if config.score_cap.is_some() {
            0
        } else {
            SCORE_SHIFT
        },
        score_cap: config.score_cap.map(|_| ScoreCap {
            e: 8,
            table: score_cap_table(5.0, 1.0 / 512.0),
        }),
        window: 0,
        o: accumulated,
        attn_branch: branch(),
        ffn_norm: norm(),
        gate: requant(config.ffn, 8, -32_768, 32_767),
        activation: if config.post_norms {
            gate_table(gelu_tanh, 12, 11)
        } else {
            gate_table(silu, 12, 11)
        },
        up: Stop { e: 7 },
        product: Stop { e: 11 },
        down: accumulated,
        ffn_branch: branch(),
    }
}

/// Returns a placeholder query or key projection with its optional per-head norm and its RoPE
/// rotation.
fn rotated_projection(config: &DecoderSpec, heads: usize) -> Rotated {
    let outputs = heads * config.head_dim;
    let (linear, gain) = if config.qk_norm {
        (requant(outputs, 8, -32_768, 32_767), 1 << 9)
    } else {
        // Rotation can move a pair's whole length into one channel, which then grows by a factor of
        // sqrt(2).
        let limit = bounds::score_window(config.head_dim as u32, SCORE_SHIFT) * 2 / 3;
        (requant(outputs, 12, -limit, limit), 1 << 14)
    };
    let rotary = Rotary {
        gain: vec![gain; config.head_dim],
        shift: 14,
    };
    let mut out = Rotated {
        linear,
        norm: config.qk_norm.then(|| HeadNorm { norm: norm() }),
        rotary,
        limit: 0,
    };
    // `limit` bounds the magnitude of every value after the rotation.
    out.limit = rotation_bounds(&out)
        .pairs
        .iter()
        .copied()
        .max()
        .unwrap_or(0) as i32;
    out
}
