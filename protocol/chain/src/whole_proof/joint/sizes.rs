//! Computes the sizes of the calls that open one layer group, given its query positions.

use super::super::cost::{self, Load};
use super::layout::{JointLayout, OracleTree};
use crate::Program;
use crate::calldata::TreeShape;
use crate::felts::{HALVES, NONCES, extension_felts};
use obelysk_protocol::verifier::opening::{OpeningParams, STEP, row_vars};

/// The position of an opening's query phase.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// Number of oracle trees and fold layers that are complete.
    pub step: usize,
    /// Number of opened positions of the next tree.
    pub opened: usize,
}

/// The sizes of one opening.
pub(super) struct OpeningSizes<'a> {
    layout: JointLayout,
    layers: Vec<TreeShape>,
    pub positions: &'a [usize],
    /// Felts of the summaries and the head, with which the opening starts.
    pub start_felts: usize,
}

impl<'a> OpeningSizes<'a> {
    /// `programs` are those of the group's segments.
    pub fn new(params: OpeningParams, programs: &[Program], positions: &'a [usize]) -> Self {
        let layout = JointLayout::new(params, programs);
        Self {
            layers: layout.layer_shapes(positions),
            start_felts: opening_felts(&layout, programs),
            layout,
            positions,
        }
    }

    /// Returns whether the next step opens an oracle tree, which can be divided.
    pub(crate) fn is_at_oracle_tree(&self, cursor: Cursor) -> bool {
        cursor.step < self.layout.trees.len()
    }

    /// Returns whether all oracle trees and fold layers are complete.
    pub fn is_complete(&self, cursor: Cursor) -> bool {
        cursor.step == self.layout.trees.len() + self.layers.len()
    }

    /// Returns the shape and load of the next tree up to position `end`, or of the next fold layer.
    pub fn piece(&self, cursor: Cursor, end: usize) -> (TreeShape, Load) {
        let (shape, gas) = if let Some(tree) = self.layout.trees.get(cursor.step) {
            let positions = &self.positions[cursor.opened..end];
            let shape = self.layout.tree_shape(tree, positions);
            let parts = tree.part_rows.len();
            (shape, cost::tree_gas(shape, parts, tree.rows.iter().sum()))
        } else {
            let shape = self.layers[cursor.step - self.layout.trees.len()];
            (shape, cost::layer_gas(shape))
        };
        let felts = shape.felts();
        (shape, Load { felts, gas })
    }

    /// Returns the size of the opening's state at the cursor.
    pub fn state_felts(&self, cursor: Cursor) -> usize {
        let trees = self.layout.trees.iter().skip(cursor.step);
        let layers_done = cursor.step.saturating_sub(self.layout.trees.len());
        let layers_left = self.layers.len() - layers_done;
        let positions = layers_done
            .checked_sub(1)
            .map_or(self.positions.len(), |last| self.layers[last].leaves);
        let values = positions + layers_left * STEP as usize + self.layout.params.clear_len();
        1 + HALVES.felts(positions)
            + layers_left
            + extension_felts(values)
            + trees.map(pending_tree_felts).sum::<usize>()
    }
}

/// Returns the size of a tree in an opening's state.
fn pending_tree_felts(tree: &OracleTree) -> usize {
    let challenges = tree.rows.iter().map(|&rows| 1 + row_vars(rows) as usize);
    let listed_rows = tree.part_rows.len();
    2 + HALVES.felts(listed_rows) + extension_felts(challenges.sum())
}

/// Returns the size of the summaries and the head in a `joint_opening` call.
fn opening_felts(layout: &JointLayout, programs: &[Program]) -> usize {
    let params = &layout.params;
    let summary = |program: &Program| {
        let (weights, tables, values) = program.oracle_rows(params.h as usize);
        let oracles = [weights, tables, Some(values)].into_iter().flatten();
        // The length, the closing digest and the rows precede the stream.
        3 + extension_felts(oracles.map(|rows| 2 + row_vars(rows) as usize).sum())
    };
    let oracles = layout.oracle_count();
    let head = params.h as usize
        + extension_felts(oracles)
        + NONCES.felts(row_vars(oracles) as usize)
        + params.layers() as usize
        + 2 * params.folds() as usize
        + extension_felts(params.clear_len())
        + 1;
    2 + programs.iter().map(summary).sum::<usize>() + head
}
