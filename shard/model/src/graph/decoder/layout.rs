//! Maps the parts of a decoder to the names and shapes of checkpoint tensors, for each model
//! family.

use super::feed_forward_layout::FeedForwardTensors;
use crate::import::slices::Block;
use crate::import::{DecoderSpec, TensorStore};
use std::ops::Range;

/// A part of a stored tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorRef {
    /// Name in the checkpoint.
    pub name: String,
    /// Whole shape in the checkpoint.
    pub shape: Vec<usize>,
    /// The selected range along the first axis, or the selected outputs if `by_input` is set.
    pub rows: Range<usize>,
    /// Whether the matrix is stored as `[inputs, outputs]` and is transposed when it is read.
    pub by_input: bool,
}

/// Locations of a layer's tensors. Shapes are as in [`FloatLayer`](super::FloatLayer). Optional
/// tensors exist only in some model families. In a mixture of experts, `gate` locates the router
/// and `down` the first expert's projection. A slice locates whole tensors, and only the fields
/// of its own block are meaningful.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecoderLayerTensors {
    /// Gain of the norm before attention.
    pub attn_norm: TensorRef,
    /// Query projection.
    pub q: TensorRef,
    /// Key projection.
    pub k: TensorRef,
    /// Value projection.
    pub v: TensorRef,
    /// Attention output projection.
    pub o: TensorRef,
    /// Bias of the norm before attention.
    pub attn_norm_bias: Option<TensorRef>,
    /// Query bias.
    pub q_bias: Option<TensorRef>,
    /// Key bias.
    pub k_bias: Option<TensorRef>,
    /// Value bias.
    pub v_bias: Option<TensorRef>,
    /// Bias of the attention output projection.
    pub o_bias: Option<TensorRef>,
    /// Gain of the per-head query norm.
    pub q_norm: Option<TensorRef>,
    /// Gain of the per-head key norm.
    pub k_norm: Option<TensorRef>,
    /// Gain of the norm after the attention output projection.
    pub post_attn_norm: Option<TensorRef>,
    /// Gain of the norm before the feed-forward block.
    pub ffn_norm: TensorRef,
    /// Bias of the norm before the feed-forward block.
    pub ffn_norm_bias: Option<TensorRef>,
    /// Gate projection, whose output goes through the activation.
    pub gate: TensorRef,
    /// Bias of the gate projection.
    pub gate_bias: Option<TensorRef>,
    /// Up projection, whose output multiplies the activation.
    pub up: Option<TensorRef>,
    /// Down projection.
    pub down: TensorRef,
    /// Bias of the down projection.
    pub down_bias: Option<TensorRef>,
    /// Gain of the norm after the feed-forward block.
    pub post_ffn_norm: Option<TensorRef>,
}

/// Locations of the tensors outside the layers. Shapes are as in
/// [`FloatDecoder`](super::FloatDecoder).
pub(super) struct OuterTensors {
    pub embed: TensorRef,
    pub positions: Option<TensorRef>,
    pub norm: TensorRef,
    pub norm_bias: Option<TensorRef>,
    pub head: TensorRef,
}

impl DecoderLayerTensors {
    /// Iterates over the tensors of attention.
    pub(super) fn attention(&self) -> impl Iterator<Item = &TensorRef> {
        let required = [&self.attn_norm, &self.q, &self.k, &self.v, &self.o];
        let biases = [&self.q_bias, &self.k_bias, &self.v_bias, &self.o_bias];
        let norms = [
            &self.attn_norm_bias,
            &self.q_norm,
            &self.k_norm,
            &self.post_attn_norm,
        ];
        required
            .into_iter()
            .chain(biases.into_iter().chain(norms).flatten())
    }

    /// Iterates over the gains and biases of the feed-forward block.
    pub(super) fn feed_forward_vectors(&self) -> impl Iterator<Item = &TensorRef> {
        let optional = [
            &self.ffn_norm_bias,
            &self.gate_bias,
            &self.down_bias,
            &self.post_ffn_norm,
        ];
        std::iter::once(&self.ffn_norm).chain(optional.into_iter().flatten())
    }
}

pub(super) fn whole_tensor(name: String, shape: &[usize]) -> TensorRef {
    TensorRef {
        name,
        shape: shape.to_vec(),
        rows: 0..shape[0],
        by_input: false,
    }
}

