//! [`ProofKernels`] on a device.

use super::chip::Chip;
use super::fold::{Entries, Matrix};
use super::gkr::{Fractions, Layer};
use super::leaves::Stretch;
use super::run::{Column, Ext};
use super::sources::Rows;
use super::{CudaBackend, run};
use crate::device::Device;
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
        let data = self.upload_base(values);
        Column { data: self.sharing(values.len()).map(|cards| cards.shared(&data)).unwrap_or(data), len: values.len() }
    }

    fn vector(&self, values: &[QM31]) -> Ext<D> {
        self.shared_ext(self.vector_of(values))
    }

    fn len(&self, v: &Ext<D>) -> usize {
        v.len
    }

    fn first(&self, v: &Ext<D>) -> QM31 {
        run::elements(&v.data.words(0, 4))[0]
    }

    fn eq(&self, point: &[QM31]) -> Ext<D> {
        self.eq_among(point, 0, point.len())
    }

    fn eq_among(&self, point: &[QM31], offset: usize, vars: usize) -> Ext<D> {
        let mut factors = vec![[ONE; 2]; offset];
        factors.extend(point.iter().map(|&z| [ONE - z, z]));
        // Bits beyond the last variable are zero.
        let scale = factors.iter().skip(vars).fold(ONE, |scale, pair| scale * pair[0]);
        factors.resize(vars, [ONE; 2]);
        self.sharing(1 << vars).map_or_else(|| self.tensor(scale, &factors), |cards| cards.tensor(scale, &factors))
    }

    fn drop_low(&self, v: &Ext<D>) -> Ext<D> {
        self.sharers(&v.data).map_or_else(|| self.drop_low_of(v), |cards| cards.halved(v, None))
    }

    fn fold(&self, v: &Ext<D>, r: QM31) -> Ext<D> {
        self.sharers(&v.data).map_or_else(|| self.bind_of(v, r), |cards| cards.halved(v, Some(r)))
    }

    fn join_digits(&self, low: &Ext<D>, high: &Ext<D>) -> Ext<D> {
        self.weighted_sum(&[(&self.whole_ext(low), ONE), (&self.whole_ext(high), signed_ext(256))])
    }

    fn evaluate(&self, column: &Column<D>, eq: &Ext<D>) -> QM31 {
        self.alone(Sum::Column(column, eq))[0]
    }

    fn combine(&self, n: usize, terms: &[(&Column<D>, QM31)]) -> Ext<D> {
        self.sharing(1 << n).map_or_else(|| self.combined_columns(1 << n, terms), |cards| cards.combine(1 << n, terms))
    }

    fn linear_round(&self, rest: &Ext<D>, l: &Ext<D>) -> [QM31; 2] {
        let [at_zero, at_one, ..] = self.alone(Sum::Linear(rest, l));
        [at_zero, at_one]
    }

    fn product_round(&self, factors: &[&Ext<D>]) -> Evals {
        self.alone(Sum::Product(factors.to_vec(), None))
    }

    fn round_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        let alone = || self.together(sums.iter(), |sum, out| self.launch_sum(sum, out));
        self.cards.as_ref().map_or_else(alone, |cards| cards.round_sums(sums))
    }

    fn leaves(&self, c: &Circuit, columns: &[Column<D>], alpha: QM31, beta: QM31) -> Fractions<D> {
        self.cards.as_ref().and_then(|cards| cards.leaves(c, columns, (alpha, beta))).unwrap_or_else(|| {
            let all = c.leaves().into_iter().map(|leaf| Stretch { leaf, rows: 0..1 << leaf.log_size }).collect();
            self.lowest(self.leaves_of((c, columns), all, (alpha, beta)), usize::MAX)
        })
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
        Ok(self.claim_vectors(&[(eval, vars)], columns, points)?.swap_remove(0))
    }

    fn claim_vectors(
        &self,
        claims: &[(&Eval, usize)],
        columns: &[Column<D>],
        points: &Points,
    ) -> Result<Vec<Ext<D>>, VerifyError> {
        let alone = || claims.iter().map(|&(eval, vars)| self.claim_of(eval, columns, points, vars)).collect();
        self.cards.as_ref().map_or_else(alone, |cards| cards.claims(claims, columns, points))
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
        if let Some(cards) = self.sharers(&weights.data) {
            return cards.folded((self, weights), shape, (at, tile_k_log), low);
        }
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
        self.shared_ext(self.combined(m, high, 1 << vars))
    }

    fn tile_values(&self, tiles: &Ext<D>, low: &[QM31]) -> Vec<QM31> {
        self.all_tile_values(std::slice::from_ref(tiles), low)
    }

    fn all_tile_values(&self, matrices: &[Ext<D>], low: &[QM31]) -> Vec<QM31> {
        self.dots("dots_ext", &matrices.iter().map(|tiles| (&tiles.data, tiles.len)).collect::<Vec<_>>(), &self.eq_of(low))
    }

    fn chip(&self, c: &Circuit, log_size: usize, terms: &[(QM31, Vec<Source>)], columns: &[Column<D>]) -> Chip<D> {
        let alone = || self.chip_of(c, Rows::all(log_size), terms, columns);
        self.sharing(1 << log_size).map_or_else(alone, |cards| cards.chip(c, log_size, terms, columns))
    }

    fn chip_round(&self, chip: &Chip<D>, rest: &Ext<D>) -> Evals {
        self.alone(Sum::Chip(chip, rest))
    }

    fn chip_fold(&self, chip: &mut Chip<D>, r: QM31) {
        match self.cards.as_ref().filter(|_| !chip.shares.is_empty()) {
            Some(cards) => cards.bind_chip(chip, r),
            None => self.bind_chip(chip, r),
        }
    }

    fn chip_value(&self, chip: &Chip<D>) -> QM31 {
        self.alone(Sum::ChipValue(chip))[0]
    }
}
