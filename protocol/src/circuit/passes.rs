//! Divides a proof into segments (`docs/specification/long-texts.md`).
//!
//! Attention's columns grow with the square of the text. Beyond [`MAX_TOKENS`], an int16 decoder's
//! layer is therefore proved in several *passes*, each a segment that applies the layer to some
//! token blocks and hands on the others unchanged. The passes run from the last block to the first,
//! so the earlier tokens, from which a pass computes its keys, still hold the layer's input.

use super::descriptor::{Descriptor, Int16Model, MAX_TOKENS};
use super::input::{PublicInput, TokenBlocks};
use super::int16::visible;
use std::ops::Range;

/// Maximum number of tokens in a proof with passes.
pub const MAX_LONG_TOKENS: usize = 16_384;
/// Maximum number of segments in such a proof. Each has two oracles, and one opening takes 4,096.
pub const MAX_SEGMENTS: usize = 1 << 11;
/// Widest head in such a proof, which bounds the verifier's table of rotations.
const MAX_HEAD_DIM: u32 = 1024;
/// Maximum number of pairs (block of queries, block of keys) in a pass: as many as in a text of
/// [`MAX_TOKENS`].
const MAX_PAIRS: usize = {
    let blocks = TokenBlocks::blocks(MAX_TOKENS).count;
    blocks * (blocks + 1) / 2
};

/// The segments of one proof: the embedding, the passes of each layer, and the head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segments {
    layers: usize,
    tokens: TokenBlocks,
    passes: usize,
}

impl Segments {
    /// Returns the segments of a proof of `tokens` tokens.
    #[must_use]
    pub fn new(descriptor: &Descriptor, tokens: usize) -> Self {
        let tokens = descriptor.int16().map_or(1, |_| tokens);
        Self::of_layers(descriptor.layer_count(), tokens)
    }

    /// Like [`Self::new`], for an int16 decoder with this many layers.
    #[must_use]
    pub fn of_layers(layers: usize, tokens: usize) -> Self {
        let tokens = TokenBlocks::blocks(tokens);
        Self {
            layers,
            tokens,
            passes: block_ranges(tokens.count).count(),
        }
    }

    /// Returns the number of segments.
    #[must_use]
    pub const fn count(self) -> usize {
        self.layers * self.passes + 2
    }

    /// Returns the number of passes of each layer.
    #[must_use]
    pub const fn passes(self) -> usize {
        self.passes
    }

    /// Returns the segment of the registration whose weights `segment` reads.
    #[must_use]
    pub const fn registered(self, segment: usize) -> usize {
        if segment < self.count() {
            segment.div_ceil(self.passes)
        } else {
            segment - self.layers * (self.passes - 1)
        }
    }

    /// Returns the first segment that reads the weights of this segment of the registration, or
    /// [`Self::count`] for the index after the head.
    #[must_use]
    pub fn first_of(self, registered: usize) -> usize {
        registered + registered.saturating_sub(1).min(self.layers) * (self.passes - 1)
    }

    /// Returns the first segment that reads the same weights as `segment`.
    #[must_use]
    pub const fn first_pass(self, segment: usize) -> usize {
        segment - segment.saturating_sub(1) % self.passes
    }

    /// Returns the first oracle of an aggregated opening that is the same as `oracle`. With several
    /// passes, every segment has two oracles: its weights, and then its values.
    #[must_use]
    pub(crate) const fn first_oracle(self, oracle: usize) -> usize {
        if oracle.is_multiple_of(2) {
            2 * self.first_pass(oracle / 2)
        } else {
            oracle
        }
    }

    /// Returns the pass that receives the output of `segment`. The head counts as the first pass of
    /// one more layer.
    #[must_use]
    pub fn pass_after(self, segment: usize) -> Pass {
        let blocks = block_ranges(self.tokens.count).nth(segment % self.passes);
        Pass {
            layer: segment / self.passes,
            tokens: self.tokens,
            blocks: blocks.unwrap_or_default(),
        }
    }

    /// Returns the pass of a segment, or `None` for the embedding and the head.
    #[must_use]
    pub fn pass(self, segment: usize) -> Option<Pass> {
        Some(self.pass_after(segment.checked_sub(1)?)).filter(|pass| pass.layer < self.layers)
    }
}

/// Returns the token blocks of each pass of a layer. Block b is paired with `b + 1` blocks of keys.
fn block_ranges(mut end: usize) -> impl Iterator<Item = Range<usize>> {
    std::iter::from_fn(move || {
        let mut start = end.checked_sub(1)?;
        let mut pairs = end;
        while start > 0 && pairs + start <= MAX_PAIRS {
            pairs += start;
            start -= 1;
        }
        Some(start..std::mem::replace(&mut end, start))
    })
}

/// The application of one layer to some of a proof's token blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pass {
    /// Index of the layer.
    pub layer: usize,
    /// All token blocks of the proof.
    pub tokens: TokenBlocks,
    /// The blocks to which the layer is applied. Later ones already hold its output.
    pub blocks: Range<usize>,
}

