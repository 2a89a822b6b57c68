//! Builds the spend circuit as a chip (a circuit of `obelysk_protocol::circuit`), adding a rule for
//! equations mod p (`docs/specification/pool-proof.md`, section 2). The trace has one *step* per
//! Poseidon2 permutation, and a [`Link`] lets a step read a column at other steps. The modulus p is
//! `2^31 - 1`.
//!
//! Equations over the integers go to the underlying builder, which rejects any that could wrap
//! around p. Equations over M31 cannot wrap, but they risk leaving a cell unconstrained. Therefore
//! every column is either *given* (chosen by the prover) or *defined* in terms of earlier columns,
//! exactly once, and an equation may read only such columns.

use super::steps::Link;
use super::{Chip, columns::COLUMNS};
use crate::shape::{GROUPS, ROWS, STEP_LOG, STEPS};
use obelysk_protocol::circuit::BuildError;
use obelysk_protocol::circuit::builder::{Builder, Window};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Coord, Eval, Factor, PublicColumn};
use obelysk_protocol::field::P;
use std::sync::Arc;

/// The window (inclusive range of integer values) of a sum that may be any element of M31.
pub(crate) const FIELD: Window = (0, P as i64 - 1);

// The columns are committed in `GROUPS` groups of `ROWS` columns each.
const _: () = assert!(COLUMNS <= GROUPS * ROWS);

/// Returns an expression that reads a column.
pub(crate) fn col(column: usize) -> Expr {
    Expr::col(column as u32)
}

/// A chip under construction. The first error is recorded and returned by [`Self::finish`].
pub(crate) struct ChipBuilder {
    builder: Builder,
    /// The selection (a public list of which step reads which) that implements each link, in the
    /// order of [`Link::ALL`].
    selections: Vec<Factor>,
    is_declared: [bool; COLUMNS],
    definitions: Vec<(usize, Expr)>,
    /// The link and column behind each of the circuit's sums.
    linked_reads: Vec<(Link, usize)>,
}

impl ChipBuilder {
    /// Creates a builder with all columns and links, and no constraints.
    pub(crate) fn new() -> Self {
        let mut builder = Builder::new("spend", STEPS, STEP_LOG);
        for column in 0..COLUMNS {
            builder.column(&column.to_string(), STEP_LOG);
        }
        let entries = |link: Link| {
            link.entries()
                .into_iter()
                .map(|(to, from)| (to as u32, from as u32))
                .collect()
        };
        let selections = Link::ALL
            .map(|link| builder.selection(STEP_LOG, entries(link)))
            .to_vec();
        Self {
            builder,
            selections,
            is_declared: [false; COLUMNS],
            definitions: Vec::new(),
            linked_reads: Vec::new(),
        }
    }

    /// Adds a public column with the given values at the given steps, and 0 elsewhere.
    pub(crate) fn add_public_column(
        &mut self,
        entries: impl IntoIterator<Item = (usize, i32)>,
    ) -> Expr {
        let mut values = vec![0; STEPS];
        entries
            .into_iter()
            .for_each(|(step, value)| values[step] = value);
        Expr::public(self.builder.public(PublicColumn::Table {
            values: Arc::new(values),
            skip: 0,
            log_channels: 0,
        }))
    }

    /// Returns a column as read through a link. `window` is the result's range over the integers;
    /// it is assumed, so the caller must justify it.
    pub(crate) fn read_through_link(&mut self, link: Link, column: usize, window: Window) -> Expr {
        let name = format!("{link:?} of {column}");
        self.check_reads(&name, &col(column));
        if column >= ROWS {
            self.builder
                .fail_shape(format!("`{name}`: links read the first group alone"));
        }
        // The result at a step is the sum, over all steps `kappa`, of the selection's entry for the
        // two steps times the column's cell at `kappa`.
        let eval = Eval {
            blocks: vec![column as u32],
            lo: (0..STEP_LOG).map(Coord::Kappa).collect(),
            hi: Vec::new(),
        };
        let factors = vec![
            self.selections[link as usize].clone(),
            self.builder.claim(&name, eval),
        ];
        self.linked_reads.push((link, column));
        self.builder
            .sum(&name, vec![(STEP_LOG, factors)], STEP_LOG, window)
    }

