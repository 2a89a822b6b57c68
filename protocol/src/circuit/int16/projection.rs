//! Constrains the int16 decoder's linear projections of a normalised input.
//!
//! Each output is the 16-bit value `y = floor((A + bias + 2^14) / 2^15)`, where `A` is the
//! accumulator of the matrix product. Only `y` is committed: `A` is an uncommitted sum, and the
//! rounding remainder is an expression in `A` and `y` that a lookup range-checks.

use super::super::builder::{Builder, Window};
use super::super::descriptor::{BIAS_RADIX, Bias};
use super::super::expr::Expr;
use super::super::segment::{Factor, log2_ceil};
use super::super::shape::Blocks;
use super::super::table::{RowIndex, TableColumn};
use super::Context;

/// Number of low bits of the accumulator that are rounded away.
pub(crate) const SHIFT: usize = 15;
/// Upper bound on `|A + bias|`. It follows from registration, which checks
/// `||row||_2 32320 + |bias|` for every row of weights; 32320 bounds the L2 length of the
/// normalised input.
pub const TOP: i64 = (1 << 30) - (1 << 15);
/// Range of the output `y`: a signed 16-bit integer.
pub const WINDOW: Window = (-(1 << 15), (1 << 15) - 1);
/// Tag of the table of signed 16-bit values, which separates its lookups from other tables'.
const TAG_SIGNED: u32 = 440;

/// The factors that multiply a weight matrix.
pub(super) enum ProjectionInput {
    /// A claim at `(rho_t, kappa)`. `rho_t` is the token coordinates of LogUp's point, and kappa is
    /// the point at which the product sumcheck ends.
    Dense(Factor),
    /// The factors of routed products (see the `experts` module), whose results add up.
    Routed(Vec<[Factor; 3]>),
}

/// A registered weight matrix, split into blocks of output channels, with its biases.
pub(super) struct Projection {
    blocks: Blocks,
    /// Number of variables of the input axis, which the product sums over.
    input_vars: usize,
    /// Index in the circuit of each output block's matrix.
    matrices: Vec<usize>,
    /// Parameter id of each output block's public biases; empty if there are none.
    biases: Vec<u32>,
    /// If the biases are hidden: the index of the matrix that stores them, and the number of
    /// variables of its input axis.
    hidden_bias: Option<(usize, usize)>,
    bounds_outputs: bool,
}

impl Projection {
    /// Declares a weight matrix with public biases. `bias` has one entry per output, or is empty.
    pub(super) fn new(builder: &mut Builder, inputs: usize, blocks: Blocks, bias: &[i32]) -> Self {
        let matrices = (0..blocks.count)
            .map(|_| builder.matrix(inputs, 1 << blocks.log))
            .collect();
        Self::declared(inputs, blocks, matrices).with_bias(builder, bias)
    }

    /// Wraps blocks of outputs that are already declared, and have no biases.
    pub(super) fn declared(inputs: usize, blocks: Blocks, matrices: Vec<usize>) -> Self {
        Self {
            blocks,
            input_vars: log2_ceil(inputs),
            matrices,
            biases: Vec::new(),
            hidden_bias: None,
            bounds_outputs: true,
        }
    }

    /// Declares a weight matrix whose biases are either public (`public_bias`) or hidden in an
    /// extra registered matrix.
    pub(super) fn with_registered_bias(
        builder: &mut Builder,
        context: &Context<'_>,
        inputs: usize,
        bias: Bias,
        public_bias: &[i32],
    ) -> Self {
        let model = context.model;
        let hidden = model
            .hides(bias)
            .then(|| model.bias_sides(bias))
            .map(|(k, log_size)| (builder.last_matrix(k, log_size), log2_ceil(k)));
        Self {
            hidden_bias: hidden,
            ..Self::new(builder, inputs, model.blocks_of(bias), public_bias)
        }
    }

    /// Adds public biases to a projection that has none. `bias` has one entry per output, or is empty.
    pub(super) fn with_bias(mut self, builder: &mut Builder, bias: &[i32]) -> Self {
        let blocks = bias.chunks(1 << self.blocks.log);
        self.biases = blocks.map(|block| builder.param(block)).collect();
        self
    }

    /// Omits the outputs' range check. The caller must look up every output in a table that confines
    /// it exactly as [`output_column`] does.
    pub(super) fn omit_output_bounds(&mut self) {
        self.bounds_outputs = false;
    }

    /// Returns the product of `input` with output block `i`: its number of summed variables and its
    /// factors.
    pub(super) fn product(&self, i: usize, input: &Factor) -> (usize, Vec<Factor>) {
        (
            self.input_vars,
            vec![input.clone(), Factor::Weight(self.matrices[i])],
        )
    }

    /// Like [`Self::product`], for any input. A routed product also sums over tokens.
    fn products(
        &self,
        builder: &mut Builder,
        i: usize,
        input: &ProjectionInput,
    ) -> Vec<(usize, Vec<Factor>)> {
        match input {
            ProjectionInput::Dense(input) => vec![self.product(i, input)],
            ProjectionInput::Routed(slots) => {
                let vars = self.input_vars + builder.circuit().token_log;
                let weight = [Factor::Weight(self.matrices[i])];
                slots
                    .iter()
                    .map(|factors| (vars, [&factors[..], &weight].concat()))
                    .collect()
            }
        }
    }

