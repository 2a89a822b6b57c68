//! Divides a GPU's memory between the running span, weights and waiting witnesses.
//!
//! A layer group plans from the memory that is really free before each span, because generation
//! and other jobs share the GPU. The span comes first, then the retained products of witnesses that
//! do not fit, then the group's weights, then its witnesses: recomputing a witness is quicker than
//! uploading its weights again.

use super::settings::PipelineSettings;
use obelysk_protocol::verifier::registered::Registered;

/// Divisor that gives a share of a device's dedicated memory. Cached witnesses and the working
/// memory for one segment each get at least this share.
pub(crate) const DEVICE_MEMORY_DIVISOR: usize = 4;
/// Working memory for one segment, as a multiple of its witness size. The LogUp tree alone takes
/// up to nine times that size.
pub(super) const WORKING_MEMORY_FACTOR: usize = 12;
/// The same if the LogUp tree is computed in tiles. Binding a variable doubles a column's size.
const MIN_WORKING_MEMORY_FACTOR: usize = 3;
/// The same with the smallest tiles. Only the columns of chips are bound, and those are fewer than
/// half.
const STARVED_MEMORY_FACTOR: usize = 2;
/// Working memory per leaf of a tree: a batch of 64 codewords, hash states and nodes.
const ENCODING_BYTES_PER_LEAF: usize = 448;

/// Returns the most bytes of a model's weights that a device of this size should keep.
#[must_use]
pub fn weight_cache_bytes(device_bytes: usize, registered: &Registered) -> usize {
    device_bytes / PipelineSettings::of(registered).weights_divisor
}

/// The device memory that the next step of a span needs.
pub(super) struct SpanNeeds {
    pub witness_bytes: usize,
    /// Whether the witness is in memory already.
    pub has_witness: bool,
    /// log2 of the length of a codeword.
    pub log_n: u32,
    /// The weights of the group that this device should keep.
    pub weight_bytes: usize,
}

impl SpanNeeds {
    /// Returns what the step leaves of `available` bytes, with this factor of working memory.
    fn remainder(&self, available: usize, factor: usize) -> usize {
        let working = (factor * self.witness_bytes).max(ENCODING_BYTES_PER_LEAF << self.log_n);
        available.saturating_sub(working + usize::from(!self.has_witness) * self.witness_bytes)
    }

    /// Returns whether the step and the weights fit. `available` counts free memory and weights.
    pub(crate) fn fit(&self, available: usize) -> bool {
        self.remainder(available, MIN_WORKING_MEMORY_FACTOR) >= self.weight_bytes
    }

    /// Returns whether the step might not fit even if all other weights are evicted.
    pub(crate) fn is_starved(&self, available: usize) -> bool {
        self.remainder(available, STARVED_MEMORY_FACTOR) == 0
    }

    /// Returns how much of `free` bytes the next span's LogUp tree may take while this span is
    /// finished. That memory cannot be evicted, so this leaves twice the least working memory, and
    /// room to load all of the group's weights.
    pub(crate) fn spare_bytes(&self, free: usize) -> usize {
        self.remainder(free, 2 * MIN_WORKING_MEMORY_FACTOR)
            .saturating_sub(self.weight_bytes)
    }

    /// Returns the bytes of weights that may stay. Those of other groups stay only if the lookups
    /// then need no tiles.
    pub(crate) fn weight_limit(&self, available: usize) -> usize {
        self.remainder(available, MIN_WORKING_MEMORY_FACTOR)
            .min(self.weight_bytes)
            .max(self.remainder(available, WORKING_MEMORY_FACTOR))
    }
}
