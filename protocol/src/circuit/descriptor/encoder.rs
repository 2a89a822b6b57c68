//! Describes a post-norm encoder (the BERT family). `docs/specification/quantisation.md` defines
//! the integer semantics of each field. In formulas, `t^` is an accumulator after rounding and
//! clipping to 16 bits, and `rho` is a rounding remainder. A tile is the block of a weight matrix
//! that is committed as a unit.

use super::{NormSpec, Requant, Stop};

/// A classifier's input id is the token, plus this number if the token has type 1. It exceeds every
/// vocabulary.
pub const SECOND_TYPE_OFFSET: u32 = 1_000_000_000;

/// An input id of an encoder, split into its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypedToken {
    /// The row of the word table.
    pub token: u32,
    /// The row of the token-type table: 0 or 1.
    pub token_type: u32,
}

impl TypedToken {
    /// Splits an id. [`Encoder::accepts_id`] says whether a model has both rows.
    #[must_use]
    pub fn of(id: u32) -> Self {
        Self {
            token: id.checked_sub(SECOND_TYPE_OFFSET).unwrap_or(id),
            token_type: (id >= SECOND_TYPE_OFFSET).into(),
        }
    }
}

/// A registered encoder, without weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoder {
    /// Human-readable name. The transcript absorbs it as bytes.
    pub name: String,
    /// Real vocabulary size V (ids are `< V`); the embedding matrix is padded to the tile side.
    pub vocab: u32,
    /// Number of rows of the position embedding table.
    pub positions: u32,
    /// Number of rows of the token-type table. Only classifiers use another type than 0.
    pub types: u32,
    /// Hidden width d.
    pub width: u32,
    /// Number of attention heads.
    pub heads: u32,
    /// Channels per head; `heads * head_dim = width`.
    pub head_dim: u32,
    /// Inner width of the feed-forward block.
    pub ffn: u32,
    /// log2 of a weight tile's side along the input axis (k).
    pub tile_k_log: u8,
    /// log2 of a weight tile's side along the output axis (n).
    pub tile_n_log: u8,
    /// log2 of the row length, before encoding, of every committed matrix (oracle).
    pub row_log: u8,
    /// log2 of the inverse code rate.
    pub blowup_log: u8,
    /// Parameters of the embedding segment.
    pub embed: EmbedSpec,
    /// One entry per transformer layer.
    pub layers: Vec<LayerSpec>,
    /// Public formula applied to the proven pooled sum, outside the proof.
    pub output: OutputSpec,
}

impl Encoder {
    /// Returns whether this is a classifier (`docs/specification/classifiers.md`): an encoder
    /// without an embedding formula.
    #[must_use]
    pub const fn is_classifier(&self) -> bool {
        self.output.gain_bits.is_empty() && self.output.bias_bits.is_empty()
    }

    /// Returns the number of leading tokens whose states the output sums, in a text of `tokens`.
    #[must_use]
    pub const fn pooled_tokens(&self, tokens: usize) -> usize {
        if self.is_classifier() { 1 } else { tokens }
    }

    /// Returns whether an input may contain this id.
    #[must_use]
    pub fn accepts_id(&self, id: u32) -> bool {
        let TypedToken { token, token_type } = TypedToken::of(id);
        token < self.vocab && (token_type == 0 || (self.is_classifier() && token_type < self.types))
    }
}

/// The embedding. It sums int8 rows as `a = word + position + type`, scales them by
/// `2^w x + rho = scale_c a + 2^(w-1)`, and normalises x.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmbedSpec {
    /// S_c: one positive scale per channel.
    pub scale: Vec<i32>,
    /// w: bits dropped after scaling, at least 1.
    pub shift: u8,
    /// The norm that follows.
    pub norm: NormSpec,
}

/// Post-norm residual: `2^w x + rho = gain_c u + bias_c + mult_c t^ + 2^(w-1)`, `rho` in `[0,
/// 2^w)`, then a norm of `x`. Here u is the previous norm's output, and c is the channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Residual {
    /// w: bits dropped.
    pub shift: u8,
    /// G_c: gain of the norm that produced u, in residual units.
    pub gain: Vec<i32>,
    /// B_c: bias of that norm plus bias of the linear layer, in residual units.
    pub bias: Vec<i32>,
    /// M_c: residual units per unit of `t^`.
    pub mult: Vec<i32>,
    /// The norm that follows.
    pub norm: NormSpec,
}

/// One post-norm transformer layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerSpec {
    /// Query projection, with `1/sqrt(head_dim)` folded in. Like the keys, it is clipped to ±Q, the
    /// bound on the inputs of attention scores.
    pub q: Requant,
    /// Key projection, clipped to ±Q.
    pub k: Requant,
    /// Value projection to 12 bits.
    pub v: Requant,
    /// g: score bits dropped before the exponential, which leaves 12 fractional bits.
    pub score_shift: u8,
    /// Attention output projection.
    pub o: Stop,
    /// Residual and norm after attention.
    pub attn_residual: Residual,
    /// First feed-forward projection; its output indexes `activation`.
    pub up: Requant,
    /// `activation[y + 2^15]` for y in [-2^15, 2^15): 65,536 entries.
    pub activation: Vec<i16>,
    /// Second feed-forward projection.
    pub down: Stop,
    /// Residual and norm after the feed-forward block.
    pub ffn_residual: Residual,
}

/// The proven output is `o_c = sum_{t<T} u(t, c)`, the sum of channel c of the last norm's output u
/// over the T tokens. The embedding is `normalise((o_c/T * sqrt(d)/32000) * gain_c + bias_c)`,
/// where d is the width and 32000 is the L2 length to which the integer norm scales a row.
///
/// A classifier has the empty default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutputSpec {
    /// Final norm's gain, IEEE-754 bits of f32.
    pub gain_bits: Vec<u32>,
    /// Final norm's bias, IEEE-754 bits of f32.
    pub bias_bits: Vec<u32>,
}
