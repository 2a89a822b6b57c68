//! Says how the circuits of layers depend on a text, so that one circuit can serve many texts.
//!
//! A layer never reads a token. Its columns and equations follow from the [`TextShape`], and only
//! its rotary coefficients depend on the length of the last sequence.

use super::super::attention::ExpTables;
use super::super::continued::Text;
use super::super::descriptor::Int16Model;
use super::super::input::{PublicInput, TokenBlocks};
use super::super::segment::{Circuit, PublicColumn};
use super::super::short_block::{Axes, ShortBlock, ShortTables};
use std::ops::Range;
use std::sync::Arc;

/// The token blocks and the sequences' first rows, which determine the passes and attention masks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TextShape {
    blocks: TokenBlocks,
    starts: Vec<u32>,
}

impl TextShape {
    pub(crate) fn of(input: &PublicInput) -> Self {
        let mut starts: Vec<u32> = input.rows().iter().map(|row| row.start).collect();
        starts.dedup();
        starts.shrink_to_fit();
        Self {
            blocks: TokenBlocks::blocks(input.tokens()),
            starts,
        }
    }
}

/// Everything in the circuit of some layers that differs between texts of one shape.
#[derive(Clone, Debug)]
pub(crate) struct TextValues {
    tokens: usize,
    /// The rotary tables of each layer in turn. They are the allocations that circuits read.
    rotations: Vec<Arc<Vec<i32>>>,
    /// Whether the circuit has public tables that follow from the shape alone.
    has_other_tables: bool,
}

impl TextValues {
    /// Returns the values of the circuits that are built with these tables. One circuit of these
    /// layers must have been built before, which validates the model.
    pub(crate) fn new(
        model: &Int16Model,
        tables: &ExpTables,
        short: Option<(ShortBlock, &ShortTables)>,
        input: &PublicInput,
        layers: Range<usize>,
    ) -> Self {
        let positions = Text::from(input).positions();
        let block_log = TokenBlocks::blocks(input.tokens()).log;
        let mut rotations = Vec::new();
        for layer in model.layers[layers]
            .iter()
            .filter(|layer| model.rotates() && layer.has_attention())
        {
            let blocks = tables.rope_cache.get_or_compute(
                layer.frequencies(model),
                &positions,
                block_log,
                model.qk_part_log(),
            );
            rotations.extend(blocks.iter().flatten().flatten().cloned());
            if let Some((block, short_tables)) = short {
                let axes = Axes {
                    token_log: block_log,
                    skip: model.order().low_log(),
                    log_channels: model.qk_part_log(),
                    dropped: block.dropped(),
                };
                let last = blocks.last().into_iter().flatten().flatten();
                rotations.extend(last.map(|whole| short_tables.get_or_compute(whole, axes)));
            }
        }
        Self {
            tokens: input.tokens(),
            rotations,
            has_other_tables: short.is_some() || model.is_hybrid(),
        }
    }

    /// Returns an upper bound on the memory of the rotary tables.
    pub(crate) fn bytes(&self) -> usize {
        self.rotations
            .iter()
            .map(|table| size_of_val(table.as_slice()))
            .sum()
    }

    /// Puts these values into a circuit that has the `old` ones. Returns `None` if it has a public
    /// column of another origin, and must then be discarded.
    ///
    /// # Soundness
    /// Both texts must have the same shape and short block. The builder's check for wraparound need
    /// not be repeated: a rotation has three terms, which reach at most 2^29 at any position.
    pub(crate) fn replace(&self, old: &Self, circuit: &mut Circuit) -> Option<()> {
        // A short block's masks and biases are tables too, and stay, like a delta slice's masks. So
        // that no rotation can be mistaken for one of them, all rotations must be found.
        let is_read = |table| {
            circuit.public.iter().any(|column| matches!(column, PublicColumn::Table { values, .. } if Arc::ptr_eq(table, values)))
        };
        if old.has_other_tables && !old.rotations.iter().all(is_read) {
            return None;
        }
        circuit.tokens = self.tokens;
        for column in &mut circuit.public {
            match column {
                PublicColumn::Table { values, .. } => {
                    let index = old
                        .rotations
                        .iter()
                        .position(|table| Arc::ptr_eq(table, values));
                    match index {
                        Some(index) => *values = self.rotations.get(index)?.clone(),
                        None if old.has_other_tables => {}
                        None => return None,
                    }
                }
                PublicColumn::Keys { .. } => {}
                PublicColumn::Below { .. } | PublicColumn::Noise(_) => return None,
            }
        }
        Some(())
    }
}
