//! The chip language with a rule for what is meant mod p (`docs/pool-proof.md`, section 2).
//!
//! Equations between integers go to the builder, which refuses those that could wrap. Between elements of M31 there is nothing to wrap, and
//! another danger: a cell that no equation fixes. So every column is *given* or *defined* once, by what was there before it, and an
//! equation reads nothing else.

use super::steps::Link;
use super::{Chip, columns::COLUMNS};
use crate::shape::{GROUPS, ROWS, STEP_LOG, STEPS};
use obelysk_protocol::circuit::BuildError;
use obelysk_protocol::circuit::builder::{Builder, Window};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Coord, Eval, Factor, PublicColumn};
use obelysk_protocol::field::P;
use std::sync::Arc;

/// Any element of M31, as the window of a sum.
pub const FIELD: Window = (0, P as i64 - 1);

const _: () = assert!(COLUMNS <= GROUPS * ROWS);

/// A column as an expression.
pub fn col(column: usize) -> Expr {
    Expr::col(column as u32)
}

/// A chip under construction. The first error is kept.
pub struct Draft {
    builder: Builder,
    selections: Vec<Factor>,
    known: [bool; COLUMNS],
    definitions: Vec<(usize, Expr)>,
    linked: Vec<(Link, usize)>,
}

impl Draft {
    /// All columns and links, and nothing said of them.
    pub fn new() -> Self {
        let mut builder = Builder::new("spend", STEPS, STEP_LOG);
        for column in 0..COLUMNS {
            builder.column(&column.to_string(), STEP_LOG);
        }
        let entries = |link: Link| link.entries().into_iter().map(|(to, from)| (to as u32, from as u32)).collect();
        let selections = Link::ALL.map(|link| builder.selection(STEP_LOG, entries(link))).to_vec();
        Self { builder, selections, known: [false; COLUMNS], definitions: Vec::new(), linked: Vec::new() }
    }

    /// A public column with these values at these steps, and 0 elsewhere.
    pub fn public(&mut self, entries: impl IntoIterator<Item = (usize, i32)>) -> Expr {
        let mut values = vec![0; STEPS];
        entries.into_iter().for_each(|(step, value)| values[step] = value);
        Expr::public(self.builder.public(PublicColumn::Table { values: Arc::new(values), skip: 0, log_channels: 0 }))
    }

    /// A column under a link. `window` is a theorem: where that lies over the integers.
    pub fn linked(&mut self, link: Link, column: usize, window: Window) -> Expr {
        let name = format!("{link:?} of {column}");
        self.reads(&name, &col(column));
        if column >= ROWS {
            self.builder.fail_shape(format!("`{name}`: links read the first group alone"));
        }
        let eval = Eval { blocks: vec![column as u32], lo: (0..STEP_LOG).map(Coord::Kappa).collect(), hi: Vec::new() };
        let factors = vec![self.selections[link as usize].clone(), self.builder.claim(&name, eval)];
        self.linked.push((link, column));
        self.builder.sum(&name, vec![(STEP_LOG, factors)], STEP_LOG, window)
    }

    /// A column that the prover chooses.
    pub fn give(&mut self, column: usize) {
        if std::mem::replace(&mut self.known[column], true) {
            self.builder.fail_shape(format!("column {column} is given or defined twice"));
        }
    }

    /// A given column of zeros and ones; of zeros where the public `allowed` is 0 and not 1.
    pub fn give_bit(&mut self, column: usize, allowed: Expr) {
        self.give(column);
        self.equate(&format!("bit {column}"), col(column) * (col(column) - allowed));
        // A product of two elements of a field is 0 only if one of them is.
        self.builder.assume_window(column as u32, (0, 1));
    }

    /// `column = expr` mod p.
    pub fn define(&mut self, column: usize, expr: Expr) {
        let name = format!("column {column}");
        self.reads(&name, &expr);
        self.give(column);
        self.equate(&name, col(column) - expr.clone());
        self.definitions.push((column, expr));
    }

    /// As [`Self::define`], of a column that stands for an integer. `window` is a theorem: where `expr` lies over the integers.
    pub fn define_integer(&mut self, column: usize, expr: Expr, window: Window) {
        self.define(column, expr);
        self.builder.assume_window(column as u32, window);
    }

    /// `expr = 0` mod p.
    pub fn equate(&mut self, name: &str, expr: Expr) {
        self.reads(name, &expr);
        self.builder.force_zero(name, expr, STEP_LOG);
    }

    /// `expr = 0` over the integers.
    pub fn equate_integers(&mut self, name: &str, expr: Expr) {
        self.reads(name, &expr);
        self.builder.constrain(name, expr, STEP_LOG, &[]);
    }

    fn reads(&mut self, name: &str, expr: &Expr) {
        let mut sources = expr.terms().flat_map(|term| term.factors);
        if let Some(source) = sources.find(|source| matches!(source, Source::Col(column) if !self.known[*column as usize])) {
            self.builder.fail_shape(format!("`{name}` reads {source:?} before it is given or defined"));
        }
    }

    /// The chip.
    pub fn finish(mut self) -> Result<Chip, BuildError> {
        if let Some(column) = self.known.iter().position(|known| !known) {
            self.builder.fail_shape(format!("column {column} is neither given nor defined"));
        }
        Ok(Chip { circuit: self.builder.finish()?, definitions: self.definitions, linked: self.linked })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(write: impl FnOnce(&mut Draft)) -> String {
        let mut draft = Draft::new();
        draft.give(0);
        write(&mut draft);
        draft.finish().expect_err("refused").to_string()
    }

    #[test]
    fn what_leaves_a_cell_open_or_could_wrap_is_refused() {
        assert!(refusal(|_| ()).contains("column 1 is neither"));
        assert!(refusal(|d| d.define(0, Expr::constant(1))).contains("twice"));
        assert!(refusal(|d| d.define(1, col(1) * col(1))).contains("before it is given"));
        assert!(refusal(|d| d.equate("early", col(2))).contains("before it is given"));
        assert!(refusal(|d| drop(d.linked(Link::Key, 3, FIELD))).contains("before it is given"));
        assert!(refusal(|d| d.equate_integers("element", col(0))).contains("no lookup binds"));
        let far = |d: &mut Draft| {
            d.give(ROWS);
            d.linked(Link::Key, ROWS, FIELD);
        };
        assert!(refusal(far).contains("first group"));
        let wrapping = |d: &mut Draft| {
            d.give_bit(1, Expr::constant(1));
            d.equate_integers("large", col(1).scale(P.into()));
        };
        assert!(refusal(wrapping).contains("beyond p"));
    }
}
