//! Implements [`ProofKernels`], the vector operations of the sumchecks and of GKR, for the SIMD
//! backend. Vectors shorter than two packs (a pack has 16 SIMD lanes) are padded with zeros.

use super::chip::Chip;
use super::combine::{add_combination, add_scaled, combination, inner_product, inner_products};
use super::ext::{drop_low, eq, in_pairs, sum_tasks};
use super::fractions::Fractions;
use super::gkr::Layer;
use super::leaves::Leaves;
use super::products::product_evals;
use super::shared::{SharedPacks, StackedRows};
use super::{Simd, SimdExt, ext, int8, int16};
use crate::kernels::chips::{ChipKernels, SingleRounds};
use crate::kernels::indices::IndexKernels;
use crate::kernels::proof::{Evals, FinalRounds, FoldedWeights, MatrixLocation, ProofKernels, Sum};
use crate::kernels::reference::Reference;
use crate::kernels::rows::split_index_bits;
use crate::packed::wide::{Term, WideSum};
use crate::packed::{N_LANES, PackedQM31, Registers, cast_packs, vectorised};
use bytemuck::cast_slice;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, Coord, Eval, MatrixShape};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector, signed_ext};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::plan::Plan;
use obelysk_protocol::verifier::points::Points;
use std::borrow::Cow;

/// Number of packs per parallel task.
const PACKS_PER_TASK: usize = 256;

/// A packed base-field column. Lanes past `len` are zero.
#[derive(Clone)]
pub struct Column {
    pub(super) packs: SharedPacks,
    pub(super) len: usize,
}

impl Column {
    pub(super) fn new(values: &[M31]) -> Self {
        Self {
            packs: StackedRows::new(values).view_all(),
            len: values.len(),
        }
    }

    pub(super) fn from_vec(values: Vec<M31>) -> Self {
        Self {
            len: values.len(),
            packs: SharedPacks::from_elements(values),
        }
    }

    /// Returns the column's elements.
    pub(super) fn values(&self) -> &[M31] {
        &cast_slice(&self.packs)[..self.len]
    }
}

impl ProofKernels for Simd {
    type Base = Column;
    type Ext = SimdExt;
    type Fractions = Fractions;
    type Layer = Layer;
    type Weights = Vec<i8>;

    fn column(&self, values: &[M31]) -> Column {
        Column::new(values)
    }

