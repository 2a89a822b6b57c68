//! Implements [`IndexKernels`], which prove attention weights from their indices. The layers of a
//! weighted tree are ordinary resident ones, so their sumchecks are those of LogUp.
//!
//! A group of GPUs runs these kernels on its first one, which fetches the sharded columns.

use super::CudaBackend;
use super::claim::{BlockTarget, Contraction};
use super::fractions::{Fractions, NumeratorField};
use super::launch::{Buffer, Column, Ext, ext_arg, ext_to_words};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::circuit::int16::Mass;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::{M31, ONE, P, QM31, eq_vector};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::indices::{IndexKernels, summed_vars};

/// Columns of one length on one GPU, as `indices.cu` reads them.
struct IndexColumns<D: Device> {
    /// The memory to which `addresses` points.
    _columns: Vec<Buffer<D>>,
    addresses: Buffer<D>,
    log: u32,
    count: u64,
}

impl<D: Device> CudaBackend<D> {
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

    /// Launches a kernel over all indices, whose first three arguments describe them.
    fn launch_over_indices(&self, kernel: &'static str, indices: &IndexColumns<D>, rest: &[Arg]) {
        let first = [
            indices.addresses.arg(),
            Arg::U32(indices.log),
            Arg::U64(indices.count),
        ];
        self.launch_over(kernel, indices.count, &[&first, rest].concat());
    }
}

impl<D: Device> IndexKernels<Self> for CudaBackend<D> {
    fn largest_index(&self, columns: &[&Column<D>]) -> u32 {
        let largest = self.buffer(size_of::<u32>());
        self.clear(&largest);
        let indices = self.index_columns(columns);
        self.launch_over_indices("largest_index", &indices, &[largest.arg()]);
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
        let tables = mass.exponentials();
        let [at, before] = tables.each_ref().map(|it| self.constant(cast_slice(it)));
        let column_bytes = size_of::<M31>() << indices.log;
        let entries = self.buffer(2 * columns.len() * column_bytes);
        let last_row = Arg::U32(tables[0].len() as u32 - 1);
        let args = [at.arg(), before.arg(), last_row, entries.arg()];
        self.launch_over_indices("index_entries", &indices, &args);
        // From here on they are columns like any other.
        let contraction = |column: usize| {
            let mut contraction = Contraction::new(point, 1 << summed_vars(point));
            let whole = BlockTarget {
                offset: 0,
                weight: ONE,
            };
            contraction.add(entries.slice(column * column_bytes, column_bytes), whole);
            contraction
        };
        let contractions: Vec<_> = (0..2 * columns.len()).map(contraction).collect();
        let vectors = self.contract(&contractions, points)?.into_iter();
        let mut at: Vec<_> = vectors.map(|vector| self.shard_if_long(vector)).collect();
        let before = at.split_off(columns.len());
        Ok(at.into_iter().zip(before).map(<[_; 2]>::from).collect())
    }

    fn add_to_histogram(
        &self,
        columns: &[&Column<D>],
        point: &[QM31],
        factor: QM31,
        histogram: &mut [QM31],
    ) {
        let (low, high) = point.split_at(point.len() / 2);
        let low_log = Arg::U32(low.len() as u32);
        let high: Vec<QM31> = eq_vector(high).iter().map(|&it| it * factor).collect();
        let [low, high] =
            [eq_vector(low), high].map(|it| self.upload(cast_slice(&ext_to_words(&it))));
        let rows = self.buffer(histogram.len() * size_of::<[u64; 4]>());
        self.clear(&rows);
        let last_row = Arg::U32(histogram.len() as u32 - 1);
        let args = [low.arg(), high.arg(), low_log, last_row, rows.arg()];
        self.launch_over_indices("index_histogram", &self.index_columns(columns), &args);
        // A tree has far fewer than 2^32 leaves, so no sum is negative as a signed integer.
        let sums = rows.read_i64s(4 * histogram.len());
        for (row, sum) in histogram.iter_mut().zip(sums.as_chunks().0) {
            let reduced = sum.map(|it| M31::from_u32_unchecked((it % i64::from(P)) as u32));
            *row += QM31::from_m31_array(reduced);
        }
    }

    fn weighted_tree(
        &self,
        columns: &[&Column<D>],
        beta: QM31,
        odd_weights: &[QM31],
    ) -> Vec<Fractions<D>> {
        let indices = self.index_columns(columns);
        let count = indices.count as usize;
        let leaves = self.empty_fractions(NumeratorField::Ext, count, odd_weights.len());
        let [num, den] = leaves.output(0).args();
        let args = [ext_arg(beta), ext_arg(odd_weights[0]), num, den];
        self.launch_over_indices("weighted_leaves", &indices, &args);
        let mut layers = vec![leaves];
        for (below, &weight) in odd_weights[1..].iter().enumerate() {
            let parents = self.empty_parent(&layers[below]);
            let mut args = layers[below].args().to_vec();
            args.push(ext_arg(weight));
            args.extend(parents.output(0).args());
            self.launch_over("weighted_parents", parents.stored_len as u64, &args);
            layers.push(parents);
        }
        layers.into_iter().map(Fractions::from).collect()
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