/// Returns the locations of the tensors outside the layers.
pub(super) fn outer_tensors(config: &DecoderSpec) -> OuterTensors {
    let vocab = config.vocab;
    let width = config.width;
    let part = |name: &str, shape: &[usize]| whole_tensor(name.to_owned(), shape);
    let head = part("lm_head.weight", &[vocab, width]);
    if !config.position_table {
        let embed = part("model.embed_tokens.weight", &[vocab, width]);
        let norm = part("model.norm.weight", &[width]);
        return OuterTensors {
            embed,
            positions: None,
            norm,
            norm_bias: None,
            head,
        };
    }
    OuterTensors {
        embed: part("transformer.wte.weight", &[vocab, width]),
        positions: Some(part("transformer.wpe.weight", &[config.positions, width])),
        norm: part("transformer.ln_f.weight", &[width]),
        norm_bias: Some(part("transformer.ln_f.bias", &[width])),
        head,
    }
}

/// Returns the locations of the tensors of layer `l`.
pub(super) fn layer(config: &DecoderSpec, l: usize, tensors: &TensorStore) -> DecoderLayerTensors {
    if config.position_table {
        return gpt2_layer(config, l);
    }
    let mut dense = llama_layer(config, l);
    // Models that were converted from Qwen2 lack this bias, which `transformers` then sets to zero.
    dense
        .o_bias
        .take_if(|bias| !config.has_sinks() && !tensors.contains(&bias.name));
    if config.has_gated_attention(l) {
        super::hybrid::locate_gated_queries(&mut dense);
    }
    if let Some(spec) = config.extras.latents {
        super::latents::locate_heads(config, l, spec, &mut dense);
    }
    let experts = config
        .feed_forward_part(l)
        .map(|part| FeedForwardTensors::locate(config, &part, &dense));
    match experts {
        Some(FeedForwardTensors {
            router: Some(gate),
            mut down,
            ..
        }) => DecoderLayerTensors {
            gate,
            up: None,
            down: down.swap_remove(0).tensor,
            ..dense
        },
        _ => dense,
    }
}

/// Returns the location of the attention sinks of layer `l`, if it has any.
pub(super) fn sinks(config: &DecoderSpec, l: usize) -> Option<TensorRef> {
    let name = part_name(config.transformer_layer(l), "self_attn.sinks");
    config
        .layer_has_sinks(l)
        .then(|| whole_tensor(name, &[config.heads]))
}

/// Returns the name of a layer's tensor in the Llama layout.
pub(super) fn part_name(layer: usize, part: &str) -> String {
    format!("model.layers.{layer}.{part}")
}

