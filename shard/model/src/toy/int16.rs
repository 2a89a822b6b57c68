//! Generates tiny random int16 decoders that pass the registration check. Every option of the
//! descriptor format can be switched on or off.

use super::Prng;
use crate::tables::{gelu, silu};
use crate::weights::{
    IntegerModel, MAX_INT16_WEIGHT, Matrix, SegmentWeights, Weights, int16_segment_shapes,
};
use obelysk_protocol::circuit::descriptor::{
    Descriptor, HeadOrder, Int16Head, Int16Layer, Int16Model, LayerFeatures, NormSpec,
    ResidualProjection, Slice,
};

/// log2 of the largest size of a tile (a block of a weight matrix) in a toy model.
const MAX_TILE_LOG: u32 = 3;
/// Bound on a weight row's L2 norm that keeps `||row||_2 * 32320` below 2^30. The factor 32,320 is
/// the largest L2 norm of a normalisation layer's output.
const MAX_ROW_NORM: f64 = 32_000.0;
/// Bound on the L2 norm of a row of the head.
const MAX_HEAD_ROW_NORM: f64 = 16_000.0;
/// Largest product of the norms of a query and a key.
const MAX_QK_NORM_PRODUCT: f64 = 2.4e8;

/// Shape and options of a toy int16 decoder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Int16Toy {
    /// Seed for all random values.
    pub seed: u64,
    /// Number of query heads per key/value head.
    pub group: u32,
    /// Number of key/value heads.
    pub kv_heads: u32,
    /// Channels per head.
    pub head_dim: u32,
    /// Whether queries and keys use rotary position embeddings (RoPE). Requires an even `head_dim`.
    pub rotates: bool,
    /// Whether the model has learned position embeddings.
    pub positions_learned: bool,
    /// Whether the feed-forward block is gated: a second projection multiplies the activation.
    pub gated: bool,
    /// Whether the projections have biases.
    pub biases: bool,
    /// Sliding-window size of the odd layers, or 0 for no window. Even layers always use full
    /// attention.
    pub window: u32,
    /// Number of layers.
    pub layers: usize,
    /// Hidden size.
    pub width: u32,
    /// Inner width of the feed-forward block.
    pub ffn: u32,
    /// Vocabulary size.
    pub vocab: u32,
    /// Maximum sequence length.
    pub positions: u32,
    /// Fraction bits of a logit. Set only if the model supports sampling.
    pub fraction: Option<u8>,
    /// Whether the weights are hidden, so that verifiers cannot check them directly.
    pub hidden_weights: bool,
}

impl Default for Int16Toy {
    fn default() -> Self {
        Self {
            seed: 0,
            group: 2,
            kv_heads: 1,
            head_dim: 8,
            rotates: true,
            positions_learned: false,
            gated: true,
            biases: false,
            window: 0,
            layers: 2,
            width: 16,
            ffn: 24,
            vocab: 21,
            positions: 300,
            fraction: None,
            hidden_weights: false,
        }
    }
}

/// Returns a random int16 decoder. Invalid sizes give a model that fails the registration check.
#[must_use]
pub fn int16(toy: &Int16Toy) -> IntegerModel {
    build(toy, &[])
}

/// Returns a random int16 decoder whose layers take their features from `features` in turn.
pub(super) fn build(toy: &Int16Toy, features: &[LayerFeatures]) -> IntegerModel {
    let mut rng = Prng::new(toy.seed);
    let heads = toy.group * toy.kv_heads;
    let order = HeadOrder {
        heads,
        kv_heads: toy.kv_heads,
        head_dim: toy.head_dim,
    };
    // A power of two that divides the number of key channels, halved with RoPE, which pairs them.
    // It limits the tile size along the output axis.
    let keys = 1u32 << (order.low_log() + order.part_log() - usize::from(toy.rotates));
    let tile_log = |axes: &[u32]| {
        axes.iter()
            .map(|n| n.trailing_zeros())
            .min()
            .unwrap_or(0)
            .min(MAX_TILE_LOG) as u8
    };
    let norm = NormSpec { eps: 1 << 14 };
    let mut descriptor = Int16Model {
        name: format!("toy-language-{}", toy.seed),
        vocab: toy.vocab,
        positions: toy.positions,
        width: toy.width,
        heads,
        kv_heads: toy.kv_heads,
        head_dim: toy.head_dim,
        ffn: toy.ffn,
        tile_k_log: tile_log(&[toy.width, toy.ffn, heads * toy.head_dim]),
        tile_n_log: tile_log(&[toy.width, toy.ffn, keys]),
        row_log: 6,
        blowup_log: 2,
        // The residual stream has 24 bits.
        stream_log: 24,
        hidden_weights: toy.hidden_weights,
        hidden_biases: 0,
        one_witness: false,
        learned_positions: toy.positions_learned,
        // RoPE angles per position are in units of `2^-64` turns: a sixth of a turn, halved for
        // each further pair of channels.
        frequencies: (0..if toy.rotates { toy.head_dim / 2 } else { 0 })
            .map(|j| (u64::MAX / 6) >> j.min(40))
            .collect(),
        layers: Vec::new(),
        head: Int16Head {
            norm: norm.clone(),
            bias: random_bias(&mut rng, toy, toy.vocab, 1 << 20),
            fraction: toy.fraction,
        },
    };
    descriptor.layers = (0..toy.layers)
        .map(|layer_index| random_layer(&mut rng, toy, layer_index, &norm))
        .collect();
    for (layer, features) in descriptor.layers.iter_mut().zip(features.iter().cycle()) {
        let mut plain = LayerFeatures::default();
        // A delta slice exists only with its rule. It drops the matrices of attention below.
        plain.slice = features.slice.map(|slice| match slice {
            Slice::Delta => Slice::Attention,
            other => other,
        });
        plain.logit_cap = features.logit_cap;
        layer.features = plain;
        layer.o.low += features.mix_fraction;
    }
    let mut weights = random_weights(&mut rng, toy, &descriptor);
    let has_experts = features.iter().any(|features| features.experts.is_some());
    for (layer, features) in descriptor.layers.iter_mut().zip(features.iter().cycle()) {
        layer.features = features.clone();
        if has_experts {
            layer.gate_bias.clear();
            layer.down.bias.clear();
        }
    }
    for (layer, segment) in descriptor.layers.iter().zip(&mut weights.segments[1..]) {
        if layer.features.slice == Some(Slice::Delta) {
            segment.matrices.clear();
        }
        super::features::add_matrices(&mut rng, toy, &descriptor, layer, &mut segment.matrices);
    }
    let suppressed = descriptor.suppressed_tokens();
    let head = &mut weights.segments[descriptor.layers.len() + 1].matrices[0];
    crate::suppress::clear_rows(head, &mut descriptor.head.bias, &suppressed);
    let mut model = IntegerModel {
        descriptor: Descriptor::Int16(descriptor),
        weights,
    };
    crate::biases::hide(&mut model);
    model
}

