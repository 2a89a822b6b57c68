//! Random language models, with 16-bit weights that no text takes out of the bounds that registration checks.

use super::Shape;
use super::decoder::frequencies;
use crate::quantise::QuantiseOptions;
use crate::quantise::language::lay_out;
use crate::tables::silu;
use crate::weights::WIDE_TOP;
use obelysk_protocol::circuit::descriptor::{IntoStream, LanguageHead, LanguageLayer, LanguageModel, NormSpec};

/// Fraction bits of what an activation reads and gives.
const FRACTION: f64 = 4096.0;
/// Low bits of the inputs of `o` and of `down`.
const LOW: [u8; 2] = [8, 10];

/// The language model of a shape.
pub(super) fn language(s: &Shape) -> LanguageModel {
    let norm = NormSpec { eps: 1 << 14 };
    let options = QuantiseOptions::default();
    let mut d = LanguageModel {
        name: format!("random-{}x{}", s.width, s.ffn),
        vocab: s.vocab,
        positions: 8192,
        width: s.width,
        heads: s.heads,
        kv_heads: s.kv_heads,
        head_dim: s.head_dim,
        ffn: s.ffn,
        tile_k_log: 0,
        tile_n_log: 0,
        row_log: 0,
        blowup_log: options.blowup_log,
        stream_log: 24,
        hidden_weights: false,
        hidden_biases: 0,
        learned_positions: false,
        frequencies: frequencies(s.head_dim),
        layers: Vec::new(),
        head: LanguageHead { norm: norm.clone(), bias: Vec::new(), fraction: None },
    };
    lay_out(&mut d, (true, &options));
    let activation: Vec<i32> = (-(1 << 15)..1 << 15).map(|y| (FRACTION * silu(f64::from(y) / FRACTION)).round() as i32).collect();
    let into = |low, shift| IntoStream { low, shift, bias: Vec::new() };
    let layer = LanguageLayer {
        attn_norm: norm.clone(),
        q_bias: Vec::new(),
        k_bias: Vec::new(),
        score_shift: 9,
        window: 0,
        o: into(LOW[0], 1),
        ffn_norm: norm,
        gate_bias: Vec::new(),
        activation,
        gated: Some(12),
        down: into(LOW[1], 2),
    };
    d.layers = vec![layer; s.layers as usize];
    d
}

/// Largest weight of a matrix.
pub(super) fn reach(d: &LanguageModel, name: &str, inputs: usize) -> i32 {
    let inputs = inputs as f64;
    let reach = match name {
        // The product of a query's and a key's norms stays below 2.4e8.
        "q" | "k" => (2.4e8 / (inputs * f64::from(d.head_dim))).sqrt(),
        // A row's norm stays below 2^15, and a logit's below half of it.
        "v" | "gate" | "up" => 31_900.0 / inputs.sqrt(),
        "head" => 15_900.0 / inputs.sqrt(),
        // Sums over the low bits of all inputs stay below 2^30.
        "o" => 1.2e7 / inputs,
        "down" => 3.2e6 / inputs,
        _ => f64::from(WIDE_TOP),
    };
    reach.clamp(1.0, f64::from(WIDE_TOP)) as i32
}
