//! Defines the kernels of the lookup, product and final sumchecks.
//!
//! Buffers are opaque and stay in the backend's memory. Every result is an exact field element, so
//! backends can be compared for equality. The first variable is the lowest index bit: elements `2i`
//! and `2i + 1` form pair `i`.
//!
//! In kernel names, "kept" means resident in the backend's memory, and a tile is a block of a
//! weight matrix. A parameter `rest` is the eq vector of the variables after the current one, `X`.
//! A weight matrix `W` has `N` outputs, indexed by `n`, and `K` inputs, indexed by `k`.

use super::indices::IndexKernels;
use super::stages::StageKernels;
use obelysk_protocol::circuit::segment::{Circuit, Eval, MatrixShape, log2_ceil};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::plan::Plan;
use obelysk_protocol::verifier::points::Points;
use std::borrow::Cow;

/// The values of a round polynomial at 0, 1, 2 and 3, without its eq factor.
pub type Evals = [QM31; 4];

/// The offset of a matrix in the registered weights, followed by log2 of a tile's input and output
/// dimensions.
pub type MatrixLocation = (usize, (usize, usize));

/// A segment's weights, in one of the two layouts that the prover accepts.
pub enum Weights<'a, K: ProofKernels + ?Sized> {
    /// Each matrix in row-major order, `[N][K]`. Weights with several base-256 digits have one such
    /// matrix per digit, lowest digit first.
    Rows(&'a [&'a [i8]]),
    /// All matrices in their registered tile layout, resident in the backend's memory.
    Kept(ResidentWeights<'a, K>),
}

/// Registered weights that are resident in the backend's memory.
pub struct ResidentWeights<'a, K: ProofKernels + ?Sized> {
    /// All digits of all weights, with the rows of the lowest digits first.
    pub weights: &'a K::Weights,
    /// Number of base-256 digits per weight.
    pub digits: usize,
    /// Size in bytes of one digit plane (one digit of every weight), which is the offset between
    /// successive digits.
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

/// One sum of a sumcheck round, for [`ProofKernels::round_sums`]. Each variant corresponds to the
/// kernel that computes that sum alone.
pub enum Sum<'a, K: ProofKernels + ?Sized> {
    /// [`ProofKernels::first`].
    First(&'a K::Ext),
    /// [`ProofKernels::evaluate`].
    Column(&'a K::Base, &'a K::Ext),
    /// [`ProofKernels::product_round`], or [`ProofKernels::product_round_of`] if a claim is given.
    Product(Vec<&'a K::Ext>, Option<QM31>),
}

impl<K: ProofKernels + ?Sized> Sum<'_, K> {
    /// Computes the sum. A result with fewer than four values is padded with zeros.
    pub(crate) fn evaluate(&self, backend: &K) -> Evals {
        let single = |value| [value, ZERO, ZERO, ZERO];
        match self {
            Sum::First(v) => single(backend.first(v)),
            Sum::Column(column, eq) => single(backend.evaluate(column, eq)),
            Sum::Product(factors, None) => backend.product_round(factors),
            Sum::Product(factors, Some(claim)) => backend.product_round_of(factors, *claim),
        }
    }
}

/// The arguments of [`ProofKernels::eq_among`], for [`ProofKernels::eq_all`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EqVector<'a> {
    /// The point.
    pub point: &'a [QM31],
    /// Index of the variable that is compared with the point's first coordinate.
    pub offset: usize,
    /// Number of variables of the vector.
    pub vars: usize,
}

impl<'a> EqVector<'a> {
    /// Describes the result of [`ProofKernels::eq`].
    #[must_use]
    pub const fn new(point: &'a [QM31]) -> Self {
        Self::among(point, 0, point.len())
    }

    /// Describes the result of [`ProofKernels::eq_among`].
    #[must_use]
    pub const fn among(point: &'a [QM31], offset: usize, vars: usize) -> Self {
        Self {
            point,
            offset,
            vars,
        }
    }
}

/// The values that one round of the final sumcheck needs.
#[derive(Debug, PartialEq, Eq)]
pub struct FinalSums {
    /// The polynomial of each group that had a variable in the previous round, linear groups first.
    /// It is constant if no variable is left.
    pub groups: Vec<Evals>,
    /// The values of the columns whose last variable has just been bound, in order.
    pub columns: Vec<QM31>,
}

