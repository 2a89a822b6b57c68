//! Implements [`IndexKernels`], which prove attention weights from their indices.
//!
//! A group of GPUs runs these kernels on its first one, which fetches the sharded columns.

use super::CudaBackend;
use super::fractions::{Fractions, NumeratorField};
use super::launch::{Buffer, Column, EXT_BYTES, Ext, THREADS_PER_BLOCK, ext_to_words};
use super::vectors::TensorProduct;
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::int16::Mass;
use obelysk_protocol::circuit::int16::indexed::MAX_TREE_LOG;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::{M31, QM31, eq_vector};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::continued::histogram::PLANES;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::indices::{IndexKernels, WeightedColumns, summed_vars};
use obelysk_shard::witness::int16::exp_entries;

/// The most indices of one launch. Fetched from other GPUs, they take no more memory than a tree.
const MAX_LAUNCH_INDICES: usize = 16 << MAX_TREE_LOG;
/// Number of indices that a thread of `largest_index` reads.
const INDICES_PER_THREAD: u64 = 16;
/// log2 of the threads in a block of `entry_vectors` and of `index_histogram`, as in `indices.cu`.
const RUN_LOG: usize = 9;
/// The most blocks of either. Each fills or empties a large table in shared memory.
const MAX_TABLE_BLOCKS: u64 = 256;
/// The fewest runs of indices for which the histogram gets more blocks.
const MIN_RUNS_PER_BLOCK: u64 = 8;
/// The shared memory of `index_histogram`.
const WINDOW_BYTES: usize = 64 << 10;

/// The indices of one tree with their weights, as `indices.cu` reads them.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct WeightedRuns {
    columns: u64,
    low: u64,
    high: u64,
    log: u32,
    runs: u32,
}

/// Columns of one length on one GPU, as `indices.cu` reads them.
struct IndexColumns<D: Device> {
    /// The memory to which `addresses` points.
    _columns: Vec<Buffer<D>>,
    addresses: Buffer<D>,
    log: u32,
    count: u64,
}

impl<D: Device> CudaBackend<D> {
    /// Returns the rows of the `WeightTable` of `softmax.cu`, and their number.
    pub(super) fn weight_table(&self, mass: Mass) -> (Buffer<D>, Arg) {
        let all = exp_entries(mass).packed();
        let rows = (all.partition_point(|&row| row != 0) + 1).next_multiple_of(4);
        (
            self.constant(cast_slice(&all[..rows])),
            Arg::U32(rows as u32),
        )
    }

    fn index_columns(&self, columns: &[&Column<D>]) -> IndexColumns<D> {
        let local: Vec<_> = columns.iter().map(|it| self.to_local(&it.data)).collect();
        let addresses: Vec<u64> = local.iter().map(Buffer::address).collect();
        let log = columns.first().map_or(0, |column| column.len.ilog2());
        IndexColumns {
            _columns: local,
            addresses: self.upload_u64(&addresses),
            log,
            count: (columns.len() as u64) << log,
        }
    }

