//! Defines the traces of an int16 decoder's forward pass: the intermediate values of each segment.
//! The value of channel `c` at row (token) `t` is at index `c * rows + t`. Attention channels are
//! in proof order, the layout that the circuits use.
//!
//! In formulas, `w` is a matrix weight, `u` is a norm's output, `p` is an attention weight, and `L`
//! is the number of layers. A branch's input is split into two limbs: its low bits `v_0` and the
//! remaining bits `v_1`.

/// Trace of an RMSNorm. `s`, `sigma`, `recip` and `mantissa` have one entry per row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NormTrace {
    /// `S = sum x^2 + eps`.
    pub s: Vec<u64>,
    /// Scaling exponent: the smallest sigma with `S >> 2 sigma < 16320`, the end of the reciprocal
    /// square root table.
    pub sigma: Vec<u8>,
    /// Reciprocal square root: `floor(32000 2^7 / sqrt(S >> 2 sigma))`.
    pub recip: Vec<i32>,
    /// Fixed-point factor by which the row is multiplied: `floor(recip 2^(15 - sigma))`.
    pub mantissa: Vec<u32>,
    /// The norm's output, which is about `32000 x / sqrt(S)`.
    pub u: Vec<i16>,
}

/// Trace of a projection of a norm's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProjectionTrace {
    /// Accumulators `sum_k w u`, including the bias if it is hidden (stored with the secret
    /// weights).
    pub acc: Vec<i32>,
    /// The output, rounded to 16 bits: `floor((acc + bias + 2^14) / 2^15)`.
    pub y: Vec<i16>,
}

/// Trace of adding a branch (attention or feed-forward) to the residual stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResidualAddTrace {
    /// Accumulators `sum w v_0` of the inputs' low limbs.
    pub low: Vec<i32>,
    /// Accumulators `sum w v_1` of the inputs' high limbs.
    pub high: Vec<i32>,
    /// The residual stream after the addition.
    pub x: Vec<i32>,
}

/// Trace of the embedding (segment 0).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Int16EmbedTrace {
    /// The residual stream.
    pub x: Vec<i32>,
    /// The first layer's input norm.
    pub norm: NormTrace,
}

/// Trace of one transformer layer (segments 1..=L).
///
/// In a slice, the values of the absent block are empty, but `ffn.x` is always the output. In a
/// pass over some token blocks, `u` has all rows, keys and values have those of the visible blocks,
/// and everything else has the pass's own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Int16LayerTrace {
    /// The normalised input of the layer.
    pub u: Vec<i16>,
    /// Queries, keys and values.
    pub qkv: [ProjectionTrace; 3],
    /// Queries and keys after the rotary embedding (RoPE). Empty if the model does not use RoPE.
    pub turned: [Vec<i16>; 2],
    /// Attention scores `sum_c q k`, indexed by `[head][key][query]` with the query fastest. They
    /// are 0 where the query's whole token block is masked from the key's block. The trace of
    /// [`layer_without_scores`](super::layer_without_scores) has none.
    pub scores: Vec<i32>,
    /// Softmax normaliser, indexed by `[head][query]`: the smallest Lambda with
    /// `sum_j E(Lambda - z_j) <= 2^15`, where `E` is the exponential table and `z_j` are the
    /// shifted scores of the visible keys. Fine attention has 2^20 in place of 2^15.
    pub lambda: Vec<i32>,
    /// Attention-weighted sum of values, `sum_j p v`. In fine attention, it lacks five low bits.
    pub mix_acc: Vec<i32>,
    /// Attention output: `floor((mix_acc + 2^14) / 2^15)`. See also [`Self::rounded_mix`].
    pub mix: Vec<i16>,
    /// Output projection and the residual stream after attention.
    pub attn: ResidualAddTrace,
    /// Norm before the feed-forward block.
    pub ffn_norm: NormTrace,
    /// Gate projection, the input of the activation function.
    pub gate: ProjectionTrace,
    /// Activation of the gate. Empty if the feed-forward block is not gated.
    pub act: Vec<i32>,
    /// Up projection, which multiplies the activation. Empty if the feed-forward block is not
    /// gated.
    pub up: ProjectionTrace,
    /// Inputs of the down projection.
    pub inner: Vec<i32>,
    /// Down projection and the residual stream after the feed-forward block.
    pub ffn: ResidualAddTrace,
    /// The next layer's input norm. If that layer shares this one's, only `u` is set.
    pub norm: NormTrace,
}

/// Trace of the head (segment L + 1). It covers the checked rows, which predict completion tokens,
/// padded to their own token blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Int16HeadTrace {
    /// The normalised residual stream at the checked rows, and zero in padding rows.
    pub u: Vec<i16>,
    /// Accumulators over the padded vocabulary. In checked rows they include the biases, if those
    /// are hidden.
    pub acc: Vec<i32>,
    /// Next token of each checked row: the argmax of its logits, with ties going to the smallest
    /// id.
    pub tokens: Vec<u32>,
}
