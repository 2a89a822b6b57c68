//! Operations on sharded vectors. Each GPU builds, binds and sums its own shard, and the host adds
//! up the partial sums of a sumcheck round.

use super::super::CudaBackend;
use super::super::launch::{Buffer, Column, EXT_BYTES, Ext};
use super::GpuGroup;
use crate::device::{Arg, Device};
use obelysk_protocol::field::{ONE, QM31};
use obelysk_shard::kernels::proof::{Evals, ProofKernels as _, Sum};

impl<D: Device> GpuGroup<D> {
    /// Returns a GPU's shard of a vector.
    fn vector_shard(&self, gpu: usize, v: &Ext<D>) -> Ext<D> {
        let data = self.gpus[gpu].local_range(&v.data, self.shard_range(gpu, EXT_BYTES * v.len));
        Ext {
            len: data.len() / EXT_BYTES,
            data,
        }
    }

    /// Returns a GPU's shard of a column.
    pub(super) fn column_shard(&self, gpu: usize, column: &Column<D>) -> Column<D> {
        let data = self.gpus[gpu].local_range(&column.data, self.shard_range(gpu, 4 * column.len));
        Column {
            len: data.len() / 4,
            data,
        }
    }

    fn build_vector(
        &self,
        len: usize,
        make_shard: impl Fn(usize, &CudaBackend<D>) -> Ext<D>,
    ) -> Ext<D> {
        Ext {
            data: Buffer::from_shards(self.map_sequential(|i, gpu| make_shard(i, gpu).data)),
            len,
        }
    }

    /// Sharded version of [`CudaBackend::tensor_product`].
    pub(in super::super) fn tensor_product(&self, scale: QM31, factors: &[[QM31; 2]]) -> Ext<D> {
        let low_log = (factors.len() / 2).min(factors.len() - self.units_log);
        let len = 1 << factors.len();
        self.build_vector(len, |i, gpu| {
            let low = gpu.tensor_product(scale, &factors[..low_log]);
            let high = gpu.tensor_product(ONE, &factors[low_log..]);
            let range = self.shard_range(i, len);
            let out = gpu.empty_ext(range.len());
            let n = range.len() as u64;
            let high = (high.data.arg_at(EXT_BYTES * (range.start >> low_log)), high);
            gpu.launch_over(
                "outer",
                n,
                &[
                    low.data.arg(),
                    high.0,
                    Arg::U32(low_log as u32),
                    Arg::U64(n),
                    out.data.arg(),
                ],
            );
            out
        })
    }

    /// Computes a linear combination of columns of `len` elements, as a sharded vector.
    pub(in super::super) fn combine_columns(
        &self,
        len: usize,
        terms: &[(&Column<D>, QM31)],
    ) -> Ext<D> {
        self.build_vector(len, |i, gpu| {
            let shards: Vec<_> = terms
                .iter()
                .map(|(column, _)| self.column_shard(i, column))
                .collect();
            gpu.combine_local_columns(
                self.shard_range(i, len).len(),
                &shards
                    .iter()
                    .zip(terms)
                    .map(|(c, t)| (c, t.1))
                    .collect::<Vec<_>>(),
            )
        })
    }

    /// Binds the lowest variable to `r`. Without `r`, drops the lowest variable from an eq vector,
    /// which is half as long as the vector that it weights.
    pub(in super::super) fn halve(&self, v: &Ext<D>, r: Option<QM31>) -> Ext<D> {
        let halve = |gpu: &CudaBackend<D>, v: &Ext<D>| {
            r.map_or_else(|| gpu.local_drop_low(v), |r| gpu.local_bind(v, r))
        };
        let first = &self.gpus[0];
        if v.len >> self.units_log < 2 {
            return halve(first, &first.to_local_ext(v));
        }
        let out = self.build_vector(v.len / 2, |i, gpu| halve(gpu, &self.vector_shard(i, v)));
        if out.len < self.min_sharded_len() >> usize::from(r.is_none()) {
            first.to_local_ext(&out)
        } else {
            out
        }
    }

    /// Checks whether a sum is computed over shards. The first GPU computes all other sums.
    fn is_sharded_sum(&self, sum: &Sum<'_, CudaBackend<D>>) -> bool {
        let has_sharded_pairs = |v: &Ext<D>| v.data.is_sharded() && v.len >> self.units_log >= 2;
        match sum {
            Sum::First(_) | Sum::ChipValue(_) => false,
            Sum::Column(column, eq) => column.data.is_sharded() && column.len == eq.len,
            Sum::Linear(_, vector) => has_sharded_pairs(vector),
            Sum::Product(factors, _) => factors.iter().any(|f| has_sharded_pairs(f)),
            Sum::Chip(chip, _) => !chip.shards.is_empty(),
        }
    }

