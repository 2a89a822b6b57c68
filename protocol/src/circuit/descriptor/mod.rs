//! Defines the *descriptor*, the complete and canonical description of a registered integer model:
//! every dimension, window, scale, table and operation.
//!
//! A descriptor contains no weights; their Merkle roots are registered alongside it. It does
//! contain all per-channel parameters and function tables, which the verifier evaluates itself.
//! Vectors have one entry per output channel. A window is an inclusive range of integers, and a
//! tile is the block of a weight matrix that is committed as a unit.

mod bias;
mod decoder;
mod delta;
mod dense_block;
mod encoder;
mod features;
mod heads;
mod int16;
mod latents;
mod layer;
mod norm_shape;
mod sections;
mod sigmoid;
mod slice;
mod suppressed;

pub use bias::{BIAS_RADIX, Bias};
pub use decoder::{
    Accumulated, Branch, BranchNorm, Decoder, DecoderLayer, Head, HeadNorm, Rotary, Rotated,
    ScoreCap, TokenEmbed,
};
pub use delta::{DeltaHead, DeltaRule, WrappedScale};
pub use dense_block::DenseBlock;
pub use encoder::{
    EmbedSpec, Encoder, LayerSpec, OutputSpec, Residual, SECOND_TYPE_OFFSET, TypedToken,
};
pub use features::{Experts, FeatureMatrix, LayerFeatures, PostNorm, QkNorm, SoftCap};
pub use heads::HeadOrder;
pub use int16::{Int16Head, Int16Layer, Int16Model, ResidualProjection};
pub use latents::Latents;
pub use norm_shape::NormShape;
pub use sections::{SectionError, Sections};
pub use sigmoid::SigmoidRouting;
pub use slice::Slice;

/// Maximum number of tokens that an int16 decoder proves with one segment per layer, and of
/// generated tokens in any proof. It is a power of two, and the largest limit of any model kind.
pub const MAX_TOKENS: usize = 4096;
/// Maximum number of tokens in one proof for an encoder or an int8 decoder.
pub const MAX_INT8_TOKENS: usize = 1024;
/// Maximum number of sequences in one proof.
pub const MAX_SEQUENCES: usize = 1024;

use super::input::TokenBlocks;
use super::segment::log2_ceil;

/// A registered model, without weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Descriptor {
    /// An encoder, which embeds or classifies texts.
    Encoder(Encoder),
    /// An int8 decoder: greedy generation with 8-bit weights.
    Int8(Decoder),
    /// An int16 decoder: generation with 16-bit weights, the precision that trained models need.
    Int16(Int16Model),
}

