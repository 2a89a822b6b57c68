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
/// The same if the LogUp tree is computed in tiles.
const MIN_WORKING_MEMORY_FACTOR: usize = 3;
/// The same with the smallest tiles. A sumcheck's bound columns take about half of their size.
const STARVED_MEMORY_FACTOR: usize = 2;
/// Working memory per leaf of a tree: a batch of 64 codewords, hash states and nodes.
const ENCODING_BYTES_PER_LEAF: usize = 448;
/// Memory for one tree of a link's indexed scores.
const SCORE_TREE_BYTES: usize = 1 << 30;

/// Returns the most bytes of a model's weights that a device of this size should keep.
#[must_use]
pub fn weight_cache_bytes(device_bytes: usize, registered: &Registered) -> usize {
    device_bytes / PipelineSettings::of(registered).weights_divisor
}

/// Returns the working memory of one span in flight, whose LogUp tree takes `tree_bytes` without tiles.
pub(super) fn in_flight_bytes(
    witness_bytes: usize,
    tree_bytes: usize,
    log_n: u32,
    is_link: bool,
) -> usize {
    let trees = tree_bytes + usize::from(is_link) * SCORE_TREE_BYTES;
    (MIN_WORKING_MEMORY_FACTOR * witness_bytes + trees).max(ENCODING_BYTES_PER_LEAF << log_n)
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

    /// Returns the bytes of weights that may stay. Those of other groups stay only if the lookups
    /// then need no tiles.
    pub(crate) fn weight_limit(&self, available: usize) -> usize {
        self.remainder(available, MIN_WORKING_MEMORY_FACTOR)
            .min(self.weight_bytes)
            .max(self.remainder(available, WORKING_MEMORY_FACTOR))
    }
}
