//! What the contract holds of a model: a descriptor, twin of `verifier/registered.rs`, stored as its hash alone and passed
//! again with every call.
//!
//! The descriptor names the registration by its digest R and carries what follows from the registration and from the shape of
//! the input (how ids are cut into sequences): security parameters, roots, one circuit program per segment. Anybody can
//! recompute it, so its hash, the model key, is what a reader of an event trusts. Parameters below the floor are refused
//! here, so no proof of a weak model is ever looked at.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::opening::packed::{take, take_felts};
use crate::soundness::{Security, check_parameters};
use crate::store;
use crate::transcript::{Transcript, TranscriptTrait};

/// Opens every descriptor: its encoding, the protocol's version 2, hash suite 2.
pub const DESCRIPTOR_TAG: felt252 = 'obelysk descriptor 1.2.2';
/// Likewise in encoding 2, which has language models, and lists apart from their programs.
pub const SECOND_TAG: felt252 = 'obelysk descriptor 2.2.2';
/// Most tokens of one proof.
const MAX_TOKENS: u32 = 1024;
/// Most segments of a model; each has at most three oracles, and one opening takes 4,096.
const MAX_SEGMENTS: u32 = 1024;
/// Most channels of a model.
const MAX_WIDTH: u32 = 65536;
/// Kind of a model that pools its last hidden state.
const ENCODER: u32 = 0;
/// Kind of a model that proves its completions.
const DECODER: u32 = 1;
/// Kind of a decoder with 16-bit weights, whose rows are cut in blocks.
const LANGUAGE: u32 = 2;

/// A parsed descriptor.
#[derive(Copy, Drop)]
pub struct Descriptor {
    /// Hash of its felts.
    pub key: felt252,
    /// Digest of the registration's bytes.
    pub registration: felt252,
    /// Parameters of every opening.
    pub security: Security,
    /// Token ids are below it.
    pub vocab: u32,
    /// Whether it is a decoder.
    pub decoder: bool,
    /// Whether that decoder is a language model.
    pub language: bool,
    /// Channels of the hidden state.
    pub width: u32,
    /// Longest sequence.
    pub positions: u32,
    /// Token ids of a statement.
    pub ids: u32,
    /// Root of the oracle of function tables.
    pub tables: felt252,
    /// Hash of matrix dimensions and requantisation shifts, as the entry points take them.
    pub dimensions: felt252,
    /// Prompt and completion of each sequence, alternating; empty for an encoder.
    pub sequences: Span<u32>,
    /// Root of the weight oracle, zero without matrices, and hash of the circuit program of each segment, alternating.
    pub segments: Span<felt252>,
}

/// Reads a descriptor: lengths and ranges of integers. That it is one that [`check`] takes is known once its key is registered.
#[inline(never)]
pub fn read(felts: Span<felt252>) -> Box<Descriptor> {
    let mut rest = felts;
    let tag = take(ref rest);
    let registration = take(ref rest);
    assert(tag == DESCRIPTOR_TAG || tag == SECOND_TAG, 'descriptor: tag');
    let mut numbers = integers(take_felts(ref rest, 11));
    let numbers: @Box<[u32; 11]> = numbers.multi_pop_front().unwrap();
    let [h, blowup_log, queries, g_seed, g_fold, g_query, vocab, kind, width, positions, ids] = (*numbers).unbox();
    let tables = take(ref rest);
    let dimensions = take(ref rest);
    let mut counts = integers(take_felts(ref rest, 2));
    let counts: @Box<[u32; 2]> = counts.multi_pop_front().unwrap();
    let [n_sequences, n_segments] = (*counts).unbox();
    let language = kind == LANGUAGE && tag == SECOND_TAG;
    assert(kind == ENCODER || kind == DECODER || language, 'descriptor: kind');
    assert(n_sequences <= MAX_TOKENS, 'descriptor: sequences');
    assert(n_segments >= 2 && n_segments <= MAX_SEGMENTS, 'descriptor: segments');
    let sequences = integers(take_felts(ref rest, 2 * n_sequences));
    let segments = take_felts(ref rest, 2 * n_segments);
    assert(rest.is_empty(), 'descriptor: length');
    let security = Security { h, blowup_log, queries, g_seed, g_fold, g_query };
    let (key, decoder) = (poseidon_hash_span(felts), kind != ENCODER);
    BoxTrait::new(
        Descriptor {
            key, registration, security, vocab, decoder, language, width, positions, ids, tables, dimensions, sequences,
            segments,
        },
    )
}

