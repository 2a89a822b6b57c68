//! Kernels of the lookup, product and final sumchecks.
//!
//! Buffers are opaque and stay where the backend keeps them; kernels never see a transcript. Every result is an exact field
//! element, so backends are compared by equality. Low variable first: element `2i` and `2i + 1` are the pair of row i.

use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, Eval, MatrixShape};
use obelysk_protocol::field::{M31, QM31, ZERO, eq_vector};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;

/// Round values at 0, 1, 2, 3 of a sum without its eq factor.
pub type Evals = [QM31; 4];

/// Where a matrix begins in registered weights, and log2 of a tile's inputs and outputs.
pub type Place = (usize, (usize, usize));

/// A segment's weights, as whoever proves has them.
pub enum Weights<'a, K: ProofKernels + ?Sized> {
    /// Every matrix row-major [N][K]; of weights of several digits in base 256 one such matrix after the other, the lowest first.
    Rows(&'a [&'a [i8]]),
    /// All matrices in the tiles of their registration, where the backend keeps them.
    Kept(Kept<'a, K>),
}

/// Registered weights where the backend keeps them.
pub struct Kept<'a, K: ProofKernels + ?Sized> {
    /// All digits: rows of the lowest ones first.
    pub weights: &'a K::Weights,
    /// Digits of a weight, in base 256.
    pub digits: usize,
    /// Bytes of all weights' lowest digits, where the next ones begin.
    pub plane: usize,
}

impl<'a, K: ProofKernels> From<&'a [&'a [i8]]> for Weights<'a, K> {
    fn from(rows: &'a [&'a [i8]]) -> Self {
        Self::Rows(rows)
    }
}

impl<'a, K: ProofKernels> From<&'a Vec<&'a [i8]>> for Weights<'a, K> {
    fn from(rows: &'a Vec<&'a [i8]>) -> Self {
        Self::Rows(rows)
    }
}

