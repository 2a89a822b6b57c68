//! Cuts large transformer layers into *slices*: attention, followed by ranges of the feed-forward
//! block's inner channels. The slices then are the layers of the [`DecoderSpec`], so nothing ever
//! loads a whole transformer layer.

use super::{DecoderSpec, ExpertConfig, ImportError};
use obelysk_protocol::circuit::descriptor::Slice;
use obelysk_protocol::circuit::encode::MAX_LAYERS;
use std::ops::Range;

/// Smallest step in which inner channels are cut. Narrower slices would shrink the tiles of the
/// whole weight commitment.
pub(super) const MIN_CHANNELS: usize = 16;
/// The mixture that stands for a shared expert with a gate. The sigmoid of a logit is its softmax
/// against a logit of zero, which belongs to a second expert whose weights are all zero.
const GATED_SHARED_EXPERT: ExpertConfig = ExpertConfig::new(2, 2, true);

/// A block of a transformer layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block {
    /// Self-attention, or the delta rule in its place.
    Attention,
    /// A feed-forward block without experts.
    Dense,
    /// The router and the routed experts.
    Experts,
    /// A dense block that follows the experts and has the same input.
    SharedExpert,
}

/// A block of the checkpoint, or some of its inner channels.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Part {
    /// Index of the transformer layer.
    pub layer: usize,
    /// The block within that layer.
    pub block: Block,
    /// The selected inner channels. Empty for attention.
    pub channels: Range<usize>,
    /// Number of inner channels of the whole block, with padding.
    pub inner: usize,
}

impl Part {
    pub(super) const fn whole(layer: usize, block: Block, inner: usize) -> Self {
        Self {
            layer,
            block,
            channels: 0..inner,
            inner,
        }
    }
}

impl DecoderSpec {
    /// Most weights in a layer or slice, unless [the user chooses](Self::with_slice_weights).
    pub const DEFAULT_SLICE_WEIGHTS: u64 = 1 << 30;

    /// Returns whether the [layers](Self::layers) are slices. Either all are, or none.
    #[must_use]
    pub fn is_sliced(&self) -> bool {
        self.part(0).is_some()
    }

    /// Returns the number of layers in the checkpoint.
    #[must_use]
    pub fn transformer_layers(&self) -> usize {
        self.layers
            .checked_sub(1)
            .map_or(0, |last| self.transformer_layer(last) + 1)
    }

    /// Returns the checkpoint's layer that layer `l` belongs to.
    pub fn transformer_layer(&self, l: usize) -> usize {
        self.part(l).map_or(l, |part| part.layer)
    }

    /// Returns what layer `l` is limited to, if it is a slice.
    #[must_use]
    pub fn slice(&self, l: usize) -> Option<Slice> {
        self.part(l).map(|part| match part.block {
            Block::Attention if self.delta_heads_of(part.layer).is_some() => Slice::Delta,
            Block::Attention => Slice::Attention,
            block => Slice::FeedForward {
                inner: part.channels.len() as u32,
                shares_norm: part.channels.start > 0 || block == Block::SharedExpert,
            },
        })
    }

    /// Returns whether layer `l` has attention.
    #[must_use]
    pub fn has_attention(&self, l: usize) -> bool {
        matches!(self.slice(l), None | Some(Slice::Attention))
    }

    /// Returns whether layer `l` has a feed-forward block, or a slice of one.
    #[must_use]
    pub fn has_feed_forward(&self, l: usize) -> bool {
        matches!(self.slice(l), None | Some(Slice::FeedForward { .. }))
    }

    /// Returns whether layer `l` reads the same normalised stream as the layer before it.
    #[must_use]
    pub fn shares_norm(&self, l: usize) -> bool {
        matches!(self.slice(l), Some(Slice::FeedForward { shares_norm, .. }) if shares_norm)
    }

    /// Returns the number of channels that enter layer `l`, or the head: the residual stream,
    /// followed by a shared norm without its gain.
    #[must_use]
    pub fn state_width(&self, l: usize) -> usize {
        self.width << usize::from(self.shares_norm(l))
    }

    /// Returns the configuration with the inner width, experts, sinks and QK norm of layer `l`.
    /// The result describes only that layer, which keeps its index.
    #[must_use]
    pub fn layer_config(&self, l: usize) -> Self {
        let mut config = self.clone();
        config.extras.has_sinks = self.layer_has_sinks(l);
        let Some(part) = self.part(l) else {
            return config;
        };
        let has_attention = self.has_attention(l);
        if self.has_feed_forward(l) {
            config.ffn = part.channels.len();
        }
        let is_rotated = self.layer_rope(l) == self.rope;
        config.qk_norm &= has_attention && (is_rotated || !self.layout().qk_norm_follows_rotation);
        config.extras.latents = self.extras.latents.filter(|_| has_attention);
        config.extras.experts = self.experts_of(part.block);
        config
    }

    /// Returns the number of weights in the matrices of layer `l`.
    #[must_use]
    pub fn layer_weights(&self, l: usize) -> u64 {
        self.total_weights(&self.layer_parts(l))
    }

