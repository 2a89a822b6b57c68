//! What a run of a language model leaves behind. The value of channel `c` at row `t` lies at `c * rows + t`, channels of attention in proof order.

/// A norm; `s`, `sigma`, `recip` and `mantissa` have one entry per row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NormTrace {
    /// `S = sum x^2 + eps`.
    pub s: Vec<u64>,
    /// Least sigma with `S >> 2 sigma < 16320`.
    pub sigma: Vec<u8>,
    /// `floor(32000 2^7 / sqrt(S >> 2 sigma))`.
    pub recip: Vec<i32>,
    /// `floor(recip 2^(15 - sigma))`.
    pub mantissa: Vec<u32>,
    /// The norm's output.
    pub u: Vec<i16>,
}

/// A projection of a norm's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadTrace {
    /// `sum_k w u`; with its bias if that is hidden.
    pub acc: Vec<i32>,
    /// `floor((acc + bias + 2^14) / 2^15)`.
    pub y: Vec<i16>,
}

/// A branch added to the residual stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddedTrace {
    /// `sum w v_0` over the low limbs of its inputs.
    pub low: Vec<i32>,
    /// `sum w v_1`.
    pub high: Vec<i32>,
    /// The stream after it.
    pub x: Vec<i32>,
}

/// Segment 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LanguageEmbedTrace {
    /// The residual stream.
    pub x: Vec<i32>,
    /// The norm that the first layer reads.
    pub norm: NormTrace,
}

/// Segments 1..=L.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LanguageLayerTrace {
    /// The received stream's norm.
    pub u: Vec<i16>,
    /// Queries, keys and values.
    pub qkv: [ReadTrace; 3],
    /// Queries and keys after their rotation; empty in a model without one.
    pub turned: [Vec<i16>; 2],
    /// `sum_c q k` of every pair of rows that see each other's block, else 0: `[head][key][query]`, query fastest.
    pub scores: Vec<i32>,
    /// Least Lambda with `sum_j E(Lambda - key) <= 2^15`: `[head][query]`.
    pub lambda: Vec<i32>,
    /// `sum_j p v`.
    pub mix_acc: Vec<i32>,
    /// `floor((mix_acc + 2^14) / 2^15)`.
    pub mix: Vec<i16>,
    /// The stream after attention.
    pub attn: AddedTrace,
    /// Norm before the feed-forward block.
    pub ffn_norm: NormTrace,
    /// What is activated.
    pub gate: ReadTrace,
    /// The activation, where it is multiplied.
    pub act: Vec<i32>,
    /// What it is multiplied with.
    pub up: ReadTrace,
    /// Inputs of the down projection.
    pub inner: Vec<i32>,
    /// The stream after the feed-forward block.
    pub ffn: AddedTrace,
    /// The norm that the next segment reads.
    pub norm: NormTrace,
}

/// Segment L + 1, over the checked rows in blocks of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LanguageHeadTrace {
    /// The normalised stream at the checked rows; zero in rows beyond.
    pub u: Vec<i16>,
    /// Accumulators over the padded vocabulary; in checked rows with their biases, if these are hidden.
    pub acc: Vec<i32>,
    /// Smallest index of the largest logit of every checked row.
    pub tokens: Vec<u32>,
}
