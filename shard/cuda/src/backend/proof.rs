//! Implements [`ProofKernels`], the operations of the sumcheck and GKR provers, on a GPU or a group
//! of GPUs. The trait documents each method. In method names, `kept` means that the weights are
//! already on the device.

use super::chip::Chip;
use super::fold::{EntryType, Matrix};
use super::fractions::Fractions;
use super::gkr::Layer;
use super::launch::{Column, Ext};
use super::leaves::LeafRange;
use super::sources::RowShard;
use super::{CudaBackend, launch};
use crate::device::Device;
use bytemuck::cast_slice;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Circuit, Eval, MatrixShape};
use obelysk_protocol::field::{M31, ONE, QM31, signed_ext};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::CommitKernels as _;
use obelysk_shard::kernels::proof::{Evals, MatrixLocation, ProofKernels, ResidentWeights, Sum};

impl<D: Device> ProofKernels for CudaBackend<D> {
    type Base = Column<D>;
    type Ext = Ext<D>;
    type Fractions = Fractions<D>;
    type Layer = Layer<D>;
    type Chip = Chip<D>;
    type Weights = Column<D>;

    fn column(&self, values: &[M31]) -> Column<D> {
        let data = self.upload_base(values);
        Column {
            data: self
                .group_for_len(values.len())
                .map(|group| group.shard_buffer(&data))
                .unwrap_or(data),
            len: values.len(),
        }
    }

    fn vector(&self, values: &[QM31]) -> Ext<D> {
        self.shard_if_long(self.upload_vector(values))
    }

    fn len(&self, v: &Ext<D>) -> usize {
        v.len
    }

    fn first(&self, v: &Ext<D>) -> QM31 {
        launch::ext_from_words(&v.data.read_words(0, 4))[0]
    }

    fn eq(&self, point: &[QM31]) -> Ext<D> {
        self.eq_among(point, 0, point.len())
    }

    fn eq_among(&self, point: &[QM31], offset: usize, vars: usize) -> Ext<D> {
        let mut factors = vec![[ONE; 2]; offset];
        factors.extend(point.iter().map(|&z| [ONE - z, z]));
        // Bits beyond the last variable are zero.
        let scale = factors
            .iter()
            .skip(vars)
            .fold(ONE, |scale, pair| scale * pair[0]);
        factors.resize(vars, [ONE; 2]);
        self.group_for_len(1 << vars).map_or_else(
            || self.tensor_product(scale, &factors),
            |group| group.tensor_product(scale, &factors),
        )
    }

    fn drop_low(&self, v: &Ext<D>) -> Ext<D> {
        self.group_if_sharded(&v.data)
            .map_or_else(|| self.local_drop_low(v), |group| group.halve(v, None))
    }

    fn fold(&self, v: &Ext<D>, r: QM31) -> Ext<D> {
        self.group_if_sharded(&v.data)
            .map_or_else(|| self.local_bind(v, r), |group| group.halve(v, Some(r)))
    }

    fn join_digits(&self, low: &Ext<D>, high: &Ext<D>) -> Ext<D> {
        self.weighted_sum(&[
            (&self.to_local_ext(low), ONE),
            (&self.to_local_ext(high), signed_ext(256)),
        ])
    }

    fn evaluate(&self, column: &Column<D>, eq: &Ext<D>) -> QM31 {
        self.single_sum(Sum::Column(column, eq))[0]
    }

    fn combine(&self, n: usize, terms: &[(&Column<D>, QM31)]) -> Ext<D> {
        self.group_for_len(1 << n).map_or_else(
            || self.combine_local_columns(1 << n, terms),
            |group| group.combine_columns(1 << n, terms),
        )
    }

    fn linear_round(&self, eq_weights: &Ext<D>, vector: &Ext<D>) -> [QM31; 2] {
        let [at_zero, at_one, ..] = self.single_sum(Sum::Linear(eq_weights, vector));
        [at_zero, at_one]
    }

    fn product_round(&self, factors: &[&Ext<D>]) -> Evals {
        self.single_sum(Sum::Product(factors.to_vec(), None))
    }

