//! Generates tiny random integer models that pass the registration check, for the trial of a node,
//! the checks of a GPU and tests that do not need real weights. This file builds encoders, and its
//! submodules build int16 decoders.
//!
//! A seed gives the same model on every machine: apart from the activation table, only integer
//! arithmetic is used.

#[cfg(test)]
#[path = "../../../tests/models/src/toy/decoder.rs"]
mod decoder;
mod features;
mod hybrid;
mod int16;

#[cfg(test)]
pub use decoder::{DecoderToy, decoder, decoder_mut, decoder_of};
pub use features::dense_block_features;
pub use features::{
    SLICES, all_features, clip_activation, int16_with_features, latent_features, slices,
};
pub use hybrid::{HYBRID_SLICES, delta_rule, hybrid, hybrid_features};
pub use int16::{Int16Toy, int16, int16_of};

use crate::bounds;
use crate::tables::gelu_table;
use crate::weights::{EmbedAxis, IntegerModel, Matrix, SegmentWeights, Weights, layer_shapes};
use obelysk_protocol::circuit::descriptor::{
    Descriptor, EmbedSpec, Encoder, LayerSpec, NormSpec, OutputSpec, Requant, Residual, Stop,
};

/// A seeded pseudo-random generator: SplitMix64 (Steele, Lea, Flood 2014).
pub struct Prng(u64);

impl Prng {
    /// Creates a generator whose output is determined by `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a value in `lo..=hi`. The modulo bias does not matter here.
    pub fn range(&mut self, lo: i32, hi: i32) -> i32 {
        let span = u64::from(hi.abs_diff(lo)) + 1;
        lo.wrapping_add((self.next_u64() % span) as i32)
    }

    /// Returns `n` values in `lo..=hi`.
    pub fn vector(&mut self, n: usize, lo: i32, hi: i32) -> Vec<i32> {
        (0..n).map(|_| self.range(lo, hi)).collect()
    }
}

/// Shape of a toy model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Vocabulary size, without padding.
    pub vocab: u32,
    /// Number of rows in the position embedding.
    pub positions: u32,
    /// Number of attention heads, each with `head_dim` channels.
    pub heads: u32,
    /// Channels per head.
    pub head_dim: u32,
    /// Inner width of the feed-forward block.
    pub ffn: u32,
    /// Number of layers.
    pub layers: usize,
    /// log2 of the size of a tile (a block of a weight matrix) along the input and output axes.
    pub tile_logs: (u8, u8),
    /// log2 of the row length of every committed matrix.
    pub row_log: u8,
}

/// A shape with twelve channels in three heads and inner width 20, so that no axis has a
/// power-of-two length.
pub const SMALL: Shape = Shape {
    vocab: 10,
    positions: 8,
    heads: 3,
    head_dim: 4,
    ffn: 20,
    layers: 2,
    tile_logs: (2, 2),
    row_log: 6,
};

/// Returns a small encoder: width 12, 3 heads, inner width 20, 2 layers, vocabulary 10, 8
/// positions.
#[must_use]
pub fn model(seed: u64) -> IntegerModel {
    model_with_shape(seed, SMALL)
}

/// Returns a random encoder of the given shape. If the channel counts are not multiples of the tile
/// sizes, the model fails the registration check.
#[must_use]
pub fn model_with_shape(seed: u64, shape: Shape) -> IntegerModel {
    let mut rng = Prng::new(seed);
    let width = (shape.heads * shape.head_dim) as usize;
    let norm = NormSpec { eps: 1 << 14 };
    let embed = EmbedSpec {
        scale: rng.vector(width, 200, 2000),
        shift: 5,
        norm: norm.clone(),
    };
    let layers = (0..shape.layers)
        .map(|_| layer_spec(&mut rng, shape, &norm))
        .collect();
    let gain = (0..width)
        .map(|_| (rng.range(-64, 192) as f32 / 128.0).to_bits())
        .collect();
    let bias = (0..width)
        .map(|_| (rng.range(-64, 64) as f32 / 256.0).to_bits())
        .collect();
    let encoder = Encoder {
        name: format!("toy-{seed}"),
        vocab: shape.vocab,
        positions: shape.positions,
        types: 1,
        width: width as u32,
        heads: shape.heads,
        head_dim: shape.head_dim,
        ffn: shape.ffn,
        tile_k_log: shape.tile_logs.0,
        tile_n_log: shape.tile_logs.1,
        row_log: shape.row_log,
        blowup_log: 2,
        embed,
        layers,
        output: OutputSpec {
            gain_bits: gain,
            bias_bits: bias,
        },
    };
    let weights = random_weights(&mut rng, &encoder);
    let descriptor = Descriptor::Encoder(encoder);
    IntegerModel {
        descriptor,
        weights,
    }
}

