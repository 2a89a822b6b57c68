//! Sets the dimensions in an int16 decoder's descriptor, and chooses how its weights are arranged
//! for the commitment: matrices are cut into rectangular tiles, which fill rows of a fixed length.

use super::super::decoder::{radians_to_turns, row_log};
use super::super::{NormSpec, QuantiseOptions};
use super::delta::{placeholder_rule, stored_weights};
use crate::import::hybrid::DeltaHeads;
use crate::import::{DecoderSpec, ExpertConfig};
use crate::weights::int16_segment_shapes;
use obelysk_protocol::circuit::descriptor::{
    Bias, Descriptor, Experts, Int16Head, Int16Model, Sections,
};

/// Bytes per weight.
const BYTES_PER_WEIGHT: usize = 2;
/// Largest default `tile_n_log` with experts. A router's outputs repeat until they fill a tile.
const MAX_ROUTER_TILE_LOG: u8 = 7;

/// Returns a descriptor with everything filled in except the residual stream's bit width, the
/// layers and the head.
pub(crate) fn initial_descriptor(config: &DecoderSpec, options: &QuantiseOptions) -> Int16Model {
    let mut descriptor = Int16Model {
        name: options.name.clone(),
        vocab: config.vocab as u32,
        positions: config.positions.min(1 << 20) as u32,
        width: config.width as u32,
        heads: config.heads as u32,
        kv_heads: config.kv_heads as u32,
        head_dim: config.head_dim as u32,
        ffn: config.ffn as u32,
        tile_k_log: 0,
        tile_n_log: 0,
        row_log: options.row_log,
        blowup_log: options.blowup_log,
        // This is a placeholder until calibration chooses the residual stream's bit width.
        stream_log: 24,
        hidden_weights: options.hidden_weights,
        hidden_biases: 0,
        one_witness: false,
        learned_positions: config.position_table,
        frequencies: to_turns(&config.rope),
        layers: Vec::new(),
        head: Int16Head {
            norm: NormSpec { eps: 0 },
            bias: Vec::new(),
            fraction: None,
        },
    };
    let mut layer_weights = 0;
    let mut inner_log = config.ffn.trailing_zeros();
    if let Some(latents) = config.extras.latents {
        inner_log = inner_log.min(latents.shape().blocks().log as u32);
    }
    if let Some(inner) = config.extras.dense_block {
        inner_log = inner_log.min(inner.trailing_zeros());
    }
    for index in distinct_layers(config) {
        let layer = config.layer_config(index);
        layer_weights = layer_weights.max(projection_weights(&layer, &descriptor, index));
        inner_log = inner_log.min(layer.ffn.trailing_zeros());
    }
    choose_layout_for(&mut descriptor, layer_weights, inner_log as u8, options);
    if config.experts().is_some() && options.tile_n_log.is_none() {
        descriptor.tile_n_log = descriptor.tile_n_log.min(MAX_ROUTER_TILE_LOG);
    }
    if let Some(hybrid) = &config.extras.hybrid {
        fit_tiles_to_delta(&mut descriptor, hybrid.heads, options);
    }
    if super::first_feature(config).is_some() {
        with_one_witness(descriptor)
    } else {
        descriptor
    }
}

/// Shrinks the default tiles until they divide the matrices of a delta slice. Its gates repeat to
/// fill a tile, like a router's outputs.
pub(crate) fn fit_tiles_to_delta(
    descriptor: &mut Int16Model,
    heads: DeltaHeads,
    options: &QuantiseOptions,
) {
    let block_log = placeholder_rule(heads).value_blocks().log as u8;
    let inputs_log = heads.value_channels().trailing_zeros() as u8;
    let tile_k_log = descriptor.tile_k_log.min(inputs_log);
    let tile_n_log = (descriptor.tile_n_log.min(block_log)).min(MAX_ROUTER_TILE_LOG);
    descriptor.tile_k_log = options.tile_k_log.unwrap_or(tile_k_log);
    descriptor.tile_n_log = options.tile_n_log.unwrap_or(tile_n_log);
}

/// Returns indices that cover every shape of a layer. Only slices differ in shape.
pub(crate) fn distinct_layers(config: &DecoderSpec) -> std::ops::Range<usize> {
    0..if config.is_sliced() { config.layers } else { 1 }
}

/// Returns a layer's rotary frequencies, if they differ from the model's.
pub(super) fn layer_frequencies(config: &DecoderSpec, layer_index: usize) -> Option<Vec<u64>> {
    let own = config.layer_rope(layer_index);
    (own != config.rope).then(|| to_turns(own))
}

fn to_turns(radians: &[f64]) -> Vec<u64> {
    radians.iter().copied().map(radians_to_turns).collect()
}

/// Selects format 3, which layer features need. Hidden weights have one witness already.
fn with_one_witness(model: Int16Model) -> Int16Model {
    let mut descriptor = Descriptor::Int16(model.clone());
    match (
        descriptor.set_sections(&Sections::default().with_one_witness()),
        descriptor,
    ) {
        (Ok(()), Descriptor::Int16(with_section)) => with_section,
        _ => model,
    }
}

