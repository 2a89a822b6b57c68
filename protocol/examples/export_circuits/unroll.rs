//! Writes a circuit's constraints, lookups and relations out row by row, as polynomials in single
//! cells.
//!
//! The verifier checks each of them at a random point. An identity that holds there also holds at
//! every Boolean point, which is a row.
//!
//! A *product* multiplies some factors and adds the results over an index, a *sum* adds products,
//! and a *claim* is the evaluation of committed columns that a product takes as a factor. A
//! *relation* is a linear equation between evaluations of columns and such values. The low
//! `token_log` bits of a row's index select the token, and the higher bits the channel.

use crate::Result;
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{
    Coord, Eval, Factor, Product, Relation, Value, log2_ceil,
};
use obelysk_protocol::circuit::short_block::DroppedVariables;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of exported rows. Only wide models have more, and those rows repeat the same
/// equations for further channels.
const MAX_ROWS: usize = 8;

/// A sum of monomials. Each is its coefficient, followed by indices into [`Equations::variables`].
pub type Polynomial = Vec<Vec<i64>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Variable {
    /// A row of a committed column.
    Cell { column: u32, row: usize },
    /// A row of a sum that multiplies weights or several columns. Only the columns that it reads
    /// are exported.
    Sum { sum: u32, row: usize },
    /// A registered weight.
    Weight {
        matrix: usize,
        input: usize,
        output: usize,
    },
    /// A cell of the previous segment's output.
    Incoming { value: usize, row: usize },
    /// A cell of the next segment's input.
    Outgoing { value: usize, row: usize },
}

/// The first `count` tokens of every token block.
#[derive(Clone, Copy)]
pub struct TokenRows {
    pub block_log: usize,
    pub count: usize,
}

/// How much of a circuit is written out.
#[derive(Clone, Copy)]
pub enum Detail<'a> {
    /// The first [`MAX_ROWS`] rows, with opaque sums, for a solver.
    FirstRows,
    /// Everything about some tokens, for a comparison with another circuit. Products are multiplied
    /// out, and cells are numbered as before their columns lost the `dropped` variables.
    Exact {
        rows: TokenRows,
        dropped: &'a [DroppedVariables],
    },
}

/// A tuple that must be a row of a lookup table.
pub struct Lookup {
    /// Index into [`Circuit::tables`].
    pub table: usize,
    pub tuple: Vec<Polynomial>,
}

/// A circuit's equations, written out row by row.
pub struct Equations<'a> {
    circuit: &'a Circuit,
    detail: Detail<'a>,
    /// The position of each variable in `variables`.
    indices: BTreeMap<Variable, i64>,
    pub variables: Vec<Variable>,
    /// The columns that each sum reads.
    pub sum_reads: Vec<Vec<u32>>,
    /// Columns that equal an output of the previous segment.
    pub inputs: Vec<u32>,
    /// Polynomials that must be zero modulo `2^31 - 1`.
    pub constraints: Vec<Polynomial>,
    pub lookups: Vec<Lookup>,
}

/// Boolean values of the verifier's random points, lowest coordinate in bit 0: `rho` selects the
/// row, also of a boundary, and `kappa` the index that a product sums over.
#[derive(Clone, Copy)]
struct Point {
    rho: usize,
    kappa: usize,
}

fn low_bits(value: usize, bits: usize) -> usize {
    value & ((1 << bits) - 1)
}

fn multiply(left: &Polynomial, right: &Polynomial) -> Polynomial {
    let pairs = left.iter().flat_map(|a| {
        right
            .iter()
            .map(move |b| [&[a[0] * b[0]], &a[1..], &b[1..]].concat())
    });
    pairs.filter(|monomial| monomial[0] != 0).collect()
}

fn constant(value: i64) -> Polynomial {
    vec![vec![value]]
}