    fn in_memory<'a>(&self, column: &'a Column) -> Option<&'a [M31]> {
        Some(column.values())
    }

    fn vector(&self, values: &[QM31]) -> SimdExt {
        SimdExt::from_host(values)
    }

    fn len(&self, v: &SimdExt) -> usize {
        v.len
    }

    fn first(&self, v: &SimdExt) -> QM31 {
        v.at(0)
    }

    fn eq(&self, point: &[QM31]) -> SimdExt {
        eq(self.registers, point)
    }

    fn eq_among(&self, point: &[QM31], offset: usize, vars: usize) -> SimdExt {
        // The values repeat above the point's variables.
        let period = (offset + point.len())
            .max(N_LANES.ilog2() as usize)
            .min(vars);
        let values = SimdExt::from_host(&Reference.eq_among(point, offset, period));
        SimdExt {
            packs: values.packs.repeat(1 << (vars - period)),
            len: 1 << vars,
        }
    }

    fn fold(&self, v: &SimdExt, r: QM31) -> SimdExt {
        ext::bind(self.registers, v, r)
    }

    fn fold_all(&self, vectors: &mut [&mut SimdExt], r: QM31) {
        vectors.par_iter_mut().for_each(|v| **v = self.fold(v, r));
    }

    fn round_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        let share_weights = |a: &Sum<'_, Self>, b: &Sum<'_, Self>| match (a, b) {
            (Sum::Column(_, a), Sum::Column(_, b)) => std::ptr::eq(*a, *b),
            _ => false,
        };
        let batches: Vec<_> = sums.chunk_by(share_weights).collect();
        let evaluate = |batch: &&[Sum<'_, Self>]| match batch[0] {
            Sum::Column(_, weights) => {
                let columns = batch.iter().filter_map(|sum| match sum {
                    Sum::Column(column, _) => Some(&*column.packs),
                    _ => None,
                });
                let values =
                    inner_products(self.registers, &columns.collect::<Vec<_>>(), &weights.packs);
                values
                    .into_iter()
                    .map(|value| [value, ZERO, ZERO, ZERO])
                    .collect()
            }
            ref sum => vec![sum.evaluate(self)],
        };
        batches.par_iter().map(evaluate).into_vec().concat()
    }

    fn join_digits(&self, low: &SimdExt, high: &SimdExt) -> SimdExt {
        ext::weighted_sum(self.registers, &[(low, ONE), (high, signed_ext(256))])
    }

    fn evaluate(&self, column: &Column, eq: &SimdExt) -> QM31 {
        inner_products(self.registers, &[&column.packs], &eq.packs)[0]
    }

    fn product_round(&self, factors: &[&SimdExt]) -> Evals {
        product_evals(self.registers, factors, None)
    }

    fn product_round_of(&self, factors: &[&SimdExt], claim: QM31) -> Evals {
        product_evals(self.registers, factors, Some(claim))
    }

    fn leaves(&self, circuit: &Circuit, columns: &[Column], alpha: QM31, beta: QM31) -> Fractions {
        let leaves = Leaves::new(self.registers, circuit, columns, alpha, beta);
        Fractions::from_leaves(leaves, self.max_stored_packs)
    }

    fn computes(&self, fractions: &Fractions) -> bool {
        fractions.are_lazy_leaves()
    }

    fn next_layer(&self, fractions: &Fractions) -> Fractions {
        fractions.parents(self.registers)
    }

    fn children(&self, fractions: &Fractions) -> [QM31; 4] {
        fractions.children(self.registers)
    }

    fn gkr_start(&self, fractions: Fractions, point: &[QM31], mu: QM31) -> Layer {
        Layer::start(fractions, point, mu, None)
    }

    fn gkr_start_from(
        &self,
        fractions: Fractions,
        point: &[QM31],
        mu: QM31,
        first_values: [QM31; 2],
    ) -> Layer {
        Layer::start(fractions, point, mu, Some(first_values))
    }

    fn gkr_round(&self, layer: &mut Layer, bind: Option<QM31>) -> [QM31; 2] {
        layer.round(self.registers, bind)
    }

    fn gkr_end(&self, layer: Layer, bind: QM31) -> [QM31; 4] {
        layer.end(self.registers, bind)
    }

    fn index_kernels(&self) -> Option<&dyn IndexKernels<Self>> {
        Some(self)
    }

    fn claim_vector(
        &self,
        eval: &Eval,
        columns: &[Column],
        points: &Points,
        vars: usize,
    ) -> Result<SimdExt, VerifyError> {
        // The claimed column consists of blocks. `eval.lo` is the point within a block, and
        // `eval.hi` is the point over the block index. `Coord::Kappa` coordinates are summed by the
        // sumcheck and stay free in the output. All others are fixed, and contribute eq weights.
        let fixed_coords: Vec<Coord> = eval
            .lo
            .iter()
            .filter(|c| !matches!(c, Coord::Kappa(_)))
            .copied()
            .collect();
        let weights = eq_vector(&points.resolve(&fixed_coords)?);
        let low_vars_are_fixed = eval
            .lo
            .iter()
            .take(fixed_coords.len())
            .all(|c| !matches!(c, Coord::Kappa(_)));
        // Count the low variables that keep their position. Across them, adjacent column elements
        // map to adjacent output elements.
        let contiguous_vars = (0..eval.lo.len())
            .take_while(|&i| eval.lo[i] == Coord::Kappa(i))
            .count();
        // Only one of the two outputs is allocated: the packed one if those runs fill whole packs.
        let mut packed_out = SimdExt::zeros(if 1 << contiguous_vars >= N_LANES {
            1 << vars
        } else {
            0
        });
        let mut out = vec![ZERO; if packed_out.len > 0 { 0 } else { 1 << vars }];
        for (block, &col) in eval.blocks.iter().enumerate() {
            // A fixed block index gives the block a weight. A summed block index gives it an offset
            // in the output.
            let block_index_is_summed = eval.hi.iter().all(|c| matches!(c, Coord::Kappa(_)));
            let (base, scale) = if block_index_is_summed {
                (split_index_bits(block, &eval.hi).0, ONE)
            } else {
                (0, points.block_weight(eval, block)?)
            };
            let weights: Cow<'_, [QM31]> = if scale == ONE {
                Cow::Borrowed(&weights)
            } else {
                weights.iter().map(|&w| w * scale).collect()
            };
            let column = &columns[col as usize];
            if low_vars_are_fixed && weights.len() >= N_LANES {
                contract_low(self.registers, column, &weights, &eval.lo, base, &mut out);
            } else if packed_out.len > 0 {
                let run_packs = (1 << contiguous_vars) / N_LANES;
                let term = |(i, packs)| {
                    let (free_index, fixed_index) =
                        split_index_bits(i << contiguous_vars, &eval.lo);
                    (base | free_index, Term::new(weights[fixed_index], packs))
                };
                let runs = column.packs.chunks_exact(run_packs).enumerate();
                let mut runs: Vec<(usize, Term<'_>)> = runs.map(term).collect();
                // Runs with the same place in the output share their reductions.
                runs.sort_by_key(|&(offset, _)| offset);
                for runs in runs.chunk_by(|a, b| a.0 == b.0) {
                    let terms: Vec<Term<'_>> = runs.iter().map(|&(_, term)| term).collect();
                    let out = &mut packed_out.packs[runs[0].0 / N_LANES..][..run_packs];
                    add_combination(self.registers, out, &terms);
                }
            } else {
                let values = column
                    .packs
                    .iter()
                    .flat_map(|p| p.to_array())
                    .take(column.len);
                for (i, v) in values.enumerate() {
                    let (free_index, fixed_index) = split_index_bits(i, &eval.lo);
                    out[base | free_index] += weights[fixed_index] * v;
                }
            }
        }
        Ok(if packed_out.len > 0 {
            packed_out
        } else {
            SimdExt::from_host(&out)
        })
    }

    fn claim_vectors(
        &self,
        claims: &[(&Eval, usize)],
        columns: &[Column],
        points: &Points,
    ) -> Result<Vec<SimdExt>, VerifyError> {
        claims
            .par_iter()
            .map(|&(eval, vars)| self.claim_vector(eval, columns, points, vars))
            .collect()
    }

    fn fold_matrix(
        &self,
        shape: MatrixShape,
        data: &[i8],
        weight: &[QM31],
        vars: usize,
    ) -> SimdExt {
        let rows = shape.outputs.min(weight.len());
        let mut out = int8::combine(int8::Path::best(), data, shape.inputs, &weight[..rows]);
        out.len = 1 << vars;
        out.packs
            .resize(out.len.div_ceil(N_LANES), PackedQM31::broadcast(ZERO));
        out
    }

    fn fold_tiles(&self, shape: MatrixShape, data: &[i8], low: &[QM31]) -> SimdExt {
        let slab = |slab: &[i8]| int8::combine(int8::Path::best(), slab, shape.inputs, low).packs;
        let packs: Vec<Vec<PackedQM31>> = data
            .par_chunks_exact(low.len() * shape.inputs)
            .map(slab)
            .collect();
        let packs = packs.concat();
        SimdExt {
            len: packs.len() * N_LANES,
            packs,
        }
    }

    fn fold_all_int16(
        &self,
        shapes: &[MatrixShape],
        planes: &[[&[i8]; 2]],
        low: &[QM31],
        high: &[Vec<QM31>],
    ) -> Option<FoldedWeights<Self::Ext>> {
        Some(int16::fold_all(self.registers, shapes, planes, low, high))
    }

    fn fold_kept(
        &self,
        shape: MatrixShape,
        weights: &Vec<i8>,
        (offset, tile_k_log): (usize, usize),
        low: &[QM31],
    ) -> SimdExt {
        let len = shape.inputs * shape.outputs;
        let inputs = 1 << tile_k_log;
        // Consecutive tiles have the same layout as the rows of one narrow matrix.
        self.fold_tiles(
            MatrixShape {
                inputs,
                outputs: len / inputs,
            },
            &weights[offset..offset + len],
            low,
        )
    }

    /// Uses the slow reference path. This backend never needs it, because the forward pass has its
    /// own CPU matrix products.
    fn multiply_kept(
        &self,
        shape: MatrixShape,
        weights: &Vec<i8>,
        location: MatrixLocation,
        x: (&[i16], usize),
    ) -> Vec<i32> {
        Reference.multiply_kept(shape, weights, location, x)
    }

    fn sum_tiles(
        &self,
        shape: MatrixShape,
        tiles: &SimdExt,
        high: &[QM31],
        vars: usize,
    ) -> SimdExt {
        let mut out = SimdExt::zeros(1 << vars);
        for (tile, &w) in tiles.packs.chunks_exact(shape.inputs / N_LANES).zip(high) {
            let tasks = out
                .packs
                .par_chunks_mut(PACKS_PER_TASK / N_LANES)
                .zip(tile.par_chunks(PACKS_PER_TASK / N_LANES));
            tasks.for_each(|(out, tile)| add_scaled(self.registers, out, tile, w));
        }
        out
    }

    fn tile_values(&self, tiles: &SimdExt, low: &[QM31]) -> Vec<QM31> {
        let e = eq(self.registers, low);
        let value = |tile: &[PackedQM31]| {
            vectorised!(self.registers, U => {
                let mut sum = WideSum::<U>::zero();
                for (v, e) in cast_packs::<_, U>(tile).iter().zip(cast_packs::<_, U>(&e.packs)) {
                    sum.add_product(v, e);
                }
                sum.total()
            })
        };
        tiles
            .packs
            .par_chunks_exact(e.packs.len())
            .with_min_len(PACKS_PER_TASK.div_ceil(e.len))
            .map(value)
            .collect()
    }

    fn final_rounds<'a>(
        &'a self,
        circuit: &'a Circuit,
        plan: &'a Plan,
        columns: &'a [Column],
    ) -> Box<dyn FinalRounds + 'a> {
        Box::new(SingleRounds::new(self, circuit, plan, columns))
    }
}

