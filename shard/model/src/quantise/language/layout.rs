//! Dimensions of the description, and how its weights are cut into tiles and rows.

use super::super::decoder::{row_log, turns};
use super::super::{NormSpec, QuantiseOptions};
use crate::import::DecoderConfig;
use crate::weights::language_segment_shapes;
use obelysk_protocol::circuit::descriptor::{LanguageHead, LanguageModel};

/// Bytes of a weight.
const DIGITS: usize = 2;

/// Everything but the stream's bits, layers and head.
pub(crate) fn dimensions(c: &DecoderConfig, options: &QuantiseOptions) -> LanguageModel {
    let mut d = LanguageModel {
        name: options.name.clone(),
        vocab: c.vocab as u32,
        positions: c.positions.min(1 << 20) as u32,
        width: c.width as u32,
        heads: c.heads as u32,
        kv_heads: c.kv_heads as u32,
        head_dim: c.head_dim as u32,
        ffn: c.ffn as u32,
        tile_k_log: 0,
        tile_n_log: 0,
        row_log: options.row_log,
        blowup_log: options.blowup_log,
        stream_log: 24,
        hidden_weights: options.hidden_weights,
        hidden_biases: 0,
        learned_positions: c.position_table,
        frequencies: c.rope.iter().map(|&f| turns(f)).collect(),
        layers: Vec::new(),
        head: LanguageHead { norm: NormSpec { eps: 0 }, bias: Vec::new(), fraction: None },
    };
    lay_out(&mut d, (c.gated, options));
    d
}

/// Chooses tiles and rows: tiles divide every axis; rows are so long that no segment has many.
pub(crate) fn lay_out(d: &mut LanguageModel, (gated, options): (bool, &QuantiseOptions)) {
    let [width, ffn, heads, keys] = [d.width, d.ffn, d.heads * d.head_dim, d.kv_heads * d.head_dim].map(|n| n as usize);
    let layer = width * (2 * heads + 2 * keys + ffn * if gated { 3 } else { 2 });
    let ends: usize = language_segment_shapes(d, 0).iter().map(|(_, k, n)| k * n).sum();
    let rows = row_log(DIGITS * layer.max(ends), options);
    let half = rows / 2;
    let log = |n: u32| n.trailing_zeros() as u8;
    let k = [d.width, d.ffn, d.heads * d.head_dim].into_iter().map(log).min().unwrap_or(0).min(half);
    let keys = (d.order().low_log() + d.turned_log()) as u8;
    let n = log(d.width).min(log(d.ffn)).min(keys).min(half);
    d.tile_k_log = options.tile_k_log.unwrap_or(k);
    d.tile_n_log = options.tile_n_log.unwrap_or(n);
    d.row_log = rows.max(d.tile_k_log + d.tile_n_log);
}
