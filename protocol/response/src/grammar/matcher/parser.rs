//! Advances each way of reading a reply by one byte.
//!
//! All positions that begin the same value at the same byte share it, and continue when it ends.
//! So nested alternatives do not multiply (a graph-structured stack, after Tomita).

use crate::grammar::budget::Budget;
use crate::grammar::expression::{END, Node, NodeId};
use crate::grammar::number::NumberState;
use crate::grammar::rules::{ArrayRule, Member, ObjectRule, Rule, RuleId, ValueId};
use crate::grammar::text::{StringRule, StringState, StringStep, Utf8};
use crate::grammar::{Grammar, GrammarError, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Limit on the stacks and sets of keys that one reply stores, in units of about 64 bytes.
const MAX_STORED: usize = 1 << 19;

/// The texts of a sorted list that begin with the same `read` bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    first: u32,
    end: u32,
    read: u32,
}

impl Span {
    const fn whole(texts: &[Vec<u8>]) -> Self {
        Self {
            first: 0,
            end: texts.len() as u32,
            read: 0,
        }
    }

    /// Reads a byte. Returns the index of the text that ends with it, and the longer texts.
    fn advance(mut self, texts: &[Vec<u8>], byte: u8) -> (Option<u32>, Self) {
        let candidates = &texts[self.first as usize..self.end as usize];
        let read = self.read as usize;
        self.end = self.first + candidates.partition_point(|text| text[read] <= byte) as u32;
        self.first += candidates.partition_point(|text| text[read] < byte) as u32;
        self.read += 1;
        let has_ended = self.first < self.end && texts[self.first as usize].len() == read + 1;
        let ended = has_ended.then_some(self.first);
        self.first += u32::from(has_ended);
        (ended, self)
    }
}

/// An array after `count` items.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Items {
    rule: RuleId,
    count: u32,
    lacks_wanted: bool,
}

/// An object after `count` members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Members {
    rule: RuleId,
    count: u32,
    /// The number of the set of names that have appeared.
    seen: u32,
    /// The number of required names that have not appeared.
    missing: u32,
    demands: u32,
}

impl Members {
    /// Whether a member that is not required still leaves room for those that are.
    const fn has_room(self, rule: &ObjectRule) -> bool {
        self.count + self.missing < rule.size.max
    }
}

/// One frame of the parser. A `bool` tells whether a space may come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frame {
    Ended,
    Node(NodeId),
    /// Free text, of which this many last bytes begin the node's delimiter.
    Until(NodeId, u32, Utf8),
    Value(ValueId, bool),
    Literal(RuleId, Span),
    Number(RuleId, NumberState),
    String(RuleId, StringState),
    Array(Items),
    Object(Members),
    Name(Members, Span, bool),
    Colon(Members, ValueId),
    Text(NodeId, StringState),
}

impl Frame {
    /// Returns `n` if the allowed runs of ordinary characters are exactly those of up to `n`.
    pub(crate) fn ordinary_room(&self, grammar: &Grammar) -> Option<u32> {
        match *self {
            Self::String(id, state) => match &grammar.rules.rules[id as usize] {
                Rule::String(rule) => rule.ordinary_room(state),
                _ => None,
            },
            Self::Text(id, state) => match &grammar.nodes[id as usize] {
                Node::Text(rule) => rule.ordinary_room(state),
                _ => None,
            },
            _ => None,
        }
    }
}

/// One way of reading the text so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The number of the list of positions that continue after the present value.
    callers: u32,
    pub frame: Frame,
}

impl Position {
    pub const ENDED: Self = Self::outermost(Frame::Ended);

    const fn outermost(frame: Frame) -> Self {
        Self { callers: 0, frame }
    }
}

/// Numbers lists. The empty list is number 0.
struct Lists<T> {
    lists: Vec<Arc<[T]>>,
    ids: BTreeMap<Arc<[T]>, u32>,
    stored: usize,
}

impl<T: Ord> Lists<T> {
    fn new() -> Self {
        Self {
            lists: vec![Vec::new().into()],
            ids: BTreeMap::new(),
            stored: 0,
        }
    }

    fn get(&self, id: u32) -> &[T] {
        &self.lists[id as usize]
    }

