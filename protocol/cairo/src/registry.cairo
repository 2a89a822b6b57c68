//! The contract's model registry. A model is represented by a descriptor, of which only the hash is
//! stored; callers pass the descriptor again with every call. Mirrors `verifier/registered.rs`.
//!
//! The descriptor identifies the registration by its digest R. It also holds the data that follows
//! from the registration and the input's shape (how the token ids are split into sequences): the
//! security parameters, the roots, and the hash of one circuit program per segment. The descriptor
//! can be recomputed independently, so readers of events should trust its hash, the model key.
//! Parameters below the minimum security level are rejected here, so proofs of a weak model are
//! never verified.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::opening::packed::{take, take_felts};
use crate::soundness::{Security, check_parameters};
use crate::store;
use crate::transcript::{Transcript, TranscriptTrait};

/// The first felt of a descriptor in encoding 1. It names the encoding, protocol version 2 and hash
/// suite 2.
pub const DESCRIPTOR_TAG: felt252 = 'obelysk descriptor 1.2.2';
/// The first felt of a descriptor in encoding 2, which adds int16 decoders and detached lists (lists that a program refers to only by their hash).
pub const SECOND_TAG: felt252 = 'obelysk descriptor 2.2.2';
/// The first felt of a descriptor in encoding 3, which is encoding 2 for a model with joint trees.
pub const JOINT_TAG: felt252 = 'obelysk descriptor 3.2.2';
/// The first felt of a descriptor in encoding 4, which is encoding 3 with layer groups or divided
/// segments.
pub const GROUPS_TAG: felt252 = 'obelysk descriptor 4.2.2';
/// Maximum number of tokens in a proof.
const MAX_TOKENS: u32 = 1024;
/// Maximum number of segments in a model. Each has at most three oracles, and an opening allows
/// 4,096.
const MAX_SEGMENTS: u32 = 1024;
/// Maximum number of channels in a model.
const MAX_WIDTH: u32 = 65536;
/// Model kind: an encoder, which pools its last hidden state.
const ENCODER: u32 = 0;
/// Model kind: an int8 decoder, whose completions are proved.
const DECODER: u32 = 1;
/// Model kind: an int16 decoder, whose rows are split into blocks.
const LANGUAGE: u32 = 2;

/// The segments from `first` up to but excluding `end`, whose weights are in one tree.
#[derive(Copy, Drop)]
pub struct LayerGroup {
    pub first: u32,
    pub end: u32,
    pub root: felt252,
}

/// A parsed descriptor.
#[derive(Copy, Drop)]
pub struct Descriptor {
    /// The model key: the hash of the descriptor's felts.
    pub key: felt252,
    /// Digest of the registration's bytes.
    pub registration: felt252,
    /// Parameters of every opening.
    pub security: Security,
    /// Vocabulary size. Token ids must be below it.
    pub vocab: u32,
    /// Whether the model is a decoder (int8 or int16).
    pub decoder: bool,
    /// Whether the model is an int16 decoder.
    pub language: bool,
    /// Whether the segments of a group share one tree of weights and one of values.
    pub joint: bool,
    /// The layer groups. Empty with separate trees.
    pub groups: Span<LayerGroup>,
    /// Number of channels in the hidden state.
    pub width: u32,
    /// Maximum sequence length.
    pub positions: u32,
    /// Number of token ids in a statement.
    pub ids: u32,
    /// Root of the oracle of function tables.
    pub tables: felt252,
    /// Hash of the matrix dimensions and requantisation shifts that the single-transaction entry
    /// points receive.
    pub dimensions: felt252,
    /// The prompt length and completion length of each sequence, interleaved. Empty for an encoder.
    pub sequences: Span<u32>,
    /// The weight oracle's root (zero if there are no matrices) and the program hash of each
    /// segment, interleaved.
    pub segments: Span<felt252>,
}

