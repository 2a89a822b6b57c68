//! Orders the claims of a divided segment as its transcript absorbs them, so that any stretch of the
//! transcript reads consecutive pages. Unlike in a whole segment's calldata, each final round is
//! followed by the columns that end there.

use crate::Program;
use crate::calldata::{ClaimsLayout, ClaimsShape};
use std::ops::Range;

/// Elements in the polynomial of a final round.
const ROUND_ELEMENTS: usize = 4;

/// A list that the transcript absorbs with one hash, and the rounds before it.
#[derive(Default)]
pub(super) struct ClaimList {
    /// Position of the rounds in the stream.
    pub rounds_start: usize,
    pub round_count: usize,
    /// Whether a nonce precedes the rounds.
    pub has_nonce: bool,
    /// Positions of the list in the stream.
    pub values: Range<usize>,
    /// Multiplications for each value.
    pub multiplications: usize,
    /// For columns, the offset of the first one in the stack, in multiples of their size.
    pub stack_index: Option<u64>,
}

/// The order of a segment's claims in its pages.
pub(crate) struct ClaimStream<'a> {
    pub(super) program: &'a Program,
    /// log2 of the row length.
    pub(super) h: usize,
    /// The positions in a whole segment's calldata, which are the same up to the final rounds.
    pub(super) layout: ClaimsLayout,
    /// Functions, accumulators, inputs, matrices, and then the columns of each size from one row on.
    pub(super) lists: Vec<ClaimList>,
    /// The position of each column, by id.
    pub(super) column_positions: Vec<usize>,
    /// For each position, the index of its element in a whole segment's calldata.
    pub sources: Vec<usize>,
}

impl<'a> ClaimStream<'a> {
    pub fn new(program: &'a Program, h: usize) -> Self {
        let shape = ClaimsShape::of(program, h);
        let layout = shape.layout();
        let plain = |values: &Range<usize>| ClaimList {
            rounds_start: values.start,
            values: values.clone(),
            ..ClaimList::default()
        };
        let lists = vec![
            ClaimList {
                rounds_start: 0,
                round_count: shape.tree_log * (shape.tree_log + 1) / 2,
                ..plain(&layout.tables)
            },
            ClaimList {
                multiplications: 1,
                ..plain(&layout.accumulators)
            },
            ClaimList {
                rounds_start: layout.accumulators.end,
                round_count: shape.product_vars,
                ..plain(&layout.claims)
            },
            plain(&layout.weights),
        ];
        let mut stream = Self {
            program,
            h,
            lists,
            column_positions: vec![0; shape.columns],
            sources: (0..layout.weights.end).collect(),
            layout,
        };
        for log in 0..=program.sizes.point_len {
            stream.push_columns(log);
        }
        stream
    }

    /// Appends final round `log`, and the columns of `2^log` rows.
    fn push_columns(&mut self, log: usize) {
        let rounds_start = self.sources.len();
        let rounds = self.layout.final_rounds.clone();
        self.sources
            .extend(rounds.skip(ROUND_ELEMENTS * log).take(ROUND_ELEMENTS));
        let start = self.sources.len();
        let groups = || self.program.stack.iter();
        for &id in groups().filter(|g| g.log == log).flat_map(|g| &g.columns) {
            if let Some(position) = self.column_positions.get_mut(id as usize) {
                *position = self.sources.len();
            }
            self.sources.push(self.layout.columns.start + id as usize);
        }
        let larger = groups().filter(|group| group.log > log);
        let offsets = larger.map(|group| (group.columns.len() as u64) << (group.log - log));
        self.lists.push(ClaimList {
            rounds_start,
            round_count: 1,
            has_nonce: log > self.h,
            values: start..self.sources.len(),
            multiplications: 1,
            stack_index: (start < self.sources.len()).then(|| offsets.sum()),
        });
    }

    /// Returns the positions of the columns of `2^log` rows.
    pub(super) fn columns(&self, log: usize) -> Range<usize> {
        let first = self.lists.len() - (self.program.sizes.point_len + 1);
        let list = self.lists.get(first + log);
        list.map_or(0..0, |list| list.values.clone())
    }
}