/// Returns the indices that the coordinates select at a point. A coordinate of one half selects
/// both of its Boolean values.
fn select_indices(coords: &[Coord], point: Point) -> Vec<usize> {
    let mut indices = vec![0];
    for (position, coord) in coords.iter().enumerate() {
        let bits = match *coord {
            Coord::Rho(k) | Coord::BoundaryIn(k) | Coord::BoundaryOut(k) => {
                vec![point.rho >> k & 1]
            }
            Coord::Kappa(k) => vec![point.kappa >> k & 1],
            Coord::Half => vec![0, 1],
        };
        indices = indices
            .iter()
            .flat_map(|index| bits.iter().map(move |bit| index | bit << position))
            .collect();
    }
    indices
}

impl<'a> Equations<'a> {
    pub fn from_circuit(circuit: &'a Circuit, detail: Detail<'a>) -> Result<Self> {
        let columns_read_by = |products: &[usize]| {
            let factors = products
                .iter()
                .flat_map(|&product| &circuit.products[product].factors);
            let claims = factors.filter_map(|factor| {
                if let Factor::Claim(claim) = factor {
                    Some(*claim)
                } else {
                    None
                }
            });
            claims
                .flat_map(|claim| circuit.claims[claim].blocks.iter().copied())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect()
        };
        let mut equations = Self {
            circuit,
            detail,
            indices: BTreeMap::new(),
            variables: Vec::new(),
            sum_reads: circuit
                .sums
                .iter()
                .map(|sum| columns_read_by(&sum.products))
                .collect(),
            inputs: Vec::new(),
            constraints: Vec::new(),
            lookups: Vec::new(),
        };
        // Every cell is listed, so that one without any equation is noticed.
        for (column, shape) in (0..).zip(&circuit.columns) {
            for row in 0..MAX_ROWS.min(1 << shape.log_size) {
                equations.cell(column, row);
            }
        }
        for constraint in &circuit.constraints {
            for row in equations.rows(constraint.log_size, std::slice::from_ref(&constraint.expr)) {
                let polynomial = equations.expand_expression(&constraint.expr, row)?;
                equations.constraints.push(polynomial);
            }
        }
        for lookup in &circuit.lookups {
            for row in equations.rows(lookup.log_size, &lookup.inputs) {
                if lookup
                    .masked
                    .map(|mask| equations.source(mask, row))
                    .transpose()?
                    != Some(constant(0))
                {
                    let tuple = lookup
                        .inputs
                        .iter()
                        .map(|input| equations.expand_expression(input, row))
                        .collect::<Result<_>>()?;
                    equations.lookups.push(Lookup {
                        table: lookup.table,
                        tuple,
                    });
                }
            }
        }
        circuit
            .relations
            .iter()
            .try_for_each(|relation| equations.relation(relation))?;
        Ok(equations)
    }

    /// Returns the rows to export of a lookup or constraint.
    fn rows(&self, log_size: usize, expressions: &[Expr]) -> Vec<usize> {
        let is_short = |source: &Source| match (self.detail, *source) {
            (Detail::Exact { dropped, .. }, Source::Col(column)) => {
                !dropped[column as usize].is_empty()
            }
            _ => false,
        };
        let terms = expressions.iter().flat_map(Expr::terms);
        if terms.flat_map(|term| term.factors).any(is_short) {
            (0..1 << log_size).collect()
        } else {
            self.whole_rows(log_size, self.circuit.token_log)
        }
    }

    /// Returns the rows to export, if their lowest `token_log` variables are those of a whole block.
    fn whole_rows(&self, log_size: usize, token_log: usize) -> Vec<usize> {
        let all = 0..1 << log_size;
        match self.detail {
            Detail::FirstRows => all.take(MAX_ROWS).collect(),
            Detail::Exact { rows, .. } => all
                .filter(|&row| low_bits(row, token_log) < rows.count)
                .collect(),
        }
    }

    fn cell(&mut self, column: u32, row: usize) -> Polynomial {
        let row = match self.detail {
            Detail::FirstRows => row,
            Detail::Exact { dropped, .. } => {
                dropped[column as usize].whole_index(row as u64) as usize
            }
        };
        self.variable(Variable::Cell { column, row })
    }

