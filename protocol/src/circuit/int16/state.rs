//! Adds the columns of a layer's state to the circuit of a link (`docs/specification/continued.md`,
//! "The circuit").
//!
//! They are ordinary columns. The verifier later ties them to the committed states of the parent and
//! of the link, with one claim on each.

use super::super::builder::Builder;
use super::super::continued::{INHERITED_SUFFIX, PAGE_LOG, PAGE_TOKENS, STATE_SUFFIX, StateLayout};
use super::super::expr::Expr;
use super::super::segment::{Eval, Factor, PublicColumn};
use super::super::shape::{join, kappa, rho};
use super::Context;
use super::projection::WINDOW;
use std::ops::Range;
use std::sync::Arc;

/// The columns of one inherited page.
pub(super) struct Page {
    pub keys: Vec<u32>,
    pub values: Vec<u32>,
}

/// Adds the pages that a link inherits, and those that hold its own `keys` and `values`, which have
/// the columns of each token block. Returns the inherited pages. Other proofs have none.
pub(super) fn build(
    builder: &mut Builder,
    context: &Context<'_>,
    keys: &[Vec<u32>],
    values: &[Vec<u32>],
) -> Vec<Page> {
    let text = context.text;
    if text.prefix.is_none() {
        return Vec::new();
    }
    let layout = StateLayout::new(context.model);
    let logs: Vec<usize> = layout.block_logs().collect();
    let mut add_pages = |pages: Range<usize>, suffix: &str| -> Vec<Vec<u32>> {
        let add_page = |page: usize| {
            let add_block = |(block, log): (usize, &usize)| {
                builder.column(&format!("page.{page}.{block}{suffix}"), PAGE_LOG + log)
            };
            logs.iter().enumerate().map(add_block).collect()
        };
        pages.map(add_page).collect()
    };
    // The inherited rows need no range checks, because they equal columns that an earlier link
    // bounds. The other rows of the last page are free, and every query masks them.
    let inherited = add_pages(0..text.inherited().div_ceil(PAGE_TOKENS), INHERITED_SUFFIX);
    // The pages before this one are the same in both states, so they need no second column.
    let first_new = text.inherited() / PAGE_TOKENS;
    let new = add_pages(first_new..text.end().div_ceil(PAGE_TOKENS), STATE_SUFFIX);

    if let Some(shared) = inherited.get(first_new) {
        let is_kept = first_rows(builder, text.inherited() % PAGE_TOKENS, PAGE_LOG);
        for (block, log) in logs.iter().enumerate() {
            let difference = Expr::col(new[0][block]) - Expr::col(shared[block]);
            let name = format!("kept.{block}");
            builder.force_zero(&name, is_kept.clone() * difference, PAGE_LOG + log);
        }
    }
    let own = keys.iter().zip(values).map(|(k, v)| [&k[..], v].concat());
    place_own_rows(builder, context, &logs, &new, own.collect());

    let split = |mut keys: Vec<u32>| Page {
        values: keys.split_off(layout.key_blocks()),
        keys,
    };
    inherited.into_iter().map(split).collect()
}

/// Requires that each real row of the `own` token blocks equals its row of the `new` pages.
fn place_own_rows(
    builder: &mut Builder,
    context: &Context<'_>,
    logs: &[usize],
    new: &[Vec<u32>],
    own: Vec<Vec<u32>>,
) {
    let row_log = context.tokens.log;
    // A selection sums over the tokens of a page, so they are at kappa, and the channels at rho.
    let mut claims: Vec<Vec<Factor>> = Vec::new();
    for (page, columns) in new.iter().enumerate() {
        let claim = |(block, (&column, &log)): (usize, (&u32, &usize))| {
            let eval = Eval {
                blocks: vec![column],
                lo: join(&[kappa(0, PAGE_LOG), rho(row_log, log)]),
                hi: Vec::new(),
            };
            builder.claim(&format!("page.{page}.{block}"), eval)
        };
        claims.push(columns.iter().zip(logs).enumerate().map(claim).collect());
    }
    let tokens = context.text.input.tokens();
    for (t, columns) in own.iter().enumerate() {
        let real_rows = (tokens - (t << row_log)).min(1 << row_log);
        // The block's first row, counted from the start of the first new page.
        let first = context.text.inherited() % PAGE_TOKENS + (t << row_log);
        let selection = |page: usize| {
            let rows = (0..real_rows).filter(|row| (first + row) / PAGE_TOKENS == page);
            let entries = rows.map(|row| (row as u32, ((first + row) % PAGE_TOKENS) as u32));
            (page, builder.selection(PAGE_LOG, entries.collect()))
        };
        let pages = first / PAGE_TOKENS..(first + real_rows).div_ceil(PAGE_TOKENS);
        let selections: Vec<(usize, Factor)> = pages.map(selection).collect();
        // A padding row has a key, but no place in the state.
        let is_real = if real_rows < 1 << row_log {
            first_rows(builder, real_rows, row_log)
        } else {
            Expr::constant(1)
        };
        for (block, (&column, log)) in columns.iter().zip(logs).enumerate() {
            let name = format!("placed.{t}.{block}");
            let product = |(page, rows): &(usize, Factor)| {
                (PAGE_LOG, vec![rows.clone(), claims[*page][block].clone()])
            };
            let products = selections.iter().map(product).collect();
            let placed = builder.sum(&format!("{name}.sum"), products, row_log + log, WINDOW);
            let difference = is_real.clone() * Expr::col(column) - placed;
            builder.force_zero(&name, difference, row_log + log);
        }
    }
}

/// Returns the public vector over `2^log` tokens that is 1 for the first `count`.
fn first_rows(builder: &mut Builder, count: usize, log: usize) -> Expr {
    let values = (0..1 << log).map(|row| i32::from(row < count)).collect();
    // A page may have more token variables than a token block. They follow like channels.
    let log_channels = log - builder.circuit().token_log;
    Expr::public(builder.public(PublicColumn::Table {
        values: Arc::new(values),
        skip: 0,
        log_channels,
    }))
}
