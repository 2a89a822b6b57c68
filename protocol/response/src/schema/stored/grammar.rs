//! Represents a grammar over bytes as a recursive transition network. It is built from the end: each
//! method takes the node that follows, and returns the first node of what it adds.

use std::ops::RangeInclusive;

/// An index into a grammar's nodes.
pub type NodeId = usize;
/// The node that ends every rule.
pub(crate) const RETURN: NodeId = 0;
/// The rule of the whole text.
pub const START: NodeId = 1;

/// One step of a rule.
pub enum Node {
    Return,
    Byte {
        range: RangeInclusive<u8>,
        next: NodeId,
    },
    /// Continues at any of these nodes.
    Choice(Vec<NodeId>),
    Call {
        rule: NodeId,
        next: NodeId,
    },
}

/// The least and the largest number of repetitions.
#[derive(Clone, Copy, Default)]
pub struct Count {
    pub min: usize,
    pub max: Option<usize>,
}

/// A set of texts.
pub struct Grammar {
    pub nodes: Vec<Node>,
}

impl Grammar {
    pub fn new() -> Self {
        Self {
            nodes: vec![Node::Return, Node::Choice(Vec::new())],
        }
    }

    fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    pub fn byte(&mut self, range: RangeInclusive<u8>, next: NodeId) -> NodeId {
        self.add(Node::Byte { range, next })
    }

    pub fn literal(&mut self, text: &str, next: NodeId) -> NodeId {
        text.bytes()
            .rfold(next, |next, byte| self.byte(byte..=byte, next))
    }

    pub fn choice(&mut self, alternatives: &[NodeId]) -> NodeId {
        self.add(Node::Choice(alternatives.to_vec()))
    }

    /// Replaces the alternatives of a choice, which may then form a cycle.
    pub fn define(&mut self, choice: NodeId, alternatives: &[NodeId]) {
        self.nodes[choice] = Node::Choice(alternatives.to_vec());
    }

    pub fn call(&mut self, rule: NodeId, next: NodeId) -> NodeId {
        self.add(Node::Call { rule, next })
    }

    /// Adds a mark and an optional space. An empty mark adds nothing.
    pub fn separator(&mut self, mark: &str, next: NodeId) -> NodeId {
        if mark.is_empty() {
            return next;
        }
        let space = self.literal(" ", next);
        let after = self.choice(&[space, next]);
        self.literal(mark, after)
    }

    /// Adds repetitions of a rule, with a separator between them.
    pub fn repeat(&mut self, rule: NodeId, count: Count, mark: &str, next: NodeId) -> NodeId {
        let mut rest = self.choice(&[]);
        match count.max {
            Some(max) if max < count.min => return rest,
            Some(_) => rest = next,
            None => {
                let item = self.call(rule, rest);
                let more = self.separator(mark, item);
                self.define(rest, &[more, next]);
            }
        }
        for done in (0..count.max.unwrap_or(count.min.max(1))).rev() {
            rest = self.call(rule, rest);
            if done > 0 {
                rest = self.separator(mark, rest);
            }
            if done >= count.min {
                rest = self.choice(&[rest, next]);
            }
        }
        rest
    }

    /// Cuts off the nodes from which no text reaches an end, so that every accepted beginning can
    /// be completed. Returns `None` if there are no texts.
    pub fn pruned(mut self) -> Option<Self> {
        let mut users = vec![Vec::new(); self.nodes.len()];
        for (id, node) in self.nodes.iter().enumerate() {
            let used: &[NodeId] = match node {
                Node::Return => &[],
                Node::Byte { next, .. } => &[*next],
                Node::Choice(alternatives) => alternatives,
                Node::Call { rule, next } => &[*rule, *next],
            };
            used.iter().for_each(|&used| users[used].push(id));
        }
        let mut can_end = vec![false; self.nodes.len()];
        let mut pending = vec![RETURN];
        while let Some(id) = pending.pop() {
            can_end[id] = match self.nodes[id] {
                Node::Call { rule, next } => can_end[rule] && can_end[next],
                _ => true,
            };
            if can_end[id] {
                pending.append(&mut users[id]);
            }
        }
        for id in (0..can_end.len()).filter(|&id| !can_end[id]) {
            self.define(id, &[]);
        }
        can_end[START].then_some(self)
    }
}
