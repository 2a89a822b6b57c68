//! The statement of a proof, twin of `verifier/statement.rs` and `circuit/input.rs`: public input, mode, commitments; and what
//! the circuits read of the input: row ids and targets.
//!
//! A statement comes as felts: mode, seed nonce, number of output channels, length of the descriptor; then the descriptor,
//! ids (7 per felt), output (low and high halves of two's complement, 7 halves per felt), one value root per segment, and the
//! boundary values (2 per felt). Everything else of a proof is checked against these felts, so a session stores their hash.
//! It refuses inputs that the model does not take.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::field::QM31;
use crate::opening::packed::{felts_of, take, take_felts, take_u64, take_words, unpack_many};
use crate::points::rows_of;
use crate::registry::{Descriptor, registered, segment_count};
use crate::soundness::log2_ceil;

/// Weight-binding mode 0: as mode 1, but the transcript of a segment starts from the closing digest of the one before.
pub const SEQUENTIAL: u32 = 0;
/// Weight-binding mode 1: every segment opens in its own fork.
pub const FORKED: u32 = 1;
/// Weight-binding mode 2: every segment reduces its claims to one row per oracle; all rows are opened at once.
pub const AGGREGATED: u32 = 2;

/// Public input and claimed output.
#[derive(Copy, Drop)]
pub struct Input {
    /// Token ids. Decoder: each sequence's prompt and completion, one sequence after the other.
    pub ids: Span<u32>,
    /// The same, 7 per felt.
    pub packed_ids: Span<felt252>,
    /// Claimed pooled sums of an encoder as two's complement.
    pub output: Span<u64>,
    /// The same as halves, low half first.
    pub halves: Span<u32>,
    /// The same, 7 per felt.
    pub packed_output: Span<felt252>,
}

/// A statement about a registered model.
#[derive(Copy, Drop)]
pub struct Statement {
    /// The model.
    pub model: Box<Descriptor>,
    /// Weight-binding mode.
    pub mode: u32,
    /// Grinding before the seed.
    pub nonce: u64,
    /// Public input and claimed output.
    pub input: Box<Input>,
    /// Root of each segment's value oracle.
    pub roots: Span<felt252>,
    /// Values of each boundary at its point, limb after limb.
    pub boundaries: Span<QM31>,
}

/// Reads a statement; refuses one of a model that is not registered, or that the model does not take.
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

/// The next felts as the public input of a model, with `n_output` channels of output.
#[inline(never)]
pub fn take_input(model: Box<Descriptor>, n_output: u32, ref felts: Span<felt252>) -> Box<Input> {
    assert(n_output == if model.decoder { 0 } else { model.width }, 'statement: output channels');
    let (packed_ids, ids) = take_packed(ref felts, model.ids);
    check_ids(ids, model.vocab);
    let (packed_output, halves) = take_packed(ref felts, 2 * n_output);
    let output = checked_output(halves, model.ids);
    BoxTrait::new(Input { ids, packed_ids, output, halves, packed_output })
}

/// The next felts as value roots and boundary values: the statement of them and of what is given.
#[inline(never)]
pub fn take_commitments(
    model: Box<Descriptor>, mode: u32, nonce: u64, input: Box<Input>, ref felts: Span<felt252>,
) -> Box<Statement> {
    assert(mode <= AGGREGATED, 'statement: mode');
    let segments = segment_count(model);
    let roots = take_felts(ref felts, segments);
    let n_boundaries = (segments - 1) * boundary_limbs(model);
    let boundaries = unpack_many(take_felts(ref felts, felts_of(n_boundaries)), n_boundaries).span();
    BoxTrait::new(Statement { model, mode, nonce, input, roots, boundaries })
}

/// The next felt as an integer of 32 bits.
#[inline(never)]
pub fn take_u32(ref felts: Span<felt252>) -> u32 {
    take(ref felts).try_into().expect('not a u32')
}

/// Ids inside the vocabulary.
fn check_ids(mut ids: Span<u32>, vocab: u32) {
    while let Some(id) = ids.pop_front() {
        assert(*id < vocab, 'statement: vocabulary');
    }
}

/// Hash of input and output: what is proven about a model, whatever the proof.
pub fn claim(x: Box<Input>) -> felt252 {
    let mut felts: Array<felt252> = array!['obelysk claim', x.ids.len().into(), x.output.len().into()];
    felts.append_span(x.packed_ids);
    felts.append_span(x.packed_output);
    poseidon_hash_span(felts.span())
}

/// Whether every segment has an opening of its own; otherwise one opening of all follows the segments.
pub fn opens_each(mode: u32) -> bool {
    mode != AGGREGATED
}

/// Columns of a boundary. A language model has two for each block of rows.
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

/// Variables of a boundary point: rows of a block, then channels.
pub fn boundary_vars(model: Box<Descriptor>) -> u32 {
    block_log(model) + log2_ceil(model.width)
}

/// log2 of the rows of a block. A language model has up to eight blocks, of 64 rows or more unless there is only one; others have one.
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

/// Rows of the token axis that are real. The last token of a sequence is only ever predicted, never read.
pub fn tokens(model: Box<Descriptor>) -> u32 {
    model.ids - model.sequences.len() / 2
}

/// Values of the boundaries before and after a segment; empty where there is none.
pub fn neighbours(s: Box<Statement>, index: u32) -> (Span<QM31>, Span<QM31>) {
    let limbs = boundary_limbs(s.model);
    let none: Span<QM31> = array![].span();
    let before = if index == 0 {
        none
    } else {
        s.boundaries.slice((index - 1) * limbs, limbs)
    };
    let after = if index + 1 == s.roots.len() {
        none
    } else {
        s.boundaries.slice(index * limbs, limbs)
    };
    (before, after)
}

/// The ids that rows read, in order: all but the last of each sequence.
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

/// The proven next tokens, in order: the completions.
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

/// Output values from their halves: sums over `ids` rows of at most 15 bits and a sign, so equality mod p is equality.
fn checked_output(halves: Span<u32>, ids: u32) -> Span<u64> {
    let bound: u64 = ids.into() * 32768;
    let mut out: Array<u64> = array![];
    let mut each_i = range(0, halves.len() / 2);
    while let Some(i) = each_i.step() {
        let value: u64 = (*halves.at(2 * i)).into() + (*halves.at(2 * i + 1)).into() * 0x100000000;
        // The absolute value: of a negative one, its complement to 2^64; that of -2^63 is 2^63.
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

/// The next `n` 32-bit words, 7 per felt, lowest first: as they are, and unpacked.
fn take_packed(ref rest: Span<felt252>, n: u32) -> (Span<felt252>, Span<u32>) {
    let packed = take_felts(ref rest, (n + 6) / 7);
    let mut felts = packed;
    (packed, take_words(ref felts, n).span())
}