/// One of the sums of a round, by the kernel that gives it alone.
pub enum Sum<'a, K: ProofKernels + ?Sized> {
    /// [`ProofKernels::first`].
    First(&'a K::Ext),
    /// [`ProofKernels::evaluate`].
    Column(&'a K::Base, &'a K::Ext),
    /// [`ProofKernels::linear_round`].
    Linear(&'a K::Ext, &'a K::Ext),
    /// [`ProofKernels::product_round`], with a claim [`ProofKernels::product_round_of`].
    Product(Vec<&'a K::Ext>, Option<QM31>),
    /// [`ProofKernels::chip_round`].
    Chip(&'a K::Chip, &'a K::Ext),
    /// [`ProofKernels::chip_value`].
    ChipValue(&'a K::Chip),
}

/// Kernels over columns (`Base`) and extension vectors (`Ext`).
pub trait ProofKernels: Send + Sync + 'static {
    /// A column of base-field elements, power-of-two length.
    type Base: Send + Sync;
    /// A vector of extension elements, power-of-two length.
    type Ext: Send + Sync;
    /// One layer of the LogUp tree: numerators and denominators.
    type Fractions: Send + Sync;
    /// A layer in its sumcheck.
    type Layer: Send + Sync;
    /// A chip group being folded.
    type Chip: Send + Sync;
    /// Registered weights, where the backend keeps them.
    type Weights: Send + Sync;

    /// Takes a column.
    fn column(&self, values: &[M31]) -> Self::Base;
    /// A column's elements, in which p may stand for 0, if they can be read where they are.
    fn in_memory<'a>(&self, _column: &'a Self::Base) -> Option<&'a [M31]> {
        None
    }
    /// Takes an extension vector.
    fn vector(&self, values: &[QM31]) -> Self::Ext;
    /// Number of elements.
    fn len(&self, v: &Self::Ext) -> usize;
    /// Element 0, once a vector is folded to length 1.
    fn first(&self, v: &Self::Ext) -> QM31;
    /// `eq(point, i)` for all i.
    fn eq(&self, point: &[QM31]) -> Self::Ext;
    /// `eq(point, i)` over `vars` variables, of which those from `offset` on are i's.
    fn eq_among(&self, point: &[QM31], offset: usize, vars: usize) -> Self::Ext {
        let e = eq_vector(point);
        self.vector(&(0..1usize << vars).map(|y| e[(y >> offset) & (e.len() - 1)]).collect::<Vec<_>>())
    }
    /// `out[i] = v[2i] + v[2i+1]`: drops the lowest variable of an eq vector.
    fn drop_low(&self, v: &Self::Ext) -> Self::Ext;
    /// `(1 - r) v[2i] + r v[2i+1]`.
    fn fold(&self, v: &Self::Ext, r: QM31) -> Self::Ext;
    /// `low + 256 high`, for vectors of equal length.
    fn join_digits(&self, low: &Self::Ext, high: &Self::Ext) -> Self::Ext;
    /// `sum_i eq[i] column[i]`.
    fn evaluate(&self, column: &Self::Base, eq: &Self::Ext) -> QM31;
    /// `sum_k coef_k column_k`, all of length `2^n`.
    fn combine(&self, n: usize, terms: &[(&Self::Base, QM31)]) -> Self::Ext;
    /// `sum_i rest[i] l(X, i)` at X = 0, 1 for `l(X, i) = (1-X) l[2i] + X l[2i+1]`.
    fn linear_round(&self, rest: &Self::Ext, l: &Self::Ext) -> [QM31; 2];
    /// `sum_i prod_k f_k(X, i)` at X = 0..=3 for at most four factors of equal length.
    fn product_round(&self, factors: &[&Self::Ext]) -> Evals;
    /// As [`Self::product_round`], given the sum of the values at 0 and 1.
    fn product_round_of(&self, factors: &[&Self::Ext], _claim: QM31) -> Evals {
        self.product_round(factors)
    }

    /// All sums of a round, so that a device is waited for once. Zeros follow the values of one that has fewer than four.
    fn round_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        let alone = |value| [value, ZERO, ZERO, ZERO];
        let values = |sum: &Sum<'_, Self>| match sum {
            Sum::First(v) => alone(self.first(v)),
            Sum::Column(column, eq) => alone(self.evaluate(column, eq)),
            Sum::Linear(rest, l) => {
                let [a, b] = self.linear_round(rest, l);
                [a, b, ZERO, ZERO]
            }
            Sum::Product(factors, None) => self.product_round(factors),
            Sum::Product(factors, Some(claim)) => self.product_round_of(factors, *claim),
            Sum::Chip(chip, rest) => self.chip_round(chip, rest),
            Sum::ChipValue(chip) => alone(self.chip_value(chip)),
        };
        sums.iter().map(values).collect()
    }

    /// Leaves of the LogUp tree, `2^tree_log` of them.
    fn leaves(&self, c: &Circuit, columns: &[Self::Base], alpha: QM31, beta: QM31) -> Self::Fractions;
    /// Whether these are leaves of which nothing is kept: they are computed whenever they are read.
    fn computes(&self, _f: &Self::Fractions) -> bool {
        false
    }
    /// The layer above.
    fn next_layer(&self, f: &Self::Fractions) -> Self::Fractions;
    /// The four children of a root: numerators then denominators.
    fn children(&self, f: &Self::Fractions) -> [QM31; 4];
    /// Prepares the sumcheck of a layer: `sum_x eq(point, x) (n0 d1 + n1 d0 + mu d0 d1)(x)` over even and odd children.
    fn gkr_start(&self, f: Self::Fractions, point: &[QM31], mu: QM31) -> Self::Layer;
    /// Binds the previous challenge, drops the eq factor of the next variable and returns
    /// `sum_i rest[i] (n0 d1 + n1 d0 + mu d0 d1)(X, i)` at X = 0 and X = 2.
    fn gkr_round(&self, layer: &mut Self::Layer, bind: Option<QM31>) -> [QM31; 2];
    /// Binds the last challenge and returns the children's values n0, n1, d0, d1.
    fn gkr_end(&self, layer: Self::Layer, bind: QM31) -> [QM31; 4];

    /// A claim's vector over the summed variables: fixed coordinates contracted, kappa coordinates free.
    ///
    /// # Errors
    /// A fixed coordinate that `points` does not have.
    fn claim_vector(&self, eval: &Eval, columns: &[Self::Base], points: &Points, vars: usize) -> Result<Self::Ext, VerifyError>;
    /// [`Self::claim_vector`] of every claim with its variables, so that devices exchange their parts once.
    ///
    /// # Errors
    /// As [`Self::claim_vector`].
    fn claim_vectors(
        &self,
        claims: &[(&Eval, usize)],
        columns: &[Self::Base],
        points: &Points,
    ) -> Result<Vec<Self::Ext>, VerifyError> {
        claims.iter().map(|&(eval, vars)| self.claim_vector(eval, columns, points, vars)).collect()
    }
    /// `sum_n weight[n] W[n][k]` for every k, zero beyond K, length `2^vars`. `data` is row-major [N][K].
    fn fold_matrix(&self, shape: MatrixShape, data: &[i8], weight: &[QM31], vars: usize) -> Self::Ext;
    /// [`Self::fold_matrix`] tile by tile: `out[nt K + k] = sum_n low[n] W[2^b nt + n][k]` for tiles of `2^b = low.len()` outputs.
    fn fold_tiles(&self, shape: MatrixShape, data: &[i8], low: &[QM31]) -> Self::Ext;
    /// Whether [`Self::fold_kept`] spares this backend a copy of the weights.
    fn folds_kept(&self) -> bool {
        false
    }
    /// [`Self::fold_tiles`] of a matrix that lies from weight `place.0` on in the tiles of its registration, of `2^place.1` inputs each.
    fn fold_kept(&self, shape: MatrixShape, weights: &Self::Weights, place: (usize, usize), low: &[QM31]) -> Self::Ext;
    /// This backend once more, if it does the matrix products of a forward pass with the weights that it keeps.
    fn multiplier(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }
    /// `out[n][t] = sum_k W[n][k] x[k][t]` for all n and `columns` values of t, in 32 bits that wrap. `x` comes with
    /// the number of its columns.
    fn multiply_kept(&self, shape: MatrixShape, weights: &Self::Weights, place: Place, x: (&[i16], usize)) -> Vec<i32>;
    /// [`Self::multiply_kept`] with all digits of the weights; `place` is that of the lowest ones.
    fn multiply_digits(&self, shape: MatrixShape, kept: &Kept<'_, Self>, place: Place, x: (&[i16], usize)) -> Vec<i32> {
        let digit = |d: usize| self.multiply_kept(shape, kept.weights, (place.0 + d * kept.plane, place.1), x);
        let mut out = digit(0);
        for d in 1..kept.digits {
            out.iter_mut().zip(digit(d)).for_each(|(out, v)| *out = out.wrapping_add(v.wrapping_shl(8 * d as u32)));
        }
        out
    }
    /// `sum_nt high[nt] tiles[nt K + k]` for every k, zero beyond K, length `2^vars`: what [`Self::fold_matrix`] gives.
    fn sum_tiles(&self, shape: MatrixShape, tiles: &Self::Ext, high: &[QM31], vars: usize) -> Self::Ext;
    /// `<tiles[i 2^a..], eq(low)>` for every tile of `2^a` inputs, `a = low.len()`: a tile's value at its own point.
    fn tile_values(&self, tiles: &Self::Ext, low: &[QM31]) -> Vec<QM31>;
    /// [`Self::tile_values`] of one matrix after the other.
    fn all_tile_values(&self, matrices: &[Self::Ext], low: &[QM31]) -> Vec<QM31> {
        matrices.iter().flat_map(|tiles| self.tile_values(tiles, low)).collect()
    }

    /// Prepares the non-linear monomials of rows `2^log_size`.
    fn chip(&self, c: &Circuit, log_size: usize, terms: &[(QM31, Vec<Source>)], columns: &[Self::Base]) -> Self::Chip;
    /// `sum_i rest[i] sum_t coef_t prod sources(X, i)` at X = 0..=3.
    fn chip_round(&self, chip: &Self::Chip, rest: &Self::Ext) -> Evals;
    /// Binds the lowest variable.
    fn chip_fold(&self, chip: &mut Self::Chip, r: QM31);
    /// The monomials' sum once every variable is bound.
    fn chip_value(&self, chip: &Self::Chip) -> QM31;
}
