//! Builds a [`Circuit`], and rejects any equation that could wrap around mod p
//! (`docs/specification/circuits.md`, "No wraparound").
//!
//! Equations are meant over the integers but are checked mod `p = 2^31 - 1`. The two agree if the
//! difference of an equation's sides stays below p in absolute value for every witness that the
//! lookups admit. The builder therefore tracks each column's *window*, the interval that its
//! lookups force it into, and `Builder::check` bounds every equation from those windows.

use super::expr::{Expr, MAX_DEGREE, Source, Term};
use super::segment::{
    Circuit, Column, Constraint, Coord, Eval, Factor, Lookup, MatrixShape, Param, Product,
    PublicColumn, Relation, Selection, Sum, Value, tag_leaves,
};
use super::table::{MAX_TUPLE, RowIndex, Table, TableColumn};
use super::wiring;
use crate::field::P;
use std::collections::BTreeMap;

/// Maximum number of weight tiles (blocks of a weight matrix) in a segment. Each tile costs the
/// verifier one extension-field element, and a small untrusted descriptor could otherwise demand a
/// huge allocation. A layer of a model with 70 billion parameters has under 2,000 tiles, and its
/// embedding about 4,000.
const MAX_TILES: usize = 1 << 22;

/// An inclusive interval of integers.
pub type Window = (i64, i64);

/// One case of a case analysis: sources that a table row fixes together, with their values.
pub type Case = Vec<(Source, i64)>;

/// The reason why a circuit cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// An equation could hold mod p without holding over the integers.
    #[error(
        "{segment}: `{equation}` can reach {bound} in absolute value and could wrap mod p: lower \
         a scale or split the value into limbs"
    )]
    Wraps {
        /// Name of the segment.
        segment: String,
        /// Name of the equation.
        equation: String,
        /// The computed bound on the equation's absolute value.
        bound: i128,
    },
    /// A column is used in an equation, but no lookup bounds it.
    #[error(
        "{segment}: column `{column}` is used in `{equation}` but no lookup binds it: add a range \
         check"
    )]
    Unbound {
        /// Name of the segment.
        segment: String,
        /// Name of the column.
        column: String,
        /// Name of the equation.
        equation: String,
    },
    /// A monomial has too many factors.
    #[error(
        "{segment}: `{equation}` has degree {degree}, at most {MAX_DEGREE} is provable: commit an \
         intermediate value"
    )]
    Degree {
        /// Name of the segment.
        segment: String,
        /// Name of the equation.
        equation: String,
        /// The degree found.
        degree: usize,
    },
    /// A source's variables are not a prefix of the variables of the equation that reads it.
    #[error("{segment}: column `{column}` is not a prefix of `{equation}`")]
    NotPrefix {
        /// Name of the segment.
        segment: String,
        /// The source.
        column: String,
        /// Name of the equation.
        equation: String,
    },
    /// A lookup tuple's length differs from its table's, or exceeds the length that the soundness
    /// analysis assumes.
    #[error(
        "{segment}: tuples of {found} entries are looked up in table `{table}` of {columns} \
         columns: the counts must be equal, and at most {MAX_TUPLE}"
    )]
    Arity {
        /// Name of the segment.
        segment: String,
        /// Name of the table.
        table: String,
        /// Number of columns of the table.
        columns: usize,
        /// Number of entries in the tuple.
        found: usize,
    },
    /// A reference points to an item that does not exist or has the wrong size.
    #[error("{segment}: `{place}` refers to {what}: the value that it reads would not be proved")]
    Dangling {
        /// Name of the segment.
        segment: String,
        /// Name of the relation, product or table that holds the reference.
        place: String,
        /// Description of the invalid target.
        what: &'static str,
    },
    /// The descriptor's dimensions or parameters are inconsistent or unsupported.
    #[error("{segment}: {reason}")]
    Shape {
        /// Name of the segment.
        segment: String,
        /// Description of the problem.
        reason: String,
    },
}

