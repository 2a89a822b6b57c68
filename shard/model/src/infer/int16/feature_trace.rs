//! Defines the traces of a layer's optional features (`docs/specification/layer-features.md`). They
//! complement the layer's own trace and use the same layout: channel `c` of row `t` is at
//! `c * rows + t`.

use super::delta::DeltaTrace;
use super::pages::StateTrace;
use super::trace::{NormTrace, ProjectionTrace, ResidualAddTrace};
use obelysk_protocol::circuit::Pass;
use obelysk_protocol::circuit::descriptor::{Latents, NormSpec};
use obelysk_protocol::circuit::short_block::ShortBlock;

/// Trace of a layer's features. A field is `None` if the layer lacks that feature.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// The norm of the values, whose per-row values are indexed by `[head][row]`.
    pub value_norm: Option<NormTrace>,
    /// The latents, which have the rows of the keys.
    pub latents: Option<LatentsTrace>,
    /// The short block with which this trace and the layer's end, if its dropped rows were skipped.
    pub short_block: Option<ShortBlock>,
    /// The keys and values of the whole text, in a link of a continued proof.
    pub state: Option<StateTrace>,
    /// In fine attention, the weighted sums of the values' five low bits, laid out like the mix.
    pub low_sums: Option<Vec<i32>>,
    /// The norms after a dense block and after the experts beside it. The layer's `gate`, `act`, `up`
    /// and `inner` are then that block's, and the branch of the second post-norm is their sum.
    pub block_norms: Option<[PostNormTrace; 2]>,
    /// The recurrence of a delta slice. The layer's `gate`, `act` and `inner` are its output gate's.
    pub delta: Option<DeltaTrace>,
}

/// Trace of the latents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatentsTrace {
    /// The projection to each part.
    pub parts: [ProjectionTrace; 3],
    /// The norms of `256 y` for the first two parts.
    pub norms: [NormTrace; 2],
}

impl LatentsTrace {
    /// Cuts the projection into its parts, and normalises them with `norm`.
    pub fn new(
        spec: Latents,
        all: &ProjectionTrace,
        norm: fn(&NormSpec, &[i32], usize) -> NormTrace,
    ) -> Self {
        let rows = all.y.len() / spec.width();
        let parts = spec.parts().map(|part| {
            let cells = part.start * rows..part.end * rows;
            ProjectionTrace {
                acc: all.acc[cells.clone()].to_vec(),
                y: all.y[cells].to_vec(),
            }
        });
        let norms = [0, 1].map(|i| {
            let x: Vec<i32> = parts[i].y.iter().map(|&y| 256 * i32::from(y)).collect();
            norm(&NormSpec { eps: spec.eps[i] }, &x, rows)
        });
        Self { parts, norms }
    }

    /// Returns the input of the queries, keys and values.
    pub fn output(&self) -> Vec<i16> {
        [&self.norms[0].u[..], &self.norms[1].u, &self.parts[2].y].concat()
    }
}

/// One row's choice among groups of experts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupsTrace {
    /// The two best experts of each group, best first.
    pub members: Vec<[usize; 2]>,
    /// The active groups, best first.
    pub active: Vec<usize>,
}

/// Trace of the norm of the queries or the keys. Channels are in proof order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
pub struct ExpertsTrace {
    /// The router's accumulators with their biases, for the padded number of experts.
    pub router: Vec<i32>,
    /// The normaliser of each row's softmax.
    pub lambda: Vec<i32>,
    /// Slot `i` holds each row's expert with the `i`-th largest logit.
    pub slots: Vec<SlotTrace>,
    /// Each row's groups. Empty without sigmoid routing.
    pub groups: Vec<GroupsTrace>,
}

/// Trace of one slot, in which every row runs through one expert.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
