//! Builds and combines deterministic automata over *letters*: the Unicode scalar values, numbered
//! without the gap of the surrogates.

use crate::grammar::Result;
use crate::grammar::budget::Budget;
use std::collections::BTreeMap;

/// The target of a letter after which no string is accepted.
pub(crate) const DEAD: u32 = u32::MAX;
pub(crate) const LAST_LETTER: u32 = letter(char::MAX as u32);
/// The steps that a state costs beside its edges.
const STATE_STEPS: usize = 12;

/// Returns the letter of a scalar value.
pub const fn letter(code: u32) -> u32 {
    if code < 0xe000 { code } else { code - 0x800 }
}

/// Leads the letters from `first` to those of the next edge to one target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Edge<T = u32> {
    pub first: u32,
    pub target: T,
}

/// A state, whose edges ascend from letter 0.
pub struct State<T = u32> {
    pub accepts: bool,
    pub edges: Vec<Edge<T>>,
}

/// An automaton that starts in state 0. Every edge's target is [`DEAD`] or leads to acceptance.
pub struct Dfa {
    pub states: Vec<State>,
}

impl<T> State<T> {
    /// Returns a state in which all letters have the same target.
    pub fn uniform(accepts: bool, target: T) -> Self {
        Self {
            accepts,
            edges: vec![Edge { first: 0, target }],
        }
    }
}

impl State {
    /// Returns the edges of the letters from `first` to `last`.
    pub(crate) fn edges_between(&self, first: u32, last: u32) -> &[Edge] {
        let after = |letter| self.edges.partition_point(|edge| edge.first <= letter);
        &self.edges[after(first) - 1..after(last)]
    }

    pub fn next(&self, letter: u32) -> u32 {
        self.edges[self.edges.partition_point(|edge| edge.first <= letter) - 1].target
    }
}

impl Dfa {
    /// Returns the automaton of all strings, or of none.
    pub fn constant(accepts: bool) -> Self {
        Self {
            states: vec![State::uniform(accepts, if accepts { 0 } else { DEAD })],
        }
    }

    /// Builds the states that `start` reaches. A target of `None` is dead.
    pub(crate) fn explore<K: Clone + Ord>(
        start: K,
        budget: &mut Budget,
        mut expand: impl FnMut(&K, &mut Budget) -> Result<State<Option<K>>>,
    ) -> Result<Self> {
        let mut ids = BTreeMap::from([(start.clone(), 0)]);
        let mut keys = vec![start];
        let mut states = Vec::new();
        while let Some(key) = keys.get(states.len()) {
            let state = expand(key, budget)?;
            budget.spend(STATE_STEPS + state.edges.len())?;
            let mut number = |key| {
                *ids.entry(key).or_insert_with_key(|key| {
                    keys.push(key.clone());
                    keys.len() as u32 - 1
                })
            };
            let edges = state.edges.into_iter().map(|edge| Edge {
                first: edge.first,
                target: edge.target.map_or(DEAD, &mut number),
            });
            states.push(State {
                accepts: state.accepts,
                edges: edges.collect(),
            });
        }
        Ok(Self { states }.trimmed())
    }

    /// Removes the states that lead to no acceptance.
    fn trimmed(self) -> Self {
        let distances = self.distances(|state| state.accepts, |state| state.edges.clone());
        if distances[0] == DEAD {
            return Self::constant(false);
        }
        let mut ids = vec![DEAD; distances.len()];
        let live = (0..distances.len()).filter(|&index| distances[index] != DEAD);
        live.zip(0..).for_each(|(index, id)| ids[index] = id);
        let mut states = Vec::new();
        for (mut state, _) in self.states.into_iter().zip(&ids).filter(|x| *x.1 != DEAD) {
            for edge in state.edges.iter_mut().filter(|edge| edge.target != DEAD) {
                edge.target = ids[edge.target as usize];
            }
            state.edges.dedup_by_key(|edge| edge.target);
            states.push(state);
        }
        Self { states }
    }