    /// Adds the accumulators of output block `i` for one input, as a sum with one row per (token,
    /// output). `bound` is their largest magnitude.
    pub(super) fn sum(
        &self,
        builder: &mut Builder,
        name: &str,
        i: usize,
        input: &ProjectionInput,
        bound: i64,
    ) -> Expr {
        let log_size = builder.circuit().token_log + self.blocks.log;
        let products = self.products(builder, i, input);
        builder.sum(name, products, log_size, (-bound, bound))
    }

    /// Like [`Self::sum`], but adds the biases. Hidden biases become a second product of the sum
    /// and apply to its first `rows` token rows; `bound` then covers accumulator and bias together.
    pub(super) fn sum_with_bias(
        &self,
        builder: &mut Builder,
        name: &str,
        i: usize,
        input: &ProjectionInput,
        bound: i64,
        rows: usize,
    ) -> Expr {
        let Some((matrix, vars)) = self.hidden_bias else {
            return self.sum(builder, name, i, input, bound)
                + self
                    .biases
                    .get(i)
                    .map_or_else(Expr::default, |&id| Expr::param(id));
        };
        // Inputs `2i` and `2i + 1` of the bias matrix hold the low and high digit of block i's
        // biases. Every row selects both, and the radix factor combines them.
        let digit_entries = (0..rows as u32)
            .flat_map(|t| [0, 1].map(|digit| (t, 2 * i as u32 + digit)))
            .collect();
        let bias = vec![
            builder.selection(vars, digit_entries),
            Factor::Radix(BIAS_RADIX),
            Factor::Weight(matrix),
        ];
        let log_size = builder.circuit().token_log + self.blocks.log;
        let mut products = self.products(builder, i, input);
        products.push((vars, bias));
        builder.sum(name, products, log_size, (-bound, bound))
    }

    /// Adds the projection of every block of tokens and returns the output columns `y` of each.
    pub(super) fn project_all(
        &self,
        builder: &mut Builder,
        name: &str,
        inputs: &[Factor],
    ) -> Vec<Vec<u32>> {
        inputs
            .iter()
            .cloned()
            .map(ProjectionInput::Dense)
            .enumerate()
            .map(|(t, u)| self.project(builder, name, &u, t * self.blocks.count))
            .collect()
    }

    /// Adds the projection of one block of tokens and returns the output columns, named
    /// `{name}.{first + i}.y`.
    pub(super) fn project(
        &self,
        builder: &mut Builder,
        name: &str,
        input: &ProjectionInput,
        first: usize,
    ) -> Vec<u32> {
        self.project_with_offsets(builder, name, input, first, &[])
    }

    /// Like [`Self::project`], but adds `offsets[i]`, if it exists, to the outputs of block i.
    /// [`TOP`] must cover the offsets too.
    pub(super) fn project_with_offsets(
        &self,
        builder: &mut Builder,
        name: &str,
        input: &ProjectionInput,
        first: usize,
        offsets: &[Expr],
    ) -> Vec<u32> {
        let log_size = builder.circuit().token_log + self.blocks.log;
        let rows = 1 << builder.circuit().token_log;
        (0..self.blocks.count)
            .map(|i| {
                let name = format!("{name}.{}", first + i);
                let mut accumulator =
                    self.sum_with_bias(builder, &format!("{name}.acc"), i, input, TOP, rows);
                if let Some(offset) = offsets.get(i) {
                    accumulator = accumulator + offset.clone().scale(1 << SHIFT);
                }
                let y = if self.bounds_outputs {
                    output_column(builder, &format!("{name}.y"), log_size)
                } else {
                    builder.column(&format!("{name}.y"), log_size)
                };
                constrain_rounding(builder, &name, accumulator, y, log_size);
                y
            })
            .collect()
    }
}

/// Adds an output column that is range-checked to [`WINDOW`].
///
/// With hidden weights the smallest value is excluded. The accumulator can then be any residue, and
/// the smallest `y` with remainder 0 is congruent mod p to the largest `y` with the largest
/// remainder, which would allow two witnesses.
fn output_column(builder: &mut Builder, name: &str, log_size: usize) -> u32 {
    if !builder.hidden_weights {
        return builder.bound_column(name, log_size, WINDOW);
    }
    let y = builder.column(name, log_size);
    let offset = WINDOW.0;
    let values = builder.distinct(vec![TableColumn::Identity { offset }]);
    let table = builder.table("signed", TAG_SIGNED, 16, RowIndex::First { offset }, || {
        values
    });
    builder.lookup(table, vec![Expr::col(y)], log_size, false);
    y
}

/// Constrains `y` to be the rounded accumulator. The caller must range-check `y` to
/// [`WINDOW`].
pub(super) fn constrain_rounding(
    builder: &mut Builder,
    name: &str,
    accumulator: Expr,
    y: u32,
    log_size: usize,
) {
    let half = 1i64 << (SHIFT - 1);
    let remainder = accumulator + Expr::constant(half) - Expr::col(y).scale(1 << SHIFT);
    let window = (
        half - TOP - (WINDOW.1 << SHIFT),
        half + TOP - (WINDOW.0 << SHIFT),
    );
    let range = builder.range_table(SHIFT);
    builder.lookup_over_integers(
        &format!("{name}.rest"),
        range,
        vec![remainder],
        log_size,
        None,
        &[Some(window)],
    );
}