/// Chooses the tile sizes and row length of the weight commitment. Tiles divide every matrix axis,
/// and rows are long enough that no segment has many.
pub(crate) fn choose_commitment_layout(
    descriptor: &mut Int16Model,
    gated: bool,
    options: &QuantiseOptions,
) {
    let layer_weights = attention_weights(descriptor)
        + feed_forward_weights(descriptor, descriptor.ffn as usize, gated, None);
    let inner_log = descriptor.ffn.trailing_zeros() as u8;
    choose_layout_for(descriptor, layer_weights, inner_log, options);
}

/// Returns the number of integer weights in a layer, with padding and the matrices of features.
pub(crate) fn stored_layer_weights(
    config: &DecoderSpec,
    descriptor: &Int16Model,
    index: usize,
) -> usize {
    if let Some(heads) = config.delta_heads(index) {
        return stored_weights(descriptor, heads);
    }
    let config = &config.layer_config(index);
    let gains = |projections: [Bias; 2]| -> usize {
        let sides = projections.map(|projection| descriptor.bias_sides(projection));
        sides.iter().map(|(inputs, outputs)| inputs * outputs).sum()
    };
    let router_outputs = config.experts().map_or(0, |experts| {
        experts
            .count
            .next_power_of_two()
            .max(1 << descriptor.tile_n_log)
    });
    let bias_inputs = config
        .experts()
        .filter(|experts| experts.has_biases)
        .map_or(0, |experts| {
            experts
                .count
                .next_power_of_two()
                .max(1 << descriptor.tile_k_log)
        });
    projection_weights(config, descriptor, index)
        + 2 * bias_inputs * config.ffn
        + usize::from(config.qk_norm) * gains([Bias::Q, Bias::K])
        + usize::from(config.post_norms) * gains([Bias::O, Bias::Down])
        + config
            .extras
            .dense_block
            .map_or(0, |_| gains([Bias::Down; 2]))
        + config.width * router_outputs
}

/// Returns the number of weights in a layer's projections, with the padding between experts.
fn projection_weights(layer: &DecoderSpec, descriptor: &Int16Model, index: usize) -> usize {
    if let Some(heads) = layer.delta_heads(index) {
        return heads.weights(layer.width) as usize;
    }
    let feed_forward = feed_forward_weights(descriptor, layer.ffn, layer.gated, layer.experts());
    usize::from(layer.has_attention(index)) * layer.attention_weights() as usize
        + usize::from(layer.has_feed_forward(index)) * feed_forward
        + 3 * layer.width * layer.extras.dense_block.unwrap_or(0)
}

/// Returns the number of weights in the query, key, value and output matrices.
fn attention_weights(descriptor: &Int16Model) -> usize {
    let heads = descriptor.heads as usize + descriptor.kv_heads as usize;
    2 * descriptor.width as usize * heads * descriptor.head_dim as usize
}

/// Returns the number of weights in a feed-forward block of `inner` channels.
fn feed_forward_weights(
    descriptor: &Int16Model,
    inner: usize,
    gated: bool,
    experts: Option<ExpertConfig>,
) -> usize {
    let stacked =
        |inputs: usize| experts.map_or(inputs, |experts| experts.count * Experts::stride(inputs));
    let width = descriptor.width as usize;
    width * stacked(inner) + stacked(width) * inner * if gated { 2 } else { 1 }
}

/// Chooses the layout for layers of at most `layer_weights` weights, whose numbers of inner
/// channels are multiples of `2^inner_log`.
fn choose_layout_for(
    descriptor: &mut Int16Model,
    layer_weights: usize,
    inner_log: u8,
    options: &QuantiseOptions,
) {
    let embedding_weights: usize = int16_segment_shapes(descriptor, 0)
        .iter()
        .map(|(_, k, n)| k * n)
        .sum();
    let row_length_log = row_log(
        BYTES_PER_WEIGHT * layer_weights.max(embedding_weights),
        options,
    );
    let max_tile_log = row_length_log / 2;
    // `log` gives the exponent of the largest power of two that divides a size. A tile has
    // `2^tile_k_log` inputs and `2^tile_n_log` outputs.
    let log = |n: u32| n.trailing_zeros() as u8;
    let tile_k_log = log(descriptor.width)
        .min(inner_log)
        .min(log(descriptor.heads * descriptor.head_dim))
        .min(max_tile_log);
    // A key block is one part of each head in a power-of-two group of KV heads. The circuits'
    // channel layout keeps these channels together.
    let key_block_log = (descriptor.order().low_log() + descriptor.qk_part_log()) as u8;
    let tile_n_log = log(descriptor.width)
        .min(inner_log)
        .min(key_block_log)
        .min(max_tile_log);
    descriptor.tile_k_log = options.tile_k_log.unwrap_or(tile_k_log);
    descriptor.tile_n_log = options.tile_n_log.unwrap_or(tile_n_log);
    descriptor.row_log = row_length_log.max(descriptor.tile_k_log + descriptor.tile_n_log);
}
