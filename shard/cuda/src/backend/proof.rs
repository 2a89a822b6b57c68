//! Implements [`ProofKernels`], the operations of the sumcheck and GKR provers, on a GPU or a group
//! of GPUs. The trait documents each method. In method names, `kept` means that the weights are
//! already on the device.

use super::claim::Contraction;
use super::final_rounds::StagedRounds;
use super::fold::{EntryType, Matrix};
use super::fractions::Fractions;
use super::gkr::Layer;
use super::launch::{Column, EXT_BYTES, Ext};
use super::leaves::LeafRange;
use super::range_checks::tree_bytes;
use super::vectors::{LinearCombination, TensorProduct, WeightedTerm};
use super::{CudaBackend, launch};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::segment::{Circuit, Eval, MatrixShape, log2_ceil};
use obelysk_protocol::field::{M31, ONE, QM31, signed_ext};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::plan::Plan;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::CommitKernels as _;
use obelysk_shard::kernels::indices::IndexKernels;
use obelysk_shard::kernels::proof::{
    EqVector, Evals, FinalRounds, FoldedWeights, MatrixLocation, ProofKernels, ResidentWeights,
    Sum, join_all_digits,
};
use obelysk_shard::kernels::stages::StageKernels;
use std::borrow::Cow;

impl<D: Device> ProofKernels for CudaBackend<D> {
    type Base = Column<D>;
    type Ext = Ext<D>;
    type Fractions = Fractions<D>;
    type Layer = Layer<D>;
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