/// A circuit under construction. The first error is recorded, and returned by [`Builder::finish`].
#[derive(Debug)]
pub struct Builder {
    /// Whether the weights may be unchecked, in which case a sum over them can be any residue mod
    /// p. True if the weights are hidden, or if the descriptor requires exactly one witness per
    /// input (its one-witness section).
    pub hidden_weights: bool,
    circuit: Circuit,
    /// The window of each committed column; `None` until something bounds it.
    column_windows: Vec<Option<Window>>,
    table_by_name: BTreeMap<String, usize>,
    /// The range tables by their bits, to find them without formatting their names.
    range_tables: BTreeMap<usize, usize>,
    /// Cached windows of each table's columns.
    table_windows: Vec<Vec<Window>>,
    /// Cached windows of the parameters and of the public columns.
    param_windows: Vec<Window>,
    public_windows: Vec<Window>,
    /// Windows of the sums. Each is a proved bound, justified where the sum is created.
    sum_windows: Vec<Window>,
    /// Matrices that [`Self::finish`] appends after all the others.
    trailing_matrices: Vec<MatrixShape>,
    /// The claims that are on a function of their column, and have no relation.
    function_claims: Vec<usize>,
    error: Option<BuildError>,
}

impl Builder {
    /// Starts the circuit of a segment with `tokens` real rows and a token axis of `token_log`
    /// variables.
    #[must_use]
    pub fn new(name: &str, tokens: usize, token_log: usize) -> Self {
        let circuit = Circuit {
            name: name.to_owned(),
            tokens,
            token_log,
            ..Circuit::default()
        };
        Self {
            hidden_weights: false,
            circuit,
            column_windows: Vec::new(),
            table_by_name: BTreeMap::new(),
            range_tables: BTreeMap::new(),
            table_windows: Vec::new(),
            param_windows: Vec::new(),
            public_windows: Vec::new(),
            sum_windows: Vec::new(),
            trailing_matrices: Vec::new(),
            function_claims: Vec::new(),
            error: None,
        }
    }

    /// Returns the circuit built so far.
    #[must_use]
    pub(crate) const fn circuit(&mut self) -> &mut Circuit {
        &mut self.circuit
    }

    /// Records an error, unless an earlier one is already recorded.
    pub fn fail(&mut self, error: BuildError) {
        self.error.get_or_insert(error);
    }

    /// Records a shape error.
    pub fn fail_shape(&mut self, reason: impl Into<String>) {
        let segment = self.circuit.name.clone();
        self.fail(BuildError::Shape {
            segment,
            reason: reason.into(),
        });
    }

    /// Adds the tables' multiplicity columns and returns the circuit.
    ///
    /// # Errors
    /// The first error recorded while building. Also fails if a table has p or more LogUp leaves (p
    /// lookups of an invalid tuple would cancel mod p), if there are too many weight tiles, if a
    /// tuple does not fit its table, or if a reference is dangling.
    pub fn finish(mut self) -> Result<Circuit, BuildError> {
        for table in 0..self.circuit.tables.len() {
            let leaves = tag_leaves(&self.circuit, table);
            if leaves >= u64::from(P) {
                let name = self.circuit.tables[table].name.clone();
                self.fail_shape(format!(
                    "{leaves} lookups share table `{name}`, but soundness requires fewer than p: \
                     use fewer tokens or heads"
                ));
            }
        }
        let leading_count = self.circuit.matrices.len();
        let trailing_count = self.trailing_matrices.len();
        // Replace the placeholder indices that `last_matrix` returned.
        for factor in self
            .circuit
            .products
            .iter_mut()
            .flat_map(|p| &mut p.factors)
        {
            if let Factor::Weight(m) = factor
                && usize::MAX - *m < trailing_count
            {
                *m = leading_count + (usize::MAX - *m);
            }
        }
        self.circuit.matrices.append(&mut self.trailing_matrices);
        let tile_grids = self
            .circuit
            .matrices
            .iter()
            .map(|m| self.circuit.tile_grid(m));
        let tiles = tile_grids.fold(0_usize, |sum, (k, n)| {
            sum.saturating_add(k.saturating_mul(n))
        });
        if tiles > MAX_TILES {
            self.fail_shape(format!(
                "{tiles} tiles of weights, at most {MAX_TILES} are supported: use larger tiles"
            ));
        }
        for i in 0..self.circuit.tables.len() {
            let name = self.circuit.tables[i].name.clone();
            let log = self.circuit.tables[i].log_size;
            let id = self.column(&format!("mult.{name}"), log);
            self.circuit.tables[i].multiplicity = id;
        }
        if let Some(error) = self.error {
            return Err(error);
        }
        wiring::check_with(&self.circuit, &self.function_claims)?;
        Ok(self.circuit)
    }