/// Number of segments.
pub fn segment_count(d: Box<Descriptor>) -> u32 {
    d.segments.len() / 2
}

/// Weight root and program hash of a segment.
pub fn segment_of(d: Box<Descriptor>, index: u32) -> (felt252, felt252) {
    (*d.segments.at(2 * index), *d.segments.at(2 * index + 1))
}

/// Refuses a descriptor that no registration gives, or with less than `floor` bits in one of its openings.
fn check(d: Box<Descriptor>, floor: u32) {
    check_parameters(d.security, 3 * segment_count(d), floor);
    assert(d.registration != 0, 'descriptor: registration');
    assert(d.tables != 0, 'descriptor: tables');
    assert(d.vocab >= 1, 'descriptor: vocabulary');
    assert(d.width >= 1 && d.width <= MAX_WIDTH, 'descriptor: width');
    let mut each_index = range(0, segment_count(d));
    while let Some(index) = each_index.step() {
        let (_, program) = segment_of(d, index);
        assert(program != 0, 'descriptor: program');
    }
    let longest = if d.decoder {
        longest_sequence(d.sequences, d.ids)
    } else {
        assert(d.sequences.is_empty(), 'descriptor: sequences');
        d.ids
    };
    assert(longest <= d.positions, 'descriptor: positions');
    let tokens = d.ids - d.sequences.len() / 2;
    assert(tokens >= 1 && tokens <= MAX_TOKENS, 'descriptor: tokens');
}

/// Non-empty prompts and completions that cover the ids exactly. Returns the longest sequence.
fn longest_sequence(sequences: Span<u32>, ids: u32) -> u32 {
    assert(!sequences.is_empty(), 'descriptor: sequences');
    let (mut total, mut longest) = (0_u32, 0_u32);
    let mut each_i = range(0, sequences.len() / 2);
    while let Some(i) = each_i.step() {
        let (prompt, completion) = (*sequences.at(2 * i), *sequences.at(2 * i + 1));
        assert(prompt != 0 && completion != 0, 'descriptor: empty sequence');
        // Checked additions: what does not fit 32 bits panics.
        let length = prompt + completion;
        total += length;
        if length > longest {
            longest = length;
        }
    }
    assert(total == ids, 'descriptor: ids');
    longest
}

/// Registers a model; whether this call did, or it already was.
#[inline(never)]
pub fn register(felts: Span<felt252>, floor: u32) -> (Box<Descriptor>, bool) {
    let d = read(felts);
    check(d, floor);
    let new = store::read(store::MODEL, d.key) == 0;
    if new {
        store::write(store::MODEL, d.key, 1);
    }
    (d, new)
}

/// Reads the descriptor of a registered model; refuses any other.
#[inline(never)]
pub fn registered(felts: Span<felt252>) -> Box<Descriptor> {
    let d = read(felts);
    assert(store::read(store::MODEL, d.key) == 1, 'model is not registered');
    d
}

/// The model id: what proofs name the registration by.
#[inline(never)]
pub fn model_id(registration: felt252) -> felt252 {
    let mut t: Transcript = TranscriptTrait::new('obelysk model');
    t.absorb_digest('registration', registration);
    t.digest()
}

/// Felts as integers of 32 bits.
fn integers(mut felts: Span<felt252>) -> Span<u32> {
    let mut out: Array<u32> = array![];
    while let Some(felt) = felts.pop_front() {
        out.append((*felt).try_into().expect('descriptor: integer'));
    }
    out.span()
}
