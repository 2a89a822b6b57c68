//! Lists how the oracles of a group's opening lie in the group's trees.

use crate::circuit::Segments;
use crate::transcript::Digest;
use crate::verifier::continued::{StateOracle, StateTree};
use crate::verifier::registered::Registered;

/// The oracles of one group, in the order of its opening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupOracles {
    pub(super) tables: Option<Digest>,
    pub(super) oracles: Vec<GroupOracle>,
    segments: Segments,
}

/// One oracle of a group's opening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum GroupOracle {
    /// A span's weights, with the rows of each of its segments. Each segment has its own part of a
    /// leaf, so the tree does not depend on how a proof merges layers.
    Weights(Vec<usize>),
    /// The weights of a later pass, which are those of the oracle with this index.
    SameWeights(usize),
    /// The function tables, or a span's values.
    Whole,
    /// The keys and values of a span's layers, with the rows of each layer, like its weights.
    State(StateTree, Vec<usize>),
    /// The histogram of a span's indexed scores.
    Histogram,
}

/// A tree that only a link of a continued proof has. Its root may equal that of another tree, so the
/// place of its oracles tells it apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkTree {
    /// The keys and values of all layers of the group.
    State(StateTree),
    /// The histogram that is the oracle with this index.
    Histogram(usize),
}

impl GroupOracles {
    /// Starts the list for a group of a proof with these segments.
    #[must_use]
    pub fn of(model: &Registered, segments: Segments) -> Self {
        Self {
            tables: model.tables,
            oracles: Vec::new(),
            segments,
        }
    }

    /// Adds the oracles of the span that starts at `segment`. `weight_rows` has the rows of each of
    /// its segments that has weights.
    pub fn push_span(&mut self, segment: usize, weight_rows: Vec<usize>, opens_tables: bool) {
        if self.segments.first_pass(segment) < segment {
            let is_weights = |oracle: &GroupOracle| matches!(oracle, GroupOracle::Weights(_));
            let first_pass = self.oracles.iter().rposition(is_weights);
            self.oracles
                .extend(first_pass.map(GroupOracle::SameWeights));
        } else if !weight_rows.is_empty() {
            self.oracles.push(GroupOracle::Weights(weight_rows));
        }
        self.oracles
            .extend(opens_tables.then_some(GroupOracle::Whole));
        self.oracles.push(GroupOracle::Whole);
    }

    /// Adds an oracle of the last span's keys and values.
    pub fn push_state(&mut self, state: &StateOracle) {
        let rows = state.layer_rows.clone();
        self.oracles.push(GroupOracle::State(state.tree, rows));
    }

    /// Adds the histogram of the last span's indexed scores.
    pub fn push_histogram(&mut self) {
        self.oracles.push(GroupOracle::Histogram);
    }
}