    /// Adds a committed column without any range check.
    pub fn column(&mut self, name: &str, log_size: usize) -> u32 {
        self.circuit.columns.push(Column {
            name: name.to_owned(),
            log_size,
        });
        self.column_windows.push(None);
        (self.circuit.columns.len() - 1) as u32
    }

    /// Declares a column's window without adding a lookup. The bound must be proved elsewhere, for
    /// example by the segment that sends a boundary, or because the column is a linear combination
    /// of a proven one-hot vector. Each call site must state that argument.
    pub fn assume_window(&mut self, col: u32, window: Window) {
        self.column_windows[col as usize] = Some(window);
    }

    /// Adds a registered parameter.
    pub(crate) fn param(&mut self, values: &[i32]) -> u32 {
        let log_size = values.len().trailing_zeros() as usize;
        if !values.len().is_power_of_two() {
            self.fail_shape("a parameter block must have a power-of-two length");
        }
        let low = values.iter().min();
        let high = values.iter().max();
        self.param_windows
            .push((low.map_or(0, |&v| v.into()), high.map_or(0, |&v| v.into())));
        self.circuit.params.push(Param {
            values: values.to_vec(),
            log_size,
        });
        (self.circuit.params.len() - 1) as u32
    }

    /// Adds a public column, or returns the existing column that reads the same allocation in the
    /// same way.
    pub fn public(&mut self, column: PublicColumn) -> u32 {
        if let Some(index) = self
            .circuit
            .public
            .iter()
            .position(|c| c.is_same_as(&column))
        {
            return index as u32;
        }
        self.public_windows.push(column.window());
        self.circuit.public.push(column);
        (self.circuit.public.len() - 1) as u32
    }

    /// Adds a public selection: a sparse 0/1 matrix with a 1 at each `(token row, index)` in
    /// `entries`. An index has `vars` bits.
    pub fn selection(&mut self, vars: usize, entries: Vec<(u32, u32)>) -> Factor {
        self.circuit.selections.push(Selection { entries, vars });
        Factor::OneHot(self.circuit.selections.len() - 1)
    }

    /// Adds a weight matrix and returns its index.
    pub fn matrix(&mut self, inputs: usize, outputs: usize) -> usize {
        self.circuit.matrices.push(MatrixShape { inputs, outputs });
        self.circuit.matrices.len() - 1
    }

    /// Adds a matrix that is placed after all matrices from [`Self::matrix`], whenever those are
    /// added. The returned index is a placeholder that counts down from `usize::MAX`;
    /// [`Self::finish`] replaces it once the number of other matrices is known.
    pub(crate) fn last_matrix(&mut self, inputs: usize, outputs: usize) -> usize {
        self.trailing_matrices.push(MatrixShape { inputs, outputs });
        usize::MAX - (self.trailing_matrices.len() - 1)
    }

    /// Returns the table with this name, adding it if necessary. Tables with equal names must have
    /// equal contents.
    pub fn table(
        &mut self,
        name: &str,
        tag: u32,
        log_size: usize,
        index: RowIndex,
        columns: impl FnOnce() -> Vec<TableColumn>,
    ) -> usize {
        if let Some(&i) = self.table_by_name.get(name) {
            return i;
        }
        let i = self.circuit.tables.len();
        if self.circuit.tables.iter().any(|t| t.tag == tag) {
            self.fail_shape(format!("tag {tag} is used by two tables"));
        }
        let columns = columns();
        self.table_windows
            .push(columns.iter().map(|c| c.window(log_size)).collect());
        self.circuit.tables.push(Table {
            name: name.to_owned(),
            tag,
            log_size,
            columns,
            index,
            multiplicity: u32::MAX,
        });
        self.table_by_name.insert(name.to_owned(), i);
        i
    }

