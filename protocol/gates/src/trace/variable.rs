//! Records operations on lists whose lengths and offsets are on wires.

use super::{Traced, TracedDigest, Tracer};
use crate::Word;
use crate::blake2s::BLOCK_WORDS;
use obelysk_protocol::circuit::segment::log2_ceil;
use obelysk_protocol::field::mle::{eq_vector, identity_mle, inner};
use obelysk_protocol::field::{Element, signed, signed_ext};
use std::array::from_fn;

/// Returns a small constant.
pub(super) fn number<'t>(value: usize) -> Traced<'t> {
    signed_ext(value as i64).into()
}

/// Returns `one` if `bit` is 1, and `zero` if it is 0.
pub(super) fn select<'t>(bit: Traced<'t>, zero: Traced<'t>, one: Traced<'t>) -> Traced<'t> {
    zero.plus_product(bit, one - zero)
}

/// Returns `[j < x]` for each `j` below `length`, given the bits of `x`.
pub(super) fn below<'t>(bits: &[Traced<'t>], length: usize) -> Vec<Traced<'t>> {
    // On bits, `eq_vector` is 1 at `x`, and 0 elsewhere.
    let is_x = eq_vector(bits)
        .into_iter()
        .chain(std::iter::repeat(Traced::ZERO));
    let step = |is_below: &mut Traced<'t>, is_x| {
        *is_below -= is_x;
        Some(*is_below)
    };
    is_x.take(length).scan(Traced::ONE, step).collect()
}

fn entry<'t>(values: &[Traced<'t>], index: Option<usize>) -> Traced<'t> {
    let value = index.and_then(|index| values.get(index));
    value.copied().unwrap_or_default()
}

/// Returns `values[x + j]` for each `j` below `length`, given the bits of `x`. Missing values are 0.
pub(super) fn shift_down<'t>(
    values: &[Traced<'t>],
    bits: &[Traced<'t>],
    length: usize,
) -> Vec<Traced<'t>> {
    let mut values = values.to_vec();
    for (k, &bit) in bits.iter().enumerate().rev() {
        let shifted = |j| {
            let [stays, moves] = [j, j + (1 << k)].map(|index| entry(&values, Some(index)));
            select(bit, stays, moves)
        };
        // The lower bits shift by less than 2^k, so they read no later value.
        values = (0..length + (1 << k) - 1).map(shifted).collect();
    }
    values
}

/// Returns `values[j - x]` for each `j` below `length`, given the bits of `x`. Missing values are 0.
pub(super) fn shift_up<'t>(
    values: &[Traced<'t>],
    bits: &[Traced<'t>],
    length: usize,
) -> Vec<Traced<'t>> {
    let mut values = values.to_vec();
    for (k, &bit) in bits.iter().enumerate() {
        let shifted = |j: usize| {
            let [stays, moves] = [Some(j), j.checked_sub(1 << k)].map(|it| entry(&values, it));
            select(bit, stays, moves)
        };
        values = (0..length).map(shifted).collect();
    }
    values
}

impl<'t> Tracer<'t> {
    /// Returns `count` bits of an element, and so requires that it is an integer below `2^count`. Their sum cannot
    /// wrap, because there are at most 30.
    pub(super) fn bits_below(self, element: Traced<'t>, count: usize) -> Vec<Traced<'t>> {
        debug_assert!(count <= 30);
        let [value, ..] = self.limbs_of(element);
        let bits = self.hint_bits(value, count);
        self.require(identity_mle(&bits), element);
        bits
    }

    /// Returns the coordinates of an element's value, for computing a hint.
    pub(super) fn limbs_of(self, element: Traced<'t>) -> [u32; 4] {
        let wire = self.wire(element);
        let value = self.tape().peek(wire);
        value.to_m31_array().map(|coordinate| coordinate.0)
    }

    /// Returns the word whose weight is 1, if all others have the weight 0.
    fn select_word(self, weights: &[Traced<'t>], words: impl Iterator<Item = Word>) -> Word {
        let words: Vec<_> = words.map(|word| self.limbs(word)).collect();
        let sum = inner(weights, &words);
        let [low, high, ..] = self.limbs_of(sum);
        let word = self.tape().hint_word(low | high << 16);
        self.require(self.limbs(word), sum);
        word
    }

    /// Returns the hash of a block of words, followed by the first `length` elements of `rest` as words.
    ///
    /// # Soundness
    /// The caller must require that `1 <= length <= rest.len()`, and that all later elements are 0.
    pub(super) fn hash_up_to(
        self,
        personal: [u8; 8],
        first: &[Word; BLOCK_WORDS],
        rest: &[Traced<'t>],
        length: Traced<'t>,
    ) -> TracedDigest<'t> {
        let count = rest.len().div_ceil(BLOCK_WORDS);
        let value = |block: usize, i: usize| entry(rest, Some(block * BLOCK_WORDS + i));
        // `states[b]` precedes block `b` of the rest. All blocks before the last real one are full and not final.
        let start = self.tape().start_hash(personal);
        let bytes_of = |blocks: usize| (4 * BLOCK_WORDS * blocks) as u64;
        let mut states = vec![self.tape().compress(start, first, bytes_of(1), false)];
        for block in 0..count - 1 {
            let words = from_fn(|i| self.encode(value(block, i)));
            let next = self
                .tape()
                .compress(states[block], &words, bytes_of(block + 2), false);
            states.push(next);
        }
        // The high bits of the last word's index name its block.
        let last_word = self.bits_below(length - Traced::ONE, log2_ceil(count * BLOCK_WORDS));
        let is_last = &eq_vector(&last_word[log2_ceil(BLOCK_WORDS)..])[..count];
        let state = from_fn(|i| self.select_word(is_last, states.iter().map(|state| state[i])));
        let last_block = from_fn(|i| {
            let candidates: Vec<_> = (0..count).map(|block| value(block, i)).collect();
            self.encode(inner(is_last, &candidates))
        });
        let bytes = self.encode((length + number(BLOCK_WORDS)) * signed(4));
        let words = self.tape().compress_last(state, &last_block, bytes);
        self.digest(words)
    }
}
