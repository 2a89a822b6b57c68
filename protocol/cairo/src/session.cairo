//! Verifies a proof that does not fit in one transaction. A session is opened with the statement,
//! verified part by part in as many calls as needed, and closed with the verdict. Between calls,
//! storage holds one hash per part, and the caller passes the hashed data again as calldata.
//!
//! A session's id is derived from the opener's address, a salt and the statement's hash. Callers
//! can therefore reach only their own sessions, and abandoning a session costs nothing. In modes 0
//! and 1, every segment is followed by its own opening. In mode 2, one combined opening follows the
//! last segment. A part is rejected if it is repeated, out of order, or resumed from any state
//! other than the stored one. With joint trees, `joint_session.cairo` replaces `segment` and `join`.
//!
//! A segment's closing digest is the final digest of its transcript, and its program is its encoded
//! circuit. Its reduced claims are those that remain once each oracle's rows are combined into one,
//! which is the row step of the opening.

use core::poseidon::poseidon_hash_span;
use crate::aggregate::{absorb_closings, chained, open_statement};
use crate::joint_session::check_groups;
use crate::libraries::openings::IOpeningsDispatcherTrait;
use crate::libraries::segments::ISegmentsDispatcherTrait;
use crate::libraries::{openings_library, segments_library};
use crate::registry::segment_count;
use crate::statement::{Statement, opens_each, read};
use crate::store;
use crate::transcript::{Transcript, TranscriptTrait};
use crate::verdict::{Accepted, accept, digest_of};

/// The stored state of a session after its proof has been accepted.
const CLOSED: felt252 = 'closed';

/// The caller's address and the salt that selects one of the caller's sessions.
#[derive(Copy, Drop)]
pub struct Caller {
    /// Address of the caller.
    pub opener: felt252,
    /// An arbitrary number that distinguishes sessions with the same opener and statement.
    pub salt: felt252,
}

/// The result of absorbing a statement: the seed, and the main transcript's state at that point.
#[derive(Copy, Drop, Serde)]
pub struct Carry {
    pub seed: felt252,
    pub state: felt252,
}

/// The data that the opener passes to identify an open session.
#[derive(Copy, Drop)]
pub struct Held {
    /// The salt with which the session was opened.
    pub salt: felt252,
    /// The session's statement.
    pub statement: Span<felt252>,
    /// The seed and transcript state that were derived when the session was opened.
    pub carry: Carry,
}

/// Implemented manually so that the entry points share one function. A derived implementation
/// would be inlined into each.
impl HeldSerde of Serde<Held> {
    fn serialize(self: @Held, ref output: Array<felt252>) {
        self.salt.serialize(ref output);
        self.statement.serialize(ref output);
        self.carry.serialize(ref output);
    }

    #[inline(never)]
    fn deserialize(ref serialized: Span<felt252>) -> Option<Held> {
        let salt = *serialized.pop_front()?;
        let statement = Serde::<Span<felt252>>::deserialize(ref serialized)?;
        let carry = Carry { seed: *serialized.pop_front()?, state: *serialized.pop_front()? };
        Option::Some(Held { salt, statement, carry })
    }
}

/// Returns the id of a session.
pub fn name(caller: Caller, statement_hash: felt252) -> felt252 {
    poseidon_hash_span(['obelysk session', caller.opener, caller.salt, statement_hash].span())
}

/// Opens a session: absorbs the statement and the roots, and derives the seed. Returns the
/// session's id.
pub fn open(caller: Caller, statement: Span<felt252>) -> felt252 {
    let s = read(statement);
    let session = name(caller, poseidon_hash_span(statement));
    assert(store::read(store::SESSION, session) == 0, 'session: exists');
    let (t, seed) = open_statement(s);
    store::write(store::SESSION, session, opened(Carry { seed, state: t.state }));
    session
}

/// Verifies segment `index`, up to and including the row step of its opening. `data` holds its
/// claims and row sumchecks. In mode 0 after the first segment, `previous` is the previous
/// segment's closing digest, and that segment's opening must be finished. Otherwise `previous` must
/// be zero.
pub fn segment(
    caller: Caller,
    statement: Span<felt252>,
    carry: Carry,
    index: u32,
    previous: felt252,
    program: Span<felt252>,
    data: Span<felt252>,
) {
    let (s, session) = resume(caller, statement, carry);
    assert(!s.model.joint, 'session: joint trees');
    assert(index < segment_count(s.model), 'segment: index');
    let slot = part(session, index);
    assert(store::read(store::SEGMENT, slot) == 0, 'segment: twice');
    let start = if chained(s, index) {
        assert(store::read(store::OPENING, part(session, index - 1)) == done(previous), 'segment: order');
        previous
    } else {
        assert(previous == 0, 'segment: previous');
        carry.seed
    };
    let result = segments_library().verify(statement, carry.seed, start, index, program, data);
    assert(result.unread == 0, 'segment: surplus');
    let end = if opens_each(s) {
        result.state
    } else {
        Transcript { state: result.state }.digest()
    };
    store::write(store::SEGMENT, slot, left(end, result.reduced));
}

