//! A proof above one transaction: opened with its statement, verified part by part in as many calls as it takes, closed with
//! the verdict. State between calls is one hash per part in storage; what is hashed comes again as calldata.
//!
//! A session is named by its opener, a salt of theirs and the hash of its statement, so a caller reaches no session but their
//! own, and to abandon one costs nothing. Modes 0 and 1: every segment is followed by its own opening; mode 2: one opening of
//! all follows the last segment. It refuses a part twice, out of order, or from any state but the one that was left.

use core::poseidon::poseidon_hash_span;
use obelysk_bounded::{Counting, range};
use crate::aggregate::{chained, open_statement};
use crate::opening::combined;
use crate::opening::shape::{Reduced, read_reduced, write_reduced};
use crate::opening::state::{Opening, read_opening, write_opening};
use crate::opening::trees::tree;
use crate::statement::{Statement, opens_each, read};
use crate::store;
use crate::transcript::{Transcript, TranscriptTrait};
use crate::verdict::{Accepted, accept, advance, digest_of, finished, joined, opening_params, verify_segment};

/// State of a session after its verdict.
const CLOSED: felt252 = 'closed';

/// Who calls, and which of their sessions they mean.
#[derive(Copy, Drop)]
pub struct Caller {
    /// Address of the caller.
    pub opener: felt252,
    /// Any number; tells apart sessions of one opener about one statement.
    pub salt: felt252,
}

/// What opening a statement gave: the seed, and the main transcript's state after it.
#[derive(Copy, Drop, Serde)]
pub struct Carry {
    pub seed: felt252,
    pub state: felt252,
}

/// An open session, as its opener names it.
#[derive(Copy, Drop)]
pub struct Held {
    /// The salt it was opened with.
    pub salt: felt252,
    /// Its statement.
    pub statement: Span<felt252>,
    /// What opening it gave.
    pub carry: Carry,
}

/// By hand, to be one function that three calls share: a derived one is copied into each.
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

/// The name of a session.
pub fn name(caller: Caller, statement_hash: felt252) -> felt252 {
    poseidon_hash_span(['obelysk session', caller.opener, caller.salt, statement_hash].span())
}

/// Opens a session: statement, roots and seed. Returns its name.
pub fn open(caller: Caller, statement: Span<felt252>) -> felt252 {
    let s = read(statement);
    let session = name(caller, poseidon_hash_span(statement));
    assert(store::read(store::SESSION, session) == 0, 'session: exists');
    let (t, seed) = open_statement(s);
    store::write(store::SESSION, session, opened(Carry { seed, state: t.state }));
    session
}

/// Verifies segment `index` up to the rows of its oracles; `data` is its claims and rows. `previous` is, in mode 0 after the
/// first segment, the closing digest of the one before, whose opening must be finished; else zero.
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
    assert(index < s.roots.len(), 'segment: index');
    let slot = part(session, index);
    assert(store::read(store::SEGMENT, slot) == 0, 'segment: twice');
    let start = if chained(s, index) {
        assert(store::read(store::OPENING, part(session, index - 1)) == done(previous), 'segment: order');
        previous
    } else {
        assert(previous == 0, 'segment: previous');
        carry.seed
    };
    let mut data = data;
    let (t, reduced) = verify_segment(s, carry.seed, start, index, program, ref data);
    assert(data.is_empty(), 'segment: surplus');
    let end = if opens_each(s.mode) {
        t.state
    } else {
        t.digest()
    };
    store::write(store::SEGMENT, slot, left(end, numbered(reduced.span()).span()));
}

/// Starts an opening: joint sumcheck, folds, positions. Modes 0 and 1: of segment `index`, with its transcript's state and its
/// reduced claims. Mode 2: of all, `index` their number, with every closing digest and every segment's reduced claims.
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
    let segments = s.roots.len();
    let each = opens_each(s.mode);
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
    let mut oracles: Array<Reduced> = array![];
    let (mut each_end, mut each_reduced, mut i) = (ends, reduced, first);
    while let Some(end) = each_end.pop_front() {
        let felts = *each_reduced.pop_front().unwrap();
        assert(store::read(store::SEGMENT, part(session, i)) == left(*end, felts), 'join: segment');
        oracles.append_span(read_numbered(felts));
        i += 1;
    }
    let mut t = if each {
        Transcript { state: *ends.at(0) }
    } else {
        joined(Transcript { state: carry.state }, s, ends, oracles.len())
    };
    let mut head = head;
    let o = combined::join(ref t, @opening_params(s.model.security), oracles.span(), ref head);
    assert(head.is_empty(), 'join: surplus');
    store::write(store::OPENING, slot, under_way(t.digest(), write_opening(@o).span()));
}

