//! Defines the integer weights of a model: for each proof segment, its raw matrices in the order in
//! which the segment uses them.
//!
//! Segment 0 is the embedding, 1..=L are the layers, and L+1 is the head (no matrices for an
//! encoder, one for a decoder). The weights carry no scales; the scales are in the descriptor.
//!
//! A matrix has K inputs and N outputs. Its slot is its index within its segment.

mod delta;
mod features;

pub(crate) use delta::{delta_gates_matrix, delta_taps_matrix};
pub use features::LayerMatrices;
pub(crate) use features::{expert_bias_matrix, router_matrix, stacked_matrix};

use obelysk_protocol::circuit::descriptor::{Decoder, Descriptor, Encoder, Int16Model};
use std::ops::Range;

/// Index of each matrix in the `SegmentWeights::matrices` of an encoder layer.
pub mod slot {
    /// Query projection.
    pub const Q: usize = 0;
    /// Key projection.
    pub const K: usize = 1;
    /// Value projection.
    pub const V: usize = 2;
    /// Attention output projection.
    pub const O: usize = 3;
    /// First feed-forward projection.
    pub const UP: usize = 4;
    /// Second feed-forward projection.
    pub const DOWN: usize = 5;
    /// Names in slot order.
    pub(crate) const NAMES: [&str; 6] = ["q", "k", "v", "o", "up", "down"];
}

/// Largest magnitude of an int16 weight, `127 * (1 + 256)`. Every weight in this range has a unique
/// pair of base-256 digits in `[-128, 127]`.
pub const MAX_INT16_WEIGHT: i32 = 127 * 257;

/// Splits an int16 weight into its low and high signed base-256 digits.
#[inline(always)]
pub(crate) fn split_into_digits(weight: i16) -> [i8; 2] {
    [weight as i8, ((i32::from(weight) + 128) >> 8) as i8]
}

/// A matrix of int8 weights, or of int16 weights stored as two int8 digits, `low + 256 * high`. The
/// layout is row-major `[N][K]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Matrix {
    /// Name within the segment: `embed`, `q`, `k`, `v`, `o`, `up` or `down`. For an int8 decoder,
    /// see `decoder_shapes`.
    pub name: String,
    /// K: length of the input axis.
    pub inputs: usize,
    /// N: length of the output axis.
    pub outputs: usize,
    /// The `outputs * inputs` int8 weights, in `[-127, 127]`. If `high` is not empty, these are the
    /// low digits, in `[-128, 127]`.
    pub data: Vec<i8>,
    /// The high digit of every weight. Empty for int8 weights.
    pub high: Vec<i8>,
}

impl Matrix {
    /// Creates a matrix from int16 weights. The caller must ensure that no magnitude exceeds
    /// [`MAX_INT16_WEIGHT`].
    #[must_use]
    pub fn from_int16(name: &str, inputs: usize, outputs: usize, weights: &[i16]) -> Self {
        let low = |&w: &i16| split_into_digits(w)[0];
        let high = |&w: &i16| split_into_digits(w)[1];
        let data = weights.iter().map(low).collect();
        let high = weights.iter().map(high).collect();
        Self {
            name: name.to_owned(),
            inputs,
            outputs,
            data,
            high,
        }
    }

    /// Appends the weights of `rows` to `out` as 16-bit values.
    pub(crate) fn widen(&self, rows: Range<usize>, out: &mut Vec<i16>) {
        self.widen_cells(rows.start * self.inputs..rows.end * self.inputs, out);
    }

    /// Appends the weights with the given flat indices to `out` as 16-bit values.
    pub(crate) fn widen_cells(&self, range: Range<usize>, out: &mut Vec<i16>) {
        let low = &self.data[range.clone()];
        match self.high.get(range) {
            Some(high) if !self.high.is_empty() => {
                out.extend(
                    low.iter()
                        .zip(high)
                        .map(|(&low, &high)| i16::from(low).wrapping_add(i16::from(high) << 8)),
                );
            }
            _ => out.extend(low.iter().map(|&w| i16::from(w))),
        }
    }

    /// Returns the arrays of digits, least significant first: one for int8 weights, two for int16
    /// weights.
    pub fn digits(&self) -> impl Iterator<Item = &[i8]> {
        [&self.data, &self.high]
            .into_iter()
            .map(Vec::as_slice)
            .filter(|digits| !digits.is_empty())
    }

    /// Returns row `n`: the `inputs` weights of one output channel.
    ///
    /// # Panics
    /// Panics if `n >= outputs` or the data is shorter than the dimensions require. The
    /// registration check rejects a model with such data.
    #[must_use]
    pub fn row(&self, n: usize) -> &[i8] {
        &self.data[n * self.inputs..(n + 1) * self.inputs]
    }
}

