//! Generates tiny random int8 decoders that pass the registration check. Every option of the
//! descriptor format can be switched on or off.
//!
//! A seed gives the same model on every machine, except that the lookup tables are computed with
//! floating-point arithmetic.

use obelysk_model::tables::{gate_table, gelu_tanh, score_cap_table, silu};
use obelysk_model::toy::Prng;
use obelysk_model::weights::{
    IntegerModel, Matrix, SegmentWeights, Weights, decoder_segment_shapes,
};
use obelysk_protocol::circuit::descriptor::{
    Accumulated, Branch, BranchNorm, Decoder, DecoderLayer, Descriptor, Head, HeadNorm, NormSpec,
    Requant, Rotary, Rotated, ScoreCap, Stop, TokenEmbed,
};
use obelysk_protocol::circuit::rotary::rotation_bounds;

/// log2 of the largest size of a tile (a block of a weight matrix) in a toy model.
const MAX_TILE_LOG: u32 = 3;

/// Shape and options of a toy int8 decoder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecoderToy {
    /// Seed for all random values.
    pub seed: u64,
    /// Number of query heads per key/value head.
    pub group: u32,
    /// Number of key/value heads.
    pub kv_heads: u32,
    /// Channels per head. Must be even.
    pub head_dim: u32,
    /// Whether queries and keys are normalised per head.
    pub head_norm: bool,
    /// Whether attention scores are soft-capped.
    pub cap: bool,
    /// Sliding-window size of the odd layers, or 0 for no window. Even layers always use full
    /// attention.
    pub window: u32,
    /// Whether the output of each residual branch has its own norm.
    pub branch_norm: bool,
    /// Number of int8 matrices (limbs) in the embedding: 1 or 2.
    pub limbs: u8,
    /// Number of limbs in the inputs of the output and down projections: 1 or 2. With two, an
    /// input's low 8 bits and its remaining bits are summed separately.
    pub accumulators: u8,
    /// Number of layers, at most 6: more could overflow the residual stream.
    pub layers: usize,
    /// Hidden size.
    pub width: u32,
    /// Inner width of the feed-forward block.
    pub ffn: u32,
    /// Vocabulary size.
    pub vocab: u32,
    /// Maximum sequence length.
    pub positions: u32,
}

impl Default for DecoderToy {
    fn default() -> Self {
        Self {
            seed: 0,
            group: 2,
            kv_heads: 1,
            head_dim: 8,
            head_norm: false,
            cap: false,
            window: 0,
            branch_norm: false,
            limbs: 1,
            accumulators: 1,
            layers: 2,
            width: 16,
            ffn: 24,
            vocab: 21,
            positions: 64,
        }
    }
}

/// Returns a random int8 decoder. Invalid options give a model that fails the registration check.
#[must_use]
pub fn decoder(toy: &DecoderToy) -> IntegerModel {
    let mut rng = Prng::new(toy.seed);
    // The largest power of two that divides the head dimension.
    let part_size = 1u32 << toy.head_dim.trailing_zeros().min(31);
    let heads = toy.group * toy.kv_heads;
    let tile_log = |axes: &[u32]| {
        axes.iter()
            .map(|n| n.trailing_zeros())
            .min()
            .unwrap_or(0)
            .min(MAX_TILE_LOG) as u8
    };
    let mut descriptor = Decoder {
        name: format!("toy-decoder-{}", toy.seed),
        vocab: toy.vocab,
        positions: toy.positions,
        width: toy.width,
        heads,
        kv_heads: toy.kv_heads,
        head_dim: toy.head_dim,
        ffn: toy.ffn,
        tile_k_log: tile_log(&[toy.width, toy.ffn, heads * part_size]),
        tile_n_log: tile_log(&[toy.width, toy.ffn, toy.kv_heads * part_size / 2]),
        row_log: 6,
        blowup_log: 2,
        embed: TokenEmbed {
            limbs: toy.limbs,
            scale: rng.vector(toy.width as usize, 200, 2000),
            shift: 5,
        },
        // RoPE angles per position are in units of `2^-64` turns: a sixth of a turn, halved for
        // each further pair of channels.
        frequencies: (0..toy.head_dim / 2)
            .map(|j| (u64::MAX / 6) >> j.min(40))
            .collect(),
        layers: Vec::new(),
        head: Head {
            norm: norm(),
            linear: Stop { e: 7 },
            mult: rng.vector(toy.vocab as usize, 60, 255),
        },
    };
    descriptor.layers = (0..toy.layers)
        .map(|layer_index| random_layer(&mut rng, toy, layer_index))
        .collect();
    let weights = random_weights(&mut rng, &descriptor);
    IntegerModel {
        descriptor: Descriptor::Int8(descriptor),
        weights,
    }
}

/// Returns the descriptor of a toy int8 decoder.
///
/// # Panics
/// Panics if the model is not an int8 decoder.
#[must_use]
pub fn decoder_of(model: &IntegerModel) -> &Decoder {
    model
        .descriptor
        .decoder()
        .expect("the model must be an int8 decoder")
}

