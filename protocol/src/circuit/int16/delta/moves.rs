//! Moves values between rows with public selections: to the aligned rows and back, to the next row,
//! and to the next chunk.

use super::super::super::builder::{Builder, Window};
use super::super::super::expr::Expr;
use super::super::super::segment::{Coord, Eval, Factor};
use super::super::super::shape::{join, kappa, rho};
use std::collections::BTreeMap;

/// Products, each with its number of summed variables.
pub(super) type Products = Vec<(usize, Vec<Factor>)>;

/// Adds a claim on one column.
pub(super) fn claim_at(builder: &mut Builder, column: u32, point: Vec<Coord>) -> Factor {
    let name = builder.circuit().columns[column as usize].name.clone();
    let eval = Eval {
        blocks: vec![column],
        lo: point,
        hi: Vec::new(),
    };
    builder.claim(&name, eval)
}

/// Adds the sum of these products, or returns 0 if there are none.
pub(super) fn total(
    builder: &mut Builder,
    name: &str,
    products: Products,
    log_size: usize,
    window: Window,
) -> Expr {
    if products.is_empty() {
        return Expr::default();
    }
    builder.sum(name, products, log_size, window)
}

/// For the rows of one block, the selections of the rows that they read in each block.
pub(super) struct RowMap(Vec<(usize, Factor)>);

impl RowMap {
    /// Takes each row of `block` to the row that `source` gives. Both are counted over all blocks.
    pub(crate) fn new(
        builder: &mut Builder,
        block: usize,
        source: impl Fn(usize) -> Option<usize>,
    ) -> Self {
        let log = builder.circuit().token_log;
        let mut entries: BTreeMap<usize, Vec<(u32, u32)>> = BTreeMap::new();
        for row in 0..1 << log {
            if let Some(from) = source((block << log) + row) {
                let entry = (row as u32, (from % (1 << log)) as u32);
                entries.entry(from >> log).or_default().push(entry);
            }
        }
        let selection = |(block, entries)| (block, builder.selection(log, entries));
        Self(entries.into_iter().map(selection).collect())
    }
}

/// One column for each block of rows, from which [`RowMap`]s read.
pub(super) struct RowSource {
    columns: Vec<u32>,
    /// A claim that no product reads cannot be proved, so each is added when it is first needed.
    claims: Vec<Option<Factor>>,
}

impl RowSource {
    pub(crate) fn new(columns: impl IntoIterator<Item = u32>) -> Self {
        let columns: Vec<u32> = columns.into_iter().collect();
        Self {
            claims: vec![None; columns.len()],
            columns,
        }
    }

    /// Takes the column of one block, for maps that stay within it.
    pub(crate) fn of_block(block: usize, column: u32) -> Self {
        Self::new(std::iter::repeat_n(column, block + 1))
    }

    pub(crate) fn column(&self, block: usize) -> u32 {
        self.columns[block]
    }

    /// Returns the products whose total has the rows that `map` selects, and 0 in the others.
    pub(crate) fn pick(&mut self, builder: &mut Builder, map: &RowMap) -> Products {
        let rows = builder.circuit().token_log;
        let product = |(block, selection): &(usize, Factor)| {
            let column = self.columns[*block];
            let claim = self.claims[*block].get_or_insert_with(|| {
                let channels = builder.circuit().columns[column as usize].log_size - rows;
                claim_at(
                    builder,
                    column,
                    join(&[kappa(0, rows), rho(rows, channels)]),
                )
            });
            (rows, vec![selection.clone(), claim.clone()])
        };
        map.0.iter().map(product).collect()
    }
}

/// Commits to the total of selections, which unlike a sum can be multiplied and looked up. Each of
/// its cells must be 0, or a cell within `window`.
pub(super) fn copy(
    builder: &mut Builder,
    name: &str,
    products: Products,
    log_size: usize,
    window: Window,
) -> u32 {
    let column = builder.column(name, log_size);
    builder.assume_window(column, window);
    let selected = total(builder, &format!("{name}.sum"), products, log_size, window);
    builder.force_zero(name, Expr::col(column) - selected, log_size);
    column
}
