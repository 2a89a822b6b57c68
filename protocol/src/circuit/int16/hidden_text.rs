//! Constrains hidden tokens: prompt or completion tokens that the statement does not reveal
//! (`docs/specification/zero-knowledge.md`, "Hidden text").
//!
//! The embedding and the head each commit to the list of hidden tokens, and a boundary from the
//! last segment to the first makes the two copies equal. For a public token, the verifier can
//! compute the embedding row that it selects and the logits that precede it. For a hidden token,
//! both are committed here. The equations in this module hold mod p.

use super::super::builder::Builder;
use super::super::descriptor::Int16Model;
use super::super::expr::Expr;
use super::super::input::{HIDDEN_ID, TextLayout};
use super::super::linear::boundary_eval;
use super::super::segment::{Coord, Factor, PublicColumn, Value, log2_ceil};
use super::super::shape::{Blocks, Logical, kappa};
use super::boundary::tie_to_boundary;
use super::{Context, claim_input};
use crate::field::P;
use std::sync::Arc;

/// Range of a sum with no known bound: any residue mod p.
const ANY_RESIDUE: (i64, i64) = (0, P as i64 - 1);

/// Returns the vocabulary blocks over which the embedding one-hot encodes a hidden token.
#[must_use]
pub fn vocabulary_blocks(model: &Int16Model) -> Blocks {
    let log = model.logit_log().min(log2_ceil(model.embed_inputs()));
    Blocks {
        count: (model.vocab as usize).div_ceil(1 << log),
        log,
    }
}

/// One segment's committed copy of the hidden tokens.
pub(super) struct HiddenTokens {
    layout: Arc<TextLayout>,
    column: Logical,
}

/// The committed target token of each row in one of the head's row blocks, encoded as a block of
/// logits and an offset within that block.
pub(super) struct Target {
    /// For each block `i` of logits, the indicator `[the token is in block i]`.
    blocks: Vec<u32>,
    /// The indicator `[j = offset]`, where `j` is an index within a block of logits.
    equal: u32,
    /// The indicator `[j < offset]`.
    below: u32,
}

impl HiddenTokens {
    /// Commits to the hidden tokens and ties them to the boundary on the given side. Returns `None`
    /// if the statement hides no token.
    pub(super) fn new(
        builder: &mut Builder,
        context: &Context<'_>,
        side: fn(usize) -> Coord,
        value: Value,
    ) -> Option<Self> {
        let layout = Arc::new(TextLayout::of(context.text.input));
        let vars = context.text.input.text_vars()?;
        let column = Logical {
            blocks: vec![builder.column("text", vars)],
            lo: vars,
            hi: 0,
        };
        tie_to_boundary(
            builder,
            "boundary.text",
            vec![(1, boundary_eval(&column, side))],
            value,
        );
        builder.circuit().text = Some(layout.clone());
        Some(Self { layout, column })
    }

    /// Returns, for one block of rows, each row's hidden token (or 0) and a 0/1 flag for each row
    /// that has one. Returns `None` if no row in the block has a hidden token.
    fn tokens_by_row(
        &self,
        builder: &mut Builder,
        name: &str,
        rows: &[Option<u32>],
        block: usize,
    ) -> Option<(Expr, Vec<i32>)> {
        let log = builder.circuit().token_log;
        let vars = self.column.lo;
        let block_rows = rows.iter().skip(block << log).take(1 << log);
        let entries: Vec<(u32, u32)> = block_rows
            .clone()
            .zip(0..)
            .filter_map(|(&k, row)| Some((row, k?)))
            .collect();
        if entries.is_empty() {
            return None;
        }
        let factors = vec![
            builder.selection(vars, entries),
            builder.claim(name, self.column.at(&kappa(0, vars))),
        ];
        Some((
            builder.sum(name, vec![(vars, factors)], log, ANY_RESIDUE),
            block_rows.map(|k| k.is_some().into()).collect(),
        ))
    }

    /// Returns the factor that selects embedding rows for the hidden tokens of a block. It is
    /// one-hot in each row with a hidden token, and the 1 is inside the vocabulary.
    pub(super) fn selection(
        &self,
        builder: &mut Builder,
        model: &Int16Model,
        block: usize,
    ) -> Option<Factor> {
        let name = format!("token.{block}");
        let row_log = builder.circuit().token_log;
        let blocks = vocabulary_blocks(model);
        let (text, hidden_flags) =
            self.tokens_by_row(builder, &format!("{name}.text"), &self.layout.read, block)?;
        let id = builder.column(&format!("{name}.id"), row_log);
        builder.force_zero(&format!("{name}.value"), Expr::col(id) - text, row_log);
        let offset = offset_param(builder, blocks.log);
        let count = public_row_column(builder, hidden_flags);
        let (columns, selection) = one_hot(
            builder,
            &name,
            blocks,
            log2_ceil(model.embed_inputs()),
            &offset,
            id,
            count,
        );
        forbid_padding(builder, &name, model, blocks, Expr::col(*columns.last()?));
        Some(selection)
    }

