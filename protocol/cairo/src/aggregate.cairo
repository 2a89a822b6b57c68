//! Derives the data that a proof's segments share: the main transcript, the seed, the boundary points, one transcript fork per segment, and the closing digests. Mirrors `verifier/aggregate.rs` and `transcript/stitch.rs`. A fork is a separate Fiat-Shamir transcript derived from the seed, and a segment's closing digest is the final digest of its fork.
//!
//! Every root is absorbed before the seed is derived, and boundary points depend only on the seed.
//! Each boundary value is a single field of the statement, which both neighbouring segments absorb.
//! Segments share nothing else, except that mode 0 chains their transcripts in order.

use crate::field::QM31;
use crate::registry::{model_id, segment_count};
use crate::statement::{SEQUENTIAL, Statement, boundary_vars};
use crate::transcript::{Transcript, TranscriptTrait, fork};

/// The protocol version, which is absorbed into every statement and fork.
pub const PROTOCOL_VERSION: u32 = 2;
/// The id of the hash suite Poseidon252.
pub const SUITE: u8 = 2;
/// Kind of the forks that draw a boundary's random point.
const FORK_BOUNDARY: u8 = 1;
/// Kind of the forks in which a segment is proved.
const FORK_SEGMENT: u8 = 2;

/// Absorbs the statement and the roots, and checks the seed's grinding nonce. Returns the main
/// transcript and the seed.
pub fn open_statement(s: Box<Statement>) -> (Transcript, felt252) {
    let mut t: Transcript = TranscriptTrait::new('obelysk');
    t.absorb_u64('version', PROTOCOL_VERSION.into());
    t.absorb_bytes31('suite', SUITE.into(), 1);
    t.absorb_bytes31('mode', s.mode.into(), 1);
    t.absorb_digest('model', model_id(s.model.registration));
    t.absorb_digest('registration', s.model.registration);
    t.absorb_u32s('ids', s.input.ids);
    t.absorb_u32s('sequences', s.model.sequences);
    t.absorb_u32s('output', s.input.halves);
    let mut l: u64 = 0;
    for root in s.roots {
        t.absorb_u64('segment', l);
        t.absorb_digest('root', *root);
        l += 1;
    }
    t.accept_pow(s.model.security.g_seed, s.nonce);
    let seed = t.digest();
    (t, seed)
}

/// Returns the point at which segments `l` and `l + 1` open their copies of the hidden state.
pub fn boundary_point(s: Box<Statement>, seed: felt252, l: u32) -> Array<QM31> {
    let mut t = fork(seed, PROTOCOL_VERSION, SUITE, mode_byte(s), FORK_BOUNDARY, l);
    t.draw_many('boundary.point', boundary_vars(s.model))
}

/// Returns the boundary points before and after a segment. A point is empty if there is no such
/// boundary.
pub fn boundary_points(s: Box<Statement>, seed: felt252, index: u32) -> (Span<QM31>, Span<QM31>) {
    let before = if index == 0 {
        array![]
    } else {
        boundary_point(s, seed, index - 1)
    };
    let after = if index + 1 == segment_count(s.model) {
        array![]
    } else {
        boundary_point(s, seed, index)
    };
    (before.span(), after.span())
}

/// Returns a segment's new transcript fork. `start` is the seed or, in mode 0 after the first
/// segment, the previous segment's closing digest.
pub fn segment_fork(s: Box<Statement>, start: felt252, index: u32) -> Transcript {
    fork(start, PROTOCOL_VERSION, SUITE, mode_byte(s), FORK_SEGMENT, index)
}

/// Returns the transcript in which one of several layer groups is opened.
pub fn group_fork(seed: felt252, group: u32) -> Transcript {
    let mut t: Transcript = TranscriptTrait::new('obelysk group');
    t.absorb_digest('seed', seed);
    t.absorb_u64('group', group.into());
    t
}

/// Returns whether a segment's fork starts from the previous segment's closing digest. `index`
/// counts from the start of the segment's layer group.
pub fn chained(s: Box<Statement>, index: u32) -> bool {
    s.mode == SEQUENTIAL && index != 0
}

/// Returns the grinding bits that protect a segment's first challenges. A prover can restart a
/// chained fork by changing the previous fork's last nonce, so that nonce's grinding counts if it is
/// cheaper than finding another seed. It is the query nonce or, with joint trees, a row nonce.
pub fn start_grinding(s: Box<Statement>) -> u32 {
    let security = s.model.security;
    let last = if s.model.joint {
        security.g_fold
    } else {
        security.g_query
    };
    if s.mode == SEQUENTIAL && last < security.g_seed {
        last
    } else {
        security.g_seed
    }
}

/// Absorbs every fork's closing digest into the main transcript, in segment order.
pub fn absorb_closings(ref t: Transcript, s: Box<Statement>, closings: Span<felt252>) {
    assert(closings.len() == segment_count(s.model), 'closings: number');
    for closing in closings {
        t.absorb_digest('closing', *closing);
    }
}

fn mode_byte(s: Box<Statement>) -> u8 {
    s.mode.try_into().expect('mode')
}