/// Defines a getter for a field that all three kinds of model have.
macro_rules! all {
    ($(#[$doc:meta])* $name:ident: $type:ty) => {
        $(#[$doc])*
        #[must_use]
        pub const fn $name(&self) -> $type {
            match self {
                Self::Encoder(m) => m.$name,
                Self::Int8(m) => m.$name,
                Self::Int16(m) => m.$name,
            }
        }
    };
}

impl Descriptor {
    all!(
        /// Real vocabulary size V: ids are `< V`.
        vocab: u32
    );
    all!(
        /// Maximum sequence length.
        positions: u32
    );
    all!(
        /// Hidden width d.
        width: u32
    );
    all!(
        /// Number of query heads.
        heads: u32
    );
    all!(
        /// Number of channels per head.
        head_dim: u32
    );
    all!(
        /// Inner width of the feed-forward block.
        ffn: u32
    );
    all!(
        /// log2 of a weight tile's side along the input axis (k).
        tile_k_log: u8
    );
    all!(
        /// log2 of a weight tile's side along the output axis (n).
        tile_n_log: u8
    );
    all!(
        /// log2 of the row length, before encoding, of every committed matrix (oracle).
        row_log: u8
    );
    all!(
        /// log2 of the inverse code rate.
        blowup_log: u8
    );

    /// Returns the maximum number of tokens in a proof with one segment per layer. Batches are cut
    /// to this size; a single text can reach [`Self::max_long_tokens`].
    #[must_use]
    pub const fn max_tokens(&self) -> usize {
        match self {
            Self::Encoder(_) | Self::Int8(_) => MAX_INT8_TOKENS,
            Self::Int16(_) => MAX_TOKENS,
        }
    }

    /// Returns the model's human-readable name.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Encoder(model) => &model.name,
            Self::Int8(model) => &model.name,
            Self::Int16(model) => &model.name,
        }
    }

    /// Returns the number of transformer layers.
    #[must_use]
    pub fn layer_count(&self) -> usize {
        match self {
            Self::Encoder(model) => model.layers.len(),
            Self::Int8(model) => model.layers.len(),
            Self::Int16(model) => model.layers.len(),
        }
    }

    /// Returns the number of values at each boundary in a proof of `tokens` tokens. An encoder
    /// passes on one column, its normalised state. An int8 decoder passes on the three limbs of the
    /// residual stream. An int16 decoder passes on the stream and its norm for each block of
    /// tokens.
    #[must_use]
    pub const fn boundary_columns(&self, tokens: usize) -> usize {
        match self {
            Self::Encoder(_) => 1,
            Self::Int8(_) => 3,
            Self::Int16(_) => 2 * TokenBlocks::blocks(tokens).count,
        }
    }

    /// Returns the number of variables of a boundary point: row variables, then channel variables.
    #[must_use]
    pub fn boundary_vars(&self, tokens: usize) -> usize {
        let rows = match self {
            Self::Encoder(_) | Self::Int8(_) => log2_ceil(tokens),
            Self::Int16(_) => TokenBlocks::blocks(tokens).log,
        };
        rows + log2_ceil(self.width() as usize)
    }

    /// Returns the number of signed base-256 digits of a weight.
    #[must_use]
    pub const fn weight_digits(&self) -> usize {
        match self {
            Self::Encoder(_) | Self::Int8(_) => 1,
            Self::Int16(_) => 2,
        }
    }

    /// Returns whether the model generates text, that is, whether it is a decoder.
    #[must_use]
    pub const fn generates(&self) -> bool {
        !matches!(self, Self::Encoder(_))
    }

    /// Returns whether the model is a classifier or a reranker.
    #[must_use]
    pub fn is_classifier(&self) -> bool {
        self.encoder().is_some_and(Encoder::is_classifier)
    }

    /// Returns whether an input may contain this id.
    #[must_use]
    pub fn accepts_id(&self, id: u32) -> bool {
        self.encoder()
            .map_or(id < self.vocab(), |model| model.accepts_id(id))
    }

    /// Returns the encoder, or `None` for another kind of model.
    #[must_use]
    pub const fn encoder(&self) -> Option<&Encoder> {
        if let Self::Encoder(model) = self {
            Some(model)
        } else {
            None
        }
    }

    /// Returns the encoder mutably, or `None` for another kind of model.
    #[must_use]
    pub const fn encoder_mut(&mut self) -> Option<&mut Encoder> {
        if let Self::Encoder(model) = self {
            Some(model)
        } else {
            None
        }
    }

    /// Returns the number of fractional bits of a logit, or `None` if the model does not support
    /// sampling.
    #[must_use]
    pub fn logit_fraction(&self) -> Option<u8> {
        self.int16().and_then(|model| model.head.fraction)
    }

    /// Returns the int8 decoder mutably, or `None` for another kind of model.
    #[must_use]
    pub const fn decoder_mut(&mut self) -> Option<&mut Decoder> {
        if let Self::Int8(model) = self {
            Some(model)
        } else {
            None
        }
    }

    /// Returns the int16 decoder, or `None` for another kind of model.
    #[must_use]
    pub const fn int16(&self) -> Option<&Int16Model> {
        if let Self::Int16(model) = self {
            Some(model)
        } else {
            None
        }
    }

    /// Returns the int8 decoder, or `None` for another kind of model.
    #[must_use]
    pub const fn decoder(&self) -> Option<&Decoder> {
        if let Self::Int8(model) = self {
            Some(model)
        } else {
            None
        }
    }
}

/// An integer LayerNorm or RMSNorm, `u = norm(x)`, with `||u||_2 <= 32320`. It has no gain or bias,
/// because those are folded into the operations that read u.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NormSpec {
    /// The norm's epsilon, in squared input units and multiplied by the width d:
    /// `max(round(eps * d * 2^(2F)), 2^14)`, where one input unit is `2^-F`.
    pub eps: u64,
}

/// Requantisation of an accumulator: `t = floor((acc + 2^(e-1)) / 2^e)`, `t^ = clip16(t)`,
/// `y = floor((t^ m + b) / 2^k)`. `clip16` clips to signed 16 bits, and y is the output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requant {
    /// e: bits dropped from the accumulator, in 1..=12.
    pub e: u8,
    /// k: bits dropped after scaling, in 1..=15.
    pub k: u8,
    /// The multiplier m of each output channel, in `[1, 255]`.
    pub m: Vec<i32>,
    /// The bias b of each output channel, including the rounding constant 2^(k-1).
    pub b: Vec<i32>,
    /// Inclusive lower end of the window that the output is proven to lie in. Registration checks
    /// that no `t^` gives an output outside the window.
    pub lo: i32,
    /// Inclusive upper end of the window.
    pub hi: i32,
}

/// A linear layer whose requantisation stops at `t^`. The operation that reads it, such as the
/// residual sum, applies the per-channel multiplier `m_c`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stop {
    /// e: bits dropped from the accumulator, in 1..=12.
    pub e: u8,
}