    fn read_column<'a>(&self, column: &'a Column<D>, len: usize) -> Cow<'a, [M31]> {
        let mut values = column.to_host();
        values.truncate(len);
        Cow::Owned(values)
    }

    // A group proves sparse products as dense ones, which it shards.
    fn gathers_runs(&self, _column: &Column<D>) -> bool {
        self.group.is_none()
    }

    fn gather_runs(&self, runs: &[(&Column<D>, usize)], run_log: usize, len: usize) -> Ext<D> {
        let address = |&(column, first): &(&Column<D>, usize)| {
            column.data.address() + (size_of::<M31>() * first) as u64
        };
        let addresses = self.upload_u64(&runs.iter().map(address).collect::<Vec<_>>());
        let out = self.empty_ext(len);
        let args = [
            addresses.arg(),
            Arg::U64(runs.len() as u64),
            Arg::U32(run_log as u32),
            Arg::U64(len as u64),
            out.data.arg(),
        ];
        self.launch_over("gather_runs", len as u64, &args);
        out
    }

    fn vector(&self, values: &[QM31]) -> Ext<D> {
        self.shard_if_long(self.upload_vector(values))
    }

    fn sparse_vector(&self, len: usize, entries: &[(usize, QM31)]) -> Ext<D> {
        self.group_for_len(len).map_or_else(
            || self.local_sparse_vector(0..len, entries),
            |group| group.sparse_vector(len, entries),
        )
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
        self.eq_all(&[EqVector::among(point, offset, vars)])
            .swap_remove(0)
    }

    fn eq_all(&self, vectors: &[EqVector<'_>]) -> Vec<Ext<D>> {
        let product = |v: &EqVector<'_>| TensorProduct::eq_among(v.point, v.offset, v.vars);
        let products: Vec<_> = vectors.iter().map(product).collect();
        self.group.as_ref().map_or_else(
            || self.local_tensor_products(&products),
            |group| group.tensor_products(&products),
        )
    }

    fn fold(&self, v: &Ext<D>, r: QM31) -> Ext<D> {
        self.bind_vectors(&[v], &[r]).swap_remove(0)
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

    fn product_round(&self, factors: &[&Ext<D>]) -> Evals {
        self.single_sum(Sum::Product(factors.to_vec(), None))
    }

    fn round_sums(&self, sums: &[Sum<'_, Self>]) -> Vec<Evals> {
        self.group
            .as_ref()
            .map_or_else(|| self.local_sums(sums), |group| group.round_sums(sums))
    }

    fn stage_kernels(&self) -> Option<&dyn StageKernels<Self>> {
        Some(self)
    }

    fn whole_tree_bytes(&self, circuit: &Circuit) -> Option<usize> {
        Some(tree_bytes(circuit))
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
            .or_else(|| self.split_leaves(circuit, columns, alpha, beta))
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
        fractions.root_children()
    }

    fn gkr_start(&self, fractions: Fractions<D>, point: &[QM31], mu: QM31) -> Layer<D> {
        self.start_layer(fractions, point, mu)
    }

    fn gkr_round(&self, layer: &mut Layer<D>, challenge: Option<QM31>) -> [QM31; 2] {
        if let Some(r) = challenge {
            self.bind_layer(layer, r);
        }
        layer.round()
    }

    fn gkr_end(&self, mut layer: Layer<D>, challenge: QM31) -> [QM31; 4] {
        self.bind_layer(&mut layer, challenge);
        layer.final_values()
    }

    // The host adds up the sums of a group's GPUs, so it has their transcript.
    fn tree_messages(
        &self,
        state: &Digest,
        depths: &[usize],
        layers: &mut dyn Iterator<Item = Fractions<D>>,
    ) -> Option<Vec<QM31>> {
        let prove = || self.prove_queued_trees(state, depths, layers);
        self.group.is_none().then(prove)
    }

    fn index_kernels(&self) -> Option<&dyn IndexKernels<Self>> {
        Some(self)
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
        if let Some(group) = &self.group {
            return group.claim_vectors(claims, columns, points);
        }
        let contractions: Vec<_> = claims
            .iter()
            .map(|&(eval, vars)| Contraction::of_claim(eval, vars, columns, points))
            .collect::<Result<_, _>>()?;
        self.contract(&contractions, points)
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

    fn fold_all_kept(
        &self,
        shapes: &[MatrixShape],
        resident: &ResidentWeights<'_, Self>,
        tile_k_log: usize,
        low: &[QM31],
        high: &[Vec<QM31>],
    ) -> FoldedWeights<Ext<D>> {
        // The tiles of all matrices are consecutive, and so form one narrow matrix.
        let weight_count: usize = shapes.iter().map(|m| m.inputs * m.outputs).sum();
        let narrow = MatrixShape {
            inputs: 1 << tile_k_log,
            outputs: weight_count >> tile_k_log,
        };
        let tiles = join_all_digits(self, resident.digits, |digit| {
            self.fold_kept(
                narrow,
                resident.weights,
                (digit * resident.plane, tile_k_log),
                low,
            )
        });
        let vectors = self.empty_vectors(shapes.iter().map(|m| 1 << log2_ceil(m.inputs)));
        let mut combinations = Vec::new();
        let mut address = tiles.data.address();
        for ((shape, high), out) in shapes.iter().zip(high).zip(&vectors) {
            let row_count = shape.outputs / low.len();
            let row = |i: usize| address + (EXT_BYTES * shape.inputs * i) as u64;
            let rows = (0..row_count).zip(high);
            combinations.push(LinearCombination {
                terms: rows
                    .map(|(i, &weight)| WeightedTerm::new(row(i), weight))
                    .collect(),
                term_len: shape.inputs,
                out,
            });
            address = row(row_count);
        }
        self.combine_local(&combinations);
        let vectors = vectors.into_iter().map(|v| self.shard_if_long(v));
        FoldedWeights::new(vectors.collect(), vec![tiles])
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

    fn final_rounds<'a>(
        &'a self,
        circuit: &'a Circuit,
        plan: &'a Plan,
        columns: &'a [Column<D>],
    ) -> Box<dyn FinalRounds + 'a> {
        Box::new(StagedRounds::new(self, circuit, plan, columns))
    }
}