/// Starts an opening: verifies the joint sumcheck and the folds, and draws the query positions.
///
/// In modes 0 and 1 it opens segment `index`, given that segment's transcript state and reduced
/// claims. In mode 2 it opens all segments, given every segment's closing digest and reduced
/// claims, and `index` must be the number of segments. `ends` holds these states or digests, and
/// `head` holds the opening's proof data up to the queries.
pub fn join(
    caller: Caller,
    statement: Span<felt252>,
    carry: Carry,
    index: u32,
    ends: Span<felt252>,
    reduced: Span<Span<felt252>>,
    head: Span<felt252>,
) {
    let (s, session) = resume(caller, statement, carry);
    let segments = segment_count(s.model);
    assert(!s.model.joint, 'session: joint trees');
    let each = opens_each(s);
    let (first, count) = if each {
        assert(index < segments, 'join: index');
        (index, 1)
    } else {
        assert(index == segments, 'join: index');
        (0, segments)
    };
    assert(ends.len() == count && reduced.len() == count, 'join: number of segments');
    let slot = part(session, index);
    assert(store::read(store::OPENING, slot) == 0, 'join: twice');
    let (mut each_end, mut each_reduced, mut i) = (ends, reduced, first);
    while let Some(end) = each_end.pop_front() {
        let felts = *each_reduced.pop_front().unwrap();
        assert(store::read(store::SEGMENT, part(session, i)) == left(*end, felts), 'join: segment');
        i += 1;
    }
    let transcript = if each {
        *ends.at(0)
    } else {
        let mut t = Transcript { state: carry.state };
        absorb_closings(ref t, s, ends);
        t.state
    };
    let (started, unread) = openings_library().start(transcript, !each, s.model.security, reduced, head);
    assert(unread == 0, 'join: surplus');
    store::write(store::OPENING, slot, under_way(started.digest, started.state));
}

/// Verifies the next `steps` oracle trees and fold layers of an opening, in order, and then the
/// next `run` positions of one more tree. After the last step it also checks the clear message.
/// `digest` and `state` must be the results of the previous call.
pub fn open_trees(
    caller: Caller,
    statement_hash: felt252,
    index: u32,
    digest: felt252,
    state: Span<felt252>,
    steps: u32,
    run: u32,
    data: Span<felt252>,
) {
    let slot = part(name(caller, statement_hash), index);
    assert(store::read(store::OPENING, slot) == under_way(digest, state), 'opening: state');
    let state = openings_library().advance(state, steps, run, data);
    let left = if state.is_empty() {
        done(digest)
    } else {
        under_way(digest, state)
    };
    store::write(store::OPENING, slot, left);
}

/// Closes a session and accepts its proof. In modes 0 and 1, `closings` holds the closing digests
/// of all segments, whose openings must be finished. With several layer groups, it holds the final
/// digests of their openings. Otherwise it is empty, and `digest` is that of the only opening.
pub fn close(
    caller: Caller, statement: Span<felt252>, carry: Carry, closings: Span<felt252>, digest: felt252,
) -> (felt252, Box<Accepted>) {
    let (s, session) = resume(caller, statement, carry);
    let segments = segment_count(s.model);
    if opens_each(s) {
        assert(closings.len() == segments, 'close: number of segments');
        let (mut rest, mut i) = (closings, 0);
        while let Some(closing) = rest.pop_front() {
            assert(store::read(store::OPENING, part(session, i)) == done(*closing), 'close: segment is not opened');
            i += 1;
        }
        assert(digest_of(Transcript { state: carry.state }, s, closings) == digest, 'close: digest');
    } else if s.model.groups.len() > 1 {
        assert(closings.len() == s.model.groups.len(), 'close: number of groups');
        let (mut t, mut i) = (Transcript { state: carry.state }, segments);
        for closing in closings {
            assert(store::read(store::OPENING, part(session, i)) == done(*closing), 'close: not opened');
            t.absorb_digest('closing', *closing);
            i += 1;
        }
        assert(t.digest() == digest, 'close: digest');
    } else {
        assert(closings.is_empty(), 'close: number of segments');
        assert(store::read(store::OPENING, part(session, segments)) == done(digest), 'close: not opened');
    }
    check_groups(session, s.model);
    store::write(store::SESSION, session, CLOSED);
    (session, accept(s, digest))
}

/// Checks that the session is open, and returns its parsed statement and its id.
#[inline(never)]
pub fn resume(caller: Caller, statement: Span<felt252>, carry: Carry) -> (Box<Statement>, felt252) {
    let s = read(statement);
    let session = name(caller, poseidon_hash_span(statement));
    assert(store::read(store::SESSION, session) == opened(carry), 'session: not open');
    (s, session)
}

/// Returns the storage key for a segment or an opening of a session.
pub fn part(session: felt252, index: u32) -> felt252 {
    poseidon_hash_span([session, index.into()].span())
}

/// Returns the stored state of an open session.
fn opened(carry: Carry) -> felt252 {
    poseidon_hash_span(['opened', carry.seed, carry.state].span())
}

/// Returns the stored state of a verified segment: a hash of its transcript's final state or digest
/// and of its reduced claims.
fn left(end: felt252, reduced: Span<felt252>) -> felt252 {
    poseidon_hash_span(['segment', end, poseidon_hash_span(reduced)].span())
}

/// Returns the stored state of an opening in progress: a hash of its transcript's digest and of its
/// progress.
pub fn under_way(digest: felt252, state: Span<felt252>) -> felt252 {
    poseidon_hash_span(['opening', digest, poseidon_hash_span(state)].span())
}

/// Returns the stored state of a finished opening.
fn done(digest: felt252) -> felt252 {
    poseidon_hash_span(['done', digest].span())
}