    /// Removes the first row from these table columns if the weights may be unchecked.
    ///
    /// Use it for a table that, together with other lookups, admits `2^31 = p + 1` combinations.
    /// The first and the last combination are then the same residue mod p, so a sum of unchecked
    /// weights could have two witnesses. Weights that pass the registration check never need the
    /// first combination.
    #[must_use]
    pub(crate) fn distinct(&self, columns: Vec<TableColumn>) -> Vec<TableColumn> {
        let without_first_row = |column| {
            if self.hidden_weights {
                TableColumn::Later(Box::new(column))
            } else {
                column
            }
        };
        columns.into_iter().map(without_first_row).collect()
    }

    /// Returns the range table `[0, 2^bits)`.
    pub(crate) fn range_table(&mut self, bits: usize) -> usize {
        if let Some(&table) = self.range_tables.get(&bits) {
            return table;
        }
        let table = self.table(
            &format!("r{bits}"),
            bits as u32,
            bits,
            RowIndex::First { offset: 0 },
            || vec![TableColumn::Identity { offset: 0 }],
        );
        self.range_tables.insert(bits, table);
        table
    }

    /// Adds a lookup of a tuple. If `masked`, the attention mask is the LogUp numerator, so masked
    /// rows are not looked up. An input that is a single column takes the window of its table
    /// column.
    pub fn lookup(&mut self, table: usize, inputs: Vec<Expr>, log_size: usize, masked: bool) {
        self.lookup_where(table, inputs, log_size, masked.then_some(Source::Mask));
    }

    /// Like [`Self::lookup`], with any public 0/1 source as the numerator.
    pub(crate) fn lookup_where(
        &mut self,
        table: usize,
        inputs: Vec<Expr>,
        log_size: usize,
        masked: Option<Source>,
    ) {
        for (k, input) in inputs.iter().enumerate() {
            self.check_shape("lookup", input, log_size);
            let mut terms = input.terms();
            if let (
                Some(Term {
                    coef: 1,
                    factors: [Source::Col(c)],
                }),
                None,
            ) = (terms.next(), terms.next())
                && let Some(&w) = self.table_windows[table].get(k)
            {
                self.narrow_window(*c, w);
            }
        }
        self.circuit.lookups.push(Lookup {
            table,
            inputs,
            log_size,
            masked,
        });
    }

    /// Intersects a column's window with this interval.
    fn narrow_window(&mut self, col: u32, (lo, hi): Window) {
        let slot = &mut self.column_windows[col as usize];
        *slot = Some(slot.map_or((lo, hi), |(l, h)| (l.max(lo), h.min(hi))));
    }

    /// Range-checks a column to `[lo, hi]`: with one lookup if the interval's size is a power of
    /// two, otherwise with two.
    pub fn bind(&mut self, col: u32, (lo, hi): Window) {
        let n = self.circuit.columns[col as usize].log_size;
        let width = (hi - lo + 1) as u64;
        let bits = width.next_power_of_two().trailing_zeros() as usize;
        let table = self.range_table(bits);
        self.lookup(table, vec![Expr::col(col) - Expr::constant(lo)], n, false);
        if !width.is_power_of_two() {
            self.lookup(table, vec![Expr::constant(hi) - Expr::col(col)], n, false);
        }
        self.narrow_window(col, (lo, hi));
    }

    /// Adds a column and range-checks it to `window`.
    pub fn bound_column(&mut self, name: &str, log_size: usize, window: Window) -> u32 {
        let c = self.column(name, log_size);
        self.bind(c, window);
        c
    }

    /// Range-checks an uncommitted expression to `[0, 2^bits)`. The expression must not be able to
    /// wrap mod p.
    pub(crate) fn virtual_range(
        &mut self,
        name: &str,
        expr: Expr,
        bits: usize,
        log_size: usize,
        cases: &[Case],
    ) {
        // The difference between the expression and any row of the table must stay below p in
        // absolute value.
        let slack = (1i64 << bits) - 1;
        self.check(name, &expr, slack, cases);
        let table = self.range_table(bits);
        self.lookup(table, vec![expr], log_size, false);
    }