    /// Returns the model with slices of at most `max_weights` weights, or with whole layers if they
    /// are no larger. Attention and 16 inner channels are never split, and so may exceed the limit.
    /// Hybrids, and models with shared experts or with dense layers among sparse ones, are always
    /// sliced.
    ///
    /// # Errors
    /// Fails if layers above the limit cannot be sliced, or if there would be too many slices.
    pub fn with_slice_weights(&self, max_weights: u64) -> Result<Self, ImportError> {
        let blocks: Vec<Part> = (0..self.layers)
            .flat_map(|l| self.layer_parts(l))
            .filter(|part| part.channels.start == 0)
            .map(|part| Part::whole(part.layer, part.block, part.inner))
            .collect();
        let mut layers = blocks.chunk_by(|a, b| a.layer == b.layer);
        let is_dense = |part: &Part| matches!(part.block, Block::Dense | Block::SharedExpert);
        let is_mixed = self.is_hybrid() || self.experts().is_some() && blocks.iter().any(is_dense);
        if !is_mixed && layers.all(|layer| self.total_weights(layer) <= max_weights) {
            return Ok(self.with_parts(Vec::new()));
        }
        let error = |found: String| ImportError::OtherWeights {
            folder: self.architecture.clone().into(),
            found,
        };
        if self.post_norms || !self.gated {
            return Err(error(
                "cannot be sliced, because slices need a gated feed-forward block \
                 without a norm after it; remove --slice-weights"
                    .to_owned(),
            ));
        }
        let parts = blocks.iter().flat_map(|block| self.cut(block, max_weights));
        let parts: Vec<Part> = parts.take(MAX_LAYERS + 1).collect();
        if parts.len() > MAX_LAYERS {
            return Err(error(format!(
                "would have more than {MAX_LAYERS} slices of at most {max_weights} weights; raise \
                 --slice-weights"
            )));
        }
        Ok(self.with_parts(parts))
    }

    /// Returns the feed-forward block of layer `l`, or its slice of one.
    pub fn feed_forward_part(&self, l: usize) -> Option<Part> {
        self.layer_parts(l)
            .pop()
            .filter(|part| part.block != Block::Attention)
    }

    /// Returns the mixture that computes a block, if one does.
    fn experts_of(&self, block: Block) -> Option<ExpertConfig> {
        match block {
            Block::Experts => self.experts(),
            Block::SharedExpert => self.layout().shared_gate.map(|_| GATED_SHARED_EXPERT),
            Block::Attention | Block::Dense => None,
        }
    }

    fn layer_parts(&self, l: usize) -> Vec<Part> {
        if let Some(part) = self.part(l) {
            return vec![part];
        }
        let block = self.experts().map_or(Block::Dense, |_| Block::Experts);
        vec![
            Part::whole(l, Block::Attention, 0),
            Part::whole(l, block, self.ffn),
        ]
    }

    fn total_weights(&self, parts: &[Part]) -> u64 {
        let weights = parts
            .iter()
            .map(|part| match self.delta_heads_of(part.layer) {
                Some(heads) if part.block == Block::Attention => heads.weights(self.width),
                _ => self.block_weights(part.block, part.channels.len()),
            });
        weights.fold(0, u64::saturating_add)
    }

    fn block_weights(&self, block: Block, channels: usize) -> u64 {
        let dense = channels as u64 * if self.gated { 3 } else { 2 };
        let rows = match (block, self.experts()) {
            (Block::Attention, _) => return self.attention_weights(),
            // Each expert also has a row in the router.
            (Block::Experts, Some(experts)) => {
                experts.count as u64 * (dense + 1) + 3 * self.extras.dense_block.unwrap_or(0) as u64
            }
            _ => (self.experts_of(block)).map_or(dense, |gated| gated.count as u64 * (dense + 1)),
        };
        rows.saturating_mul(self.width as u64)
    }

    /// Cuts a block into slices. All but the last have a power of two of channels, which the
    /// circuits need not pad.
    fn cut(&self, whole: &Part, max_weights: u64) -> impl Iterator<Item = Part> {
        let mut step = whole.inner.max(1);
        while step > MIN_CHANNELS && self.block_weights(whole.block, step) > max_weights {
            step = step.next_power_of_two() / 2;
        }
        // The padding after the bias channel needs no slices of its own.
        let used = self
            .bias_channel()
            .map_or(whole.inner, |channel| whole.inner.min(channel + 1));
        (0..used.max(1)).step_by(step).map(move |start| Part {
            channels: start..whole.inner.min(start + step),
            ..whole.clone()
        })
    }

    /// Returns a mixture of experts with a slice for each block. `dense` gives the inner width of
    /// the layers without experts. The others have a shared expert of `shared` channels, unless
    /// that is 0.
    pub(super) fn with_blocks(
        &self,
        dense: impl Fn(usize) -> Option<usize>,
        shared: usize,
    ) -> Self {
        let mut parts = Vec::new();
        for l in 0..self.layers {
            parts.push(Part::whole(l, Block::Attention, 0));
            if let Some(inner) = dense(l) {
                parts.push(Part::whole(l, Block::Dense, inner));
            } else {
                parts.push(Part::whole(l, Block::Experts, self.ffn));
                parts.extend((shared > 0).then(|| Part::whole(l, Block::SharedExpert, shared)));
            }
        }
        self.with_parts(parts)
    }

    /// Returns the model with these slices as its layers, or with whole layers if there are none.
    pub(super) fn with_parts(&self, parts: Vec<Part>) -> Self {
        let is_first = |&l: &usize| {
            self.part(l)
                .is_none_or(|part| part.block == Block::Attention)
        };
        let mut windows: Vec<_> = (0..self.layers)
            .filter(is_first)
            .map(|l| self.windows.get(l).copied().flatten())
            .collect();
        if !parts.is_empty() {
            let window =
                |part: &Part| windows[part.layer].filter(|_| part.block == Block::Attention);
            windows = parts.iter().map(window).collect();
        }
        let mut config = Self {
            layers: windows.len(),
            windows,
            ..self.clone()
        };
        config.extras.parts = parts;
        config
    }
}