/// Returns a layer in the Llama layout, including the additions of related families.
fn llama_layer(config: &DecoderSpec, l: usize) -> DecoderLayerTensors {
    let width = config.width;
    let feed_forward = config.feed_forward_part(l);
    let ffn_width = feed_forward.as_ref().map_or(config.ffn, |part| part.inner);
    let layout = config.layout();
    let mlp = match feed_forward.map(|part| part.block) {
        Some(Block::SharedExpert) => layout.shared_expert,
        _ => layout.dense,
    };
    let heads = config.stored_heads(l);
    let l = config.transformer_layer(l);
    let query_channels = config.heads * heads.dim;
    let kv_channels = heads.kv_heads * heads.dim;
    let value_channels = heads.kv_heads * heads.value_dim;
    let part = |name: &str, shape: &[usize]| whole_tensor(part_name(l, name), shape);
    // A fused matrix stacks its parts along the rows.
    let matrix = |name: &str, rows: Range<usize>, total: usize| TensorRef {
        rows,
        ..part(&format!("{name}.weight"), &[total, width])
    };
    let attention = |name: &str, n: usize, first_row: usize| {
        if !layout.has_fused_qkv {
            return matrix(name, 0..n, n);
        }
        matrix(
            "self_attn.qkv_proj",
            first_row..first_row + n,
            query_channels + 2 * kv_channels,
        )
    };
    let values = if heads.keys_are_values {
        "self_attn.k_proj"
    } else {
        "self_attn.v_proj"
    };
    let [gate, up, down] = mlp.matrices.map(|name| format!("{}.{name}", mlp.block));
    let gate_rows = if gate == up { 2 * ffn_width } else { ffn_width };
    let bias = |name: &str, n: usize| {
        config
            .qkv_bias
            .then(|| part(&format!("self_attn.{name}_proj.bias"), &[n]))
    };
    let head_norm = |name: &str, all_channels: usize| {
        let channels = if config.qk_norm_per_head() {
            heads.dim
        } else {
            all_channels
        };
        (config.qk_norm && !layout.qk_norm_follows_rotation)
            .then(|| part(&format!("self_attn.{name}_norm.weight"), &[channels]))
    };
    let norm = |name: &str| part(&format!("{name}_layernorm.weight"), &[width]);
    let [after_attention, before_ffn, after_ffn] = layout.inner_norms;
    let ffn_norm = if config.post_norms {
        before_ffn
    } else {
        "post_attention"
    };
    DecoderLayerTensors {
        attn_norm: norm("input"),
        q: attention("self_attn.q_proj", query_channels, 0),
        k: attention("self_attn.k_proj", kv_channels, query_channels),
        v: attention(values, value_channels, query_channels + kv_channels),
        o: part(
            "self_attn.o_proj.weight",
            &[width, config.heads * heads.value_dim],
        ),
        attn_norm_bias: None,
        q_bias: bias("q", query_channels),
        k_bias: bias("k", kv_channels),
        v_bias: bias("v", value_channels),
        o_bias: bias("o", width).filter(|_| layout.has_output_bias),
        q_norm: head_norm("q", query_channels),
        k_norm: head_norm("k", kv_channels),
        post_attn_norm: config.post_norms.then(|| norm(after_attention)),
        ffn_norm: norm(ffn_norm),
        ffn_norm_bias: None,
        gate: matrix(&gate, 0..ffn_width, gate_rows),
        gate_bias: None,
        up: Some(matrix(&up, gate_rows - ffn_width..gate_rows, gate_rows)),
        down: part(&format!("{down}.weight"), &[width, ffn_width]),
        down_bias: None,
        post_ffn_norm: config.post_norms.then(|| norm(after_ffn)),
    }
}

/// Returns a layer in the GPT-2 layout: q, k and v are fused, matrices are stored as
/// `[inputs, outputs]`, and everything has a bias.
fn gpt2_layer(config: &DecoderSpec, l: usize) -> DecoderLayerTensors {
    let width = config.width;
    let ffn_width = config.ffn;
    let part =
        |name: &str, shape: &[usize]| whole_tensor(format!("transformer.h.{l}.{name}"), shape);
    let matrix = |name: &str, [inputs, total]: [usize; 2], rows: Range<usize>| TensorRef {
        rows,
        by_input: true,
        ..part(&format!("{name}.weight"), &[inputs, total])
    };
    let bias = |name: &str, total: usize, rows: Range<usize>| {
        Some(TensorRef {
            rows,
            ..part(&format!("{name}.bias"), &[total])
        })
    };
    let qkv_range = |i: usize| i * width..(i + 1) * width;
    let attention = |i: usize| matrix("attn.c_attn", [width, 3 * width], qkv_range(i));
    let attention_bias = |i: usize| bias("attn.c_attn", 3 * width, qkv_range(i));
    DecoderLayerTensors {
        attn_norm: part("ln_1.weight", &[width]),
        attn_norm_bias: bias("ln_1", width, 0..width),
        q: attention(0),
        k: attention(1),
        v: attention(2),
        q_bias: attention_bias(0),
        k_bias: attention_bias(1),
        v_bias: attention_bias(2),
        o: matrix("attn.c_proj", [width, width], 0..width),
        o_bias: bias("attn.c_proj", width, 0..width),
        q_norm: None,
        k_norm: None,
        post_attn_norm: None,
        ffn_norm: part("ln_2.weight", &[width]),
        ffn_norm_bias: bias("ln_2", width, 0..width),
        gate: matrix("mlp.c_fc", [width, ffn_width], 0..ffn_width),
        gate_bias: bias("mlp.c_fc", ffn_width, 0..ffn_width),
        up: None,
        down: matrix("mlp.c_proj", [ffn_width, width], 0..width),
        down_bias: bias("mlp.c_proj", width, 0..width),
        post_ffn_norm: None,
    }
}