/// Verifies the next `steps` trees and committed words of an opening, in order, and then the next `run` positions of one more
/// tree; after the last, its clear message. `digest` and `state` are what the call before left.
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
    let mut o: Opening = read_opening(state);
    let mut data = data;
    let mut turns = range(0, steps);
    while let Some(_) = turns.step() {
        advance(ref o, ref data);
    }
    if run != 0 {
        tree(ref o, run, ref data);
    }
    assert(data.is_empty(), 'opening: surplus');
    let left = if finished(@o) {
        done(digest)
    } else {
        under_way(digest, write_opening(@o).span())
    };
    store::write(store::OPENING, slot, left);
}

/// The verdict. Modes 0 and 1: `closings` of all segments, whose openings must be finished. Mode 2: none, and the final digest
/// of the opening of all, which must be finished.
pub fn close(
    caller: Caller, statement: Span<felt252>, carry: Carry, closings: Span<felt252>, digest: felt252,
) -> (felt252, Box<Accepted>) {
    let (s, session) = resume(caller, statement, carry);
    let segments = s.roots.len();
    if opens_each(s.mode) {
        assert(closings.len() == segments, 'close: number of segments');
        let (mut rest, mut i) = (closings, 0);
        while let Some(closing) = rest.pop_front() {
            assert(store::read(store::OPENING, part(session, i)) == done(*closing), 'close: segment is not opened');
            i += 1;
        }
        assert(digest_of(Transcript { state: carry.state }, s, closings) == digest, 'close: digest');
    } else {
        assert(closings.is_empty(), 'close: number of segments');
        assert(store::read(store::OPENING, part(session, segments)) == done(digest), 'close: not opened');
    }
    store::write(store::SESSION, session, CLOSED);
    (session, accept(s, digest))
}

/// The statement and name of a session that is open.
fn resume(caller: Caller, statement: Span<felt252>, carry: Carry) -> (Box<Statement>, felt252) {
    let s = read(statement);
    let session = name(caller, poseidon_hash_span(statement));
    assert(store::read(store::SESSION, session) == opened(carry), 'session: not open');
    (s, session)
}

/// The slot of a segment or opening of a session.
pub fn part(session: felt252, index: u32) -> felt252 {
    poseidon_hash_span([session, index.into()].span())
}

/// State of a session under way.
fn opened(carry: Carry) -> felt252 {
    poseidon_hash_span(['opened', carry.seed, carry.state].span())
}

/// State of a verified segment: how its transcript ended, and its reduced claims.
fn left(end: felt252, reduced: Span<felt252>) -> felt252 {
    poseidon_hash_span(['segment', end, poseidon_hash_span(reduced)].span())
}

/// State of an opening under way: the digest of its transcript, and how far it has come.
fn under_way(digest: felt252, state: Span<felt252>) -> felt252 {
    poseidon_hash_span(['opening', digest, poseidon_hash_span(state)].span())
}

/// State of a finished opening.
fn done(digest: felt252) -> felt252 {
    poseidon_hash_span(['done', digest].span())
}

/// Reduced claims as felts, their number first.
fn numbered(reduced: Span<Reduced>) -> Array<felt252> {
    let mut out: Array<felt252> = array![reduced.len().into()];
    out.append_span(write_reduced(reduced).span());
    out
}

/// Inverse of [`numbered`].
fn read_numbered(felts: Span<felt252>) -> Span<Reduced> {
    let mut felts = felts;
    let n: u32 = (*felts.pop_front().expect('join: reduced')).try_into().expect('join: reduced');
    let reduced = read_reduced(ref felts, n);
    assert(felts.is_empty(), 'join: reduced');
    reduced.span()
}