    /// Adds the constraint `expr = 0`, and checks that it cannot wrap mod p in any of the `cases`.
    pub fn constrain(&mut self, name: &str, expr: Expr, log_size: usize, cases: &[Case]) {
        self.check_shape(name, &expr, log_size);
        self.check(name, &expr, 0, cases);
        self.circuit.constraints.push(Constraint {
            name: name.to_owned(),
            expr,
            log_size,
        });
    }

    /// Constrains the selected expression to be 0. Each branch has a selector column and an
    /// expression. The caller must prove that selectors are bits, of which at most one is 1.
    pub(super) fn constrain_selected(
        &mut self,
        name: &str,
        branches: Vec<(u32, Expr)>,
        log_size: usize,
    ) {
        let expr = self.select(name, branches, 0);
        self.force_zero(name, expr, log_size);
    }

    /// Like [`Self::constrain_selected`], but range-checks the expression to `[0, 2^bits)`.
    pub(super) fn range_check_selected(
        &mut self,
        name: &str,
        branches: Vec<(u32, Expr)>,
        bits: usize,
        log_size: usize,
    ) {
        let expr = self.select(name, branches, (1 << bits) - 1);
        let table = self.range_table(bits);
        self.lookup(table, vec![expr], log_size, false);
    }

    /// Returns `sum selector * expression`. That is 0 or one of the expressions, so each is checked
    /// for wraparound alone.
    fn select(&mut self, name: &str, branches: Vec<(u32, Expr)>, slack: i64) -> Expr {
        let term = |(selector, expr)| {
            self.check(name, &expr, slack, &[]);
            Expr::col(selector) * expr
        };
        branches.into_iter().map(term).sum()
    }

    /// Adds the constraint `expr = 0` for an expression that is known to lie in `[low, high]`. The
    /// call site must justify that bound.
    pub(crate) fn constrain_within(
        &mut self,
        name: &str,
        expr: Expr,
        log_size: usize,
        (low, high): Window,
    ) {
        self.check_shape(name, &expr, log_size);
        let bound = i128::from(low.abs().max(high.abs()));
        if bound >= i128::from(P) {
            let segment = self.circuit.name.clone();
            self.fail(BuildError::Wraps {
                segment,
                equation: name.to_owned(),
                bound,
            });
        }
        self.circuit.constraints.push(Constraint {
            name: name.to_owned(),
            expr,
            log_size,
        });
    }

    /// Adds a constraint that is meant mod p and so needs no wraparound check, such as
    /// `selector * column = 0`.
    pub fn force_zero(&mut self, name: &str, expr: Expr, log_size: usize) {
        self.check_shape(name, &expr, log_size);
        self.circuit.constraints.push(Constraint {
            name: name.to_owned(),
            expr,
            log_size,
        });
    }

    /// Adds a product of `factors` that is summed over `vars` variables, and returns the index of
    /// its accumulator, the claimed value of that sum.
    pub fn product(&mut self, name: &str, vars: usize, factors: Vec<Factor>) -> usize {
        self.circuit.products.push(Product {
            name: name.to_owned(),
            vars,
            factors,
        });
        self.circuit.products.len() - 1
    }

    /// Adds a *sum*: an uncommitted column of `2^log_size` rows that lookups and constraints can
    /// read. Each row is the total of `products`, each given as (number of summed variables,
    /// factors). The caller must have proved that the total lies in `window` over the integers.
    pub fn sum(
        &mut self,
        name: &str,
        products: Vec<(usize, Vec<Factor>)>,
        log_size: usize,
        window: Window,
    ) -> Expr {
        let products = products
            .into_iter()
            .map(|(vars, factors)| self.product(name, vars, factors))
            .collect();
        self.circuit.sums.push(Sum {
            name: name.to_owned(),
            products,
            log_size,
        });
        self.sum_windows.push(window);
        Expr::sum((self.circuit.sums.len() - 1) as u32)
    }