    fn number(&mut self, list: Vec<T>, size: usize) -> Result<u32> {
        if let Some(&id) = self.ids.get(&list[..]) {
            return Ok(id);
        }
        self.stored += 1 + size;
        if self.stored > MAX_STORED {
            return Err(GrammarError::TooAmbiguous);
        }
        let id = self.lists.len() as u32;
        self.lists.push(list.into());
        self.ids.insert(self.lists[id as usize].clone(), id);
        Ok(id)
    }
}

/// Collects the positions after one byte.
pub struct Parser {
    pub budget: Budget,
    pub reached: Vec<Position>,
    /// The nodes that have been reached, but not followed through their choices.
    nodes: Vec<NodeId>,
    /// The values that begin, each with a position that follows it.
    calls: Vec<(Frame, Position)>,
    /// The lists of callers whose value has ended.
    returns: Vec<u32>,
    callers: Lists<Position>,
    /// Sets of names, with one bit for each.
    seen: Lists<u32>,
}

impl Parser {
    pub fn new() -> Self {
        Self {
            budget: Budget::for_matching(),
            reached: Vec::new(),
            nodes: Vec::new(),
            calls: Vec::new(),
            returns: Vec::new(),
            callers: Lists::new(),
            seen: Lists::new(),
        }
    }

    /// Forgets the positions of the previous byte.
    pub fn begin(&mut self) {
        self.reached.clear();
        self.nodes.clear();
        self.calls.clear();
        self.returns.clear();
    }

    pub fn enter(&mut self, node: NodeId) {
        self.nodes.push(node);
    }

    /// Adds the positions that follow without a byte, and sorts all.
    pub fn settle(&mut self, grammar: &Grammar) -> Result<()> {
        if !(self.returns.is_empty() && self.nodes.is_empty() && self.calls.is_empty()) {
            self.follow_returns()?;
            self.follow_nodes(grammar)?;
            self.follow_calls()?;
        }
        if self.reached.len() > 1 {
            self.budget.spend(self.reached.len())?;
            self.reached.sort_unstable();
            self.reached.dedup();
        }
        Ok(())
    }

    fn follow_returns(&mut self) -> Result<()> {
        self.returns.sort_unstable();
        self.returns.dedup();
        for &id in &self.returns {
            self.budget.spend_each(self.callers.get(id).len(), 4)?;
            for caller in self.callers.get(id) {
                match caller.frame {
                    Frame::Node(node) => self.nodes.push(node),
                    _ => self.reached.push(*caller),
                }
            }
        }
        Ok(())
    }

    fn follow_nodes(&mut self, grammar: &Grammar) -> Result<()> {
        let mut visited = BTreeSet::new();
        while let Some(id) = self.nodes.pop() {
            self.budget.spend(4)?;
            if !visited.insert(id) {
                continue;
            }
            match &grammar.nodes[id as usize] {
                Node::Choice(alternatives) => self.nodes.extend(alternatives),
                Node::Json(value, next) => self.call(*value, false, 0, Frame::Node(*next)),
                Node::Until(..) => self.add(0, Frame::Until(id, 0, Utf8::default())),
                Node::Text(rule) => self.add_text(id, rule, StringState::default()),
                Node::End | Node::Byte(..) | Node::Token(..) => self.add(0, Frame::Node(id)),
            }
        }
        Ok(())
    }

    fn follow_calls(&mut self) -> Result<()> {
        self.budget.spend_each(self.calls.len(), 8)?;
        self.calls.sort_unstable();
        self.calls.dedup();
        for calls in self.calls.chunk_by(|a, b| a.0 == b.0) {
            let callers = calls.iter().map(|call| call.1).collect();
            self.reached.push(Position {
                callers: self.callers.number(callers, calls.len())?,
                frame: calls[0].0,
            });
        }
        Ok(())
    }

    fn add(&mut self, callers: u32, frame: Frame) {
        self.reached.push(Position { callers, frame });
    }

    /// Adds a position in the plain text of a node, and the reply's end if the text is complete.
    fn add_text(&mut self, id: NodeId, rule: &StringRule, state: StringState) {
        self.add(0, Frame::Text(id, state));
        if rule.is_complete(state) {
            self.enter(END);
        }
    }

    /// Begins a value, after which `frame` continues.
    fn call(&mut self, value: ValueId, after_mark: bool, callers: u32, frame: Frame) {
        let caller = Position { callers, frame };
        self.calls.push((Frame::Value(value, after_mark), caller));
    }

