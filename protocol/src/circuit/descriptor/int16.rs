//! Describes an int16 decoder: a model with 16-bit weights, one scale per matrix, and shifts
//! instead of per-channel multipliers. `docs/specification/quantisation.md` defines the integer
//! semantics of each field. A tile is the block of a weight matrix that is committed as a unit.
//!
//! Attention channels are in *proof order*, which [`HeadOrder`] defines. In a model with RoPE, each
//! half of a query or key head is split into parts; in all other cases the whole head is.

use super::heads::HeadOrder;
use super::{LayerFeatures, NormSpec};
use std::sync::Arc;

/// A registered int16 decoder, without its weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Int16Model {
    /// Human-readable name. The transcript absorbs it as bytes.
    pub name: String,
    /// Real vocabulary size V (ids are `< V`).
    pub vocab: u32,
    /// Maximum sequence length.
    pub positions: u32,
    /// Hidden width d.
    pub width: u32,
    /// Number of query heads.
    pub heads: u32,
    /// Number of key/value heads. Must divide `heads`.
    pub kv_heads: u32,
    /// Number of channels per head.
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
    /// R: number of bits of the residual stream, which wraps around on overflow.
    pub stream_log: u8,
    /// Whether the weights are hidden. Only the registrar can then check them, so the circuits must
    /// have at most one witness for any weights.
    pub hidden_weights: bool,
    /// With hidden weights, the [`Bias::bit`](super::Bias::bit) of every projection whose biases
    /// are stored among the weights. If any bit is set, the descriptor lists no biases.
    pub hidden_biases: u8,
    /// Whether the descriptor has the one-witness [section](super::Sections).
    pub one_witness: bool,
    /// Whether every position has a learned vector that is added to the embedding.
    pub learned_positions: bool,
    /// RoPE angle per position for each rotated pair, in units of 2^-64 turns. Has `head_dim / 2`
    /// entries, or none for a model without RoPE.
    pub frequencies: Vec<u64>,
    /// One entry per transformer layer.
    pub layers: Vec<Int16Layer>,
    /// Final norm and logits.
    pub head: Int16Head,
}

/// One transformer layer. Norms have no gain or bias, because both are folded into the following
/// matrices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Int16Layer {
    /// Norm before attention.
    pub attn_norm: NormSpec,
    /// Biases added to the query accumulators, in proof order: one per channel, or empty.
    pub q_bias: Vec<i32>,
    /// Biases added to the key accumulators, likewise.
    pub k_bias: Vec<i32>,
    /// g: score bits dropped before the exponential, which leaves 10 fractional bits.
    pub score_shift: u8,
    /// Sliding window: the number of keys that a query attends to, including its own. 0 means all
    /// earlier keys.
    pub window: u32,
    /// Attention output projection, into the residual stream.
    pub o: ResidualProjection,
    /// Norm before the feed-forward block.
    pub ffn_norm: NormSpec,
    /// Biases added to the accumulators of the projection that feeds the activation.
    pub gate_bias: Vec<i32>,
    /// The activation of y in `[-2^15, 2^15)` is `activation[y + 2^15]`: 65,536 entries. Without
    /// `gated`, the result is the input of `down`. It is shared, so that a layer is cheap to clone.
    pub activation: Arc<[i32]>,
    /// The shift s of a gated block. If present, the activation g is multiplied by a second
    /// projection t, and the input of `down` is `floor((g t + 2^(s-1)) / 2^s)`.
    pub gated: Option<u8>,
    /// Down projection, into the residual stream.
    pub down: ResidualProjection,
    /// The layer's optional steps.
    pub features: LayerFeatures,
}

/// A projection whose output is added to the residual stream:
/// `x' = x + floor((A_1 + floor((A_0 + 2^(a-1)) / 2^a) + bias + half) / 2^t)`.
///
/// The inputs are split as `v = v_0 + 2^a v_1`, with `v_0` in `[0, 2^a)`, and `A_0` and `A_1` are
/// the accumulators of the two limbs. The rounding constant `half` is `2^(t-1)`, or 0 for t = 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResidualProjection {
    /// a: number of bits in the input's low limb.
    pub low: u8,
    /// t: bits dropped from the sum to reach the unit of the residual stream.
    pub shift: u8,
    /// One bias per channel of the stream, or empty.
    pub bias: Vec<i32>,
}

/// The final norm and the logits `A_j + bias_j` at the checked rows, those whose next token is
/// proven. `A_j` is the head matrix's accumulator for token j. The next token is the smallest index
/// of the largest logit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Int16Head {
    /// Norm of the residual stream.
    pub norm: NormSpec,
    /// One bias per token of the vocabulary, or empty.
    pub bias: Vec<i32>,
    /// Number of fractional bits of a logit, which sampling requires. `None` if it was not
    /// registered, or if the integer logits are not the model's true logits.
    pub fraction: Option<u8>,
}

impl Int16Model {
    /// Returns whether the circuits have at most one witness for any weights, even weights that break
    /// the bounds checked at registration.
    #[must_use]
    pub const fn has_one_witness(&self) -> bool {
        self.hidden_weights || self.one_witness
    }

    /// Returns the order of the attention channels.
    #[must_use]
    pub const fn order(&self) -> HeadOrder {
        HeadOrder {
            heads: self.heads,
            kv_heads: self.kv_heads,
            head_dim: self.head_dim,
        }
    }

    /// Returns whether the model applies rotary position embeddings (RoPE) to queries and keys.
    #[must_use]
    pub fn rotates(&self) -> bool {
        !self.frequencies.is_empty()
    }

    /// Returns log2 of the number of channels in one part of a query or key head.
    #[must_use]
    pub fn qk_part_log(&self) -> usize {
        self.order().part_log() - usize::from(self.rotates())
    }

    /// Returns the number of parts in a query or key head.
    #[must_use]
    pub(crate) fn qk_parts(&self) -> usize {
        self.order().parts() << usize::from(self.rotates())
    }

    /// Returns the embedding matrix's input dimension K: the vocabulary size, padded with zero rows
    /// to whole tiles.
    #[must_use]
    pub fn embed_inputs(&self) -> usize {
        (self.vocab as usize).next_multiple_of(1 << self.tile_k_log.min(31))
    }

    /// Returns the position embedding's input dimension K: the number of positions, padded to whole
    /// tiles.
    #[must_use]
    pub fn position_inputs(&self) -> usize {
        (self.positions as usize).next_multiple_of(1 << self.tile_k_log.min(31))
    }

    /// Returns log2 of the number of logits in a block. At most 16 equal blocks hold the padded
    /// vocabulary.
    #[must_use]
    pub fn logit_log(&self) -> usize {
        let min_block_log = (self.vocab as usize)
            .next_power_of_two()
            .trailing_zeros()
            .saturating_sub(4);
        min_block_log.max(u32::from(self.tile_n_log.min(31))) as usize
    }

    /// Returns the head matrix's output dimension N: the vocabulary size, padded with zero rows to
    /// whole blocks.
    #[must_use]
    pub fn head_outputs(&self) -> usize {
        (self.vocab as usize).next_multiple_of(1 << self.logit_log())
    }

    /// Returns the norm at the input of layer `index`, or the head's norm if `index` is past the
    /// last layer.
    #[must_use]
    pub fn norm_before(&self, index: usize) -> &NormSpec {
        self.layers
            .get(index)
            .map_or(&self.head.norm, |layer| &layer.attn_norm)
    }
}