/// Parses a descriptor, checking only lengths and integer ranges. If its key is registered, the
/// descriptor has also passed [`check`].
#[inline(never)]
pub fn read(felts: Span<felt252>) -> Box<Descriptor> {
    let mut rest = felts;
    let tag = take(ref rest);
    let registration = take(ref rest);
    let joint = tag == JOINT_TAG || tag == GROUPS_TAG;
    assert(tag == DESCRIPTOR_TAG || tag == SECOND_TAG || joint, 'descriptor: tag');
    let mut numbers = integers(take_felts(ref rest, 11));
    let numbers: @Box<[u32; 11]> = numbers.multi_pop_front().unwrap();
    let [h, blowup_log, queries, g_seed, g_fold, g_query, vocab, kind, width, positions, ids] = (*numbers).unbox();
    let tables = take(ref rest);
    let dimensions = take(ref rest);
    let mut counts = integers(take_felts(ref rest, 2));
    let counts: @Box<[u32; 2]> = counts.multi_pop_front().unwrap();
    let [n_sequences, n_segments] = (*counts).unbox();
    let language = kind == LANGUAGE && tag != DESCRIPTOR_TAG;
    assert(kind == ENCODER || kind == DECODER || language, 'descriptor: kind');
    assert(n_sequences <= MAX_TOKENS, 'descriptor: sequences');
    assert(n_segments >= 2 && n_segments <= MAX_SEGMENTS, 'descriptor: segments');
    let sequences = integers(take_felts(ref rest, 2 * n_sequences));
    let segments = take_felts(ref rest, 2 * n_segments);
    assert(rest.is_empty(), 'descriptor: length');
    let groups = if joint {
        layer_groups(segments)
    } else {
        array![].span()
    };
    assert(groups.len() < 2 || tag == GROUPS_TAG, 'descriptor: weights');
    let security = Security { h, blowup_log, queries, g_seed, g_fold, g_query };
    let (key, decoder) = (poseidon_hash_span(felts), kind != ENCODER);
    BoxTrait::new(
        Descriptor {
            key, registration, security, vocab, decoder, language, joint, width, positions, ids, tables, dimensions,
            sequences, segments, groups,
        },
    )
}

/// Returns the number of segments.
pub fn segment_count(d: Box<Descriptor>) -> u32 {
    d.segments.len() / 2
}

/// Returns a segment's weight root and program hash.
pub fn segment_of(d: Box<Descriptor>, index: u32) -> (felt252, felt252) {
    (*d.segments.at(2 * index), *d.segments.at(2 * index + 1))
}

/// Returns the maximal runs of segments with the same weight root. A segment without weights stays
/// in the group before it.
#[inline(never)]
fn layer_groups(mut segments: Span<felt252>) -> Span<LayerGroup> {
    let mut groups = array![];
    let (mut first, mut end, mut root) = (0, 0, 0);
    while let Some(segment) = segments.multi_pop_front::<2>() {
        let [own, _] = (*segment).unbox();
        if own != 0 && own != root {
            if root != 0 {
                groups.append(LayerGroup { first, end, root });
                first = end;
            }
            root = own;
        }
        end += 1;
    }
    groups.append(LayerGroup { first, end, root });
    groups.span()
}

/// Returns the index of the layer group that has a segment.
pub fn group_of(d: Box<Descriptor>, segment: u32) -> u32 {
    let mut index = 0;
    while *d.groups.at(index).end <= segment {
        index += 1;
    }
    index
}

/// Rejects a descriptor that no registration could produce, or that gives an opening fewer than
/// `floor` bits of security.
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
    for group in d.groups {
        assert(*group.root != 0 && *group.root != d.tables, 'descriptor: weights');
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

/// Checks that all prompts and completions are non-empty and that their lengths sum to `ids`.
/// Returns the length of the longest sequence.
fn longest_sequence(sequences: Span<u32>, ids: u32) -> u32 {
    assert(!sequences.is_empty(), 'descriptor: sequences');
    let (mut total, mut longest) = (0_u32, 0_u32);
    let mut each_i = range(0, sequences.len() / 2);
    while let Some(i) = each_i.step() {
        let (prompt, completion) = (*sequences.at(2 * i), *sequences.at(2 * i + 1));
        assert(prompt != 0 && completion != 0, 'descriptor: empty sequence');
        // These additions are checked, and panic if they overflow 32 bits.
        let length = prompt + completion;
        total += length;
        if length > longest {
            longest = length;
        }
    }
    assert(total == ids, 'descriptor: ids');
    longest
}

/// Registers a model. Returns its descriptor, and whether this call was the first to register it.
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

/// Parses a descriptor, and rejects it unless the model is registered.
#[inline(never)]
pub fn registered(felts: Span<felt252>) -> Box<Descriptor> {
    let d = read(felts);
    assert(store::read(store::MODEL, d.key) == 1, 'model is not registered');
    d
}

/// Returns the model id, by which proofs refer to the registration.
#[inline(never)]
pub fn model_id(registration: felt252) -> felt252 {
    let mut t: Transcript = TranscriptTrait::new('obelysk model');
    t.absorb_digest('registration', registration);
    t.digest()
}

/// Converts felts to 32-bit integers.
fn integers(mut felts: Span<felt252>) -> Span<u32> {
    let mut out: Array<u32> = array![];
    while let Some(felt) = felts.pop_front() {
        out.append((*felt).try_into().expect('descriptor: integer'));
    }
    out.span()
}
