//! [`ProofKernels`] on a device.

use super::chip::Chip;
use super::fold::{Entries, Matrix};
use super::gkr::{Fractions, Layer};
use super::run::{Column, Ext};
use super::{CudaBackend, run};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, Eval, MatrixShape};
use obelysk_protocol::field::{M31, ONE, QM31, signed_ext};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::CommitKernels as _;
use obelysk_shard::kernels::proof::{Evals, Kept, Place, ProofKernels, Sum};

impl<D: Device> ProofKernels for CudaBackend<D> {
    type Base = Column<D>;
    type Ext = Ext<D>;
    type Fractions = Fractions<D>;
    type Layer = Layer<D>;
    type Chip = Chip<D>;
    type Weights = Column<D>;

    fn column(&self, values: &[M31]) -> Column<D> {
        Column { data: self.upload_base(values), len: values.len() }
    }

    fn vector(&self, values: &[QM31]) -> Ext<D> {
        self.vector_of(values)
    }

    fn len(&self, v: &Ext<D>) -> usize {
        v.len
    }

    fn first(&self, v: &Ext<D>) -> QM31 {
        run::elements(&v.data.words(0, 4))[0]
    }

    fn eq(&self, point: &[QM31]) -> Ext<D> {
        self.eq_of(point)
    }

    fn eq_among(&self, point: &[QM31], offset: usize, vars: usize) -> Ext<D> {
        let mut factors = vec![[ONE; 2]; offset];
        factors.extend(point.iter().map(|&z| [ONE - z, z]));
        // Bits beyond the last variable are zero.
        let scale = factors.iter().skip(vars).fold(ONE, |scale, pair| scale * pair[0]);
        factors.resize(vars, [ONE; 2]);
        self.tensor(scale, &factors)
    }

    fn drop_low(&self, v: &Ext<D>) -> Ext<D> {
        self.drop_low_of(v)
    }

    fn fold(&self, v: &Ext<D>, r: QM31) -> Ext<D> {
        self.bind_of(v, r)
    }

    fn join_digits(&self, low: &Ext<D>, high: &Ext<D>) -> Ext<D> {
        self.weighted_sum(&[(low, ONE), (high, signed_ext(256))])
    }

    fn evaluate(&self, column: &Column<D>, eq: &Ext<D>) -> QM31 {
        self.alone(Sum::Column(column, eq))[0]
    }

    fn combine(&self, n: usize, terms: &[(&Column<D>, QM31)]) -> Ext<D> {
        let out = self.empty_ext(1 << n);
        let columns = self.upload_u64(&terms.iter().map(|(c, _)| c.data.address()).collect::<Vec<_>>());
        let weights = self.upload_ext(&terms.iter().map(|t| t.1).collect::<Vec<_>>());
        let (count, n) = (Arg::U32(terms.len() as u32), out.len as u64);
        self.each("weighted_base", n, &[columns.arg(), weights.arg(), count, Arg::U64(n), out.data.arg()]);
        out
    }

    fn linear_round(&self, rest: &Ext<D>, l: &Ext<D>) -> [QM31; 2] {
        self.written(|out| self.launch_sum(&Sum::Linear(rest, l), out))
    }

    fn product_round(&self, factors: &[&Ext<D>]) -> Evals {
        self.alone(Sum::Product(factors.to_vec(), None))
    }

