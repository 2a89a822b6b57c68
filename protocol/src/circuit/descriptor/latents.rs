//! Describes latent attention (`docs/specification/layer-features.md`, "Latents").

use super::NormShape;
use crate::circuit::shape::Blocks;
use std::ops::Range;

/// A projection of a layer's norm, which queries, keys and values read in its place. It has three
/// *parts*: for queries, for keys and values, and for the rotary key that all heads share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Latents {
    /// Number of channels in each part.
    pub channels: [u32; 3],
    /// The epsilons of the norms of the first two parts. The third has no norm.
    pub eps: [u64; 2],
}

impl Latents {
    /// Most channels in a part. A norm's sums of products of bytes stay below p with so many.
    pub const MAX_CHANNELS: u32 = 1 << 14;
    /// The prefix of each part's columns.
    pub const NAMES: [&str; 3] = ["q_latent", "kv_latent", "shared_key"];

    /// Creates the projection.
    #[must_use]
    pub const fn new(channels: [u32; 3], eps: [u64; 2]) -> Self {
        Self { channels, eps }
    }

    /// Returns the channels of each part.
    #[must_use]
    pub fn parts(&self) -> [Range<usize>; 3] {
        let mut end = 0usize;
        self.channels.map(|channels| {
            let start = end;
            end = start.saturating_add(channels as usize);
            start..end
        })
    }

    /// Returns the number of channels in all parts.
    #[must_use]
    pub fn width(&self) -> usize {
        self.parts()[2].end
    }

    /// Returns the largest blocks of channels of which none spans two parts.
    #[must_use]
    pub fn blocks(&self) -> Blocks {
        let [q, kv, shared] = self.channels;
        let log = (q | kv | shared).max(1).trailing_zeros() as usize;
        Blocks {
            count: self.width() >> log,
            log,
        }
    }

    /// Returns the shape of a norm over one part.
    #[must_use]
    pub fn norm_shape(&self, part: usize) -> NormShape {
        let log = self.blocks().log;
        NormShape::whole(Blocks {
            count: self.channels[part] as usize >> log,
            log,
        })
    }
}