    /// Adds the positions that one position reaches with a byte.
    pub fn read(&mut self, grammar: &Grammar, position: &Position, byte: u8) -> Result<()> {
        let callers = position.callers;
        let id = match position.frame {
            Frame::Ended => return Ok(()),
            Frame::Node(id) | Frame::Until(id, ..) => {
                self.read_node(&grammar.nodes[id as usize], position.frame, byte);
                return Ok(());
            }
            Frame::Text(id, state) => {
                if let Node::Text(rule) = &grammar.nodes[id as usize]
                    && let Some(state) = rule.read_unquoted(state, byte, &mut self.budget)?
                {
                    self.add_text(id, rule, state);
                }
                return Ok(());
            }
            Frame::Value(value, true) if byte == b' ' => {
                self.add(callers, Frame::Value(value, false));
                return Ok(());
            }
            Frame::Value(value, _) => return self.begin_value(grammar, value, callers, byte),
            Frame::Colon(members, value) => {
                if byte == b':' {
                    self.call(value, true, callers, Frame::Object(members));
                }
                return Ok(());
            }
            Frame::Literal(id, _) | Frame::Number(id, _) | Frame::String(id, _) => id,
            Frame::Array(items) => items.rule,
            Frame::Object(members) | Frame::Name(members, ..) => members.rule,
        };
        self.read_rule(&grammar.rules.rules[id as usize], position, byte)
    }

    fn read_node(&mut self, node: &Node, frame: Frame, byte: u8) {
        match (node, frame) {
            (Node::Byte(expected, next), _) if *expected == byte => self.enter(*next),
            (Node::Until(delimiter, next), Frame::Until(id, matched, character)) => {
                let Some(character) = character.read(byte) else {
                    return;
                };
                let matched = delimiter.advance(matched, byte);
                if matched as usize == delimiter.bytes.len() {
                    self.enter(*next);
                } else {
                    self.add(0, Frame::Until(id, matched, character.anonymous()));
                }
            }
            _ => {}
        }
    }

