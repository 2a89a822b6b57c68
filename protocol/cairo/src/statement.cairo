//! Parses a proof's statement (public input, mode and commitments), and derives the row ids and
//! targets that the circuits read. Mirrors `verifier/statement.rs` and `circuit/input.rs`.
//!
//! A statement's felts are the mode, the seed nonce, the number of output channels and the
//! descriptor's length; then the descriptor, the token ids (7 per felt), the output (low and high
//! halves of two's-complement values, 7 halves per felt), the value roots, and the
//! boundary values (2 per felt). The rest of a proof is checked against these felts, so a session
//! is bound to their hash. Inputs that are invalid for the model are rejected.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::field::QM31;
use crate::opening::packed::{felts_of, take, take_felts, take_u64, take_words, unpack_many};
use crate::points::rows_of;
use crate::registry::{Descriptor, group_of, registered, segment_count};
use crate::soundness::log2_ceil;

/// Weight-binding mode 0: like mode 1, but each segment's transcript starts from the previous
/// segment's closing digest.
pub const SEQUENTIAL: u32 = 0;
/// Weight-binding mode 1: every segment has its own opening, in its own transcript (its fork).
pub const FORKED: u32 = 1;
/// Weight-binding mode 2: every segment reduces its claims to one row per oracle; all rows are
/// opened at once.
pub const AGGREGATED: u32 = 2;

/// Public input and claimed output.
#[derive(Copy, Drop)]
pub struct Input {
    /// The token ids. For a decoder, each sequence's prompt and completion, with the sequences
    /// concatenated.
    pub ids: Span<u32>,
    /// The token ids, packed 7 per felt.
    pub packed_ids: Span<felt252>,
    /// An encoder's claimed pooled sums, in two's complement.
    pub output: Span<u64>,
    /// The output values as 32-bit halves, low half first.
    pub halves: Span<u32>,
    /// The halves, packed 7 per felt.
    pub packed_output: Span<felt252>,
}

/// A statement about a registered model.
#[derive(Copy, Drop)]
pub struct Statement {
    /// The registered model's descriptor.
    pub model: Box<Descriptor>,
    /// Weight-binding mode.
    pub mode: u32,
    /// The grinding nonce for the seed.
    pub nonce: u64,
    /// Public input and claimed output.
    pub input: Box<Input>,
    /// Root of each segment's value oracle or, with joint trees, of each layer group's values.
    pub roots: Span<felt252>,
    /// The values of each boundary at its point, one per limb.
    pub boundaries: Span<QM31>,
}

/// Parses a statement. Rejects it if the model is not registered or the input is invalid for the
/// model.
#[inline(never)]
pub fn read(felts: Span<felt252>) -> Box<Statement> {
    let mut rest = felts;
    let mode = take_u32(ref rest);
    let nonce = take_u64(ref rest);
    let n_output = take_u32(ref rest);
    let n_descriptor = take_u32(ref rest);
    let model = registered(take_felts(ref rest, n_descriptor));
    let input = take_input(model, n_output, ref rest);
    let statement = take_commitments(model, mode, nonce, input, ref rest);
    assert(rest.is_empty(), 'statement: too long');
    statement
}

/// Reads a model's public input and its claimed output of `n_output` channels from the front of
/// `felts`.
#[inline(never)]
pub fn take_input(model: Box<Descriptor>, n_output: u32, ref felts: Span<felt252>) -> Box<Input> {
    assert(n_output == if model.decoder { 0 } else { model.width }, 'statement: output channels');
    let (packed_ids, ids) = take_packed(ref felts, model.ids);
    check_ids(ids, model.vocab);
    let (packed_output, halves) = take_packed(ref felts, 2 * n_output);
    let output = checked_output(halves, model.ids);
    BoxTrait::new(Input { ids, packed_ids, output, halves, packed_output })
}

/// Reads the value roots and boundary values from the front of `felts`, and builds the statement
/// from them and the other arguments.
#[inline(never)]
pub fn take_commitments(
    model: Box<Descriptor>, mode: u32, nonce: u64, input: Box<Input>, ref felts: Span<felt252>,
) -> Box<Statement> {
    assert(mode <= AGGREGATED, 'statement: mode');
    let segments = segment_count(model);
    let roots = take_felts(ref felts, if model.joint { model.groups.len() } else { segments });
    let n_boundaries = (segments - 1) * boundary_limbs(model);
    let boundaries = unpack_many(take_felts(ref felts, felts_of(n_boundaries)), n_boundaries).span();
    BoxTrait::new(Statement { model, mode, nonce, input, roots, boundaries })
}

/// Takes the next felt as a 32-bit integer.
#[inline(never)]
pub fn take_u32(ref felts: Span<felt252>) -> u32 {
    take(ref felts).try_into().expect('not a u32')
}

/// Checks that every token id is within the vocabulary.
fn check_ids(mut ids: Span<u32>, vocab: u32) {
    while let Some(id) = ids.pop_front() {
        assert(*id < vocab, 'statement: vocabulary');
    }
}