    /// Commits to the target tokens of a block of checked rows, or returns `None` if none of them
    /// is hidden. `public_ids` has the statement's id for every row.
    pub(super) fn target(
        &self,
        builder: &mut Builder,
        model: &Int16Model,
        block: usize,
        public_ids: &[u32],
        logits: Blocks,
    ) -> Option<Target> {
        let name = format!("token.{block}");
        let row_log = builder.circuit().token_log;
        let (text, _) = self.tokens_by_row(
            builder,
            &format!("{name}.text"),
            &self.layout.predicted,
            block,
        )?;
        let log_size = row_log + logits.log;
        let offset = offset_param(builder, logits.log);
        let low = builder.column(&format!("{name}.id"), row_log);
        let (equal, _) = one_hot(
            builder,
            &name,
            Blocks { count: 1, ..logits },
            logits.log,
            &offset,
            low,
            Expr::constant(1),
        );
        // `low` is the position of the single 1, so it is within the block.
        builder.assume_window(low, (0, (1 << logits.log) - 1));
        let blocks: Vec<u32> = (0..logits.count)
            .map(|i| bit_column(builder, &format!("{name}.block.{i}"), row_log))
            .collect();
        builder.constrain(
            &format!("{name}.blocks"),
            Expr::weighted(blocks.iter().map(|&column| (column, 1))) - Expr::constant(1),
            row_log,
            &[],
        );

        let token = Expr::col(low)
            + Expr::weighted(
                blocks
                    .iter()
                    .zip(0i64..)
                    .map(|(&column, i)| (column, i << logits.log)),
            );
        let public_ids = public_row_column(
            builder,
            public_ids
                .iter()
                .map(|&id| if id == HIDDEN_ID { 0 } else { id as i32 })
                .collect(),
        );
        builder.force_zero(&format!("{name}.value"), token - text - public_ids, row_log);
        let equal = *equal.first()?;
        forbid_padding(
            builder,
            &name,
            model,
            logits,
            Expr::col(*blocks.last()?) * Expr::col(equal),
        );

        // `distance` is `low - j - 1` if the bit is set and `j - low` if not. Exactly one of the
        // two is negative, so the range check forces the bit to be `[j < low]`.
        let below = bit_column(builder, &format!("{name}.below"), log_size);
        let distance = (Expr::col(below).scale(2) - Expr::constant(1)) * (Expr::col(low) - offset)
            - Expr::col(below);
        builder.virtual_range(
            &format!("{name}.distance"),
            distance,
            logits.log,
            log_size,
            &[],
        );
        Some(Target {
            blocks,
            equal,
            below,
        })
    }
}

impl Target {
    /// Returns the indicator `[j < token]` over block `i` of the logits.
    pub(super) fn indicator_before(&self, i: usize) -> Expr {
        Expr::weighted(self.blocks.iter().skip(i + 1).map(|&later| (later, 1)))
            + Expr::col(self.blocks[i]) * Expr::col(self.below)
    }

    /// Returns the indicator `[j = token]` over block `i` of the logits.
    pub(super) fn indicator_equal(&self, i: usize) -> Expr {
        Expr::col(self.blocks[i]) * Expr::col(self.equal)
    }
}

/// Adds columns over `2^vars` positions that are 0 at every position other than the value of column
/// `id` and add up to `count` in every row. `offset` is the position within a block. Returns the
/// columns and the claim on them.
fn one_hot(
    builder: &mut Builder,
    name: &str,
    blocks: Blocks,
    vars: usize,
    offset: &Expr,
    id: u32,
    count: Expr,
) -> (Vec<u32>, Factor) {
    let row_log = builder.circuit().token_log;
    let log_size = row_log + blocks.log;
    let column = |i: usize| {
        let name = format!("{name}.hot.{i}");
        let hot = builder.column(&name, log_size);
        let first = Expr::constant((i << blocks.log) as i64);
        builder.force_zero(
            &name,
            Expr::col(hot) * (first + offset.clone() - Expr::col(id)),
            log_size,
        );
        hot
    };
    let hot = Logical {
        blocks: (0..blocks.count).map(column).collect(),
        lo: log_size,
        hi: vars - blocks.log,
    };
    let claim = claim_input(builder, &format!("{name}.hot"), &hot);
    let sum = builder.sum(
        &format!("{name}.sum"),
        vec![(vars, vec![claim.clone()])],
        row_log,
        ANY_RESIDUE,
    );
    builder.force_zero(&format!("{name}.count"), sum - count, row_log);
    (hot.blocks, claim)
}

/// Forbids tokens in the padding of the last vocabulary block. Hidden weights are unchecked, so
/// they may be non-zero there.
fn forbid_padding(
    builder: &mut Builder,
    name: &str,
    model: &Int16Model,
    blocks: Blocks,
    in_last_block: Expr,
) {
    let real_tokens = model.vocab as usize % (1 << blocks.log);
    if real_tokens > 0 {
        let padding: Vec<i32> = (0..1usize << blocks.log)
            .map(|j| (j >= real_tokens).into())
            .collect();
        let padding = Expr::param(builder.param(&padding));
        let log_size = builder.circuit().token_log + blocks.log;
        builder.force_zero(&format!("{name}.exists"), in_last_block * padding, log_size);
    }
}

/// Adds a column constrained to 0 or 1, the roots of `x^2 - x`.
fn bit_column(builder: &mut Builder, name: &str, log_size: usize) -> u32 {
    let x = builder.column(name, log_size);
    builder.force_zero(name, Expr::col(x) * Expr::col(x) - Expr::col(x), log_size);
    builder.assume_window(x, (0, 1));
    x
}

/// Returns the offset `j` within a block, as a parameter.
fn offset_param(builder: &mut Builder, log: usize) -> Expr {
    Expr::param(builder.param(&(0..1 << log).collect::<Vec<i32>>()))
}

/// Adds a public column with one value per row. Missing values are 0.
fn public_row_column(builder: &mut Builder, mut values: Vec<i32>) -> Expr {
    values.resize(1 << builder.circuit().token_log, 0);
    Expr::public(builder.public(PublicColumn::Table {
        values: Arc::new(values),
        skip: 0,
        log_channels: 0,
    }))
}
