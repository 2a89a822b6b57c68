//! The steps of a session for a proof with joint trees. Such a session is opened, continued with
//! `open_trees` and closed as in `session.cairo`.
//!
//! Segments need much gas and little calldata, and Merkle trees the reverse. So that they can share
//! transactions, the opening does not wait for the segments. It starts from the caller's *summary*
//! of each segment (`opening/summary.cairo`), and a segment is verified with the caller's values of
//! zeta and of its fork's start. Each side stores a hash of what it assumed and what it found.
//! `close` accepts only if the two agree for every segment, so the order of the calls is irrelevant.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::aggregate::{absorb_closings, chained};
use crate::libraries::openings::IOpeningsDispatcherTrait;
use crate::libraries::segments::{ISegmentsDispatcherTrait, JointSegment};
use crate::libraries::{openings_library, segments_library};
use crate::opening::joint::Roots;
use crate::registry::{segment_count, weight_root};
use crate::session::{Caller, Carry, part, resume, under_way};
use crate::store;
use crate::transcript::Transcript;

/// Starts the opening of all segments from their summaries. `head` holds the opening's proof data
/// up to the queries.
pub fn join(caller: Caller, statement: Span<felt252>, carry: Carry, summaries: Span<Span<felt252>>, head: Span<felt252>) {
    let (s, session) = resume(caller, statement, carry);
    assert(s.model.joint, 'session: separate trees');
    let slot = part(session, segment_count(s.model));
    assert(store::read(store::OPENING, slot) == 0, 'join: twice');
    let mut closings = array![];
    for summary in summaries {
        closings.append(*(*summary).at(0));
    }
    let mut t = Transcript { state: carry.state };
    absorb_closings(ref t, s, closings.span());
    let roots = Roots { weights: weight_root(s.model), tables: s.model.tables, values: *s.roots.at(0) };
    let (started, zeta_hash) = openings_library().start_joint(t.state, s.model.security, roots, summaries, head);
    let mut assumed = array![];
    for summary in summaries {
        let index = assumed.len();
        let start = if chained(s, index) {
            *closings.at(index - 1)
        } else {
            carry.seed
        };
        assumed.append(record(start, zeta_hash, poseidon_hash_span(*summary)));
    }
    // No segment has this index.
    store::write(store::SEGMENT, slot, poseidon_hash_span(assumed.span()));
    store::write(store::OPENING, slot, under_way(started.digest, started.state));
}

/// Verifies segments, up to and including the row step, and records their summaries at the packed
/// point `zeta`.
pub fn segments(caller: Caller, statement: Span<felt252>, carry: Carry, zeta: Span<felt252>, segments: Span<JointSegment>) {
    let (s, session) = resume(caller, statement, carry);
    assert(s.model.joint, 'session: separate trees');
    let mut summaries = segments_library().verify_joint(statement, carry.seed, zeta, segments);
    let zeta_hash = poseidon_hash_span(zeta);
    for segment in segments {
        assert(*segment.index < segment_count(s.model), 'segment: index');
        let slot = part(session, *segment.index);
        assert(store::read(store::SEGMENT, slot) == 0, 'segment: twice');
        store::write(store::SEGMENT, slot, record(*segment.start, zeta_hash, *summaries.pop_front().unwrap()));
    }
}

/// Checks that all `count` segments of a session have been verified, with the results that its
/// opening assumed.
pub fn check_segments(session: felt252, count: u32) {
    let mut found = array![];
    let mut each_index = range(0, count);
    while let Some(index) = each_index.step() {
        found.append(store::read(store::SEGMENT, part(session, index)));
    }
    assert(store::read(store::SEGMENT, part(session, count)) == poseidon_hash_span(found.span()), 'close: segments');
}

/// Returns the stored state of a segment: the start of its fork, and the hashes of zeta and of its
/// summary.
fn record(start: felt252, zeta_hash: felt252, summary_hash: felt252) -> felt252 {
    poseidon_hash_span(['joint segment', start, zeta_hash, summary_hash].span())
}
