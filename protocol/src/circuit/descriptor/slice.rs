//! Describes *slices*: entries of [`Int16Model::layers`] that hold only a part of a transformer
//! layer, so that no node needs all its weights (`docs/specification/layer-features.md`, "Slices").

use super::Int16Model;

/// The part of a transformer layer that an `Int16Layer` holds. In every slice,
/// `Int16Layer::attn_norm` is the norm that it reads, and the fields of the absent block are
/// ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Slice {
    /// Attention alone.
    Attention,
    /// Some inner channels of a feed-forward block, or of each of its experts.
    FeedForward {
        /// Number of inner channels, in place of [`Int16Model::ffn`].
        inner: u32,
        /// Whether the slice reads the same normalised stream as the feed-forward slice before it,
        /// rather than the norm of the stream that it adds to.
        shares_norm: bool,
    },
    /// The gated delta rule alone: a recurrent state in place of attention.
    Delta,
}

impl Int16Model {
    /// Returns whether layer `index` reads the same normalised stream as the layer before it.
    #[must_use]
    pub fn shares_norm(&self, index: usize) -> bool {
        let layer = self.layers.get(index);
        layer.is_some_and(|layer| layer.shares_norm())
    }

    /// Returns the number of values per token in the hidden state that enters layer `index`, or the
    /// head. A shared norm follows the residual stream, because it cannot be computed from it.
    #[must_use]
    pub fn state_width(&self, index: usize) -> usize {
        (self.width as usize) << usize::from(self.shares_norm(index))
    }
}
