//! The steps of a session for a proof with joint trees. Such a session is opened, continued with
//! `open_trees` and closed as in `session.cairo`.
//!
//! Segments need much gas and little calldata, and Merkle trees the reverse. So that they can share
//! transactions, the opening does not wait for the segments. It starts from the caller's *summary*
//! of each segment (`opening/summary.cairo`), and a segment is verified with the caller's values of
//! zeta and of its fork's start. Each side stores a hash of what it assumed and what it found.
//! `close` accepts only if the two agree for every segment, so the order of the calls is irrelevant.
//!
//! Each layer group has its own opening, whose index is the number of segments plus the group's.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::aggregate::{chained, group_fork};
use crate::libraries::openings::IOpeningsDispatcherTrait;
use crate::libraries::segments::{ISegmentsDispatcherTrait, JointSegment};
use crate::libraries::{openings_library, segments_library};
use crate::opening::joint::Roots;
use crate::parts::{Context, PROGRESS_FELTS, Part, Progress};
use crate::registry::{Descriptor, LayerGroup, segment_count};
use crate::session::{Caller, Carry, part, resume, under_way};
use crate::store;
use crate::transcript::{Transcript, TranscriptTrait};

/// Starts the opening of a layer group from the summaries of its segments. `head` holds the
/// opening's proof data up to the queries.
#[inline(never)]
pub fn join(
    caller: Caller, statement: Span<felt252>, carry: Carry, group: u32, summaries: Span<Span<felt252>>, head: Span<felt252>,
) {
    let (s, session) = resume(caller, statement, carry);
    assert(s.model.joint, 'session: separate trees');
    assert(group < s.model.groups.len(), 'join: index');
    let LayerGroup { first, end, root } = *s.model.groups.at(group);
    assert(summaries.len() == end - first, 'closings: number');
    let slot = part(session, segment_count(s.model) + group);
    assert(store::read(store::OPENING, slot) == 0, 'join: twice');
    // A single group is opened in the main transcript.
    let mut t = if s.model.groups.len() == 1 {
        Transcript { state: carry.state }
    } else {
        group_fork(carry.seed, group)
    };
    let mut closings = array![];
    for summary in summaries {
        let closing = *(*summary).at(0);
        t.absorb_digest('closing', closing);
        closings.append(closing);
    }
    let roots = Roots { weights: root, tables: s.model.tables, values: *s.roots.at(group) };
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

/// Verifies the next parts of a divided segment, and records its summary after the last one.
pub fn parts(caller: Caller, statement: Span<felt252>, carry: Carry, context: Context, parts: Span<Part>) {
    let (s, session) = resume(caller, statement, carry);
    assert(s.model.joint, 'session: separate trees');
    assert(context.index < segment_count(s.model), 'segment: index');
    let slot = part(session, context.index);
    assert(store::read(store::SEGMENT, slot) == 0, 'segment: twice');
    let mut stored = array![];
    while stored.len() != PROGRESS_FELTS {
        stored.append(store::read(store::PROGRESS, part(slot, stored.len())));
    }
    let mut stored = stored.span();
    let before: Progress = Serde::deserialize(ref stored).unwrap();
    let (after, summary) = segments_library().verify_parts(statement, carry.seed, context, parts, before);
    if summary == 0 {
        let (mut felts, mut position) = (array![], 0);
        after.serialize(ref felts);
        for felt in felts {
            store::write(store::PROGRESS, part(slot, position), felt);
            position += 1;
        }
    } else {
        store::write(store::SEGMENT, slot, record(context.start, poseidon_hash_span(context.zeta), summary));
    }
}

/// Checks that the segments of every layer group have been verified, with the results that the
/// group's opening assumed.
pub fn check_groups(session: felt252, model: Box<Descriptor>) {
    let mut opening = segment_count(model);
    for group in model.groups {
        let mut found = array![];
        let mut each_index = range(*group.first, *group.end);
        while let Some(index) = each_index.step() {
            found.append(store::read(store::SEGMENT, part(session, index)));
        }
        assert(store::read(store::SEGMENT, part(session, opening)) == poseidon_hash_span(found.span()), 'close: segments');
        opening += 1;
    }
}

/// Returns the stored state of a segment: the start of its fork, and the hashes of zeta and of its
/// summary.
fn record(start: felt252, zeta_hash: felt252, summary_hash: felt252) -> felt252 {
    poseidon_hash_span(['joint segment', start, zeta_hash, summary_hash].span())
}