    /// Reads the first byte of a value.
    fn begin_value(
        &mut self,
        grammar: &Grammar,
        value: ValueId,
        callers: u32,
        byte: u8,
    ) -> Result<()> {
        if !matches!(
            byte,
            b'"' | b'-' | b'0'..=b'9' | b'[' | b'f' | b'n' | b't' | b'{'
        ) {
            return Ok(());
        }
        for &id in &grammar.rules.values[value as usize] {
            self.budget.spend(4)?;
            let rule = &grammar.rules.rules[id as usize];
            let at = |frame| Position { callers, frame };
            match rule {
                Rule::Literals(texts) => {
                    self.read_rule(rule, &at(Frame::Literal(id, Span::whole(texts))), byte)?;
                }
                Rule::Number(_) => {
                    self.read_rule(rule, &at(Frame::Number(id, NumberState::default())), byte)?;
                }
                Rule::String(_) if byte == b'"' => {
                    self.add(callers, Frame::String(id, StringState::default()));
                }
                Rule::Array(array) if byte == b'[' => {
                    let items = Items {
                        rule: id,
                        count: 0,
                        lacks_wanted: array.wanted.is_some(),
                    };
                    self.add(callers, Frame::Array(items));
                    self.begin_item(array, items, callers);
                }
                Rule::Object(object) if byte == object.brackets[0] => {
                    let members = Members {
                        rule: id,
                        count: 0,
                        seen: 0,
                        missing: object.required,
                        demands: object.demands,
                    };
                    self.add(callers, Frame::Object(members));
                    self.begin_member(object, members, callers)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn read_rule(&mut self, rule: &Rule, position: &Position, byte: u8) -> Result<()> {
        let callers = position.callers;
        let mut has_ended = false;
        match (rule, position.frame) {
            (Rule::Literals(texts), Frame::Literal(id, span)) => {
                let (ended, longer) = span.advance(texts, byte);
                has_ended = ended.is_some();
                if longer.first < longer.end {
                    self.add(callers, Frame::Literal(id, longer));
                }
            }
            (Rule::Number(rule), Frame::Number(id, state)) => {
                if let Some(state) = rule.read(state, byte, &mut self.budget)? {
                    has_ended = rule.is_complete(state);
                    self.add(callers, Frame::Number(id, state));
                }
            }
            (Rule::String(rule), Frame::String(id, state)) => {
                match rule.read(state, byte, &mut self.budget)? {
                    Some(StringStep::Inside(state)) => self.add(callers, Frame::String(id, state)),
                    Some(StringStep::Closed) => has_ended = true,
                    None => {}
                }
            }
            (Rule::Array(rule), Frame::Array(items)) => match byte {
                b']' => has_ended = items.count >= rule.length.min && !items.lacks_wanted,
                b',' if items.count > 0 => self.begin_item(rule, items, callers),
                _ => {}
            },
            (Rule::Object(rule), Frame::Object(members)) => {
                if byte == b',' && members.count > 0 {
                    self.begin_member(rule, members, callers)?;
                }
                has_ended = byte == rule.brackets[1]
                    && members.count >= rule.size.min
                    && members.missing == 0
                    && members.demands == 0;
            }
            (Rule::Object(_), Frame::Name(members, span, true)) if byte == b' ' => {
                self.add(callers, Frame::Name(members, span, false));
            }
            (Rule::Object(rule), Frame::Name(members, span, _)) => {
                let (ended, longer) = span.advance(&rule.names, byte);
                if let Some(index) = ended.filter(|&index| self.allows(rule, members, index)) {
                    let seen = self.with_name(members.seen, index)?;
                    let member = rule.members[index as usize];
                    self.add(
                        callers,
                        after_key(rule, Members { seen, ..members }, member),
                    );
                }
                if self.allows_any(rule, members, longer)? {
                    self.add(callers, Frame::Name(members, longer, false));
                }
            }
            _ => {}
        }
        if has_ended {
            self.returns.push(callers);
        }
        Ok(())
    }

    fn begin_item(&mut self, rule: &ArrayRule, items: Items, callers: u32) {
        if items.count >= rule.length.max {
            return;
        }
        let needed = rule.prefix.len().max(1) as u32;
        let mut after = Items {
            count: rule.length.after(items.count, needed),
            ..items
        };
        let after_mark = items.count > 0;
        if !items.lacks_wanted || after.count < rule.length.max {
            let item = rule.prefix.get(items.count as usize).unwrap_or(&rule.rest);
            self.call(*item, after_mark, callers, Frame::Array(after));
        }
        if let Some(wanted) = rule.wanted.filter(|_| items.lacks_wanted) {
            after.lacks_wanted = false;
            self.call(wanted, after_mark, callers, Frame::Array(after));
        }
    }

    fn begin_member(&mut self, rule: &ObjectRule, members: Members, callers: u32) -> Result<()> {
        let after_mark = members.count > 0;
        let names = Span::whole(&rule.names);
        if self.allows_any(rule, members, names)? {
            self.add(callers, Frame::Name(members, names, after_mark));
        }
        if members.has_room(rule) && !(rule.has_others_last && members.missing > 0) {
            self.budget.spend_each(rule.others.len(), 8)?;
            for &(key, member) in &rule.others {
                self.call(key, after_mark, callers, after_key(rule, members, member));
            }
        }
        Ok(())
    }

    /// Whether a name may be the next key.
    fn allows(&self, rule: &ObjectRule, members: Members, index: u32) -> bool {
        let word = self.seen.get(members.seen).get(index as usize / 32);
        word.is_none_or(|word| word >> (index % 32) & 1 == 0)
            && (rule.members[index as usize].is_required || members.has_room(rule))
    }

    fn allows_any(&mut self, rule: &ObjectRule, members: Members, span: Span) -> Result<bool> {
        let found = (span.first..span.end).find(|&index| self.allows(rule, members, index));
        let tried = found.unwrap_or(span.end) - span.first;
        self.budget.spend(tried as usize / 4)?;
        Ok(found.is_some())
    }

    fn with_name(&mut self, seen: u32, index: u32) -> Result<u32> {
        let mut words = self.seen.get(seen).to_vec();
        let length = words.len().max(index as usize / 32 + 1);
        self.budget.spend(8 + length)?;
        words.resize(length, 0);
        words[index as usize / 32] |= 1 << (index % 32);
        self.seen.number(words, length / 16)
    }
}

fn after_key(rule: &ObjectRule, members: Members, member: Member) -> Frame {
    let after = Members {
        count: rule.size.after(members.count, 1),
        missing: members.missing - u32::from(member.is_required),
        demands: members.demands & !member.meets,
        ..members
    };
    match member.value {
        Some(value) => Frame::Colon(after, value),
        None => Frame::Object(after),
    }
}