    /// Adds a lookup of a tuple of expressions, and checks that equality mod p implies equality
    /// over the integers: for every admitted witness, each expression must be less than p away from
    /// every entry of its table column. `known` optionally gives a tighter window for each
    /// expression, which the call site must justify.
    pub(crate) fn lookup_over_integers(
        &mut self,
        name: &str,
        table: usize,
        inputs: Vec<Expr>,
        log_size: usize,
        masked: Option<Source>,
        known: &[Option<Window>],
    ) {
        for (k, input) in inputs.iter().enumerate() {
            let Some(&(low, high)) = self.table_windows[table].get(k) else {
                break;
            };
            let window = match known.get(k).copied().flatten() {
                Some((l, h)) => Ok((i128::from(l), i128::from(h))),
                // A bare column is bounded by this lookup itself.
                None if matches!(input.terms().next(), Some(Term { coef: 1, factors: [Source::Col(_)] }) if input.terms().len() == 1) =>
                {
                    continue;
                }
                None => self.interval(input),
            };
            match window {
                Err(column) => self.fail_unbound(name, Some(column)),
                Ok((l, h)) => {
                    let max_distance = (h - i128::from(low)).max(i128::from(high) - l);
                    if max_distance >= i128::from(P) {
                        let segment = self.circuit.name.clone();
                        self.fail(BuildError::Wraps {
                            segment,
                            equation: name.to_owned(),
                            bound: max_distance,
                        });
                    }
                }
            }
        }
        self.lookup_where(table, inputs, log_size, masked);
    }

    /// Adds a claimed evaluation of a product input, and the relation that ties the claim to its
    /// committed columns.
    pub fn claim(&mut self, name: &str, eval: Eval) -> Factor {
        self.circuit.claims.push(eval.clone());
        let i = self.circuit.claims.len() - 1;
        let terms = vec![(1, eval)];
        self.circuit.relations.push(Relation {
            name: format!("claim.{name}"),
            terms,
            constant: None,
            values: vec![(1, Value::Claim(i))],
        });
        Factor::Claim(i)
    }

    /// Adds the claims on the two entries of the exponential table at a column of indices. No relation
    /// ties them to it, so the verifier must prove them as [`super::int16::indexed`] scores.
    pub(super) fn claim_entries(&mut self, eval: &Eval) -> [Factor; 2] {
        std::array::from_fn(|_| {
            let claim = self.circuit.claims.len();
            self.circuit.claims.push(eval.clone());
            self.function_claims.push(claim);
            Factor::Claim(claim)
        })
    }

    /// Adds a relation, and checks that it cannot wrap mod p. The caller must have proved that the
    /// right-hand side is at most `bound` in absolute value over the integers.
    pub(crate) fn relate(&mut self, relation: Relation, bound: i64) {
        let mut expr = Expr::constant(relation.constant.as_ref().map_or(0, |c| c.0));
        let mut sum_bound: i64 = 0;
        // Every term reads the same row of its blocks. All blocks have equal windows, so the first
        // block represents them all.
        for (coef, eval) in &relation.terms {
            // A coordinate fixed at 1/2 averages over its variable, so it doubles the number of
            // values that a term covers.
            let summed_points =
                |coords: &[Coord]| 1i64 << coords.iter().filter(|c| **c == Coord::Half).count();
            let rows = summed_points(&eval.lo);
            let total = summed_points(&eval.lo) * summed_points(&eval.hi);
            if total == 1 {
                if let Some(column) = eval.blocks.first() {
                    expr = expr + Expr::col(*column).scale(*coef);
                }
            } else {
                let Some((lo, hi)) = eval
                    .blocks
                    .first()
                    .and_then(|b| self.column_windows[*b as usize])
                else {
                    self.fail_unbound(&relation.name, eval.blocks.first().copied());
                    continue;
                };
                sum_bound +=
                    (coef / total).abs() * lo.abs().max(hi.abs()) * rows * eval.blocks.len() as i64;
            }
        }
        self.check(&relation.name, &expr, bound + sum_bound, &[]);
        self.circuit.relations.push(relation);
    }

    /// Adds a relation that the windows of its columns alone do not keep from wrapping mod p. The
    /// call site must justify that it holds over the integers.
    pub(super) fn relate_by_argument(&mut self, relation: Relation) {
        self.circuit.relations.push(relation);
    }

