//! Runs a grammar as a deterministic automaton, whose states are built when they are first reached.
//!
//! Work is limited by counting steps, not time, so a verifier can match whatever a server could.

use super::grammar::{Grammar, Node, NodeId, RETURN, START};
use crate::schema::SchemaError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The steps that one token may take. They also bound the memory of the cached states.
const MAX_STEPS: usize = 1 << 22;
/// The steps that a token may take on average: a few milliseconds.
const STEPS_PER_TOKEN: usize = 1 << 18;
/// Maximum number of distinct call stacks in one answer.
const MAX_STACKS: usize = 1 << 17;

/// An index into the automaton's states.
pub(crate) type StateId = usize;
/// The state after bytes that begin no text.
pub(crate) const DEAD: StateId = 0;
/// Marks a transition that has not been computed.
const UNKNOWN: u16 = u16::MAX;

/// One way of reading the text so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    node: NodeId,
    /// The index of the position to which the rule returns, or `None` in the outermost rule.
    caller: Option<u32>,
}

const END: Position = Position {
    node: RETURN,
    caller: None,
};

struct State {
    /// The positions that read a byte, and [`END`], in ascending order.
    positions: Arc<[Position]>,
    next: [u16; 256],
}

/// The states of one answer.
pub(crate) struct Automaton {
    grammar: Grammar,
    callers: Vec<Position>,
    caller_ids: BTreeMap<Position, u32>,
    states: Vec<State>,
    state_ids: BTreeMap<Arc<[Position]>, StateId>,
    steps_left: usize,
    /// The steps that the present states took to build.
    cached_steps: usize,
}

impl Automaton {
    pub(crate) const fn new(grammar: Grammar) -> Self {
        Self {
            grammar,
            callers: Vec::new(),
            caller_ids: BTreeMap::new(),
            states: Vec::new(),
            state_ids: BTreeMap::new(),
            steps_left: MAX_STEPS,
            cached_steps: 0,
        }
    }

    /// Returns the state before the first byte.
    pub(crate) fn start(&mut self) -> Result<StateId, SchemaError> {
        self.restart(vec![Position {
            node: START,
            caller: None,
        }])
    }

    /// Grants the steps of another token. If the cache is full, drops all states but `state`, and
    /// returns its new id.
    pub(crate) fn begin_token(&mut self, state: StateId) -> Result<Option<StateId>, SchemaError> {
        self.steps_left = MAX_STEPS.min(self.steps_left + STEPS_PER_TOKEN);
        if self.cached_steps < MAX_STEPS {
            return Ok(None);
        }
        self.restart(self.states[state].positions.to_vec())
            .map(Some)
    }

    fn restart(&mut self, positions: Vec<Position>) -> Result<StateId, SchemaError> {
        self.states.clear();
        self.state_ids.clear();
        self.cached_steps = 0;
        // The first state is `DEAD`.
        self.state_at(Vec::new())?;
        self.state_at(positions)
    }

    /// Whether the bytes that led to this state are a whole text.
    pub(crate) fn is_complete(&self, state: StateId) -> bool {
        self.states[state].positions.first() == Some(&END)
    }

    /// Returns the state after more bytes.
    pub(crate) fn read(
        &mut self,
        mut state: StateId,
        bytes: &[u8],
    ) -> Result<StateId, SchemaError> {
        for &byte in bytes {
            state = match self.states[state].next[usize::from(byte)] {
                UNKNOWN => self.add_transition(state, byte)?,
                next => next.into(),
            };
            if state == DEAD {
                break;
            }
        }
        Ok(state)
    }

    fn add_transition(&mut self, state: StateId, byte: u8) -> Result<StateId, SchemaError> {
        self.spend(self.states[state].positions.len())?;
        let advance = |position: &Position| match &self.grammar.nodes[position.node] {
            Node::Byte { range, next } if range.contains(&byte) => Some(Position {
                node: *next,
                ..*position
            }),
            _ => None,
        };
        let advanced = self.states[state]
            .positions
            .iter()
            .filter_map(advance)
            .collect();
        let next = self.state_at(advanced)?;
        // Each state costs 256 steps, so there are at most 2^15.
        self.states[state].next[usize::from(byte)] = next as u16;
        Ok(next)
    }

    /// Returns the state with all positions that these reach without reading a byte.
    fn state_at(&mut self, mut pending: Vec<Position>) -> Result<StateId, SchemaError> {
        let mut seen = BTreeSet::new();
        let mut positions = Vec::new();
        while let Some(position) = pending.pop() {
            self.spend(1)?;
            if !seen.insert(position) {
                continue;
            }
            let at = |&node: &NodeId| Position { node, ..position };
            match (&self.grammar.nodes[position.node], position.caller) {
                (Node::Byte { .. }, _) | (Node::Return, None) => positions.push(position),
                (Node::Return, Some(caller)) => pending.push(self.callers[caller as usize]),
                (Node::Choice(alternatives), _) => pending.extend(alternatives.iter().map(at)),
                (Node::Call { rule, next }, _) => {
                    let caller = self.caller_ids.entry(at(next)).or_insert_with(|| {
                        self.callers.push(at(next));
                        self.callers.len() as u32 - 1
                    });
                    pending.push(Position {
                        node: *rule,
                        caller: Some(*caller),
                    });
                }
            }
        }
        positions.sort_unstable();
        if let Some(&state) = self.state_ids.get(&positions[..]) {
            return Ok(state);
        }
        let state = State {
            positions: positions.into(),
            next: [UNKNOWN; 256],
        };
        self.spend(state.next.len())?;
        self.state_ids
            .insert(state.positions.clone(), self.states.len());
        self.states.push(state);
        Ok(self.states.len() - 1)
    }

    fn spend(&mut self, steps: usize) -> Result<(), SchemaError> {
        if steps > self.steps_left || self.callers.len() > MAX_STACKS {
            return Err(SchemaError::TooAmbiguous);
        }
        self.steps_left -= steps;
        self.cached_steps += steps;
        Ok(())
    }
}