    fn round_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        self.group
            .as_ref()
            .map_or_else(|| self.local_sums(sums), |group| group.round_sums(sums))
    }

    fn leaves(
        &self,
        circuit: &Circuit,
        columns: &[Column<D>],
        alpha: QM31,
        beta: QM31,
    ) -> Fractions<D> {
        self.group
            .as_ref()
            .and_then(|group| group.leaves(circuit, columns, alpha, beta))
            .unwrap_or_else(|| {
                let ranges = circuit
                    .leaves()
                    .into_iter()
                    .map(|leaf| LeafRange {
                        leaf,
                        rows: 0..1 << leaf.log_size,
                    })
                    .collect();
                self.leaf_layer(
                    self.prepare_leaves(circuit, columns, ranges, alpha, beta),
                    usize::MAX,
                )
            })
    }

    fn next_layer(&self, fractions: &Fractions<D>) -> Fractions<D> {
        self.parent_layer(fractions)
    }

    fn children(&self, fractions: &Fractions<D>) -> [QM31; 4] {
        self.root_children(fractions)
    }

    fn gkr_start(&self, fractions: Fractions<D>, point: &[QM31], mu: QM31) -> Layer<D> {
        Self::start_layer(fractions, point, mu)
    }

    fn gkr_round(&self, layer: &mut Layer<D>, challenge: Option<QM31>) -> [QM31; 2] {
        self.layer_round(layer, challenge)
    }

    fn gkr_end(&self, layer: Layer<D>, challenge: QM31) -> [QM31; 4] {
        self.layer_final_values(layer, challenge)
    }

    fn claim_vector(
        &self,
        eval: &Eval,
        columns: &[Column<D>],
        points: &Points,
        vars: usize,
    ) -> Result<Ext<D>, VerifyError> {
        Ok(self
            .claim_vectors(&[(eval, vars)], columns, points)?
            .swap_remove(0))
    }

    fn claim_vectors(
        &self,
        claims: &[(&Eval, usize)],
        columns: &[Column<D>],
        points: &Points,
    ) -> Result<Vec<Ext<D>>, VerifyError> {
        let on_one_gpu = || {
            claims
                .iter()
                .map(|&(eval, vars)| self.contract_claim(eval, columns, points, vars))
                .collect()
        };
        self.group.as_ref().map_or_else(on_one_gpu, |group| {
            group.claim_vectors(claims, columns, points)
        })
    }

    fn fold_matrix(&self, shape: MatrixShape, data: &[i8], weight: &[QM31], vars: usize) -> Ext<D> {
        let rows = (data.len() / shape.inputs).min(weight.len());
        let data = self.upload(cast_slice(&data[..rows * shape.inputs]));
        let matrix = Matrix {
            entry_type: EntryType::Int8,
            data: data.arg(),
            rows: rows as u64,
            columns: shape.inputs as u64,
        };
        self.combine_rows(matrix, weight, 1 << vars)
    }

    fn fold_tiles(&self, shape: MatrixShape, data: &[i8], low: &[QM31]) -> Ext<D> {
        let rows = data.len() / (low.len() * shape.inputs) * low.len();
        let data = self.upload(cast_slice(&data[..rows * shape.inputs]));
        let matrix = Matrix {
            // A slab is a run of `low.len()` matrix rows, which are summed with the coefficients
            // `low`.
            entry_type: EntryType::Int8,
            data: data.arg(),
            rows: rows as u64,
            columns: shape.inputs as u64,
        };
        self.fold_slabs(matrix, low, low.len() as u64, true)
    }

    fn folds_kept(&self) -> bool {
        true
    }

    fn fold_kept(
        &self,
        shape: MatrixShape,
        weights: &Column<D>,
        (offset, tile_k_log): (usize, usize),
        low: &[QM31],
    ) -> Ext<D> {
        if let Some(group) = self.group_if_sharded(&weights.data) {
            return group.fold_tiles(self, weights, shape, offset, tile_k_log, low);
        }
        let columns = 1u64 << tile_k_log;
        let rows = (shape.inputs * shape.outputs) as u64 / columns;
        // Each tile is folded as a separate slab.
        let matrix = Matrix {
            entry_type: EntryType::Int8,
            data: weights.data.arg_at(offset),
            rows,
            columns,
        };
        self.fold_slabs(matrix, low, low.len() as u64, true)
    }

    fn multiplier(&self) -> Option<Self> {
        Some(self.clone())
    }

    fn multiply_kept(
        &self,
        shape: MatrixShape,
        weights: &Column<D>,
        location: MatrixLocation,
        (x, columns): (&[i16], usize),
    ) -> Vec<i32> {
        let resident = ResidentWeights {
            weights,
            digits: 1,
            plane: 0,
        };
        self.multiply_host_input(shape, &resident, location, x, columns)
    }

    fn multiply_digits(
        &self,
        shape: MatrixShape,
        resident: &ResidentWeights<'_, Self>,
        location: MatrixLocation,
        (x, columns): (&[i16], usize),
    ) -> Vec<i32> {
        self.multiply_host_input(shape, resident, location, x, columns)
    }

    fn sum_tiles(&self, shape: MatrixShape, tiles: &Ext<D>, high: &[QM31], vars: usize) -> Ext<D> {
        let rows = (tiles.len / shape.inputs).min(high.len()) as u64;
        let matrix = Matrix {
            entry_type: EntryType::Ext,
            data: tiles.data.arg(),
            rows,
            columns: shape.inputs as u64,
        };
        self.shard_if_long(self.combine_rows(matrix, high, 1 << vars))
    }

    fn tile_values(&self, tiles: &Ext<D>, low: &[QM31]) -> Vec<QM31> {
        self.all_tile_values(std::slice::from_ref(tiles), low)
    }

    fn all_tile_values(&self, matrices: &[Ext<D>], low: &[QM31]) -> Vec<QM31> {
        self.inner_products(
            "dots_ext",
            &matrices
                .iter()
                .map(|tiles| (&tiles.data, tiles.len))
                .collect::<Vec<_>>(),
            &self.local_eq(low),
        )
    }

    fn chip(
        &self,
        circuit: &Circuit,
        log_size: usize,
        terms: &[(QM31, Vec<Source>)],
        columns: &[Column<D>],
    ) -> Chip<D> {
        let on_one_gpu = || self.new_chip(circuit, RowShard::full(log_size), terms, columns);
        self.group_for_len(1 << log_size)
            .map_or_else(on_one_gpu, |group| {
                group.new_chip(circuit, log_size, terms, columns)
            })
    }

    fn chip_round(&self, chip: &Chip<D>, eq_weights: &Ext<D>) -> Evals {
        self.single_sum(Sum::Chip(chip, eq_weights))
    }

    fn chip_fold(&self, chip: &mut Chip<D>, r: QM31) {
        match self.group.as_ref().filter(|_| !chip.shards.is_empty()) {
            Some(group) => group.bind_chip(chip, r),
            None => self.bind_chip(chip, r),
        }
    }

    fn chip_value(&self, chip: &Chip<D>) -> QM31 {
        self.single_sum(Sum::ChipValue(chip))[0]
    }
}
