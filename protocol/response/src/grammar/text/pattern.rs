//! Turns a pattern of ECMA-262 into an automaton.
//!
//! regex-syntax only finds the structure. The meaning of each part is fixed here, so that no mask
//! depends on that crate's version or on Unicode tables.

use super::dfa::{DEAD, Dfa, Edge, LAST_LETTER, State, letter};
use super::syntax::{self, NEGATIVE_LOOKAHEAD, Scope};
use crate::grammar::budget::Budget;
use crate::grammar::{GrammarError, Result};
use regex_syntax::ast::{
    AssertionKind, Ast, ClassPerl, ClassPerlKind, ClassSet, ClassSetItem, GroupKind,
    RepetitionKind, RepetitionRange,
};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Ranges of letters, each with its first and last.
type Class = Vec<[u32; 2]>;

const DIGITS: &[[char; 2]] = &[['0', '9']];
const WORD: &[[char; 2]] = &[['0', '9'], ['A', 'Z'], ['_', '_'], ['a', 'z']];
const LINE_ENDS: &[[char; 2]] = &[['\n', '\n'], ['\r', '\r'], ['\u{2028}', '\u{2029}']];
const SPACES: &[[char; 2]] = &[
    ['\t', '\r'],
    [' ', ' '],
    ['\u{a0}', '\u{a0}'],
    ['\u{1680}', '\u{1680}'],
    ['\u{2000}', '\u{200a}'],
    ['\u{2028}', '\u{2029}'],
    ['\u{202f}', '\u{202f}'],
    ['\u{205f}', '\u{205f}'],
    ['\u{3000}', '\u{3000}'],
    ['\u{feff}', '\u{feff}'],
];

/// The node after a match, which reads the rest of the string.
const MATCH: u32 = 0;
/// The lookahead that is `$`.
const AT_END: u32 = 0;
/// The refusal of a part that only regex-syntax has. Rewriting leaves none.
const UNSUPPORTED: GrammarError = GrammarError::Regex("has a part that is not supported");

enum Node {
    Letter(Class, u32),
    Choice(Vec<u32>),
    AtStart(u32),
    /// The rest of the string must be accepted by an automaton, which differs at the start.
    Lookahead {
        at_start: u32,
        later: u32,
        next: u32,
    },
}

impl Node {
    const fn at_end(next: u32) -> Self {
        Self::Lookahead {
            at_start: AT_END,
            later: AT_END,
            next,
        }
    }
}

/// One way of matching, with the automaton and state of each lookahead that is still undecided.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    node: u32,
    lookaheads: Vec<[u32; 2]>,
}

impl Attempt {
    const fn at(node: u32) -> Self {
        Self {
            node,
            lookaheads: Vec::new(),
        }
    }
}

struct Nfa {
    nodes: Vec<Node>,
    lookaheads: Vec<Dfa>,
}

