//! Computes any lines of a LogUp layer from the leaves, also with its first variables bound.
//!
//! Every range of lines here has a power of two as its length, and starts at a multiple of it.

use super::affine::{AffineChunk, MAX_AFFINE_LEVEL};
use super::leaves::Leaves;
use super::lines::{
    At, Batching, CHUNK_LINES, Form, LINE_LOG, LINE_PACKS, Lines, write_padding, write_parents,
};
use super::two_rounds::MAX_INPUTS;
use crate::packed::{N_LANES, PackedQM31, Registers};
use obelysk_protocol::field::{QM31, ZERO};
use std::ops::Range;
use std::sync::Arc;

/// Number of packs of leaves in a line.
pub(super) const LEAF_PACKS_PER_LINE: usize = (1 << LINE_LOG) / N_LANES;
/// The most variables that are bound in the base field.
const MAX_AFFINE_ROUNDS: usize = 2;
/// The most lines whose children are computed at once. Those stay in the L2 cache.
const PARENT_LINES: usize = 16;
/// The fewest lines for which two rounds are computed together.
const MIN_GRID_LINES: usize = 16;

/// A layer that is recomputed on every read.
#[derive(Clone)]
pub(super) struct LazyLayer {
    pub leaves: Arc<Leaves>,
    /// Number of layers below this one.
    pub level: usize,
}

fn halves(lines: &Range<usize>) -> [Range<usize>; 2] {
    let middle = lines.start.midpoint(lines.end);
    [lines.start..middle, middle..lines.end]
}

/// Returns the packs of leaves below lines that are `halvings` layers or rounds away from them.
fn leaf_packs(lines: &Range<usize>, halvings: usize) -> Range<usize> {
    let scale = LEAF_PACKS_PER_LINE << halvings;
    lines.start * scale..lines.end * scale
}

impl LazyLayer {
    /// Returns the number of lines before the constant padding.
    pub(crate) fn line_count(&self) -> usize {
        self.leaves
            .pack_count()
            .div_ceil(LEAF_PACKS_PER_LINE << self.level)
    }

    /// Divides the layer into chunks. In the two lowest layers, each has one kind of leaves.
    pub(crate) fn chunks(&self) -> Vec<Range<usize>> {
        let mut len = CHUNK_LINES.min(1 << (self.leaves.log_len() - self.level - LINE_LOG));
        let mut chunks = Vec::new();
        let mut start = 0;
        while start < self.line_count() {
            // The blocks of leaves only get shorter.
            while self.level < 2
                && !self
                    .leaves
                    .is_uniform(&leaf_packs(&(start..start + len), self.level))
            {
                len /= 2;
            }
            chunks.push(start..start + len);
            start += len;
        }
        chunks
    }

    /// Returns whether one of [`Self::chunks`] suits [`super::two_rounds`].
    pub(crate) fn has_grid(&self, lines: &Range<usize>) -> bool {
        let packs = leaf_packs(lines, self.level);
        lines.len() >= MIN_GRID_LINES
            && match self.level {
                0 => self
                    .leaves
                    .input_count(&packs)
                    .is_some_and(|count| count <= MAX_INPUTS),
                1 => self.leaves.are_range_checks(&packs),
                _ => false,
            }
    }

    /// Reads lines that are affine, numbered as they are after `rounds` bindings.
    pub(crate) fn affine(&self, lines: &Range<usize>, rounds: usize) -> AffineChunk<'_> {
        self.leaves
            .chunk(leaf_packs(lines, self.level + rounds))
            .at_level(self.level)
    }

    /// Returns the number of packs that [`Self::bound`] gives for these lines after `rounds` bindings.
    pub(crate) fn bound_packs(&self, lines: &Range<usize>, rounds: usize) -> usize {
        let is_one_product =
            self.level == 0 && self.leaves.are_unmasked(&leaf_packs(lines, rounds));
        (lines.len() * LINE_PACKS) >> usize::from(is_one_product)
    }

    pub(crate) fn are_affine(&self, lines: &Range<usize>) -> bool {
        self.is_affine(self.level, &leaf_packs(lines, self.level))
    }

    fn is_affine(&self, level: usize, packs: &Range<usize>) -> bool {
        match level {
            0 => self.leaves.is_uniform(packs),
            _ => level <= MAX_AFFINE_LEVEL && self.leaves.are_range_checks(packs),
        }
    }

    /// Computes lines of [`Form::Fractions`].
    pub(crate) fn fractions(&self, registers: Registers, lines: Range<usize>) -> Lines {
        let mut out = Lines::unfilled(Form::Fractions, lines.len());
        self.write_fractions(registers, self.level, lines, &mut out.packs);
        out
    }

    /// Like [`Self::fractions`], for any layer of the same tree.
    pub(crate) fn write_fractions(
        &self,
        registers: Registers,
        level: usize,
        lines: Range<usize>,
        out: &mut [PackedQM31],
    ) {
        let packs = leaf_packs(&lines, level);
        let is_uniform = self.leaves.is_uniform(&packs);
        let weight = self.leaves.odd_weight(level);
        if packs.start >= self.leaves.pack_count() {
            write_padding(out, ZERO);
        } else if self.is_affine(level, &packs) {
            self.leaves
                .chunk(packs)
                .at_level(level)
                .write_fractions(out);
        } else if level == 1 && is_uniform && weight.is_none() {
            self.leaves.chunk(packs).write_parents(out);
        } else if let Some(weight) =
            weight.filter(|_| level == 1 && self.leaves.are_unmasked(&packs))
        {
            self.leaves.chunk(packs).write_weighted_parents(weight, out);
        } else if lines.len() > PARENT_LINES || (level <= MAX_AFFINE_LEVEL && !is_uniform) {
            for (half, out) in halves(&lines)
                .into_iter()
                .zip(out.chunks_mut(lines.len() / 2 * LINE_PACKS))
            {
                self.write_fractions(registers, level, half, out);
            }
        } else {
            let mut children = crate::unfilled::vec(2 * out.len());
            self.write_fractions(
                registers,
                level - 1,
                2 * lines.start..2 * lines.end,
                &mut children,
            );
            write_parents(registers, &children, weight, out);
        }
    }

    /// Computes lines with the first variables bound to `challenges`. They are valid at `points`.
    pub(crate) fn bound(
        &self,
        registers: Registers,
        lines: Range<usize>,
        challenges: &[QM31],
        batching: Batching,
        points: &[At],
    ) -> Lines {
        let packs = leaf_packs(&lines, self.level + challenges.len());
        if packs.start >= self.leaves.pack_count() {
            return Lines::concat(registers, Vec::new(), lines.len(), batching);
        }
        if challenges.len() <= MAX_AFFINE_ROUNDS && self.is_affine(self.level, &packs) {
            return self
                .affine(&lines, challenges.len())
                .bound(challenges, batching, points);
        }
        let Some((&r, before)) = challenges.split_last() else {
            return self.fractions(registers, lines);
        };
        if 2 * lines.len() > CHUNK_LINES {
            let halves = halves(&lines)
                .map(|half| self.bound(registers, half, challenges, batching, points));
            return Lines::concat(registers, halves.into(), lines.len(), batching);
        }
        let mut out = self.bound(
            registers,
            2 * lines.start..2 * lines.end,
            before,
            batching,
            &At::ALL,
        );
        out.round(registers, Some(r), batching.mu, &[], &[]);
        // The caller may store the lines, and counts only their length.
        Lines {
            packs: out.packs.clone(),
            ..out
        }
    }
}