    /// Declares a column that the prover chooses.
    pub(crate) fn declare_given(&mut self, column: usize) {
        if std::mem::replace(&mut self.is_declared[column], true) {
            self.builder
                .fail_shape(format!("column {column} is given or defined twice"));
        }
    }

    /// Declares a prover-chosen column of bits. The public expression `allowed` must be 0 or 1;
    /// where it is 0, the bit is forced to 0.
    pub(crate) fn declare_given_bit(&mut self, column: usize, allowed: Expr) {
        self.declare_given(column);
        self.constrain_mod_p(
            &format!("bit {column}"),
            col(column) * (col(column) - allowed),
        );
        // A product of two field elements is 0 only if one of them is.
        self.builder.assume_window(column as u32, (0, 1));
    }

    /// Defines a column by the constraint `column = expr` mod p.
    pub(crate) fn define(&mut self, column: usize, expr: Expr) {
        let name = format!("column {column}");
        self.check_reads(&name, &expr);
        self.declare_given(column);
        self.constrain_mod_p(&name, col(column) - expr.clone());
        self.definitions.push((column, expr));
    }

    /// Like [`Self::define`], for a column that represents an integer. `window` is the range of
    /// `expr` over the integers; it is assumed, so the caller must justify it.
    pub(crate) fn define_integer(&mut self, column: usize, expr: Expr, window: Window) {
        self.define(column, expr);
        self.builder.assume_window(column as u32, window);
    }

    /// Adds the constraint `expr = 0` mod p.
    pub(crate) fn constrain_mod_p(&mut self, name: &str, expr: Expr) {
        self.check_reads(name, &expr);
        self.builder.force_zero(name, expr, STEP_LOG);
    }

    /// Adds the constraint `expr = 0` over the integers.
    pub(crate) fn constrain_over_integers(&mut self, name: &str, expr: Expr) {
        self.check_reads(name, &expr);
        self.builder.constrain(name, expr, STEP_LOG, &[]);
    }

    /// Records an error if the expression reads a column that is neither given nor defined yet.
    fn check_reads(&mut self, name: &str, expr: &Expr) {
        let mut sources = expr.terms().flat_map(|term| term.factors);
        if let Some(source) = sources.find(
            |source| matches!(source, Source::Col(column) if !self.is_declared[*column as usize]),
        ) {
            self.builder.fail_shape(format!(
                "`{name}` reads {source:?} before it is given or defined"
            ));
        }
    }

    /// Returns the chip, or the first error.
    pub(crate) fn finish(mut self) -> Result<Chip, BuildError> {
        if let Some(column) = self.is_declared.iter().position(|declared| !declared) {
            self.builder
                .fail_shape(format!("column {column} is neither given nor defined"));
        }
        Ok(Chip {
            circuit: self.builder.finish()?,
            definitions: self.definitions,
            linked_reads: self.linked_reads,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_error(write: impl FnOnce(&mut ChipBuilder)) -> String {
        let mut builder = ChipBuilder::new();
        builder.declare_given(0);
        write(&mut builder);
        builder
            .finish()
            .expect_err("an invalid circuit")
            .to_string()
    }

    #[test]
    fn unconstrained_cells_and_possible_wraparound_are_rejected() {
        assert!(build_error(|_| ()).contains("column 1 is neither"));
        assert!(build_error(|builder| builder.define(0, Expr::constant(1))).contains("twice"));
        assert!(
            build_error(|builder| builder.define(1, col(1) * col(1)))
                .contains("before it is given")
        );
        assert!(
            build_error(|builder| builder.constrain_mod_p("early", col(2)))
                .contains("before it is given")
        );
        assert!(
            build_error(|builder| drop(builder.read_through_link(Link::Key, 3, FIELD)))
                .contains("before it is given")
        );
        assert!(
            build_error(|builder| builder.constrain_over_integers("element", col(0)))
                .contains("no lookup binds")
        );
        let outside_first_group = |builder: &mut ChipBuilder| {
            builder.declare_given(ROWS);
            builder.read_through_link(Link::Key, ROWS, FIELD);
        };
        assert!(build_error(outside_first_group).contains("first group"));
        let wrapping = |builder: &mut ChipBuilder| {
            builder.declare_given_bit(1, Expr::constant(1));
            builder.constrain_over_integers("large", col(1).scale(P.into()));
        };
        assert!(build_error(wrapping).contains("could wrap mod p"));
    }
}