    fn fail_unbound(&mut self, equation: &str, col: Option<u32>) {
        let column = col.map_or_else(String::new, |c| {
            self.circuit.columns[c as usize].name.clone()
        });
        let segment = self.circuit.name.clone();
        self.fail(BuildError::Unbound {
            segment,
            column,
            equation: equation.to_owned(),
        });
    }

    /// Records an error if the expression's degree is too high, it multiplies sources that cannot
    /// be multiplied, or it reads a source whose variables do not fit `log_size`.
    fn check_shape(&mut self, name: &str, expr: &Expr, log_size: usize) {
        let error_names = |circuit: &Circuit| (circuit.name.clone(), name.to_owned());
        if expr.degree() > MAX_DEGREE {
            let (segment, equation) = error_names(&self.circuit);
            self.fail(BuildError::Degree {
                segment,
                equation,
                degree: expr.degree(),
            });
        }
        if expr.terms().any(|t| t.is_public() && t.factors.len() > 1) {
            // The verifier evaluates a public monomial as a multilinear extension, and a product of
            // two extensions is not multilinear.
            self.fail_shape(format!("`{name}` multiplies two public sources"));
        }
        if expr
            .terms()
            .any(|t| t.factors.len() > 1 && t.factors.iter().any(|f| matches!(f, Source::Sum(_))))
        {
            // A sum's value is known only at LogUp's point rho, so it cannot be a factor in the
            // final sumcheck, which ends at another point.
            self.fail_shape(format!("`{name}` multiplies a sum"));
        }
        for &source in expr.terms().flat_map(|t| t.factors) {
            let too_wide = match source {
                Source::Col(c) => self.circuit.columns[c as usize].log_size > log_size,
                Source::Param(p) => {
                    self.circuit.params[p as usize].log_size + self.circuit.token_log > log_size
                }
                Source::Public(p) => {
                    self.circuit.public[p as usize].upper_log() + self.circuit.token_log > log_size
                }
                Source::Mask => {
                    2 * self.circuit.token_log + self.circuit.block_heads_log != log_size
                }
                Source::Sum(i) => self.circuit.sums[i as usize].log_size > log_size,
            };
            if too_wide {
                let (segment, equation) = error_names(&self.circuit);
                self.fail(BuildError::NotPrefix {
                    segment,
                    column: format!("{source:?}"),
                    equation,
                });
            }
        }
    }

    /// Checks that `|expr| + slack < p` for every admitted witness, in each of the cases.
    fn check(&mut self, name: &str, expr: &Expr, slack: i64, cases: &[Case]) {
        let single_case = [Case::new()];
        for case in if cases.is_empty() {
            &single_case[..]
        } else {
            cases
        } {
            let bound = if case.is_empty() {
                self.magnitude_bound(expr)
            } else {
                self.magnitude_bound(&expr.substitute(case))
            };
            match bound {
                Err(col) => return self.fail_unbound(name, Some(col)),
                Ok(magnitude) if magnitude + i128::from(slack) >= i128::from(P) => {
                    let segment = self.circuit.name.clone();
                    let bound = magnitude + i128::from(slack);
                    return self.fail(BuildError::Wraps {
                        segment,
                        equation: name.to_owned(),
                        bound,
                    });
                }
                Ok(_) => {}
            }
        }
    }

    /// Returns a bound on an expression's absolute value, or the id of a column that has no window.
    fn magnitude_bound(&self, expr: &Expr) -> Result<i128, u32> {
        self.interval(expr).map(|(lo, hi)| lo.abs().max(hi.abs()))
    }

