//! Defines the traces of a layer's optional features (`docs/specification/layer-features.md`). They
//! complement the layer's own trace and use the same layout: channel `c` of row `t` is at
//! `c * rows + t`.

use super::trace::{NormTrace, ProjectionTrace, ResidualAddTrace};
use obelysk_protocol::circuit::Pass;

/// Trace of a layer's features. A field is `None` if the layer lacks that feature.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeatureTrace {
    /// The norms of the queries and of the keys.
    pub qk_norm: Option<[QkNormTrace; 2]>,
    /// The norms after attention and after the feed-forward block. The accumulators in the layer's
    /// `attn` and `ffn` are then the products of the norm's output with the limbs of the gains.
    pub post_norms: Option<[PostNormTrace; 2]>,
    /// The mixture of experts. The layer's `gate`, `act`, `up` and `inner` are then empty.
    pub experts: Option<ExpertsTrace>,
    /// The pass, if it covers only some token blocks.
    pub pass: Option<Pass>,
}

/// Trace of the norm of the queries or the keys. Channels are in proof order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QkNormTrace {
    /// The norm of `256 y`. If each head has its own, the per-row values are indexed by
    /// `[head][row]`.
    pub norm: NormTrace,
    /// The gain G of each channel.
    pub gains: Vec<i32>,
    /// The result `floor((G u + 2^13) / 2^14)`, before any rotation.
    pub scaled: Vec<i16>,
}

/// Trace of the norm of a branch's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PostNormTrace {
    /// The branch's projection, added to a stream of zeros.
    pub branch: ResidualAddTrace,
    /// The norm of `branch.x`.
    pub norm: NormTrace,
    /// The leading 12 bits of the norm's remainders, if the post-norm keeps them.
    pub fractions: Vec<i16>,
    /// The gain of each channel.
    pub gains: Vec<i32>,
}

/// Trace of a mixture of experts, up to the inputs of its down projection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpertsTrace {
    /// The router's accumulators with their biases, for the padded number of experts.
    pub router: Vec<i32>,
    /// The normaliser of each row's softmax.
    pub lambda: Vec<i32>,
    /// Slot `i` holds each row's expert with the `i`-th largest logit.
    pub slots: Vec<SlotTrace>,
}

/// Trace of one slot, in which every row runs through one expert.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlotTrace {
    /// The expert of each row.
    pub expert: Vec<u32>,
    /// That expert's weight, in `[0, 2^15]`.
    pub weight: Vec<i32>,
    /// Gate projection.
    pub gate: ProjectionTrace,
    /// The biases of the gate and up projections, which their accumulators exclude. Empty if the
    /// experts have none.
    pub biases: [Vec<i32>; 2],
    /// The gate times the weight, if the experts scale their input.
    pub scaled: Vec<i16>,
    /// The up projection after its clamp, if it has one.
    pub clamped: Vec<i16>,
    /// Activation of the gate.
    pub act: Vec<i32>,
    /// Up projection.
    pub up: ProjectionTrace,
    /// The up projection times the weight, with four fractional bits.
    pub weighted: Vec<i32>,
    /// Inputs of the down projection.
    pub inner: Vec<i32>,
}
