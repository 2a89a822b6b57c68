//! Divides every layer of a model among the GPUs of tensor-parallel generation.
//!
//! A GPU gets whole KV heads with their query heads, channels of each feed-forward block or expert,
//! and tokens of the vocabulary. Heads often do not divide evenly, so a GPU with fewer heads gets
//! more channels. Any of the three may be empty: the GPU then adds zeros to that sum. The key heads
//! of a delta slice are divided like KV heads.

use super::kernels::STEP_INPUTS;
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::ops::Range;

/// Tokens that one thread of `choose_tokens` compares. They share a call of the random number
/// generator, so no slice begins among them.
pub(super) const TOKENS_PER_THREAD: usize = 4;

/// One GPU's part of every layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slice {
    index: usize,
    count: usize,
    heads: Fraction,
    channels: Fraction,
}

/// The interval from `start / whole` to `end / whole`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fraction {
    start: u64,
    end: u64,
    whole: u64,
}

impl Fraction {
    const ALL: Self = Self::even(0, 1);

    const fn even(index: usize, count: usize) -> Self {
        Self {
            start: index as u64,
            end: index as u64 + 1,
            whole: count as u64,
        }
    }

    /// Returns this fraction of `0..len`, cut at multiples of `unit`.
    fn of(self, len: usize, unit: usize) -> Range<usize> {
        let cut = |at: u64| {
            let units = (len.div_ceil(unit) as u128 * u128::from(at)).div_ceil(self.whole.into());
            (units as usize * unit).min(len)
        };
        cut(self.start)..cut(self.end)
    }
}

impl Slice {
    /// The slice of a GPU that holds whole layers.
    pub(crate) const WHOLE: Self = Self {
        index: 0,
        count: 1,
        heads: Fraction::ALL,
        channels: Fraction::ALL,
    };

    /// Returns the slices of `gpus` GPUs. They have about equal bytes, unless the heads of some
    /// outweigh all the channels of others.
    #[must_use]
    pub(crate) fn all(model: &Int16Model, gpus: usize) -> Vec<Self> {
        let kv_heads = model.kv_heads as usize;
        let heads = |index| Fraction::even(index, gpus);
        let head_counts: Vec<u64> = (0..gpus)
            .map(|index| heads(index).of(kv_heads, 1).len() as u64)
            .collect();
        let most_heads = head_counts.iter().copied().max().unwrap_or(0);
        let weights = WeightCounts::of(model);
        // The GPUs that lack a head catch up first, and all GPUs share the remaining channels.
        let lag = |heads: &u64| (most_heads - heads) * weights.per_kv_head;
        let remaining = (weights.feed_forward).saturating_sub(head_counts.iter().map(lag).sum());
        let even_share = remaining / gpus.max(1) as u64 + 1;
        let shares = head_counts.iter().map(|heads| lag(heads) + even_share);
        let whole = shares.clone().sum();
        let mut end = 0;
        let slice = |(index, share)| {
            let start = end;
            end += share;
            Self {
                index,
                count: gpus,
                heads: heads(index),
                channels: Fraction { start, end, whole },
            }
        };
        shares.enumerate().map(slice).collect()
    }

    /// Returns whether this is the slice of the GPU that returns hidden states.
    #[must_use]
    pub(crate) const fn is_first(self) -> bool {
        self.index == 0
    }

    /// Returns the slice's KV heads, of a model that has `kv_heads`.
    #[must_use]
    pub(crate) fn kv_heads(self, kv_heads: usize) -> Range<usize> {
        self.heads.of(kv_heads, 1)
    }

    /// Returns the slice's channels of a feed-forward block, or of an expert, that has `inner`.
    #[must_use]
    pub(crate) fn channels(self, inner: usize) -> Range<usize> {
        self.channels.of(inner, self.unit(inner, 1))
    }

    /// Returns the slice's tokens of a vocabulary of this size.
    #[must_use]
    pub(crate) fn tokens(self, vocab: usize) -> Range<usize> {
        Fraction::even(self.index, self.count).of(vocab, self.unit(vocab, TOKENS_PER_THREAD))
    }

    /// Returns where `len` items may be cut: after whole steps of a matrix product, so that no row
    /// needs padding, unless there are too few of them.
    const fn unit(self, len: usize, smallest: usize) -> usize {
        if len >= self.count * STEP_INPUTS {
            STEP_INPUTS
        } else {
            smallest
        }
    }
}

/// The numbers of weights that slices divide, over all layers.
#[derive(Default)]
struct WeightCounts {
    per_kv_head: u64,
    feed_forward: u64,
}

impl WeightCounts {
    fn of(model: &Int16Model) -> Self {
        let width = u64::from(model.width);
        let group = model.order().group() as u64;
        let mut counts = Self::default();
        for layer in &model.layers {
            let spec = layer;
            if spec.has_attention() {
                let inputs = spec.attention_inputs(model) as u64;
                // The output projection, and any gate, have a row of the stream for each channel.
                let mix_weights = (1 + u64::from(spec.has_output_gate())) * width;
                counts.per_kv_head +=
                    u64::from(model.head_dim) * ((group + 2) * inputs + group * mix_weights);
            }
            if spec.has_feed_forward() {
                let experts = spec.features.experts.map_or(1, |e| u64::from(e.count));
                let matrices = experts * (2 + u64::from(spec.gated.is_some()));
                counts.feed_forward += matrices * width * u64::from(spec.inner_width(model));
                counts.feed_forward += 3 * width * u64::from(spec.features.dense_channels());
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_model::toy::{self, Int16Toy};

    #[test]
    fn slices_cover_everything_once() {
        let model = toy::int16(&Int16Toy {
            kv_heads: 3,
            ..Int16Toy::default()
        });
        for gpus in 1..=9 {
            let slices = Slice::all(toy::int16_of(&model), gpus);
            for len in [1, 3, 19, 64, 200, 2880, 128_256] {
                for range_of in [Slice::kv_heads, Slice::channels, Slice::tokens] {
                    let covered = slices.iter().flat_map(|&slice| range_of(slice, len));
                    assert!(covered.eq(0..len), "{len} on {gpus} GPUs");
                }
                let mut tokens = slices.iter().map(|slice| slice.tokens(len));
                assert!(tokens.all(|ids| ids.is_empty() || ids.start % TOKENS_PER_THREAD == 0));
            }
        }
    }
}