/// Returns the automaton of the strings that contain a match, or `None` if the pattern is invalid
/// or not supported.
pub fn compile(source: &str, budget: &mut Budget) -> Result<Option<Dfa>> {
    match compile_for(source, Scope::Anywhere, budget) {
        Err(GrammarError::Regex(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the automaton of the strings that match, or [`GrammarError::Regex`] with the reason why
/// the pattern is refused.
pub(crate) fn compile_for(source: &str, scope: Scope, budget: &mut Budget) -> Result<Dfa> {
    // The syntax tree takes a few hundred bytes for a character.
    budget.spend_each(source.len(), 32)?;
    let ast = syntax::parse(source, scope).map_err(GrammarError::Regex)?;
    let mut nfa = Nfa::new(budget)?;
    if scope == Scope::Whole {
        let end = nfa.add(Node::at_end(MATCH));
        let body = nfa.part(&ast, end, budget)?;
        return nfa.determinise(body, true, budget);
    }
    let body = nfa.part(&ast, MATCH, budget)?;
    let search = nfa.add(Node::Choice(Vec::new()));
    let skip = nfa.add(Node::Letter(vec![[0, LAST_LETTER]], search));
    nfa.nodes[search as usize] = Node::Choice(vec![body, skip]);
    nfa.determinise(search, true, budget)
}

fn class(ranges: &[[char; 2]]) -> Class {
    let letters = |range: &[char; 2]| range.map(|character| letter(character.into()));
    ranges.iter().map(letters).collect()
}

fn negated_if(is_negated: bool, mut class: Class) -> Class {
    if !is_negated {
        return class;
    }
    class.sort_unstable();
    let mut others = Vec::new();
    let mut next = 0;
    for [first, last] in class {
        if first > next {
            others.push([next, first - 1]);
        }
        next = next.max(last + 1);
    }
    others.extend((next <= LAST_LETTER).then_some([next, LAST_LETTER]));
    others
}

fn named_class(named: &ClassPerl) -> Class {
    let ranges = match named.kind {
        ClassPerlKind::Digit => DIGITS,
        ClassPerlKind::Space => SPACES,
        ClassPerlKind::Word => WORD,
    };
    negated_if(named.negated, class(ranges))
}

fn class_item(item: &ClassSetItem) -> Result<Class> {
    Ok(match item {
        ClassSetItem::Literal(literal) => class(&[[literal.c; 2]]),
        ClassSetItem::Range(range) => class(&[[range.start.c, range.end.c]]),
        ClassSetItem::Perl(named) => named_class(named),
        ClassSetItem::Union(union) => {
            let items = union.items.iter().map(class_item);
            items.collect::<Result<Vec<_>>>()?.concat()
        }
        _ => return Err(UNSUPPORTED),
    })
}

impl Nfa {
    fn new(budget: &mut Budget) -> Result<Self> {
        Ok(Self {
            nodes: vec![Node::Letter(vec![[0, LAST_LETTER]], MATCH)],
            lookaheads: vec![Dfa::words(&[""], budget)?],
        })
    }

    fn add(&mut self, node: Node) -> u32 {
        self.nodes.push(node);
        self.nodes.len() as u32 - 1
    }

    /// Adds a part of the pattern before the node `next`, and returns its first node.
    fn part(&mut self, ast: &Ast, next: u32, budget: &mut Budget) -> Result<u32> {
        budget.spend(8)?;
        let node = match ast {
            Ast::Empty(_) => return Ok(next),
            Ast::Literal(literal) => Node::Letter(class(&[[literal.c; 2]]), next),
            Ast::Dot(_) => Node::Letter(negated_if(true, class(LINE_ENDS)), next),
            Ast::ClassPerl(named) => {
                let ranges = named_class(named);
                budget.spend_each(ranges.len(), 2)?;
                Node::Letter(ranges, next)
            }
            Ast::ClassBracketed(bracketed) => {
                let ClassSet::Item(item) = &bracketed.kind else {
                    return Err(UNSUPPORTED);
                };
                let ranges = class_item(item)?;
                budget.spend(ranges.len())?;
                Node::Letter(negated_if(bracketed.negated, ranges), next)
            }
            Ast::Assertion(assertion) => match assertion.kind {
                AssertionKind::StartLine => Node::AtStart(next),
                AssertionKind::EndLine => Node::at_end(next),
                _ => return Err(UNSUPPORTED),
            },
            Ast::Group(group) => match &group.kind {
                // Only lookaheads have names after rewriting.
                GroupKind::CaptureName { name, .. } => {
                    let is_negated = name.name.starts_with(NEGATIVE_LOOKAHEAD);
                    self.lookahead(&group.ast, is_negated, next, budget)?
                }
                _ => return self.part(&group.ast, next, budget),
            },
            Ast::Alternation(alternation) => {
                let parts = alternation.asts.iter();
                let parts = parts.map(|ast| self.part(ast, next, budget));
                Node::Choice(parts.collect::<Result<_>>()?)
            }
            Ast::Concat(concat) => {
                let mut parts = concat.asts.iter();
                return parts.try_rfold(next, |next, ast| self.part(ast, next, budget));
            }
            Ast::Repetition(repetition) => {
                return self.repetition(&repetition.ast, &repetition.op.kind, next, budget);
            }
            Ast::Flags(_) | Ast::ClassUnicode(_) => return Err(UNSUPPORTED),
        };
        Ok(self.add(node))
    }

    fn repetition(
        &mut self,
        ast: &Ast,
        kind: &RepetitionKind,
        next: u32,
        budget: &mut Budget,
    ) -> Result<u32> {
        // Other dialects read `a++` as a possessive quantifier, and `^*` is invalid.
        if matches!(ast, Ast::Repetition(_) | Ast::Assertion(_)) {
            return Err(GrammarError::Regex(
                "repeats a repetition, `^` or `$`: put a repetition in a group, as in `(a+)+`",
            ));
        }
        let (min, max) = match *kind {
            RepetitionKind::ZeroOrOne => (0, Some(1)),
            RepetitionKind::ZeroOrMore => (0, None),
            RepetitionKind::OneOrMore => (1, None),
            RepetitionKind::Range(RepetitionRange::Exactly(count)) => (count, Some(count)),
            RepetitionKind::Range(RepetitionRange::AtLeast(min)) => (min, None),
            RepetitionKind::Range(RepetitionRange::Bounded(min, max)) => (min, Some(max)),
        };
        if max == Some(0) {
            // The part is only checked.
            self.part(ast, next, budget)?;
        }
        let mut rest = next;
        let mut copies = min;
        if let Some(max) = max {
            for _ in min..max {
                let more = self.part(ast, rest, budget)?;
                rest = self.add(Node::Choice(vec![more, next]));
            }
        } else {
            let again = self.add(Node::Choice(Vec::new()));
            let more = self.part(ast, again, budget)?;
            self.nodes[again as usize] = Node::Choice(vec![more, next]);
            rest = if min == 0 { again } else { more };
            copies = min.saturating_sub(1);
        }
        (0..copies).try_fold(rest, |rest, _| self.part(ast, rest, budget))
    }

    fn lookahead(
        &mut self,
        ast: &Ast,
        is_negated: bool,
        next: u32,
        budget: &mut Budget,
    ) -> Result<Node> {
        let mut inner = Self::new(budget)?;
        let body = inner.part(ast, MATCH, budget)?;
        let at_start = self.lookaheads.len() as u32;
        for is_start in [true, false] {
            let mut dfa = inner.determinise(body, is_start, budget)?;
            if is_negated {
                dfa = dfa.complement(budget)?;
            }
            self.lookaheads.push(dfa);
        }
        Ok(Node::Lookahead {
            at_start,
            later: at_start + 1,
            next,
        })
    }

    fn state(&self, [automaton, state]: [u32; 2]) -> &State {
        &self.lookaheads[automaton as usize].states[state as usize]
    }

    /// Returns the attempts that these reach without reading a letter.
    fn closure(
        &self,
        mut pending: Vec<Attempt>,
        is_start: bool,
        budget: &mut Budget,
    ) -> Result<BTreeSet<Attempt>> {
        let mut seen = BTreeSet::new();
        while let Some(mut attempt) = pending.pop() {
            budget.spend(1)?;
            if !seen.insert(attempt.clone()) {
                continue;
            }
            let successors = match &self.nodes[attempt.node as usize] {
                Node::Choice(alternatives) => &alternatives[..],
                Node::AtStart(next) if is_start => std::slice::from_ref(next),
                Node::Letter(..) | Node::AtStart(_) => &[],
                Node::Lookahead {
                    at_start,
                    later,
                    next,
                } => {
                    let started = [if is_start { *at_start } else { *later }, 0];
                    if let Err(index) = attempt.lookaheads.binary_search(&started) {
                        attempt.lookaheads.insert(index, started);
                    }
                    std::slice::from_ref(next)
                }
            };
            budget.spend_each(successors.len(), attempt.lookaheads.len())?;
            pending.extend(successors.iter().map(|&node| Attempt {
                node,
                lookaheads: attempt.lookaheads.clone(),
            }));
        }
        Ok(seen)
    }

    /// Returns an attempt after a letter, if it can read that letter.
    fn advance(&self, attempt: &Attempt, letter: u32) -> Option<Attempt> {
        let Node::Letter(class, next) = &self.nodes[attempt.node as usize] else {
            return None;
        };
        class.iter().find(|x| (x[0]..=x[1]).contains(&letter))?;
        let mut advanced = Attempt::at(*next);
        for &[automaton, state] in &attempt.lookaheads {
            match self.state([automaton, state]).next(letter) {
                DEAD => return None,
                state if self.lookaheads[automaton as usize].is_final(state) => {}
                state => advanced.lookaheads.push([automaton, state]),
            }
        }
        advanced.lookaheads.sort_unstable();
        advanced.lookaheads.dedup();
        Some(advanced)
    }

    fn determinise(&self, first: u32, is_start: bool, budget: &mut Budget) -> Result<Dfa> {
        let start: (bool, Rc<[Attempt]>) = (is_start, [Attempt::at(first)].into());
        Dfa::explore(start, budget, |(is_start, attempts), budget| {
            let mut attempts = self.closure(attempts.to_vec(), *is_start, budget)?;
            if attempts.contains(&Attempt::at(MATCH)) {
                return Ok(State::uniform(
                    true,
                    Some((false, [Attempt::at(MATCH)].into())),
                ));
            }
            attempts
                .retain(|attempt| matches!(self.nodes[attempt.node as usize], Node::Letter(..)));
            let mut cuts = vec![0];
            for attempt in &attempts {
                let before = cuts.len();
                if let Node::Letter(class, _) = &self.nodes[attempt.node as usize] {
                    cuts.extend(class.iter().flat_map(|&[first, last]| [first, last + 1]));
                }
                for &lookahead in &attempt.lookaheads {
                    cuts.extend(self.state(lookahead).edges.iter().map(|edge| edge.first));
                }
                budget.spend((cuts.len() - before) / 4)?;
            }
            let steps_per_cut = attempts.len() / 2 + cuts.len() / 32;
            cuts.sort_unstable();
            cuts.dedup();
            cuts.retain(|&letter| letter <= LAST_LETTER);
            budget.spend_each(cuts.len(), steps_per_cut)?;
            let mut edges = Vec::new();
            for first in cuts {
                let advanced = attempts.iter().filter_map(|x| self.advance(x, first));
                let mut advanced: Vec<Attempt> = advanced.collect();
                budget.spend(advanced.iter().map(|x| 1 + 2 * x.lookaheads.len()).sum())?;
                advanced.sort_unstable();
                advanced.dedup();
                let target = (!advanced.is_empty()).then(|| (false, advanced.into()));
                edges.push(Edge { first, target });
            }
            let is_match = |attempt: &Attempt| {
                let mut lookaheads = attempt.lookaheads.iter();
                attempt.node == MATCH && lookaheads.all(|&lookahead| self.state(lookahead).accepts)
            };
            Ok(State {
                accepts: attempts.iter().any(is_match),
                edges,
            })
        })
    }
}