    pub(in super::super) fn round_sums(&self, sums: &[Sum<'_, CudaBackend<D>>]) -> Vec<Evals> {
        let per_gpu = self.map_parallel(|i, gpu| {
            let assigned: Vec<usize> = (0..sums.len())
                .filter(|&s| i == 0 || self.is_sharded_sum(&sums[s]))
                .collect();
            let shard = |s: usize| self.is_sharded_sum(&sums[s]).then_some(i);
            let operands: Vec<_> = assigned
                .iter()
                .map(|&s| self.operands(shard(s), &sums[s]))
                .collect();
            let parts: Vec<_> = assigned
                .iter()
                .zip(&operands)
                .map(|(&s, operands)| operands.part_of(shard(s), &sums[s]))
                .collect();
            let values = gpu.local_sums(&parts);
            assigned.into_iter().zip(values).collect::<Vec<_>>()
        });
        let mut totals = vec![Evals::default(); sums.len()];
        for (s, values) in per_gpu.into_iter().flatten() {
            totals[s]
                .iter_mut()
                .zip(values)
                .for_each(|(sum, value)| *sum += value);
        }
        totals
    }

    /// Returns one GPU's shards of a sum's operands, or the entire operands on the first GPU if
    /// `shard` is `None`.
    fn operands(&self, shard: Option<usize>, sum: &Sum<'_, CudaBackend<D>>) -> Operands<D> {
        let first = &self.gpus[0];
        let local =
            |v: &Ext<D>| shard.map_or_else(|| first.to_local_ext(v), |i| self.vector_shard(i, v));
        let mut local_column = None;
        let vectors = match sum {
            Sum::First(v) => vec![Ext {
                data: first.local_range(&v.data, 0..EXT_BYTES),
                len: 1,
            }],
            Sum::Column(column, eq) => {
                local_column = Some(shard.map_or_else(
                    || first.to_local_column(column),
                    |i| self.column_shard(i, column),
                ));
                vec![local(eq)]
            }
            Sum::Linear(eq_weights, vector) => vec![local(eq_weights), local(vector)],
            Sum::Product(factors, _) => factors.iter().map(|f| local(f)).collect(),
            Sum::Chip(_, eq_weights) => vec![local(eq_weights)],
            Sum::ChipValue(_) => Vec::new(),
        };
        Operands {
            vectors,
            column: local_column,
        }
    }
}

/// The vectors and the column that a sum reads on one GPU.
struct Operands<D: Device> {
    vectors: Vec<Ext<D>>,
    column: Option<Column<D>>,
}

impl<D: Device> Operands<D> {
    /// Returns the part of `sum` that reads these operands.
    fn part_of<'a>(
        &'a self,
        shard: Option<usize>,
        sum: &Sum<'a, CudaBackend<D>>,
    ) -> Sum<'a, CudaBackend<D>> {
        let vectors = &self.vectors;
        match *sum {
            Sum::First(_) => Sum::First(&vectors[0]),
            Sum::Column(column, _) => {
                Sum::Column(self.column.as_ref().unwrap_or(column), &vectors[0])
            }
            Sum::Linear(..) => Sum::Linear(&vectors[0], &vectors[1]),
            Sum::Product(..) => Sum::Product(vectors.iter().collect(), None),
            Sum::Chip(chip, _) => Sum::Chip(shard.map_or(chip, |i| &chip.shards[i]), &vectors[0]),
            Sum::ChipValue(chip) => Sum::ChipValue(chip),
        }
    }
}

impl<D: Device> CudaBackend<D> {
    pub(in super::super) fn to_local_ext(&self, v: &Ext<D>) -> Ext<D> {
        Ext {
            data: self.to_local(&v.data),
            len: self.len(v),
        }
    }

    pub(in super::super) fn to_local_column(&self, column: &Column<D>) -> Column<D> {
        Column {
            data: self.to_local(&column.data),
            len: column.len,
        }
    }

    /// Shards a vector from this GPU over the group, if the vector is long enough.
    pub(in super::super) fn shard_if_long(&self, v: Ext<D>) -> Ext<D> {
        match self.group_for_len(v.len) {
            Some(group) => Ext {
                data: group.shard_buffer(&v.data),
                len: v.len,
            },
            None => v,
        }
    }
}