/// A backend's state during the final sumcheck.
pub trait FinalRounds {
    /// Returns the values for the round after the challenges `r`. The first call has no challenge,
    /// and each later call has one more.
    fn sums(&mut self, r: &[QM31]) -> FinalSums;
}

/// Weight matrices that are folded over their outputs.
#[non_exhaustive]
pub struct FoldedWeights<E> {
    /// One vector over the inputs of each matrix.
    pub vectors: Vec<E>,
    /// The folds within output tiles (see [`ProofKernels::fold_tiles`]) of all matrices in order.
    /// One vector may hold those of several matrices.
    pub tiles: Vec<E>,
}

impl<E> FoldedWeights<E> {
    /// Wraps the vectors.
    #[must_use]
    pub const fn new(vectors: Vec<E>, tiles: Vec<E>) -> Self {
        Self { vectors, tiles }
    }
}

/// The sumcheck kernels, which operate on base-field columns (`Base`) and extension-field vectors
/// (`Ext`). A method with `all` in its name applies another to many operands, so that a GPU needs
/// only one launch for them.
pub trait ProofKernels: Send + Sync + 'static {
    /// A column of base-field elements, power-of-two length.
    type Base: Send + Sync;
    /// A vector of extension elements, power-of-two length.
    type Ext: Send + Sync;
    /// One layer of the LogUp tree: numerators and denominators.
    type Fractions: Send + Sync;
    /// The sumcheck state of one LogUp layer.
    type Layer: Send + Sync;
    /// Registered weights in the backend's memory.
    type Weights: Send + Sync;

    /// Copies a column into the backend's memory.
    fn column(&self, values: &[M31]) -> Self::Base;
    /// Returns a column's elements if the host can read them in place. Zero may be represented as
    /// p.
    fn in_memory<'a>(&self, _column: &'a Self::Base) -> Option<&'a [M31]> {
        None
    }
    /// Returns the `len` elements of a column to the host. Zero may be represented as p. A backend
    /// with its own memory should override this, because the default reads them one at a time.
    fn read_column<'a>(&self, column: &'a Self::Base, len: usize) -> Cow<'a, [M31]> {
        let element = |i: usize| {
            self.evaluate(column, &self.sparse_vector(len, &[(i, ONE)]))
                .0
                .0
        };
        self.in_memory(column)
            .map_or_else(|| (0..len).map(element).collect(), |all| all[..len].into())
    }
    /// Returns whether the backend can read parts of this column with [`Self::gather_runs`].
    fn gathers_runs(&self, column: &Self::Base) -> bool {
        self.in_memory(column).is_some()
    }
    /// Returns a vector of `len` elements that starts with runs of `2^run_log` elements each, and
    /// is zero elsewhere. A run is given as a column and the index of its first element there.
    fn gather_runs(&self, runs: &[(&Self::Base, usize)], run_log: usize, len: usize) -> Self::Ext {
        let mut values = vec![ZERO; len];
        for (out, &(column, first)) in values.chunks_exact_mut(1 << run_log).zip(runs) {
            let run = self
                .in_memory(column)
                .map_or(&[][..], |column| &column[first..]);
            out.iter_mut()
                .zip(run)
                .for_each(|(out, v)| *out = M31::partial_reduce(v.0).into());
        }
        self.vector(&values)
    }
    /// Copies an extension vector into the backend's memory.
    fn vector(&self, values: &[QM31]) -> Self::Ext;
    /// Returns a vector of `len` zeros to which each entry's value is added at its index.
    fn sparse_vector(&self, len: usize, entries: &[(usize, QM31)]) -> Self::Ext {
        let mut values = vec![ZERO; len];
        for &(index, value) in entries {
            values[index] += value;
        }
        self.vector(&values)
    }
    /// Returns the number of elements.
    fn len(&self, v: &Self::Ext) -> usize;
    /// Returns element 0, which is the result once a vector is folded to length 1.
    fn first(&self, v: &Self::Ext) -> QM31;
    /// Returns `eq(point, i)` for all i.
    fn eq(&self, point: &[QM31]) -> Self::Ext;
    /// Returns a vector over `vars` variables with the values `eq(point, i)`, where i consists of
    /// the `point.len()` variables starting at `offset`.
    fn eq_among(&self, point: &[QM31], offset: usize, vars: usize) -> Self::Ext {
        let e = eq_vector(point);
        self.vector(
            &(0..1usize << vars)
                .map(|y| e[(y >> offset) & (e.len() - 1)])
                .collect::<Vec<_>>(),
        )
    }
    /// Returns [`Self::eq_among`] for each of `vectors`.
    fn eq_all(&self, vectors: &[EqVector<'_>]) -> Vec<Self::Ext> {
        let eq = |&EqVector {
                      point,
                      offset,
                      vars,
                  }| {
            if offset == 0 && vars == point.len() {
                self.eq(point)
            } else {
                self.eq_among(point, offset, vars)
            }
        };
        vectors.iter().map(eq).collect()
    }
    /// Binds the lowest variable to `r`: `out[i] = (1 - r) v[2i] + r v[2i+1]`.
    fn fold(&self, v: &Self::Ext, r: QM31) -> Self::Ext;
    /// Replaces each vector with its [`Self::fold`].
    fn fold_all(&self, vectors: &mut [&mut Self::Ext], r: QM31) {
        vectors.iter_mut().for_each(|v| **v = self.fold(v, r));
    }
    /// Returns `low + 256 high`, for vectors of equal length.
    fn join_digits(&self, low: &Self::Ext, high: &Self::Ext) -> Self::Ext;
    /// Returns `sum_i eq[i] column[i]`.
    fn evaluate(&self, column: &Self::Base, eq: &Self::Ext) -> QM31;
    /// `sum_i prod_k f_k(X, i)` at X = 0..=3 for at most four factors of equal length.
    fn product_round(&self, factors: &[&Self::Ext]) -> Evals;
    /// Like [`Self::product_round`], but may skip work by using `claim`, the sum of the values at 0
    /// and 1.
    fn product_round_of(&self, factors: &[&Self::Ext], _claim: QM31) -> Evals {
        self.product_round(factors)
    }

    /// Computes all sums of a round in one batch, so that a GPU is synchronised only once. Results
    /// with fewer than four values are padded with zeros.
    fn round_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        sums.iter().map(|sum| sum.evaluate(self)).collect()
    }

    /// Returns the kernels that answer several rounds at once, if a wait for this backend is slow.
    fn stage_kernels(&self) -> Option<&dyn StageKernels<Self>>
    where
        Self: Sized,
    {
        None
    }

    /// Returns the size in bytes of the circuit's whole LogUp tree, if the backend can tell.
    fn whole_tree_bytes(&self, _circuit: &Circuit) -> Option<usize> {
        None
    }
    /// Builds the `2^tree_log` leaves of the circuit's LogUp tree. A leaf's denominator is the
    /// challenge `beta` minus its tuple, which is compressed with powers of the challenge `alpha`.
    fn leaves(
        &self,
        circuit: &Circuit,
        columns: &[Self::Base],
        alpha: QM31,
        beta: QM31,
    ) -> Self::Fractions;
    /// Returns whether the layer consists of leaves that are too many to store, and are recomputed
    /// on every read.
    fn computes(&self, _f: &Self::Fractions) -> bool {
        false
    }
    /// Computes the parent layer.
    fn next_layer(&self, f: &Self::Fractions) -> Self::Fractions;
    /// Returns the root's two children as `[n0, n1, d0, d1]`: the numerators, then the
    /// denominators.
    fn children(&self, f: &Self::Fractions) -> [QM31; 4];
    /// Prepares the sumcheck of a layer: `sum_x eq(point, x) (n0 d1 + n1 d0 + mu d0 d1)(x)`, where
    /// `n0/d0` and `n1/d1` are the even and odd children. The challenge `mu` batches the claim on
    /// the denominators with that on the numerators.
    fn gkr_start(&self, f: Self::Fractions, point: &[QM31], mu: QM31) -> Self::Layer;
    /// Like [`Self::gkr_start`], but may skip work by using `first_values`, the values at 0 and 1
    /// of the sum that the first [`Self::gkr_round`] evaluates.
    fn gkr_start_from(
        &self,
        f: Self::Fractions,
        point: &[QM31],
        mu: QM31,
        _first_values: [QM31; 2],
    ) -> Self::Layer {
        self.gkr_start(f, point, mu)
    }
    /// Binds the previous challenge, drops the eq factor of the next variable and returns
    /// `sum_i rest[i] (n0 d1 + n1 d0 + mu d0 d1)(X, i)` at X = 0 and X = 2.
    fn gkr_round(&self, layer: &mut Self::Layer, bind: Option<QM31>) -> [QM31; 2];
    /// Binds the last challenge and returns the children's values n0, n1, d0, d1.
    fn gkr_end(&self, layer: Self::Layer, bind: QM31) -> [QM31; 4];
    /// Proves trees of these `depths` in turn, on the backend's own copy of a Blake2s transcript that
    /// has this `state` and is not stretched. `layers` has those of each tree from the root down.
    /// Returns the sent values in order, or `None`, without taking a layer, if the host should
    /// run the rounds.
    fn tree_messages(
        &self,
        _state: &Digest,
        _depths: &[usize],
        _layers: &mut dyn Iterator<Item = Self::Fractions>,
    ) -> Option<Vec<QM31>> {
        None
    }

    /// Returns the kernels for indexed scores. A backend without them cannot prove long links.
    fn index_kernels(&self) -> Option<&dyn IndexKernels<Self>>
    where
        Self: Sized,
    {
        None
    }

    /// Returns a claim's vector over the summed variables. Fixed coordinates are contracted, and
    /// the summed (`Coord::Kappa`) coordinates stay free.
    ///
    /// # Errors
    /// Fails if `points` lacks one of the fixed coordinates.
    fn claim_vector(
        &self,
        eval: &Eval,
        columns: &[Self::Base],
        points: &Points,
        vars: usize,
    ) -> Result<Self::Ext, VerifyError>;
    /// Runs [`Self::claim_vector`] on every claim and its variable count in one batch, so that GPUs
    /// exchange their partial results only once.
    ///
    /// # Errors
    /// Same as [`Self::claim_vector`].
    fn claim_vectors(
        &self,
        claims: &[(&Eval, usize)],
        columns: &[Self::Base],
        points: &Points,
    ) -> Result<Vec<Self::Ext>, VerifyError> {
        claims
            .iter()
            .map(|&(eval, vars)| self.claim_vector(eval, columns, points, vars))
            .collect()
    }
    /// Returns `sum_n weight[n] W[n][k]` for every k, zero-padded from K to length `2^vars`. `data`
    /// is row-major, `[N][K]`.
    fn fold_matrix(
        &self,
        shape: MatrixShape,
        data: &[i8],
        weight: &[QM31],
        vars: usize,
    ) -> Self::Ext;
    /// Like [`Self::fold_matrix`], but per tile: `out[nt K + k] = sum_n low[n] W[2^b nt + n][k]`
    /// for tiles of `2^b = low.len()` outputs. `nt` is the tile's index along the outputs.
    fn fold_tiles(&self, shape: MatrixShape, data: &[i8], low: &[QM31]) -> Self::Ext;
    /// Returns whether folding the resident weights with [`Self::fold_kept`] saves this backend a
    /// copy of the weights.
    fn folds_kept(&self) -> bool {
        false
    }
    /// Like [`Self::fold_tiles`], for a matrix in the resident weights. The matrix starts at offset
    /// `location.0`, and each of its tiles has `2^location.1` inputs.
    fn fold_kept(
        &self,
        shape: MatrixShape,
        weights: &Self::Weights,
        location: (usize, usize),
        low: &[QM31],
    ) -> Self::Ext;
    /// Folds all resident matrices, which have these shapes: with [`Self::fold_kept`] and
    /// [`Self::join_digits`] within their tiles, and then with [`Self::sum_tiles`] and `high[m]`
    /// for matrix `m`.
    fn fold_all_kept(
        &self,
        shapes: &[MatrixShape],
        resident: &ResidentWeights<'_, Self>,
        tile_k_log: usize,
        low: &[QM31],
        high: &[Vec<QM31>],
    ) -> FoldedWeights<Self::Ext> {
        let mut folded = FoldedWeights::new(Vec::new(), Vec::new());
        let mut offset = 0;
        for (&shape, high) in shapes.iter().zip(high) {
            let tiles = join_all_digits(self, resident.digits, |digit| {
                let location = (offset + digit * resident.plane, tile_k_log);
                self.fold_kept(shape, resident.weights, location, low)
            });
            offset += shape.inputs * shape.outputs;
            let vars = log2_ceil(shape.inputs);
            folded
                .vectors
                .push(self.sum_tiles(shape, &tiles, high, vars));
            folded.tiles.push(tiles);
        }
        folded
    }
    /// Like [`Self::fold_all_kept`], for row-major matrices of two digits whose inputs are multiples
    /// of 16. Returns `None` if the backend folds such matrices digit by digit.
    fn fold_all_int16(
        &self,
        _shapes: &[MatrixShape],
        _planes: &[[&[i8]; 2]],
        _low: &[QM31],
        _high: &[Vec<QM31>],
    ) -> Option<FoldedWeights<Self::Ext>> {
        None
    }
    /// Returns another handle to this backend if it can run the matrix products of a forward pass
    /// on its resident weights.
    fn multiplier(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }
    /// Multiplies by a resident matrix: `out[n][t] = sum_k W[n][k] x[k][t]`, in wrapping 32-bit
    /// arithmetic. `x` is the input matrix and its number of columns (values of t).
    fn multiply_kept(
        &self,
        shape: MatrixShape,
        weights: &Self::Weights,
        location: MatrixLocation,
        x: (&[i16], usize),
    ) -> Vec<i32>;
    /// Like [`Self::multiply_kept`], but uses all digits of the weights. `location` refers to the
    /// lowest digit.
    fn multiply_digits(
        &self,
        shape: MatrixShape,
        resident: &ResidentWeights<'_, Self>,
        location: MatrixLocation,
        x: (&[i16], usize),
    ) -> Vec<i32> {
        let digit = |d: usize| {
            self.multiply_kept(
                shape,
                resident.weights,
                (location.0 + d * resident.plane, location.1),
                x,
            )
        };
        let mut out = digit(0);
        for d in 1..resident.digits {
            out.iter_mut()
                .zip(digit(d))
                .for_each(|(out, v)| *out = out.wrapping_add(v.wrapping_shl(8 * d as u32)));
        }
        out
    }
    /// Returns `sum_nt high[nt] tiles[nt K + k]` for every k, zero-padded from K to length
    /// `2^vars`. This equals the result of [`Self::fold_matrix`].
    fn sum_tiles(
        &self,
        shape: MatrixShape,
        tiles: &Self::Ext,
        high: &[QM31],
        vars: usize,
    ) -> Self::Ext;
    /// Evaluates every tile of `2^a` inputs at its local point: `<tiles[i 2^a..], eq(low)>`, where
    /// `a = low.len()`.
    fn tile_values(&self, tiles: &Self::Ext, low: &[QM31]) -> Vec<QM31>;
    /// Concatenates the [`Self::tile_values`] of all matrices.
    fn all_tile_values(&self, matrices: &[Self::Ext], low: &[QM31]) -> Vec<QM31> {
        matrices
            .iter()
            .flat_map(|tiles| self.tile_values(tiles, low))
            .collect()
    }

    /// Prepares the final sumcheck of a plan.
    fn final_rounds<'a>(
        &'a self,
        circuit: &'a Circuit,
        plan: &'a Plan,
        columns: &'a [Self::Base],
    ) -> Box<dyn FinalRounds + 'a>;
}

/// Returns `sum_d 256^d digit(d)` over the `count` digits, of which there must be at least one.
pub fn join_all_digits<K: ProofKernels + ?Sized>(
    backend: &K,
    count: usize,
    digit: impl Fn(usize) -> K::Ext,
) -> K::Ext {
    let lower_digits = (0..count - 1).rev();
    lower_digits.fold(digit(count - 1), |high, d| {
        backend.join_digits(&digit(d), &high)
    })
}