    /// Returns an interval that contains the expression, by interval arithmetic on its monomials,
    /// or the id of a column that has no window.
    fn interval(&self, expr: &Expr) -> Result<(i128, i128), u32> {
        let mut lo = 0i128;
        let mut hi = 0i128;
        for term in expr.terms() {
            let mut l = 1i128;
            let mut h = 1i128;
            for &f in term.factors {
                let (a, b) = self.source_window(f)?;
                // Most columns are not negative, so their bounds multiply.
                if l >= 0 && a >= 0 && l <= h && a <= b {
                    (l, h) = (times(l, a), times(h, b));
                    continue;
                }
                let corners = [times(l, a), times(l, b), times(h, a), times(h, b)];
                l = corners.into_iter().fold(i128::MAX, i128::min);
                h = corners.into_iter().fold(i128::MIN, i128::max);
            }
            let c = i128::from(term.coef);
            let (a, b) = if c >= 0 {
                (times(c, l), times(c, h))
            } else {
                (times(c, h), times(c, l))
            };
            lo += a;
            hi += b;
        }
        Ok((lo, hi))
    }

    fn source_window(&self, source: Source) -> Result<(i128, i128), u32> {
        let widen = |(low, high): Window| (i128::from(low), i128::from(high));
        match source {
            Source::Col(c) => self.column_windows[c as usize].map(widen).ok_or(c),
            Source::Param(p) => Ok(widen(self.param_windows[p as usize])),
            Source::Public(p) => Ok(widen(self.public_windows[p as usize])),
            Source::Mask => Ok((0, 1)),
            Source::Sum(i) => Ok(widen(self.sum_windows[i as usize])),
        }
    }
}

/// Returns `a * b`. Nearly all bounds are small, and a checked product of 128 bits is slow.
#[inline]
fn times(a: i128, b: i128) -> i128 {
    #[cold]
    #[inline(never)]
    fn wide(a: i128, b: i128) -> i128 {
        a * b
    }
    match (i32::try_from(a), i32::try_from(b)) {
        (Ok(a), Ok(b)) => (i64::from(a) * i64::from(b)).into(),
        _ => wide(a, b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_selected_expression_is_checked_for_wraparound() {
        let wraps = |scales: [i64; 2], range_bits: Option<usize>| {
            let mut builder = Builder::new("s", 4, 2);
            let [x, a, b] = ["x", "a", "b"].map(|name| builder.bound_column(name, 4, (0, 1)));
            let [first, second] = scales.map(|scale| Expr::col(x).scale(scale));
            let branches = vec![(a, first), (b, second)];
            match range_bits {
                Some(bits) => builder.range_check_selected("e", branches, bits, 4),
                None => builder.constrain_selected("e", branches, 4),
            }
            matches!(builder.finish(), Err(BuildError::Wraps { .. }))
        };
        for (limit, bits) in [(i64::from(P), None), (i64::from(P) - 15, Some(4))] {
            assert!(!wraps([limit - 1; 2], bits));
            assert!(wraps([limit, 1], bits) && wraps([1, -limit], bits));
            assert!(wraps([1, 1 << 32], bits));
        }
    }

    #[test]
    fn equation_that_wraps_mod_p_is_rejected() {
        // `a = 2^8 u + r` with u of 24 bits instead of 23. Since `2^31 = 1` mod p,
        // `(u - 2^23, r + 1)` is a second solution.
        let mut builder = Builder::new("s", 4, 2);
        let u = builder.bound_column("u", 4, (-(1 << 23), (1 << 23) - 1));
        let r = builder.bound_column("r", 4, (0, 255));
        let a = builder.bound_column("a", 4, (-(1 << 16), (1 << 16) - 1));
        let e = Expr::col(u).scale(256) + Expr::col(r) - Expr::col(a);
        builder.constrain("split", e, 4, &[]);
        assert!(matches!(builder.finish(), Err(BuildError::Wraps { .. })));
    }

    #[test]
    fn unbounded_column_is_rejected() {
        let mut builder = Builder::new("s", 4, 2);
        let u = builder.column("u", 4);
        builder.constrain("zero", Expr::col(u), 4, &[]);
        assert!(matches!(builder.finish(), Err(BuildError::Unbound { .. })));
    }

    #[test]
    fn column_with_more_variables_than_its_constraint_is_rejected() {
        let mut builder = Builder::new("s", 4, 2);
        let u = builder.bound_column("u", 5, (0, 3));
        builder.constrain("zero", Expr::col(u), 4, &[]);
        assert!(matches!(
            builder.finish(),
            Err(BuildError::NotPrefix { .. })
        ));
    }
}
