//! Estimates the memory that a layer's circuit takes.

use super::expr::Expr;
use super::segment::{Circuit, Eval, PublicColumn};
use super::table::TableColumn;

/// An allowance for one item of a circuit, with its name, its short lists and spare capacity.
const ITEM_BYTES: usize = 192;

impl Circuit {
    /// Returns the estimate. It includes tables that other circuits share.
    pub(crate) fn estimated_bytes(&self) -> usize {
        let items = [
            self.columns.len(),
            self.lookups.len(),
            self.constraints.len(),
            self.products
                .iter()
                .map(|product| product.factors.len())
                .sum(),
            self.sums.len(),
            self.relations.len(),
        ];
        let inputs = self.lookups.iter().flat_map(|lookup| &lookup.inputs);
        let expressions = inputs.chain(self.constraints.iter().map(|constraint| &constraint.expr));
        let terms = self.relations.iter().flat_map(|relation| &relation.terms);
        let evals = self.claims.iter().chain(terms.map(|(_, eval)| eval));
        let table_columns = self.tables.iter().flat_map(|table| &table.columns);
        (items
            .into_iter()
            .map(|count| count.saturating_mul(ITEM_BYTES)))
        .chain(expressions.map(Expr::heap_bytes))
        .chain(evals.map(eval_bytes))
        .chain(table_columns.map(table_bytes))
        .chain(self.public.iter().map(public_bytes))
        .chain(
            self.params
                .iter()
                .map(|param| size_of_val(&param.values[..])),
        )
        .chain(
            self.selections
                .iter()
                .map(|selection| size_of_val(&selection.entries[..])),
        )
        .fold(0, usize::saturating_add)
    }
}

fn eval_bytes(eval: &Eval) -> usize {
    ITEM_BYTES
        + size_of_val(&eval.blocks[..])
        + size_of_val(&eval.lo[..])
        + size_of_val(&eval.hi[..])
}

fn table_bytes(column: &TableColumn) -> usize {
    match column {
        TableColumn::Function(values) | TableColumn::HalfFunction(values) => {
            size_of_val(&values[..])
        }
        TableColumn::Later(column) => table_bytes(column),
        _ => ITEM_BYTES,
    }
}

fn public_bytes(column: &PublicColumn) -> usize {
    match column {
        PublicColumn::Keys { visible, .. } => size_of_val(&visible[..]),
        PublicColumn::Table { values, .. } => size_of_val(&values[..]),
        _ => ITEM_BYTES,
    }
}