    fn round_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        self.together(sums.iter(), |sum, out| self.launch_sum(sum, out))
    }

    fn leaves(&self, c: &Circuit, columns: &[Column<D>], alpha: QM31, beta: QM31) -> Fractions<D> {
        self.lowest(self.leaves_of(c, columns, alpha, beta))
    }

    fn next_layer(&self, f: &Fractions<D>) -> Fractions<D> {
        self.parents(f)
    }

    fn children(&self, f: &Fractions<D>) -> [QM31; 4] {
        self.children_of(f)
    }

    fn gkr_start(&self, f: Fractions<D>, point: &[QM31], mu: QM31) -> Layer<D> {
        self.layer(f, point, mu)
    }

    fn gkr_round(&self, layer: &mut Layer<D>, bind: Option<QM31>) -> [QM31; 2] {
        self.layer_round(layer, bind)
    }

    fn gkr_end(&self, layer: Layer<D>, bind: QM31) -> [QM31; 4] {
        self.layer_end(&layer, bind)
    }

    fn claim_vector(&self, eval: &Eval, columns: &[Column<D>], points: &Points, vars: usize) -> Result<Ext<D>, VerifyError> {
        self.claim_of(eval, columns, points, vars)
    }

    fn fold_matrix(&self, shape: MatrixShape, data: &[i8], weight: &[QM31], vars: usize) -> Ext<D> {
        let rows = (data.len() / shape.inputs).min(weight.len());
        let data = self.upload(cast_slice(&data[..rows * shape.inputs]));
        let m = Matrix { entries: Entries::Int8, data: data.arg(), rows: rows as u64, columns: shape.inputs as u64 };
        self.combined(m, weight, 1 << vars)
    }

    fn fold_tiles(&self, shape: MatrixShape, data: &[i8], low: &[QM31]) -> Ext<D> {
        let rows = data.len() / (low.len() * shape.inputs) * low.len();
        let data = self.upload(cast_slice(&data[..rows * shape.inputs]));
        let m = Matrix { entries: Entries::Int8, data: data.arg(), rows: rows as u64, columns: shape.inputs as u64 };
        self.slabs(m, low, low.len() as u64, true)
    }

    fn folds_kept(&self) -> bool {
        true
    }

    fn fold_kept(&self, shape: MatrixShape, weights: &Column<D>, (at, tile_k_log): (usize, usize), low: &[QM31]) -> Ext<D> {
        let columns = 1u64 << tile_k_log;
        let rows = (shape.inputs * shape.outputs) as u64 / columns;
        // Every tile is a slab of its own.
        let m = Matrix { entries: Entries::Int8, data: weights.data.arg_at(at), rows, columns };
        self.slabs(m, low, low.len() as u64, true)
    }

    fn multiplier(&self) -> Option<Self> {
        Some(self.clone())
    }

    fn multiply_kept(&self, shape: MatrixShape, weights: &Column<D>, place: Place, x: (&[i16], usize)) -> Vec<i32> {
        self.product_of(shape, (weights, (1, 0)), place, x)
    }

    fn multiply_digits(&self, shape: MatrixShape, kept: &Kept<'_, Self>, place: Place, x: (&[i16], usize)) -> Vec<i32> {
        self.product_of(shape, (kept.weights, (kept.digits, kept.plane)), place, x)
    }

    fn sum_tiles(&self, shape: MatrixShape, tiles: &Ext<D>, high: &[QM31], vars: usize) -> Ext<D> {
        let rows = (tiles.len / shape.inputs).min(high.len()) as u64;
        let m = Matrix { entries: Entries::Ext, data: tiles.data.arg(), rows, columns: shape.inputs as u64 };
        self.combined(m, high, 1 << vars)
    }

    fn tile_values(&self, tiles: &Ext<D>, low: &[QM31]) -> Vec<QM31> {
        self.all_tile_values(std::slice::from_ref(tiles), low)
    }

    fn all_tile_values(&self, matrices: &[Ext<D>], low: &[QM31]) -> Vec<QM31> {
        self.dots("dots_ext", &matrices.iter().map(|tiles| (&tiles.data, tiles.len)).collect::<Vec<_>>(), &self.eq_of(low))
    }

    fn chip(&self, c: &Circuit, log_size: usize, terms: &[(QM31, Vec<Source>)], columns: &[Column<D>]) -> Chip<D> {
        self.chip_of(c, log_size, terms, columns)
    }

    fn chip_round(&self, chip: &Chip<D>, rest: &Ext<D>) -> Evals {
        self.alone(Sum::Chip(chip, rest))
    }

    fn chip_fold(&self, chip: &mut Chip<D>, r: QM31) {
        self.bind_chip(chip, r);
    }

    fn chip_value(&self, chip: &Chip<D>) -> QM31 {
        self.alone(Sum::ChipValue(chip))[0]
    }
}