impl ChipKernels for Simd {
    type Chip = Chip;

    fn drop_low(&self, v: &SimdExt) -> SimdExt {
        drop_low(self.registers, v)
    }

    fn combine(&self, n: usize, terms: &[(&Column, QM31)]) -> SimdExt {
        let terms: Vec<_> = terms.iter().map(|&(col, w)| (&*col.packs, w)).collect();
        combination(self.registers, 1 << n, &terms)
    }

    fn linear_round(&self, eq_rest: &SimdExt, linear: &SimdExt) -> [QM31; 2] {
        let task = |(e, l): (&[PackedQM31], &[PackedQM31])| {
            vectorised!(self.registers, U => {
                let mut sums = [WideSum::<U>::zero(); 2];
                for (e, l) in cast_packs::<_, U>(e).iter().zip(cast_packs::<_, U>(l).as_chunks::<2>().0) {
                    let (even, odd) = l[0].deinterleave(l[1]);
                    sums[0].add_product(&even, e);
                    sums[1].add_product(&odd, e);
                }
                [sums[0].total(), sums[1].total()]
            })
        };
        sum_tasks(
            eq_rest
                .packs
                .par_chunks(PACKS_PER_TASK)
                .zip(in_pairs(&linear.packs).par_chunks(2 * PACKS_PER_TASK))
                .map(task),
        )
    }