    /// Returns the polynomial that consists of this variable, numbering the variable if it is new.
    fn variable(&mut self, variable: Variable) -> Polynomial {
        let index = *self.indices.entry(variable).or_insert_with(|| {
            self.variables.push(variable);
            self.variables.len() as i64 - 1
        });
        vec![vec![1, index]]
    }

    fn expand_expression(&mut self, expr: &Expr, row: usize) -> Result<Polynomial> {
        let mut total = Vec::new();
        for term in expr.terms() {
            let mut product = constant(term.coef);
            for &factor in term.factors {
                product = multiply(&product, &self.source(factor, row)?);
            }
            total.extend(product);
        }
        Ok(total)
    }

    fn source(&mut self, source: Source, row: usize) -> Result<Polynomial> {
        let circuit = self.circuit;
        Ok(match source {
            Source::Col(column) => self.cell(
                column,
                low_bits(row, circuit.columns[column as usize].log_size),
            ),
            Source::Param(id) => {
                let param = &circuit.params[id as usize];
                constant(param.values[low_bits(row >> circuit.token_log, param.log_size)].into())
            }
            Source::Public(id) => {
                constant(circuit.public[id as usize].value(row, circuit.token_log))
            }
            Source::Sum(sum) => {
                self.sum(sum, low_bits(row, circuit.sums[sum as usize].log_size))?
            }
            Source::Mask => return Err("16-bit decoders mask by public columns".into()),
        })
    }

    /// Expands a row of a sum if all its products can be. Otherwise the row becomes an opaque
    /// variable.
    fn sum(&mut self, sum: u32, row: usize) -> Result<Polynomial> {
        let circuit = self.circuit;
        let mut total = Vec::new();
        for &product in &circuit.sums[sum as usize].products {
            match self.expand_product(&circuit.products[product], row)? {
                Some(polynomial) => total.extend(polynomial),
                None => return Ok(self.variable(Variable::Sum { sum, row })),
            }
        }
        Ok(total)
    }

    /// Expands a product at `rho`. For a solver, it returns `None` unless the product only selects and
    /// adds cells.
    fn expand_product(&mut self, product: &Product, rho: usize) -> Result<Option<Polynomial>> {
        let is_linear = matches!(
            product.factors[..],
            [Factor::Claim(_)] | [Factor::OneHot(_), Factor::Claim(_)]
        );
        if !is_linear && matches!(self.detail, Detail::FirstRows) {
            return Ok(None);
        }
        let mut total = Vec::new();
        for kappa in 0..1 << product.vars {
            let mut term = constant(1);
            for factor in &product.factors {
                if !term.is_empty() {
                    term = multiply(&term, &self.factor(factor, Point { rho, kappa })?);
                }
            }
            total.extend(term);
        }
        Ok(Some(total))
    }

    fn factor(&mut self, factor: &Factor, point: Point) -> Result<Polynomial> {
        let circuit = self.circuit;
        Ok(match *factor {
            Factor::Claim(claim) => self.expand_evaluation(1, &circuit.claims[claim], point)?,
            Factor::Weight(matrix) => {
                let shape = circuit.matrices[matrix];
                self.variable(Variable::Weight {
                    matrix,
                    input: low_bits(point.kappa, log2_ceil(shape.inputs)),
                    output: low_bits(point.rho >> circuit.token_log, log2_ceil(shape.outputs)),
                })
            }
            Factor::Eq { offset, ref coords } => {
                let summed = low_bits(point.kappa >> offset, coords.len());
                constant((select_indices(coords, point) == [summed]).into())
            }
            // A selection is a public list of pairs of a token and a summed index.
            Factor::OneHot(selection) => {
                let selection = &circuit.selections[selection];
                let token = low_bits(point.rho, circuit.token_log) as u32;
                let pair = (token, low_bits(point.kappa, selection.vars) as u32);
                constant(
                    selection
                        .entries
                        .iter()
                        .filter(|&&entry| entry == pair)
                        .count() as i64,
                )
            }
            Factor::RealTokens | Factor::Radix(_) => {
                return Err("only encoders and hidden biases have this factor".into());
            }
        })
    }