/// Returns the claim: a hash of the input and the output, which is independent of any particular
/// proof.
pub fn claim(x: Box<Input>) -> felt252 {
    let mut felts: Array<felt252> = array!['obelysk claim', x.ids.len().into(), x.output.len().into()];
    felts.append_span(x.packed_ids);
    felts.append_span(x.packed_output);
    poseidon_hash_span(felts.span())
}

/// Returns whether every segment has its own opening. Otherwise one combined opening follows the
/// segments.
pub fn opens_each(s: Box<Statement>) -> bool {
    s.mode != AGGREGATED && !s.model.joint
}

/// Returns the root of the tree that holds a segment's values.
pub fn value_root(s: Box<Statement>, index: u32) -> felt252 {
    *s.roots.at(if s.model.joint { group_of(s.model, index) } else { index })
}

/// Returns the number of columns (limbs) in a boundary. An int16 decoder (`language`) has two for
/// each block of rows, an int8 decoder has three, and an encoder has one.
#[inline(never)]
pub fn boundary_limbs(model: Box<Descriptor>) -> u32 {
    if model.language {
        2 * rows_of(tokens(model), block_log(model))
    } else if model.decoder {
        3
    } else {
        1
    }
}

/// Returns the number of variables in a boundary point: those of a block's rows, then those of the
/// channels.
pub fn boundary_vars(model: Box<Descriptor>) -> u32 {
    block_log(model) + log2_ceil(model.width)
}

/// Returns log2 of the number of rows in a block. An int16 decoder has up to eight blocks, each of
/// at least 64 rows unless there is only one. Other models have a single block.
#[inline(never)]
fn block_log(model: Box<Descriptor>) -> u32 {
    let whole = log2_ceil(tokens(model));
    if !model.language || whole < 6 {
        whole
    } else if whole < 9 {
        6
    } else {
        whole - 3
    }
}

/// Returns the number of real (non-padding) rows on the token axis. The last token of a sequence is
/// only predicted, never read.
pub fn tokens(model: Box<Descriptor>) -> u32 {
    model.ids - model.sequences.len() / 2
}

/// Returns the values of the boundaries before and after a segment. A span is empty if there is no
/// such boundary.
pub fn neighbours(s: Box<Statement>, index: u32) -> (Span<QM31>, Span<QM31>) {
    let limbs = boundary_limbs(s.model);
    let none: Span<QM31> = array![].span();
    let before = if index == 0 {
        none
    } else {
        s.boundaries.slice((index - 1) * limbs, limbs)
    };
    let after = if index + 1 == segment_count(s.model) {
        none
    } else {
        s.boundaries.slice(index * limbs, limbs)
    };
    (before, after)
}

/// Returns the token ids that the rows read, in order. For a decoder, the last id of each sequence
/// is omitted.
pub fn row_ids(s: Box<Statement>) -> Array<u32> {
    let mut out: Array<u32> = array![];
    let mut ids = s.input.ids;
    let sequences = s.model.sequences;
    if sequences.is_empty() {
        out.append_span(ids);
        return out;
    }
    let mut each_i = range(0, sequences.len() / 2);
    while let Some(i) = each_i.step() {
        let length = *sequences.at(2 * i) + *sequences.at(2 * i + 1);
        out.append_span(ids.slice(0, length - 1));
        ids = ids.slice(length, ids.len() - length);
    }
    out
}

/// Returns the next tokens that the proof covers, in order: the tokens of all completions.
pub fn targets(s: Box<Statement>) -> Array<u32> {
    let mut out: Array<u32> = array![];
    let mut ids = s.input.ids;
    let sequences = s.model.sequences;
    let mut each_i = range(0, sequences.len() / 2);
    while let Some(i) = each_i.step() {
        let (prompt, completion) = (*sequences.at(2 * i), *sequences.at(2 * i + 1));
        out.append_span(ids.slice(prompt, completion));
        ids = ids.slice(prompt + completion, ids.len() - prompt - completion);
    }
    out
}

/// Reassembles the output values from their halves and checks their range. Each is a sum over `ids`
/// rows of values with at most 15 bits and a sign, so equality mod p implies equality as integers.
fn checked_output(halves: Span<u32>, ids: u32) -> Span<u64> {
    let bound: u64 = ids.into() * 32768;
    let mut out: Array<u64> = array![];
    let mut each_i = range(0, halves.len() / 2);
    while let Some(i) = each_i.step() {
        let value: u64 = (*halves.at(2 * i)).into() + (*halves.at(2 * i + 1)).into() * 0x100000000;
        // The absolute value of a negative number is 2^64 minus its encoding, which gives 2^63 for
        // -2^63.
        let size = if value < 0x8000000000000000 {
            value
        } else {
            0xffffffffffffffff - value + 1
        };
        assert(size <= bound, 'statement: output value');
        out.append(value);
    }
    out.span()
}

/// Takes the next `n` 32-bit words, packed 7 per felt, lowest first. Returns both the packed felts
/// and the words.
fn take_packed(ref rest: Span<felt252>, n: u32) -> (Span<felt252>, Span<u32>) {
    let packed = take_felts(ref rest, (n + 6) / 7);
    let mut felts = packed;
    (packed, take_words(ref felts, n).span())
}