/// The matrices of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SegmentWeights {
    /// For an encoder: q, k, v, o, up and down in a layer, one matrix in the embedding, and none in
    /// the head. For an int8 decoder, see `decoder_segment_shapes`.
    pub matrices: Vec<Matrix>,
}

/// The weights of all segments: the embedding, the layers and the head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weights {
    /// `layers + 2` segments.
    pub segments: Vec<SegmentWeights>,
}

impl Weights {
    /// Returns the total number of weights in all segments.
    #[must_use]
    pub fn cells(&self) -> usize {
        self.segments
            .iter()
            .flat_map(|s| &s.matrices)
            .map(|m| m.data.len())
            .sum()
    }
}

/// A quantised model in memory: the descriptor of the function that is proved, and its weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntegerModel {
    /// The model's dimensions, scales and tables.
    pub descriptor: Descriptor,
    /// The integer weights.
    pub weights: Weights,
}

/// Offsets of the tables along the K axis of an encoder's embedding matrix: tokens, then positions,
/// then token types. Each table is padded with zero rows to a multiple of the tile size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EmbedAxis {
    /// First row of the position table.
    pub positions: usize,
    /// First row of the token type table.
    pub types: usize,
    /// K: the total number of rows, including padding.
    pub rows: usize,
}

impl EmbedAxis {
    /// Computes the layout from the descriptor's vocabulary, positions, token types and tile size.
    #[must_use]
    pub fn new(descriptor: &Encoder) -> Self {
        let tile_size = 1usize << descriptor.tile_k_log.min(31);
        let positions = (descriptor.vocab as usize).next_multiple_of(tile_size);
        let types = positions + (descriptor.positions as usize).next_multiple_of(tile_size);
        Self {
            positions,
            types,
            rows: types + (descriptor.types as usize).next_multiple_of(tile_size),
        }
    }
}

/// Returns the expected `(name, K, N)` of every matrix of an encoder layer, in slot order.
#[must_use]
pub(crate) fn layer_shapes(descriptor: &Encoder) -> [(&'static str, usize, usize); 6] {
    let width = descriptor.width as usize;
    let ffn = descriptor.ffn as usize;
    [
        ("q", width, width),
        ("k", width, width),
        ("v", width, width),
        ("o", width, width),
        ("up", width, ffn),
        ("down", ffn, width),
    ]
}

/// Indices of an int8 decoder layer's matrices in `SegmentWeights::matrices`. The q, k, v and o
/// projections are each split into several parts and come first, followed by the feed-forward
/// matrices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecoderSlots {
    /// Parts of the query projection.
    pub q: Range<usize>,
    /// Parts of the key projection.
    pub k: Range<usize>,
    /// Parts of the value projection.
    pub v: Range<usize>,
    /// Parts of the output projection, which is split along its inputs.
    pub o: Range<usize>,
    /// Gate projection.
    pub gate: usize,
    /// Up projection.
    pub up: usize,
    /// Down projection.
    pub down: usize,
}

impl DecoderSlots {
    /// Computes the indices, which depend on the descriptor's head dimension.
    #[must_use]
    pub fn new(descriptor: &Decoder) -> Self {
        // Each head is split into this many parts, the odd factor of `head_dim`, so that a part's
        // size is a power of two. Queries and keys have two matrices per part.
        let parts = descriptor.delta();
        let k_start = 2 * parts;
        let v_start = 4 * parts;
        let o_start = 5 * parts;
        let gate = 6 * parts;
        Self {
            q: 0..k_start,
            k: k_start..v_start,
            v: v_start..o_start,
            o: o_start..gate,
            gate,
            up: gate + 1,
            down: gate + 2,
        }
    }
}

/// Returns the expected `(name, K, N)` of every matrix of an int8 decoder layer, in slot order.
#[must_use]
pub(crate) fn decoder_shapes(descriptor: &Decoder) -> Vec<(String, usize, usize)> {
    let width = descriptor.width as usize;
    let ffn = descriptor.ffn as usize;
    // A head is split into parts of `part_size` channels, a power of two. Queries and keys have
    // twice as many parts, of `pair` channels each.
    let parts_per_head = descriptor.delta();
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let part_size = 1usize << descriptor.part_log();
    let pair = 1usize << descriptor.pair_log();
    let parts =
        |name: &str, count: usize, inputs: usize, outputs: usize| -> Vec<(String, usize, usize)> {
            (0..count)
                .map(|i| (format!("{name}.{i}"), inputs, outputs))
                .collect()
        };
    let mut out = parts("q", 2 * parts_per_head, width, heads * pair);
    out.extend(parts("k", 2 * parts_per_head, width, kv_heads * pair));
    out.extend(parts("v", parts_per_head, width, kv_heads * part_size));
    out.extend(parts("o", parts_per_head, heads * part_size, width));
    out.extend(
        [
            ("gate", width, ffn),
            ("up", width, ffn),
            ("down", ffn, width),
        ]
        .map(|(name, k, n)| (name.to_owned(), k, n)),
    );
    out
}