/// Returns a mutable reference to the descriptor of a toy int8 decoder.
///
/// # Panics
/// Panics if the model is not an int8 decoder.
pub fn decoder_mut(model: &mut IntegerModel) -> &mut Decoder {
    model
        .descriptor
        .decoder_mut()
        .expect("the model must be an int8 decoder")
}

fn norm() -> NormSpec {
    NormSpec { eps: 1 << 14 }
}

/// Returns a random requantisation of `channels` channels whose output lies in
/// `-max_output - 1..=max_output`.
fn random_requant(
    rng: &mut Prng,
    channels: usize,
    k: u8,
    max_output: i32,
    max_bias: i32,
) -> Requant {
    let bias = rng
        .vector(channels, -max_bias, max_bias)
        .iter()
        .map(|v| v + (1 << (k - 1)))
        .collect();
    // With e = 7, large rows occasionally saturate, so tests cover both the saturated and the
    // unsaturated case. `e` bits are dropped from the accumulator, and `k` more after multiplying
    // by `m` and adding `b`.
    Requant {
        e: 7,
        k,
        m: rng.vector(channels, 60, 240),
        b: bias,
        lo: -max_output - 1,
        hi: max_output,
    }
}

/// Returns a random query or key projection with its optional per-head norm and its RoPE rotation.
fn random_rotated_projection(rng: &mut Prng, toy: &DecoderToy, heads: u32) -> Rotated {
    let outputs = (heads * toy.head_dim) as usize;
    let dim = toy.head_dim as usize;
    let (linear, norm, rotary) = if toy.head_norm {
        let rotary = Rotary {
            gain: rng.vector(dim, -(1 << 9), 1 << 9),
            shift: 14,
        };
        (
            random_requant(rng, outputs, 8, 32_767, 1 << 17),
            Some(HeadNorm { norm: norm() }),
            rotary,
        )
    } else {
        (
            random_requant(rng, outputs, 13, 1023, 1 << 18),
            None,
            Rotary {
                gain: vec![1 << 14; dim],
                shift: 14,
            },
        )
    };
    let mut out = Rotated {
        linear,
        norm,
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

fn random_layer(rng: &mut Prng, toy: &DecoderToy, layer_index: usize) -> DecoderLayer {
    let q = random_rotated_projection(rng, toy, toy.group * toy.kv_heads);
    let k = random_rotated_projection(rng, toy, toy.kv_heads);
    // `e` is the number of bits dropped from the accumulator. Two limbs require `e >= 9`.
    let accumulated = |e: u8| Accumulated {
        e: e + 2 * (toy.accumulators.max(1) - 1),
        limbs: toy.accumulators,
    };
    let cap = ScoreCap {
        e: 8,
        table: score_cap_table(5.0, 1.0 / 512.0),
    };
    DecoderLayer {
        attn_norm: norm(),
        q,
        k,
        v: random_requant(
            rng,
            (toy.kv_heads * toy.head_dim) as usize,
            12,
            2047,
            1 << 18,
        ),
        score_shift: if toy.cap { 0 } else { 5 },
        score_cap: toy.cap.then_some(cap),
        window: if layer_index % 2 == 1 { toy.window } else { 0 },
        o: accumulated(8),
        attn_branch: random_branch(rng, toy),
        ffn_norm: norm(),
        gate: random_requant(rng, toy.ffn as usize, 8, 32_767, 1 << 18),
        // The table's inputs have 12 fraction bits and its outputs 11.
        activation: if toy.branch_norm {
            gate_table(gelu_tanh, 12, 11)
        } else {
            gate_table(silu, 12, 11)
        },
        up: Stop { e: 7 },
        product: Stop { e: 11 },
        down: accumulated(7),
        ffn_branch: random_branch(rng, toy),
    }
}

/// Returns random parameters for adding a block's output to the residual stream.
fn random_branch(rng: &mut Prng, toy: &DecoderToy) -> Branch {
    let width = toy.width as usize;
    let norm = toy.branch_norm.then(|| BranchNorm {
        shift: 4,
        mult: rng.vector(width, -2000, 2000),
        norm: norm(),
    });
    Branch {
        norm,
        shift: 5,
        mult: rng.vector(width, -400, 400),
    }
}

/// Returns random int8 weights. Entries that pad the vocabulary are zero.
fn random_weights(rng: &mut Prng, descriptor: &Decoder) -> Weights {
    let head_index = descriptor.layers.len() + 1;
    let mut matrix = |index: usize, (name, inputs, outputs): (String, usize, usize)| {
        let is_used = |i: usize| match index {
            0 => i % inputs < descriptor.vocab as usize,
            _ => index != head_index || i / inputs < descriptor.vocab as usize,
        };
        let data = (0..inputs * outputs)
            .map(|i| {
                if is_used(i) {
                    rng.range(-127, 127) as i8
                } else {
                    0
                }
            })
            .collect();
        Matrix {
            name,
            inputs,
            outputs,
            data,
            high: Vec::new(),
        }
    };
    let mut segment = |index: usize| {
        let matrices = decoder_segment_shapes(descriptor, index)
            .into_iter()
            .map(|shape| matrix(index, shape))
            .collect();
        SegmentWeights { matrices }
    };
    Weights {
        segments: (0..=head_index).map(&mut segment).collect(),
    }
}
