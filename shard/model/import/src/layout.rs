//! Describes how a decoder family names and arranges the tensors of a layer. Names follow
//! `model.layers.N.`.

/// The tensors of one family.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Layout {
    /// Whether `qkv_proj` holds the queries, keys and values.
    pub has_fused_qkv: bool,
    /// Whether `self_attn.indexer` may hold tensors that choose keys, which are left out.
    pub has_indexer: bool,
    /// Whether `attention_bias` also gives the output projection a bias.
    pub has_output_bias: bool,
    /// Whether a rotary pair is two neighbouring channels, rather than one from each half.
    pub rotates_neighbours: bool,
    /// Whether the QK norm has no gains, and exists only in the layers that rotate.
    pub qk_norm_follows_rotation: bool,
    /// In a layer with post-norms: the norm after attention, and those before and after the
    /// feed-forward block. `_layernorm` follows each name.
    pub inner_norms: [&'static str; 3],
    /// The feed-forward block of a layer without experts.
    pub dense: DenseLayout,
    /// The expert that every token uses.
    pub shared_expert: DenseLayout,
    /// The projection whose sigmoid multiplies that expert's output, if there is one.
    pub shared_gate: Option<&'static str>,
    /// Whether the delta rule's input projections are two tensors, grouped by key head.
    pub has_fused_delta: bool,
    /// The module that scores the experts.
    pub router: &'static str,
    /// The routed experts.
    pub experts: ExpertLayout,
}

impl Layout {
    /// Llama's names, and the most common ones for what Llama lacks.
    pub(crate) const LLAMA: Self = Self {
        has_fused_qkv: false,
        has_indexer: false,
        has_output_bias: true,
        rotates_neighbours: false,
        qk_norm_follows_rotation: false,
        inner_norms: ["post_attention", "pre_feedforward", "post_feedforward"],
        dense: DenseLayout::named("mlp"),
        shared_expert: DenseLayout::named("mlp.shared_experts"),
        shared_gate: None,
        has_fused_delta: false,
        router: "mlp.gate",
        experts: ExpertLayout::Separate(DenseLayout::named("mlp.experts")),
    };
}

/// The tensors of a gated feed-forward block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DenseLayout {
    /// The module that contains the matrices.
    pub block: &'static str,
    /// The gate, up and down projections. If the first two have one name, the gate comes first.
    pub matrices: [&'static str; 3],
}

impl DenseLayout {
    /// Returns a block with Llama's matrices.
    pub const fn named(block: &'static str) -> Self {
        Self {
            block,
            matrices: ["gate_proj", "up_proj", "down_proj"],
        }
    }
}

/// The tensors of a layer's routed experts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpertLayout {
    /// Each expert has three matrices, and its index follows the block's name.
    Separate(DenseLayout),
    /// The expert is the first axis of two tensors.
    Stacked {
        /// The tensor of the gate and up projections.
        gate_and_up: &'static str,
        /// The tensor of the down projections.
        down: &'static str,
        /// Whether a matrix is stored as `[inputs, outputs]`.
        by_input: bool,
        /// Whether the outputs of gate and up alternate.
        is_interleaved: bool,
    },
}
