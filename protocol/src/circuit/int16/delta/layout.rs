//! Holds what all steps of a delta slice share: its sizes, its public masks and selections, and the
//! points of its products.
//!
//! A row's low bits are its place in a chunk, and its high bits name the chunk. The head follows. A
//! product sums over its inner variables first, and then over chunk and head, which `eq` ties to the
//! row's own.

use super::super::super::builder::Builder;
use super::super::super::descriptor::DeltaRule;
use super::super::super::expr::Expr;
use super::super::super::segment::{Coord, Factor, PublicColumn};
use super::super::super::shape::{join, kappa, rho};
use super::moves::{RowMap, claim_at};
use super::rows::AlignedRows;
use super::slots::Cut;
use std::sync::Arc;

/// The selections and masks of one aligned block.
pub(super) struct BlockMaps {
    /// The token rows that are 0 to 3 positions earlier.
    pub back: [RowMap; DeltaRule::TAPS],
    /// The row before, within the sequence.
    pub previous: RowMap,
    /// The row before, within the chunk.
    pub previous_in_chunk: RowMap,
    /// The last row of the chunk, if that has a successor.
    pub last: RowMap,
    /// The same place in the next chunk, unless a slot lies between them.
    pub next_chunk: RowMap,
    /// 1 in the chunks that start a sequence or follow a cut, if the block has any.
    pub first: Option<Expr>,
    /// 1 in the chunks without a successor, unless no chunk has one.
    pub ended: Option<Expr>,
}

/// The shape of a delta slice's circuit for one text.
pub(super) struct Layout<'a> {
    pub rule: &'a DeltaRule,
    pub rows: AlignedRows,
    pub cuts: Vec<Cut>,
    pub maps: Vec<BlockMaps>,
    /// log2 of the rows of a block.
    pub row_log: usize,
    /// log2 of the rows of a chunk.
    pub chunk_log: usize,
    /// The public vector over (row, head, key) that is 1 where the key is before the row.
    pub earlier: u32,
    /// The same where the key is after the row.
    pub later: u32,
}

/// Returns the public vector over a block's rows that is 1 where `is_set`.
fn row_mask(builder: &mut Builder, block: usize, is_set: impl Fn(usize) -> bool) -> Expr {
    let log = builder.circuit().token_log;
    let rows = block << log..(block + 1) << log;
    Expr::public(builder.public(PublicColumn::Table {
        values: Arc::new(rows.map(|row| is_set(row).into()).collect()),
        skip: 0,
        log_channels: 0,
    }))
}

impl BlockMaps {
    fn new(builder: &mut Builder, rows: &AlignedRows, cuts: &[Cut], block: usize) -> Self {
        let log = builder.circuit().token_log;
        let chunk_rows = 1 << rows.chunk_log();
        let start = |row: usize| row - rows.place(row);
        let is_cut = |row: usize| cuts.iter().any(|cut| cut.row == row);
        let is_first = |row: usize| rows.chunk_of(row).position == 0 || is_cut(start(row));
        let ends_at_cut = |row: usize| is_cut(start(row) + chunk_rows);
        let has_successor = |row: usize| rows.chunk_of(row).has_successor || ends_at_cut(row);
        let own_rows = || block << log..(block + 1) << log;
        Self {
            back: std::array::from_fn(|back| {
                RowMap::new(builder, block, |row| rows.source(row, back))
            }),
            previous: RowMap::new(builder, block, |row| {
                (rows.position(row) > 0).then(|| row - 1)
            }),
            previous_in_chunk: RowMap::new(builder, block, |row| {
                (rows.place(row) > 0).then(|| row - 1)
            }),
            last: RowMap::new(builder, block, |row| {
                has_successor(row).then(|| start(row) + chunk_rows - 1)
            }),
            next_chunk: RowMap::new(builder, block, |row| {
                (has_successor(row) && !ends_at_cut(row)).then_some(row + chunk_rows)
            }),
            first: own_rows()
                .any(is_first)
                .then(|| row_mask(builder, block, is_first)),
            ended: (own_rows().any(has_successor))
                .then(|| row_mask(builder, block, |row| !has_successor(row))),
        }
    }
}