impl Pass {
    /// Returns the pass that applies a layer to all `tokens` tokens.
    #[must_use]
    pub const fn whole(layer: usize, tokens: usize) -> Self {
        let tokens = TokenBlocks::blocks(tokens);
        Self {
            layer,
            tokens,
            blocks: 0..tokens.count,
        }
    }

    /// Returns the rows of some token blocks.
    #[must_use]
    pub const fn rows_of(&self, blocks: &Range<usize>) -> Range<usize> {
        blocks.start << self.tokens.log..blocks.end << self.tokens.log
    }

    /// Returns the rows to which the layer is applied.
    #[must_use]
    pub const fn rows(&self) -> Range<usize> {
        self.rows_of(&self.blocks)
    }

    /// Returns the number of values in the hidden state that enters this pass.
    #[must_use]
    pub fn input_len(&self, model: &Int16Model) -> usize {
        self.state_len(model, self.blocks.end)
    }

    /// Returns the number of values in the hidden state that leaves it.
    #[must_use]
    pub fn output_len(&self, model: &Int16Model) -> usize {
        self.state_len(model, self.blocks.start)
    }

    /// Returns the size of a state whose first `pending` blocks still hold the layer's input. It
    /// includes the norms of all blocks if any block needs its own.
    fn state_len(&self, model: &Int16Model, pending: usize) -> usize {
        let input = (pending > 0).then(|| model.state_width(self.layer));
        let output = (pending < self.tokens.count).then(|| model.state_width(self.layer + 1));
        input
            .max(output)
            .unwrap_or(0)
            .saturating_mul(self.tokens.rows())
    }

    /// Returns the keys that the pass's queries see through a sliding window, where 0 means none.
    #[must_use]
    pub fn keys(&self, input: &PublicInput, window: u32) -> VisibleKeys {
        let all = visible(input, window);
        let ranges = all.get(self.rows()).unwrap_or_default();
        // No row sees an earlier key than the rows before it do.
        let first_block = ranges.first().map_or(0, |range| range.0 >> self.tokens.log);
        let offset = first_block << self.tokens.log;
        VisibleKeys {
            blocks: first_block as usize..self.blocks.end,
            ranges: ranges
                .iter()
                .map(|(first, end)| (first - offset, end - offset))
                .collect(),
        }
    }
}

/// The keys that the queries of a pass attend to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VisibleKeys {
    /// The token blocks that hold the keys. They end with the pass's own.
    pub blocks: Range<usize>,
    /// For each query, its keys `[first, end)`, counted from the start of these blocks.
    pub ranges: Vec<(u32, u32)>,
}

impl Descriptor {
    /// Returns the maximum number of tokens in one proof, if layers may take several passes. Only
    /// int16 decoders with public weights exceed [`Self::max_tokens`]. A recurrent state runs from the
    /// first block to the last, so a hybrid has no passes.
    #[must_use]
    pub fn max_long_tokens(&self) -> usize {
        if self.int16().is_none_or(|model| {
            model.hidden_weights || model.head_dim > MAX_HEAD_DIM || model.is_hybrid()
        }) {
            return self.max_tokens();
        }
        (MAX_TOKENS..=MAX_LONG_TOKENS)
            .rev()
            .step_by(1 << TokenBlocks::blocks(MAX_TOKENS).log)
            .find(|&tokens| Segments::new(self, tokens).count() <= MAX_SEGMENTS)
            .unwrap_or(MAX_TOKENS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_cover_every_block_once_from_last_to_first() {
        for tokens in (1..=MAX_LONG_TOKENS).step_by(127) {
            let segments = Segments::of_layers(3, tokens);
            assert_eq!(segments.passes() == 1, tokens <= MAX_TOKENS);
            let mut applied = Vec::new();
            for segment in 1..segments.count() - 1 {
                let pass = segments.pass(segment).unwrap();
                assert!(pass.blocks.clone().map(|block| block + 1).sum::<usize>() <= MAX_PAIRS);
                assert_eq!(segments.registered(segment), pass.layer + 1);
                assert_eq!(
                    segments.first_pass(segment),
                    pass.layer * segments.passes() + 1
                );
                applied.extend(pass.blocks.rev().map(|block| (pass.layer, block)));
            }
            let blocks = TokenBlocks::blocks(tokens).count;
            let expected = (0..3).flat_map(|layer| (0..blocks).rev().map(move |b| (layer, b)));
            assert!(expected.eq(applied), "{tokens}");
            for (segment, registered) in [(0, 0), (segments.count() - 1, 4)] {
                assert_eq!(segments.pass(segment), None);
                assert_eq!(segments.registered(segment), registered);
                assert_eq!(segments.first_pass(segment), segment);
            }
        }
        assert_eq!(
            [4097, 8192, 16_384].map(|n| Segments::of_layers(1, n).passes()),
            [2, 5, 20]
        );
    }
}