    /// Returns `coefficient` times the value at `point` of a column that is stored as several
    /// committed blocks.
    fn expand_evaluation(
        &mut self,
        coefficient: i64,
        eval: &Eval,
        point: Point,
    ) -> Result<Polynomial> {
        // `lo` addresses a row within a block, and `hi` the block. Coordinates of one half select
        // several cells, and the evaluation is their average.
        let rows = select_indices(&eval.lo, point);
        let blocks = select_indices(&eval.hi, point);
        let averaged_cells = (rows.len() * blocks.len()) as i64;
        if coefficient % averaged_cells != 0 {
            return Err("an average of cells has no integer coefficients".into());
        }
        let mut total = Vec::new();
        for &column in blocks.iter().filter_map(|&block| eval.blocks.get(block)) {
            for &row in &rows {
                total.extend(multiply(
                    &constant(coefficient / averaged_cells),
                    &self.cell(column, row),
                ));
            }
        }
        Ok(total)
    }

    /// Adds a linear relation as one constraint per row. For a solver, relations that only bind inputs
    /// or outputs add no constraint.
    fn relation(&mut self, relation: &Relation) -> Result<()> {
        let circuit = self.circuit;
        let unsupported = || {
            format!(
                "relation `{}` has a form that cannot be exported",
                relation.name
            )
        };
        let is_exact = matches!(self.detail, Detail::Exact { .. });
        match (
            &relation.terms[..],
            &relation.constant,
            &relation.values[..],
        ) {
            // Ties a product's input to the columns that `Circuit::claims` names, which is how
            // inputs are read here.
            ([(1, eval)], None, [(1, Value::Claim(claim))]) if *eval == circuit.claims[*claim] => {
                return Ok(());
            }
            ([(1, eval)], None, [(1, Value::BoundaryIn(_))]) if !is_exact => {
                self.inputs.extend(&eval.blocks);
                return Ok(());
            }
            // Passes columns to the next segment without constraining them.
            (_, None, [(1, Value::BoundaryOut(_))]) if !is_exact => return Ok(()),
            _ => {}
        }
        // Only a constant that applies to a single block is supported.
        let offset = match &relation.constant {
            None => 0,
            Some((value, 1, hi)) if hi.is_empty() => *value,
            Some(_) => return Err(unsupported().into()),
        };
        let coords = relation
            .terms
            .iter()
            .flat_map(|(_, eval)| eval.lo.iter().chain(&eval.hi));
        if coords.clone().any(|coord| matches!(coord, Coord::Kappa(_))) {
            return Err(unsupported().into());
        }
        let rho_bits_used = coords.filter_map(|coord| {
            if let Coord::Rho(k) | Coord::BoundaryIn(k) | Coord::BoundaryOut(k) = coord {
                Some(k + 1)
            } else {
                None
            }
        });
        // The head's own rows are fewer than those that it receives.
        let token_log = match (self.detail, &relation.values[..]) {
            (Detail::Exact { rows, .. }, [(_, Value::BoundaryIn(_))]) => rows.block_log,
            _ => circuit.token_log,
        };
        for rho in self.whole_rows(rho_bits_used.fold(token_log, usize::max), token_log) {
            let mut total = constant(offset);
            for (coefficient, eval) in &relation.terms {
                total.extend(self.expand_evaluation(
                    *coefficient,
                    eval,
                    Point { rho, kappa: 0 },
                )?);
            }
            for (coefficient, value) in &relation.values {
                let polynomial = match *value {
                    Value::Accumulator(product) => self
                        .expand_product(&circuit.products[product], rho)?
                        .ok_or_else(unsupported)?,
                    Value::BoundaryIn(value) if is_exact => {
                        self.variable(Variable::Incoming { value, row: rho })
                    }
                    Value::BoundaryOut(value) if is_exact => {
                        self.variable(Variable::Outgoing { value, row: rho })
                    }
                    _ => return Err(unsupported().into()),
                };
                total.extend(multiply(&constant(-coefficient), &polynomial));
            }
            self.constraints.push(total);
        }
        Ok(())
    }
}