/// Returns the expected `(name, K, N)` of an int8 decoder's embedding matrices, least significant
/// limb first.
#[must_use]
pub(crate) fn decoder_embed_shapes(descriptor: &Decoder) -> Vec<(String, usize, usize)> {
    let names = ["embed", "embed_high"]
        .into_iter()
        .take(usize::from(descriptor.embed.limbs));
    names
        .map(|name| {
            (
                name.to_owned(),
                descriptor.embed_inputs(),
                descriptor.width as usize,
            )
        })
        .collect()
}

/// Returns the expected `(name, K, N)` of every matrix in segment `index` of an int8 decoder.
#[must_use]
pub fn decoder_segment_shapes(descriptor: &Decoder, index: usize) -> Vec<(String, usize, usize)> {
    match index {
        0 => decoder_embed_shapes(descriptor),
        l if l <= descriptor.layers.len() => decoder_shapes(descriptor),
        _ => vec![(
            "head".to_owned(),
            descriptor.width as usize,
            descriptor.head_outputs(),
        )],
    }
}

/// Index of each matrix in the `SegmentWeights::matrices` of an int16 decoder layer that is not a
/// slice.
pub mod int16_slot {
    /// Query, key and value projections.
    pub(crate) const QKV: [usize; 3] = [0, 1, 2];
    /// Attention output projection.
    pub const O: usize = 3;
    /// Gate projection, whose output goes through the activation function.
    pub const GATE: usize = 4;
    /// Up projection, whose output multiplies the activation; present only in gated models. The
    /// down projection comes next, followed by the matrices of layer features and then those of
    /// [`crate::biases`].
    pub const UP: usize = 5;
}

/// Returns the expected `(name, K, N)` of every matrix in segment `index` of an int16 decoder.
#[must_use]
pub fn int16_segment_shapes(descriptor: &Int16Model, index: usize) -> Vec<(String, usize, usize)> {
    let [width, query_width, kv_width] = [
        descriptor.width,
        descriptor.heads * descriptor.head_dim,
        descriptor.kv_heads * descriptor.head_dim,
    ]
    .map(|n| n as usize);
    // `None` is the embedding, `Some(Some(_))` a layer, and `Some(None)` the head.
    let mut out = match index.checked_sub(1).map(|l| descriptor.layers.get(l)) {
        None => vec![("embed", descriptor.embed_inputs(), width)],
        Some(Some(layer)) if !layer.has_attention() => Vec::new(),
        Some(Some(layer)) => {
            let inputs = layer.attention_inputs(descriptor);
            vec![
                ("q", inputs, query_width),
                ("k", inputs, kv_width),
                ("v", inputs, kv_width),
                ("o", query_width, width),
            ]
        }
        Some(None) => vec![("head", width, descriptor.head_outputs())],
    };
    match index.checked_sub(1).map(|l| descriptor.layers.get(l)) {
        None if descriptor.learned_positions => {
            out.push(("positions", descriptor.position_inputs(), width))
        }
        Some(Some(layer)) => {
            if layer.has_feed_forward() {
                let [reader, down] = layer.feed_forward_sides(descriptor);
                out.push(("gate", reader.inputs, reader.outputs));
                out.extend(layer.gated.map(|_| ("up", reader.inputs, reader.outputs)));
                out.push(("down", down.inputs, down.outputs));
            }
            for (kind, shape) in layer.feature_matrices(descriptor) {
                out.push((kind.name(), shape.inputs, shape.outputs));
            }
        }
        _ => {}
    }
    for bias in descriptor.hidden_biases_of(index) {
        let (inputs, outputs) = descriptor.bias_sides(bias);
        out.push((bias.name(), inputs, outputs));
    }
    out.into_iter()
        .map(|(name, k, n)| (name.to_owned(), k, n))
        .collect()
}

/// Returns the expected `(name, K, N)` of every matrix in segment `index`, for any kind of model.
#[must_use]
pub fn segment_shapes(descriptor: &Descriptor, index: usize) -> Vec<(String, usize, usize)> {
    match descriptor {
        Descriptor::Int8(descriptor) => decoder_segment_shapes(descriptor, index),
        Descriptor::Int16(descriptor) => int16_segment_shapes(descriptor, index),
        Descriptor::Encoder(descriptor) if index == 0 => {
            vec![(
                "embed".to_owned(),
                EmbedAxis::new(descriptor).rows,
                descriptor.width as usize,
            )]
        }
        Descriptor::Encoder(descriptor) if index <= descriptor.layers.len() => {
            layer_shapes(descriptor)
                .map(|(name, k, n)| (name.to_owned(), k, n))
                .into()
        }
        Descriptor::Encoder(_) => Vec::new(),
    }
}