    fn chip(
        &self,
        circuit: &Circuit,
        log_size: usize,
        terms: &[(QM31, Vec<Source>)],
        columns: &[Column],
    ) -> Chip {
        Chip::new(self.registers, circuit, log_size, terms, columns)
    }

    fn chip_at(
        &self,
        circuit: &Circuit,
        point: &[QM31],
        terms: &[(QM31, Vec<Source>)],
        columns: &[Column],
    ) -> Chip {
        Chip::at_point(self.registers, circuit, point, terms, columns)
    }

    fn chip_round(&self, chip: &Chip, eq_rest: &SimdExt) -> Evals {
        chip.round(self.registers, eq_rest)
    }

    fn chip_fold(&self, chip: &mut Chip, r: QM31) {
        chip.bind(self.registers, r);
    }

    fn chip_value(&self, chip: &Chip) -> QM31 {
        chip.value()
    }
}

/// Contracts a column whose low variables are fixed, so that each output is one inner product over
/// consecutive packs.
fn contract_low(
    registers: Registers,
    column: &Column,
    weights: &[QM31],
    lo: &[Coord],
    base: usize,
    out: &mut [QM31],
) {
    let w = SimdExt::from_host(weights);
    let packs_per_output = w.packs.len();
    let fixed_vars = weights.len().trailing_zeros() as usize;
    let sums: Vec<QM31> = column
        .packs
        .par_chunks(packs_per_output)
        .with_min_len(PACKS_PER_TASK.div_ceil(packs_per_output))
        .map(|c| inner_product(registers, c, &w.packs))
        .collect();
    let is_in_order = lo[fixed_vars..]
        .iter()
        .zip(0..)
        .all(|(&coord, k)| coord == Coord::Kappa(k));
    for (i, s) in sums.into_iter().enumerate() {
        let index = if is_in_order {
            i
        } else {
            split_index_bits(i << fixed_vars, lo).0
        };
        out[base | index] += s;
    }
}
