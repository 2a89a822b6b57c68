//! Describes which outputs of a projection share a norm, for the circuit and for its witnesses.

use super::{Bias, Int16Model};
use crate::circuit::shape::Blocks;

/// The columns of a projection's output, and the norms that cover them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NormShape {
    /// The blocks of channels, each of which is a column.
    pub blocks: Blocks,
    /// The blocks `i`, `i + groups`, … share their norms.
    pub groups: usize,
    /// Number of low bits of a channel that select one of those norms.
    pub heads_log: usize,
}

impl NormShape {
    /// Returns one norm over all channels.
    pub(super) const fn whole(blocks: Blocks) -> Self {
        Self {
            blocks,
            groups: 1,
            heads_log: 0,
        }
    }
}

impl Int16Model {
    /// Returns the shape of the norms of queries (`side` 0) or keys (1).
    #[must_use]
    pub fn qk_norm_shape(&self, side: usize, per_head: bool) -> NormShape {
        let blocks = self.blocks_of([Bias::Q, Bias::K][side]);
        if !per_head {
            return NormShape::whole(blocks);
        }
        NormShape {
            blocks,
            groups: blocks.count / self.qk_parts(),
            heads_log: self.order().low_log(),
        }
    }

    /// Returns the shape of the norms of the value heads.
    #[must_use]
    pub const fn value_norm_shape(&self) -> NormShape {
        let order = self.order();
        NormShape {
            blocks: Blocks {
                count: order.parts() * order.blocks(),
                log: order.part_log() + order.low_log(),
            },
            groups: order.blocks(),
            heads_log: order.low_log(),
        }
    }
}