/// Returns random scales and biases for one encoder layer.
fn layer_spec(rng: &mut Prng, shape: Shape, norm: &NormSpec) -> LayerSpec {
    let width = (shape.heads * shape.head_dim) as usize;
    // The largest magnitude of queries and keys for which scores cannot wrap, given a `score_shift`
    // of 7 bits.
    let qk_limit = bounds::score_window(shape.head_dim, 7);
    // `e` bits are dropped from the accumulator, and `k` more after multiplying by `m` and adding
    // `b`.
    let mut requant = |channels: usize, e: u8, k: u8, lo: i32, hi: i32, max_bias: i32| Requant {
        e,
        k,
        m: rng.vector(channels, 60, 240),
        b: rng
            .vector(channels, -max_bias, max_bias)
            .iter()
            .map(|v| v + (1 << (k - 1)))
            .collect(),
        lo,
        hi,
    };
    // With e = 6, large rows occasionally saturate, so tests cover both the saturated and the
    // unsaturated case.
    let query = requant(width, 6, 12, -qk_limit, qk_limit, 1 << 20);
    let key = requant(width, 6, 12, -qk_limit, qk_limit, 1 << 20);
    let value = requant(width, 6, 12, -2048, 2047, 1 << 18);
    let up = requant(shape.ffn as usize, 6, 8, -32_768, 32_767, 1 << 18);
    let mut residual = || Residual {
        shift: 5,
        gain: rng.vector(width, -1500, 1500),
        bias: rng.vector(width, -(1 << 20), 1 << 20),
        mult: rng.vector(width, 0, 600),
        norm: norm.clone(),
    };
    LayerSpec {
        q: query,
        k: key,
        v: value,
        score_shift: 7,
        // `Stop` only drops `e` bits and clips; the residual addition applies the multiplier.
        o: Stop { e: 5 },
        attn_residual: residual(),
        up,
        // The table's inputs have 12 fraction bits and its outputs 11.
        activation: gelu_table(12, 11),
        down: Stop { e: 6 },
        ffn_residual: residual(),
    }
}

/// Returns the descriptor of a toy encoder.
///
/// # Panics
/// Panics if the model is not an encoder.
#[must_use]
pub fn encoder(model: &IntegerModel) -> &Encoder {
    model
        .descriptor
        .encoder()
        .expect("the model must be an encoder")
}

/// Returns a mutable reference to the descriptor of a toy encoder.
///
/// # Panics
/// Panics if the model is not an encoder.
pub fn encoder_mut(model: &mut IntegerModel) -> &mut Encoder {
    model
        .descriptor
        .encoder_mut()
        .expect("the model must be an encoder")
}

/// Returns random int8 weights. The padding rows of the embedding are zero.
fn random_weights(rng: &mut Prng, encoder: &Encoder) -> Weights {
    let axis = EmbedAxis::new(encoder);
    let width = encoder.width as usize;
    let used_rows = [
        0..encoder.vocab as usize,
        axis.positions..axis.positions + encoder.positions as usize,
        axis.types..axis.types + encoder.types as usize,
    ];
    let mut matrix =
        |name: &str, inputs: usize, outputs: usize, is_used: &dyn Fn(usize) -> bool| Matrix {
            name: name.into(),
            inputs,
            outputs,
            data: (0..inputs * outputs)
                .map(|i| {
                    if is_used(i % inputs) {
                        rng.range(-127, 127) as i8
                    } else {
                        0
                    }
                })
                .collect(),
            high: Vec::new(),
        };
    let embed = matrix("embed", axis.rows, width, &|k| {
        used_rows.iter().any(|r| r.contains(&k))
    });
    let mut segments = vec![SegmentWeights {
        matrices: vec![embed],
    }];
    for _ in &encoder.layers {
        let matrices = layer_shapes(encoder)
            .map(|(name, k, n)| matrix(name, k, n, &|_| true))
            .into();
        segments.push(SegmentWeights { matrices });
    }
    segments.push(SegmentWeights::default());
    Weights { segments }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::check;

    #[test]
    fn toy_models_pass_the_check() {
        for seed in 0..20 {
            let toy_model = model(seed);
            assert_eq!(
                check(&toy_model.descriptor, &toy_model.weights),
                Ok(()),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn toy_models_are_deterministic_and_depend_on_the_seed() {
        assert_eq!(model(7), model(7));
        assert_ne!(model(7).weights, model(8).weights);
    }
}
