//! Builds the descriptors of random int16 decoders, and limits their weights so that no input can
//! exceed the bounds that registration checks.

use super::Shape;
use super::decoder::frequencies;
use crate::quantise::QuantiseOptions;
use crate::quantise::int16::choose_commitment_layout;
use crate::tables::silu;
use crate::weights::MAX_INT16_WEIGHT;
use obelysk_protocol::circuit::descriptor::{
    Int16Head, Int16Layer, Int16Model, NormSpec, ResidualProjection,
};

/// Fixed-point scale (12 fraction bits) of the activation function's input and output.
const ACTIVATION_SCALE: f64 = 4096.0;
/// Bits in the low limb of the inputs of the `o` and `down` projections. These inputs are split
/// into two limbs, their low bits and the rest, which are summed separately.
const LOW_LIMB_BITS: [u8; 2] = [8, 10];

/// Builds the descriptor of an int16 decoder with the given shape.
pub(super) fn build_descriptor(shape: &Shape) -> Int16Model {
    let norm = NormSpec { eps: 1 << 14 };
    let options = QuantiseOptions::default();
    let mut descriptor = Int16Model {
        name: format!("random-{}x{}", shape.width, shape.ffn),
        vocab: shape.vocab,
        positions: 8192,
        width: shape.width,
        heads: shape.heads,
        kv_heads: shape.kv_heads,
        head_dim: shape.head_dim,
        ffn: shape.ffn,
        tile_k_log: 0,
        tile_n_log: 0,
        row_log: 0,
        blowup_log: options.blowup_log,
        // The residual stream has 24 bits.
        stream_log: 24,
        hidden_weights: false,
        hidden_biases: 0,
        one_witness: false,
        learned_positions: false,
        frequencies: frequencies(shape.head_dim),
        layers: Vec::new(),
        head: Int16Head {
            norm: norm.clone(),
            bias: Vec::new(),
            fraction: None,
        },
    };
    choose_commitment_layout(&mut descriptor, true, &options);
    let activation: Vec<i32> = (-(1 << 15)..1 << 15)
        .map(|y| (ACTIVATION_SCALE * silu(f64::from(y) / ACTIVATION_SCALE)).round() as i32)
        .collect();
    let residual_projection = |low, shift| ResidualProjection {
        low,
        shift,
        bias: Vec::new(),
    };
    let layer = Int16Layer {
        attn_norm: norm.clone(),
        q_bias: Vec::new(),
        k_bias: Vec::new(),
        score_shift: 9,
        window: 0,
        o: residual_projection(LOW_LIMB_BITS[0], 1),
        ffn_norm: norm,
        gate_bias: Vec::new(),
        activation: activation.into(),
        // The product of the activation and the up projection drops 12 bits.
        gated: Some(12),
        down: residual_projection(LOW_LIMB_BITS[1], 2),
        features: Default::default(),
    };
    descriptor.layers = vec![layer; shape.layers as usize];
    descriptor
}

/// Returns the largest weight magnitude for the matrix `name`.
pub(super) fn max_weight(descriptor: &Int16Model, name: &str, inputs: usize) -> i32 {
    let inputs = inputs as f64;
    // A hybrid has format 3, whose limit on the sums over low bits is tighter.
    let first_layer = descriptor.layers.first();
    let is_hybrid = first_layer.is_some_and(|layer| layer.has_output_gate());
    let share = if is_hybrid { 0.6 } else { 1.0 };
    let bound = match name {
        // The product of a query's and a key's norms stays below 2.4e8.
        "q" | "k" => (2.4e8 / (inputs * f64::from(descriptor.head_dim))).sqrt(),
        // The L2 norm of a row stays below 2^15, and that of the head or of a delta slice's gates
        // below 2^14.
        "v" | "gate" | "up" | "delta.qkv" | "output.gate" => 31_900.0 / inputs.sqrt(),
        "head" | "delta.gates" => 15_900.0 / inputs.sqrt(),
        // The magnitudes of four taps sum to less than 2^14.
        "delta.taps" => 4000.0,
        // Gains below 2^13 keep the same product of norms.
        "q.gain" | "k.gain" => 7500.0,
        // Sums over the low bits of all inputs stay below 2^30.
        "o" | "delta.o" => share * 1.2e7 / inputs,
        "down" => share * 3.2e6 / inputs,
        _ => f64::from(MAX_INT16_WEIGHT),
    };
    bound.clamp(1.0, f64::from(MAX_INT16_WEIGHT)) as i32
}