/// Returns the descriptor of a toy int16 decoder.
///
/// # Panics
/// Panics if the model is not an int16 decoder.
#[must_use]
pub fn int16_of(model: &IntegerModel) -> &Int16Model {
    model
        .descriptor
        .int16()
        .expect("the model must be an int16 decoder")
}

/// Returns random biases, or none if the model has no biases.
fn random_bias(rng: &mut Prng, toy: &Int16Toy, channels: u32, max_bias: i32) -> Vec<i32> {
    if toy.biases {
        rng.vector(channels as usize, -max_bias, max_bias)
    } else {
        Vec::new()
    }
}

fn random_layer(rng: &mut Prng, toy: &Int16Toy, layer_index: usize, norm: &NormSpec) -> Int16Layer {
    let (scale, activation_fn) = if toy.gated {
        (1.0, silu as fn(f64) -> f64)
    } else {
        (8.0, gelu as fn(f64) -> f64)
    };
    // A table over all 16-bit inputs, which have 12 fraction bits.
    let activation = (-(1 << 15)..1 << 15)
        .map(|y| (scale * 4096.0 * activation_fn(f64::from(y) / 4096.0)).round() as i32)
        .collect();
    Int16Layer {
        attn_norm: norm.clone(),
        q_bias: random_bias(rng, toy, toy.group * toy.kv_heads * toy.head_dim, 1 << 20),
        k_bias: random_bias(rng, toy, toy.kv_heads * toy.head_dim, 1 << 20),
        score_shift: 9,
        window: if layer_index % 2 == 1 { toy.window } else { 0 },
        // `low` is the number of low bits of each input that are summed separately, and `shift` the
        // number of bits dropped from the sum.
        o: ResidualProjection {
            low: 8,
            shift: 1,
            bias: random_bias(rng, toy, toy.width, 1 << 20),
        },
        ffn_norm: norm.clone(),
        gate_bias: random_bias(rng, toy, toy.ffn, 1 << 20),
        activation,
        // The product of the activation and the up projection drops 12 bits.
        gated: toy.gated.then_some(12),
        down: ResidualProjection {
            low: 10,
            shift: 2,
            bias: random_bias(rng, toy, toy.width, 1 << 20),
        },
        features: Default::default(),
    }
}

/// Returns the largest weight magnitude for the matrix `name` that keeps every row within its
/// bounds.
pub(super) fn max_weight(toy: &Int16Toy, name: &str) -> i32 {
    let width = f64::from(toy.width);
    let dim = f64::from(toy.head_dim);
    let bound = match name {
        "q" | "k" => (MAX_QK_NORM_PRODUCT / (width * dim)).sqrt(),
        "v" | "gate" | "up" => (MAX_ROW_NORM - 40.0) / width.sqrt(),
        "head" => (MAX_HEAD_ROW_NORM - 40.0) / width.sqrt(),
        _ => f64::from(MAX_INT16_WEIGHT),
    };
    bound as i32
}

/// Returns random int16 weights. Entries that pad the vocabulary or the positions are zero.
fn random_weights(rng: &mut Prng, toy: &Int16Toy, descriptor: &Int16Model) -> Weights {
    let mut matrix = |segment: usize, (name, inputs, outputs): (String, usize, usize)| {
        let unpadded = match &name[..] {
            "embed" => (descriptor.vocab as usize, outputs),
            "positions" => (descriptor.positions as usize, outputs),
            "head" => (inputs, descriptor.vocab as usize),
            _ => (inputs, outputs),
        };
        let spare_bits = match &name[..] {
            // Capped logits have half the range.
            "head" => descriptor.logit_cap().is_some().into(),
            // A wider low limb needs smaller weights.
            "o" => descriptor.layers[segment - 1].o.low - 8,
            _ => 0,
        };
        let limit = max_weight(toy, &name) >> spare_bits;
        let weight = |i: usize| {
            if i % inputs < unpadded.0 && i / inputs < unpadded.1 {
                rng.range(-limit, limit) as i16
            } else {
                0
            }
        };
        Matrix::from_int16(
            &name,
            inputs,
            outputs,
            &(0..inputs * outputs).map(weight).collect::<Vec<i16>>(),
        )
    };
    let mut segment = |index: usize| SegmentWeights {
        matrices: int16_segment_shapes(descriptor, index)
            .into_iter()
            .map(|shape| matrix(index, shape))
            .collect(),
    };
    Weights {
        segments: (0..descriptor.layers.len() + 2).map(&mut segment).collect(),
    }
}