impl<'a> Layout<'a> {
    pub(crate) fn new(
        builder: &mut Builder,
        rule: &'a DeltaRule,
        rows: AlignedRows,
        cuts: Vec<Cut>,
    ) -> Self {
        let row_log = builder.circuit().token_log;
        let chunk_log = rows.chunk_log();
        let mut pair_mask = |is_set: fn(&usize, &usize) -> bool| {
            let pairs = 0..1 << (row_log + chunk_log);
            let values = pairs.map(|pair| is_set(&(pair >> row_log), &rows.place(pair)).into());
            builder.public(PublicColumn::Table {
                values: Arc::new(values.collect()),
                skip: rule.set_log(),
                log_channels: chunk_log,
            })
        };
        let earlier = pair_mask(usize::lt);
        let later = pair_mask(usize::gt);
        let maps = (0..rows.blocks()).map(|block| BlockMaps::new(builder, &rows, &cuts, block));
        Self {
            maps: maps.collect(),
            rule,
            rows,
            cuts,
            row_log,
            chunk_log,
            earlier,
            later,
        }
    }

    /// Returns whether any state can differ from zero. Otherwise the circuit has none.
    pub(crate) fn has_state(&self) -> bool {
        !self.cuts.is_empty() || self.rows.has_successor()
    }

    /// Returns the number of variables of a column over (row, head).
    pub(crate) const fn head_vars(&self) -> usize {
        self.row_log + self.rule.set_log()
    }

    /// Returns the number of variables of a column over (row, head, key).
    pub(crate) const fn pair_vars(&self) -> usize {
        self.head_vars() + self.chunk_log
    }

    /// Returns the number of variables of a column over (row, head, channel).
    pub(crate) const fn channel_vars(&self) -> usize {
        self.head_vars() + self.rule.dim_log()
    }

    /// Returns the number of variables that name a chunk and a head.
    const fn outer_vars(&self) -> usize {
        self.head_vars() - self.chunk_log
    }

    /// Returns the number of variables of a block's states.
    pub(crate) const fn state_vars(&self) -> usize {
        self.outer_vars() + 2 * self.rule.dim_log()
    }

    /// Returns the first `count` coordinates of rho above the head: a key or a channel.
    pub(crate) fn above_head(&self, count: usize) -> Vec<Coord> {
        rho(self.head_vars(), count)
    }

    /// Returns the coordinates of rho that name an entry of a state: its key and value channel.
    pub(crate) fn entry(&self) -> Vec<Coord> {
        let upper = self.above_head(2 * self.rule.dim_log() - self.chunk_log);
        join(&[rho(0, self.chunk_log), upper])
    }

    /// Returns the product of two claims within one chunk and head, over `inner` further variables.
    pub(crate) fn product(
        &self,
        inner: usize,
        left: &Factor,
        right: &Factor,
    ) -> (usize, Vec<Factor>) {
        let same = Factor::Eq {
            offset: inner,
            coords: rho(self.chunk_log, self.outer_vars()),
        };
        (
            inner + self.outer_vars(),
            vec![same, left.clone(), right.clone()],
        )
    }

    /// Claims a column at one `place` of a chunk, and sums over its `inner` variables above the head.
    pub(crate) fn at_place(
        &self,
        builder: &mut Builder,
        column: u32,
        place: Vec<Coord>,
        inner: usize,
    ) -> Factor {
        let point = join(&[place, kappa(inner, self.outer_vars()), kappa(0, inner)]);
        claim_at(builder, column, point)
    }

    /// Like [`Self::at_place`], at the row's own place.
    pub(crate) fn row(&self, builder: &mut Builder, column: u32, inner: usize) -> Factor {
        self.at_place(builder, column, rho(0, self.chunk_log), inner)
    }

    /// Claims one `channel` of a column, and sums over the rows of a chunk.
    pub(crate) fn down(&self, builder: &mut Builder, column: u32, channel: &[Coord]) -> Factor {
        claim_at(
            builder,
            column,
            [&kappa(0, self.head_vars()), channel].concat(),
        )
    }

    /// Claims the row's value channel of a state, and sums over the key channels.
    pub(crate) fn state_column(&self, builder: &mut Builder, column: u32) -> Factor {
        let dim_log = self.rule.dim_log();
        let entry = join(&[kappa(0, dim_log), self.above_head(dim_log)]);
        let (lower, upper) = entry.split_at(self.chunk_log);
        let point = [lower, &kappa(dim_log, self.outer_vars()), upper].concat();
        claim_at(builder, column, point)
    }
}
