//! Describes attention heads as a checkpoint stores them. The circuits have one shape of heads for
//! all layers, in which channel `i` rotates with `i + head_dim / 2`. Other heads are reordered,
//! repeated and padded to that shape, and a pair that does not rotate gets the frequency zero.

use super::DecoderSpec;
use obelysk_protocol::circuit::descriptor::Latents;
use std::ops::Range;

/// The heads of one layer of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredHeads {
    /// Channels of a query or key head.
    pub dim: usize,
    /// Number of key and value heads.
    pub kv_heads: usize,
    /// The channels that rotate, which are a head's first or last.
    pub rotary: Range<usize>,
    /// Whether a rotary pair is two neighbouring channels, rather than one from each half.
    pub rotates_neighbours: bool,
    /// Whether the keys' projection also gives the values.
    pub keys_are_values: bool,
    /// Channels of a value head, unless the model has latents.
    pub value_dim: usize,
}

impl StoredHeads {
    /// Returns heads in the circuits' order.
    pub const fn plain(dim: usize, kv_heads: usize) -> Self {
        Self {
            dim,
            kv_heads,
            rotary: 0..dim,
            rotates_neighbours: false,
            keys_are_values: false,
            value_dim: dim,
        }
    }

    /// Returns the stored channel for each of `head_dim` channels of a query or key. Padding has none.
    pub fn sources(&self, head_dim: usize) -> Vec<Option<usize>> {
        let rotated = self.rotary.len() / 2;
        let others = self.dim / 2 - rotated;
        let first_other = self.rotary.end % self.dim;
        let source = |side: usize, pair: usize| match pair.checked_sub(rotated) {
            None if self.rotates_neighbours => Some(self.rotary.start + 2 * pair + side),
            None => Some(self.rotary.start + side * rotated + pair),
            Some(other) => (other < others).then_some(first_other + side * others + other),
        };
        let half = head_dim / 2;
        (0..head_dim).map(|c| source(c / half, c % half)).collect()
    }
}

/// The sizes of latent attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LatentSpec {
    /// Channels of the queries' latent.
    pub query_rank: usize,
    /// Channels of the latent of the keys and values.
    pub kv_rank: usize,
    /// Channels of the rotary key that all heads share.
    pub rotary_dim: usize,
    /// Channels of a head's own key.
    pub unrotated_dim: usize,
    /// Channels of a head's value.
    pub value_dim: usize,
}

impl LatentSpec {
    /// Largest size, which is that of a part in the circuits.
    pub(crate) const MAX_CHANNELS: usize = Latents::MAX_CHANNELS as usize;
    /// The epsilon of the latents' norms, which no setting changes.
    pub const NORM_EPS: f64 = 1e-6;
    /// The shared key is padded to at most this block, which is wide enough for any tile.
    const MAX_BLOCK: usize = 512;

    /// Returns the parts, with epsilons of zero. The shared key is padded to the others' blocks,
    /// because it would otherwise shrink the tiles of the whole model.
    pub fn shape(&self) -> Latents {
        let block = 1 << (self.query_rank | self.kv_rank | Self::MAX_BLOCK).trailing_zeros();
        let channels = [
            self.query_rank,
            self.kv_rank,
            self.rotary_dim.next_multiple_of(block),
        ];
        Latents::new(channels.map(|n| n as u32), [0; 2])
    }

    /// Returns the constant gain that the float model gives a norm of `channels` latents. Each part is
    /// then as long as a norm of all latents would be, so that their integers share one unit.
    pub fn gain(&self, channels: usize) -> f32 {
        (self.shape().width() as f32 / channels as f32).sqrt()
    }
}

impl DecoderSpec {
    /// Returns the checkpoint's heads in layer `l`.
    pub fn stored_heads(&self, l: usize) -> StoredHeads {
        let listed = self.extras.stored_heads.get(self.transformer_layer(l));
        listed.cloned().unwrap_or_else(|| StoredHeads {
            rotates_neighbours: self.layout().rotates_neighbours,
            ..StoredHeads::plain(self.head_dim, self.kv_heads)
        })
    }

    /// Returns the number of inputs of the query, key and value matrices.
    pub fn attention_inputs(&self) -> usize {
        self.extras
            .latents
            .map_or(self.width, |latents| latents.shape().width())
    }

    /// Returns the number of weights in the matrices of attention, with any padding.
    pub fn attention_weights(&self) -> u64 {
        let [queries, keys] = [self.heads, self.kv_heads].map(|n| n as u64 * self.head_dim as u64);
        let inputs = self.attention_inputs() as u64;
        let latents = self.extras.latents.map_or(0, |_| inputs);
        let readers = (queries + 2 * keys).saturating_mul(inputs);
        let gates = u64::from(self.is_hybrid()) * queries;
        readers.saturating_add((queries + gates + latents).saturating_mul(self.width as u64))
    }
}
