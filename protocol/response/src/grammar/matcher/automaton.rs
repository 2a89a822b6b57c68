//! Runs the parser as a deterministic automaton, whose states are built when they are first reached.

use super::parser::{Frame, Parser, Position};
use crate::grammar::budget::MAX_MATCH_STEPS;
use crate::grammar::expression::{END, Node};
use crate::grammar::{Grammar, Result};
use obelysk_protocol::circuit::lists::TokenMask;
use std::collections::BTreeMap;
use std::sync::Arc;

/// An index into the automaton's states.
pub(crate) type StateId = u16;
/// The state after bytes that begin no reply.
pub(crate) const DEAD: StateId = 0;
/// Marks a transition that has not been computed.
const UNKNOWN: StateId = StateId::MAX;
/// The steps that a state and each of its positions cost. A step stands for up to 8 bytes.
const STATE_STEPS: usize = 128;
const POSITION_STEPS: usize = 8;
/// The steps' worth of states and masks at which the cache is emptied before the next token.
const MAX_CACHED_STEPS: usize = 1 << 20;
const _: () = assert!((MAX_CACHED_STEPS + MAX_MATCH_STEPS) / STATE_STEPS < UNKNOWN as usize);

/// The states of one reply.
pub(crate) struct Automaton {
    grammar: Arc<Grammar>,
    parser: Parser,
    /// The positions of each state, in ascending order.
    states: Vec<Arc<[Position]>>,
    transitions: Vec<[StateId; 256]>,
    ids: BTreeMap<Arc<[Position]>, StateId>,
    /// The state that was looked up last. Neighbouring bytes mostly lead to the same one.
    latest: StateId,
    masks: BTreeMap<StateId, TokenMask>,
    cached_steps: usize,
}

impl Automaton {
    pub(crate) fn new(grammar: Arc<Grammar>) -> Self {
        Self {
            grammar,
            parser: Parser::new(),
            states: vec![Arc::default()],
            transitions: vec![[DEAD; 256]],
            ids: BTreeMap::new(),
            latest: DEAD,
            masks: BTreeMap::new(),
            cached_steps: 0,
        }
    }

    /// Returns the state before the first byte.
    pub(crate) fn start(&mut self) -> Result<StateId> {
        self.parser.begin();
        self.parser.enter(self.grammar.start);
        self.settle()
    }

    /// Grants the steps of another token. If the cache is full, drops all states but `state`.
    /// Returns that state's id.
    pub(crate) fn begin_token(&mut self, state: StateId) -> Result<StateId> {
        self.parser.budget.refill();
        if self.cached_steps < MAX_CACHED_STEPS {
            return Ok(state);
        }
        let positions = self.states[usize::from(state)].clone();
        self.states.truncate(1);
        self.transitions.truncate(1);
        self.ids.clear();
        self.masks.clear();
        self.cached_steps = 0;
        self.latest = self.add_state(positions);
        Ok(self.latest)
    }

    fn add_state(&mut self, positions: Arc<[Position]>) -> StateId {
        let id = self.states.len() as StateId;
        self.cached_steps += STATE_STEPS + POSITION_STEPS * positions.len();
        self.ids.insert(positions.clone(), id);
        self.states.push(positions);
        self.transitions.push([UNKNOWN; 256]);
        id
    }

    /// Returns the state of the positions that the parser has reached.
    fn settle(&mut self) -> Result<StateId> {
        self.parser.settle(&self.grammar)?;
        let positions = &self.parser.reached[..];
        if positions.is_empty() {
            return Ok(DEAD);
        }
        if *self.states[usize::from(self.latest)] != *positions {
            self.latest = match self.ids.get(positions) {
                Some(&id) => id,
                None => {
                    let steps = STATE_STEPS + POSITION_STEPS * positions.len();
                    self.parser.budget.spend(steps)?;
                    self.add_state(positions.into())
                }
            };
        }
        Ok(self.latest)
    }

    #[inline]
    pub(crate) fn next(&mut self, state: StateId, byte: u8) -> Result<StateId> {
        match self.transitions[state as usize][byte as usize] {
            UNKNOWN => self.add_transition(state, byte),
            next => Ok(next),
        }
    }

    #[inline(never)]
    fn add_transition(&mut self, state: StateId, byte: u8) -> Result<StateId> {
        self.parser.begin();
        let positions = &self.states[usize::from(state)];
        self.parser.budget.spend(positions.len())?;
        for position in positions.iter() {
            self.parser.read(&self.grammar, position, byte)?;
        }
        let next = self.settle()?;
        self.transitions[usize::from(state)][usize::from(byte)] = next;
        Ok(next)
    }

    /// Returns the state after more bytes.
    pub(crate) fn read(&mut self, state: StateId, bytes: &[u8]) -> Result<StateId> {
        (bytes.iter()).try_fold(state, |state, &byte| self.next(state, byte))
    }

    /// Returns the state after a token, whose bytes lead to the state `as_text`.
    pub(crate) fn read_token(
        &mut self,
        state: StateId,
        id: u32,
        is_end: bool,
        as_text: StateId,
    ) -> Result<StateId> {
        self.parser.begin();
        let positions = &self.states[usize::from(as_text)];
        self.parser.reached.extend_from_slice(positions);
        for position in self.states[usize::from(state)].iter() {
            if let Frame::Node(node) = position.frame {
                match self.grammar.nodes[node as usize] {
                    Node::Token(named, next) if named == id => self.parser.enter(next),
                    Node::End if is_end => self.parser.reached.push(Position::ENDED),
                    _ => {}
                }
            }
        }
        self.settle()
    }

    fn frames(&self, state: StateId) -> impl Iterator<Item = &Frame> {
        let positions = self.states[usize::from(state)].iter();
        positions.map(|position| &position.frame)
    }

    /// Whether an end token may follow.
    pub(crate) fn can_end(&self, state: StateId) -> bool {
        self.frames(state).any(|frame| *frame == Frame::Node(END))
    }

    /// Whether the last token was an end token after a whole reply.
    pub(crate) fn has_ended(&self, state: StateId) -> bool {
        self.frames(state).any(|frame| *frame == Frame::Ended)
    }

    /// Whether the last bytes may belong to a plain text.
    pub(crate) fn is_in_text(&self, state: StateId) -> bool {
        self.frames(state)
            .any(|frame| matches!(frame, Frame::Text(..)))
    }

    /// Returns the tokens that the grammar names here.
    pub(crate) fn named_tokens(&self, state: StateId) -> Vec<u32> {
        let token = |frame: &Frame| match *frame {
            Frame::Node(node) => match self.grammar.nodes[node as usize] {
                Node::Token(id, _) => Some(id),
                _ => None,
            },
            _ => None,
        };
        self.frames(state).filter_map(token).collect()
    }

    /// Returns `n` if, among the runs of up to `longest` ordinary characters, exactly those of up
    /// to `n` are allowed.
    pub(crate) fn ordinary_room(&self, state: StateId, longest: u32) -> Option<u32> {
        let mut largest = Some(0);
        for frame in self.frames(state) {
            match frame.ordinary_room(&self.grammar) {
                Some(room) if room >= longest => return Some(longest),
                room => largest = largest.zip(room).map(|(a, b)| a.max(b)),
            }
        }
        largest
    }

    pub(crate) fn cached_mask(&self, state: StateId) -> Option<&TokenMask> {
        self.masks.get(&state)
    }

    pub(crate) fn cache_mask(&mut self, state: StateId, mask: TokenMask) {
        self.cached_steps += mask.words().len() / 2;
        self.masks.insert(state, mask);
    }
}