    fn add_to_planes(
        &self,
        trees: &[WeightedColumns<'_, Column<D>>],
        rows: usize,
        planes: &Buffer<D>,
    ) {
        let mut indices = Vec::new();
        let mut factors = Vec::new();
        for tree in trees {
            indices.push(self.index_columns(&tree.columns));
            let (low, high) = tree.point.split_at(RUN_LOG);
            let mut low = TensorProduct::eq(low);
            low.scale *= tree.factor;
            factors.extend([low, TensorProduct::eq(high)]);
        }
        let factors = self.local_tensor_products(&factors);
        let job = |(indices, [low, high]): (&IndexColumns<D>, &[Ext<D>; 2])| WeightedRuns {
            columns: indices.addresses.address(),
            low: low.data.address(),
            high: high.data.address(),
            log: indices.log,
            runs: (indices.count >> RUN_LOG) as u32,
        };
        let jobs: Vec<_> = indices.iter().zip(factors.as_chunks().0).map(job).collect();
        let runs = jobs.iter().map(|it| u64::from(it.runs)).fold(0, u64::max);
        let blocks = (PLANES as u64 * runs.div_ceil(MIN_RUNS_PER_BLOCK)).min(MAX_TABLE_BLOCKS);
        let jobs = self.upload(cast_slice(&jobs));
        let [count, row_count] = [trees.len(), rows].map(|it| Arg::U32(it as u32));
        let args = [jobs.arg(), count, row_count, planes.arg()];
        self.launch_grid("index_histogram", blocks, 1 << RUN_LOG, WINDOW_BYTES, &args);
    }
}

impl<D: Device> IndexKernels<Self> for CudaBackend<D> {
    fn largest_index(&self, columns: &[&Column<D>]) -> u32 {
        let largest = self.zeros(1);
        let same_length = columns.chunk_by(|a, b| a.len == b.len);
        for columns in same_length.flat_map(|it| it.chunks(MAX_LAUNCH_INDICES.div_ceil(it[0].len)))
        {
            let indices = self.index_columns(columns);
            let n = indices.count / INDICES_PER_THREAD;
            let [log, runs] = [indices.log, n as u32].map(Arg::U32);
            let args = [indices.addresses.arg(), log, runs, largest.arg()];
            let blocks = n.div_ceil(THREADS_PER_BLOCK.into());
            self.launch_grid("largest_index", blocks, THREADS_PER_BLOCK, 0, &args);
        }
        largest.read_words(0, 1)[0]
    }

    fn entry_vectors(
        &self,
        columns: &[&Column<D>],
        mass: Mass,
        point: &[Coord],
        points: &Points,
    ) -> Result<Vec<[Ext<D>; 2]>, VerifyError> {
        let indices = self.index_columns(columns);
        let query_log = point.len() - summed_vars(point);
        let factors = self.upload_ext(&eq_vector(&points.resolve(&point[..query_log])?));
        let (table, table_rows) = self.weight_table(mass);
        let keys = indices.count >> query_log;
        let out = self.buffer(2 * EXT_BYTES * keys as usize);
        let args = [
            indices.addresses.arg(),
            Arg::U32(indices.log),
            Arg::U32(keys as u32),
            Arg::U32(query_log as u32),
            factors.arg(),
            table.arg(),
            table_rows,
            out.arg(),
        ];
        let blocks = keys.div_ceil(1 << RUN_LOG).min(MAX_TABLE_BLOCKS);
        self.launch_grid("entry_vectors", blocks, 1 << RUN_LOG, table.len(), &args);
        let len = 1 << summed_vars(point);
        let vector = |number: usize| {
            let data = out.slice(EXT_BYTES * len * number, EXT_BYTES * len);
            self.shard_if_long(Ext { data, len })
        };
        let both = |column: usize| [2 * column, 2 * column + 1].map(vector);
        Ok((0..columns.len()).map(both).collect())
    }

    fn add_to_histogram(&self, trees: &[WeightedColumns<'_, Column<D>>], histogram: &mut [QM31]) {
        let rows = histogram.len();
        let planes = self.zeros(PLANES * rows);
        for trees in trees.chunks(MAX_LAUNCH_INDICES >> MAX_TREE_LOG) {
            self.add_to_planes(trees, rows, &planes);
        }
        let words = planes.read_words(0, PLANES * rows);
        for (x, row) in histogram.iter_mut().enumerate() {
            let coordinate = |plane: usize| M31::reduce(words[plane * rows + x].into());
            *row += QM31::from_m31_array(std::array::from_fn(coordinate));
        }
    }

    fn weighted_tree(
        &self,
        columns: &[&Column<D>],
        beta: QM31,
        odd_weights: &[QM31],
    ) -> Vec<Fractions<D>> {
        self.weighted_layers(columns, beta, odd_weights)
    }

    fn fractions(&self, numerators: &[QM31], denominators: &[QM31]) -> Fractions<D> {
        let count = numerators.len();
        let layer = self.empty_fractions(NumeratorField::Ext, count, count.ilog2() as usize);
        for (buffer, values) in [
            (layer.numerators(), numerators),
            (layer.denominators(), denominators),
        ] {
            buffer.write(0, cast_slice(&ext_to_words(values)));
        }
        layer.into()
    }
}