    /// Returns the fewest edges from each state to a goal, or [`DEAD`] if it reaches none.
    pub fn distances(
        &self,
        is_goal: impl Fn(&State) -> bool,
        edges: impl Fn(&State) -> Vec<Edge>,
    ) -> Vec<u32> {
        let mut sources = vec![Vec::new(); self.states.len()];
        let mut distances = vec![DEAD; self.states.len()];
        let mut queue = Vec::new();
        for (state, id) in self.states.iter().zip(0u32..) {
            for edge in edges(state).iter().filter(|edge| edge.target != DEAD) {
                sources[edge.target as usize].push(id);
            }
            if is_goal(state) {
                distances[id as usize] = 0;
                queue.push(id);
            }
        }
        let mut done = 0;
        while let Some(&id) = queue.get(done) {
            done += 1;
            for &source in &sources[id as usize] {
                if distances[source as usize] == DEAD {
                    distances[source as usize] = distances[id as usize] + 1;
                    queue.push(source);
                }
            }
        }
        distances
    }

    /// Returns the automaton of some words, which must ascend.
    pub fn words(words: &[&str], budget: &mut Budget) -> Result<Self> {
        // A key is a range of words, and the number of bytes that they share.
        Self::explore(
            [0, words.len(), 0],
            budget,
            |&[first, end, read], budget| {
                budget.spend(end - first)?;
                let mut state = State::uniform(false, None::<[usize; 3]>);
                let mut previous = None;
                for (word, index) in words[first..end].iter().zip(first..) {
                    let Some(character) = word[read..].chars().next() else {
                        state.accepts = true;
                        continue;
                    };
                    let letter = letter(character.into());
                    let start = match previous {
                        Some((same, start)) if same == letter => start,
                        _ => index,
                    };
                    previous = Some((letter, start));
                    while state.edges.pop_if(|edge| edge.first >= letter).is_some() {}
                    state.edges.push(Edge {
                        first: letter,
                        target: Some([start, index + 1, read + character.len_utf8()]),
                    });
                    state.edges.extend((letter < LAST_LETTER).then_some(Edge {
                        first: letter + 1,
                        target: None,
                    }));
                }
                Ok(state)
            },
        )
    }

    pub fn complement(&self, budget: &mut Budget) -> Result<Self> {
        Self::explore(0, budget, |&id, _| {
            let Some(state) = self.states.get(id as usize) else {
                return Ok(State::uniform(true, Some(DEAD)));
            };
            let edges = state.edges.iter().map(|edge| Edge {
                first: edge.first,
                target: Some(edge.target),
            });
            Ok(State {
                accepts: !state.accepts,
                edges: edges.collect(),
            })
        })
    }

    pub fn intersection(&self, other: &Self, budget: &mut Budget) -> Result<Self> {
        Self::explore([0, 0], budget, |&[a, b], _| {
            let a = &self.states[a as usize];
            let b = &other.states[b as usize];
            let mut cuts: Vec<u32> = a.edges.iter().chain(&b.edges).map(|x| x.first).collect();
            cuts.sort_unstable();
            cuts.dedup();
            let edges = cuts.into_iter().map(|first| Edge {
                first,
                target: Some([a.next(first), b.next(first)]).filter(|ids| !ids.contains(&DEAD)),
            });
            Ok(State {
                accepts: a.accepts && b.accepts,
                edges: edges.collect(),
            })
        })
    }

    pub fn is_empty(&self) -> bool {
        let start = &self.states[0];
        !start.accepts && start.edges.iter().all(|edge| edge.target == DEAD)
    }

    pub(crate) fn is_universal(&self) -> bool {
        let is_live = |edge: &Edge| edge.target != DEAD;
        (self.states.iter()).all(|state| state.accepts && state.edges.iter().all(is_live))
    }

    /// Whether a state accepts, and stays whatever follows.
    pub fn is_final(&self, id: u32) -> bool {
        let state = &self.states[id as usize];
        state.accepts && state.edges.iter().all(|edge| edge.target == id)
    }

    pub fn accepts(&self, text: &str) -> bool {
        let step = |state: &State, character: char| {
            self.states
                .get(state.next(letter(character.into())) as usize)
        };
        let last = text.chars().try_fold(&self.states[0], step);
        last.is_some_and(|state| state.accepts)
    }
}
