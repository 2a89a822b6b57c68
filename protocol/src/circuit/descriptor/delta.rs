//! Describes a *delta slice*: a layer with a recurrent state in place of attention
//! (`docs/specification/delta-rule.md`).

use super::{Descriptor, HeadOrder, Int16Layer, Int16Model, MAX_SEQUENCES};
use crate::circuit::shape::Blocks;
use std::ops::Range;

/// The shape and the scales of the gated delta rule in one layer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeltaRule {
    /// Number of heads of queries and keys. It divides the number of [`Self::heads`].
    pub key_heads: u32,
    /// Number of channels in each head: a power of two.
    pub head_dim: u32,
    /// The results of the convolutions of queries, keys and values.
    pub convolutions: [WrappedScale; 3],
    /// The projections that decide a token's decay and strength.
    pub gates: WrappedScale,
    /// The epsilons of the norms of queries and keys. They read 256 times the SiLU.
    pub eps: [u64; 2],
    /// The value heads. Head h reads key head `h % key_heads`.
    pub heads: Vec<DeltaHead>,
}

/// The rounding of an accumulator to 16 bits. A result that does not fit wraps around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WrappedScale {
    /// Number of bits that are rounded off.
    pub shift: u8,
    /// Number of fractional bits of the result.
    pub fraction: u8,
}

impl WrappedScale {
    /// Creates the scale.
    #[must_use]
    pub const fn new(shift: u8, fraction: u8) -> Self {
        Self { shift, fraction }
    }
}

/// The constants of one value head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeltaHead {
    /// The bias on the accumulator of the decay's projection.
    pub bias: i32,
    /// M: the softplus of that projection is multiplied by `2^13 exp(-M / 1024)`.
    pub offset: u32,
    /// G: the head's updates and state have the unit of the values, times `64 / G`.
    pub gain: u32,
    /// The epsilon of the norm of the head's output, whose unit is a sixteenth of the state's.
    pub eps: u64,
}

impl DeltaHead {
    /// Largest `offset`.
    pub const MAX_OFFSET: u32 = (1 << 15) - 1;
    /// Largest `gain`.
    pub const MAX_GAIN: u32 = 1023;

    /// Creates the head.
    #[must_use]
    pub const fn new(bias: i32, offset: u32, gain: u32, eps: u64) -> Self {
        Self {
            bias,
            offset,
            gain,
            eps,
        }
    }
}

impl DeltaRule {
    /// log2 of the number of positions in a *chunk*, for which the state is computed once.
    pub(crate) const CHUNK_LOG: usize = 6;
    /// Number of positions in a chunk.
    pub const CHUNK: usize = 1 << Self::CHUNK_LOG;
    /// Number of taps of the convolution.
    pub const TAPS: usize = 4;
    /// Most sequences in one proof. Each fills at least a chunk, so this bounds the circuit.
    pub(crate) const MAX_SEQUENCES: usize = 64;

    /// Creates the rule.
    #[must_use]
    pub const fn new(
        key_heads: u32,
        head_dim: u32,
        convolutions: [WrappedScale; 3],
        gates: WrappedScale,
        eps: [u64; 2],
        heads: Vec<DeltaHead>,
    ) -> Self {
        Self {
            key_heads,
            head_dim,
            convolutions,
            gates,
            eps,
            heads,
        }
    }

    /// Returns the order of the channels. Value heads take the place of attention's query heads.
    #[must_use]
    pub const fn order(&self) -> HeadOrder {
        HeadOrder {
            heads: self.heads.len() as u32,
            kv_heads: self.key_heads,
            head_dim: self.head_dim,
        }
    }

    /// Returns log2 of the number of heads in a *set*, which is one block of channels.
    #[must_use]
    pub const fn set_log(&self) -> usize {
        self.order().low_log()
    }

    /// Returns log2 of the number of channels in a head.
    #[must_use]
    pub const fn dim_log(&self) -> usize {
        self.order().part_log()
    }

    /// Returns the number of sets of key heads.
    #[must_use]
    pub const fn key_sets(&self) -> usize {
        self.order().blocks()
    }

    /// Returns the blocks of the values, one for each set.
    #[must_use]
    pub const fn value_blocks(&self) -> Blocks {
        Blocks {
            count: self.heads.len() >> self.set_log(),
            log: self.set_log() + self.dim_log(),
        }
    }

    /// Returns the *projected* blocks: those of the queries, the keys and the values.
    #[must_use]
    pub const fn projected_blocks(&self) -> Blocks {
        let values = self.value_blocks();
        Blocks {
            count: 2 * self.key_sets() + values.count,
            ..values
        }
    }

    /// Returns the projected blocks of the queries, of the keys and of the values.
    #[must_use]
    pub const fn projected_ranges(&self) -> [Range<usize>; 3] {
        let keys = self.key_sets();
        [
            0..keys,
            keys..2 * keys,
            2 * keys..self.projected_blocks().count,
        ]
    }

    /// Returns the blocks of the gates: each set's decays, and then each set's strengths. A set is
    /// repeated to fill a tile.
    #[must_use]
    pub fn gate_blocks(&self, model: &Int16Model) -> Blocks {
        Blocks {
            count: 2 * self.value_blocks().count,
            log: self.set_log().max(model.tile_n_log.min(31).into()),
        }
    }

    /// Returns the index of a head's channel, counted from the first block of its kind.
    #[must_use]
    pub const fn channel(&self, head: usize, channel: usize) -> usize {
        let set_log = self.set_log();
        let set = head >> set_log;
        (((set << self.dim_log()) + channel) << set_log) + (head - (set << set_log))
    }
}

impl Int16Layer {
    /// Returns whether the layer multiplies the output of attention, or of the delta rule, by a gate.
    #[must_use]
    pub const fn has_output_gate(&self) -> bool {
        self.features.output_gate || self.features.delta_rule.is_some()
    }
}

impl Int16Model {
    /// Returns whether any layer is a delta slice.
    #[must_use]
    pub fn is_hybrid(&self) -> bool {
        (self.layers.iter()).any(|layer| layer.features.delta_rule.is_some())
    }
}

impl Descriptor {
    /// See [`Int16Model::is_hybrid`].
    #[must_use]
    pub fn is_hybrid(&self) -> bool {
        self.int16().is_some_and(Int16Model::is_hybrid)
    }

    /// Returns the most sequences in one proof.
    #[must_use]
    pub fn max_sequences(&self) -> usize {
        if self.is_hybrid() {
            DeltaRule::MAX_SEQUENCES
        } else {
            MAX_SEQUENCES
        }
    }
}
