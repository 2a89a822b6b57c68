//! Operations on sharded vectors. Each GPU builds, binds and sums its own shard, and the host adds
//! up the partial sums of a sumcheck round.

use super::super::CudaBackend;
use super::super::binding::{Binding, RowVector};
use super::super::launch::{Buffer, Column, EXT_BYTES, Ext, Placement};
use super::super::sum_tables::LINEAR_ROUNDS;
use super::super::vectors::TensorProduct;
use super::GpuGroup;
use crate::device::Device;
use bytemuck::cast_slice;
use obelysk_protocol::field::QM31;
use obelysk_shard::kernels::proof::{Evals, ProofKernels as _, Sum};
use std::ops::Range;

/// The GPUs that build a vector.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spread {
    FirstGpu,
    Sharded,
    Replicated,
}

/// An item on which a GPU works.
struct Assigned<'a, T> {
    item: &'a T,
    /// The GPU's number if it has a shard of the item, or `None` if it has all of it.
    shard: Option<usize>,
}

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

    /// Builds one vector for each item, on the GPUs that `spread` names. `build` receives a GPU and
    /// its items, and returns their vectors or shards in order.
    fn build_vectors<T: Sync>(
        &self,
        items: &[T],
        spread: impl Fn(&T) -> Spread + Sync,
        build: impl Fn(&CudaBackend<D>, &[Assigned<'_, T>]) -> Vec<Ext<D>> + Sync,
    ) -> Vec<Ext<D>> {
        let mut per_gpu = self.map_parallel(|i, gpu| {
            let assign = |item| {
                let shard = (spread(item) == Spread::Sharded).then_some(i);
                (i == 0 || spread(item) != Spread::FirstGpu).then_some(Assigned { item, shard })
            };
            build(gpu, &items.iter().filter_map(assign).collect::<Vec<_>>()).into_iter()
        });
        let vector = |item| {
            if spread(item) == Spread::FirstGpu {
                return per_gpu[0].next();
            }
            let parts: Vec<_> = per_gpu.iter_mut().filter_map(Iterator::next).collect();
            let buffers = parts.iter().map(|part| part.data.clone()).collect();
            Some(if spread(item) == Spread::Sharded {
                Ext {
                    data: Buffer::from_shards(buffers),
                    len: parts.iter().map(|shard| shard.len).sum(),
                }
            } else {
                Ext {
                    data: Buffer::from_copies(buffers),
                    len: parts[0].len,
                }
            })
        };
        items.iter().filter_map(vector).collect()
    }

    /// Returns a GPU's range among `len` elements, or all of them if `shard` is `None`.
    fn assigned_range(&self, shard: Option<usize>, len: usize) -> Range<usize> {
        shard.map_or(0..len, |i| self.shard_range(i, len))
    }

    /// Returns a GPU's shard of a vector, or the whole vector on the first GPU if `shard` is
    /// `None`.
    fn assigned_vector(&self, shard: Option<usize>, v: &Ext<D>) -> Ext<D> {
        shard.map_or_else(|| self.gpus[0].to_local_ext(v), |i| self.vector_shard(i, v))
    }

    /// Like [`Self::assigned_vector`], for a column.
    fn assigned_column(&self, shard: Option<usize>, column: &Column<D>) -> Column<D> {
        shard.map_or_else(
            || self.gpus[0].to_local_column(column),
            |i| self.column_shard(i, column),
        )
    }

    /// Computes whole tensor products, the long ones as sharded vectors.
    pub(in super::super) fn tensor_products(&self, products: &[TensorProduct]) -> Vec<Ext<D>> {
        let spread = |product: &TensorProduct| {
            if self.should_shard(product.range.len()) {
                Spread::Sharded
            } else {
                Spread::FirstGpu
            }
        };
        self.build_vectors(products, spread, |gpu, assigned| {
            let part = |&Assigned { item, shard }: &Assigned<'_, TensorProduct>| TensorProduct {
                range: self.assigned_range(shard, item.range.len()),
                ..item.clone()
            };
            gpu.local_tensor_products(&assigned.iter().map(part).collect::<Vec<_>>())
        })
    }

    /// Sharded version of [`CudaBackend::local_sparse_vector`].
    pub(in super::super) fn sparse_vector(&self, len: usize, entries: &[(usize, QM31)]) -> Ext<D> {
        let shard = |i, gpu: &CudaBackend<D>| {
            gpu.local_sparse_vector(self.shard_range(i, len), entries)
                .data
        };
        Ext {
            data: Buffer::from_shards(self.map_sequential(shard)),
            len,
        }
    }

    fn has_sharded_pairs(&self, v: &Ext<D>) -> bool {
        v.data.is_sharded() && v.len >> self.units_log >= 2
    }

    /// Binds the lowest variables of vectors where they are stored. Those whose units have become
    /// shorter than a stage's runs move to the first GPU.
    pub(in super::super) fn bind_rows(
        &self,
        vectors: &[&RowVector<D>],
        challenges: &[QM31],
    ) -> Vec<Ext<D>> {
        let len = |vector: &RowVector<D>| vector.len_after(challenges.len());
        let spread = |vector: &&RowVector<D>| match vector.data.placement {
            Placement::Sharded(_) if len(vector) >> self.units_log > 0 => Spread::Sharded,
            Placement::Replicated(_) => Spread::Replicated,
            _ => Spread::FirstGpu,
        };
        let mut bound = self.build_vectors(vectors, spread, |gpu, assigned| {
            let bindings = assigned.iter().map(|&Assigned { item, shard }| Binding {
                vector: item,
                range: self.assigned_range(shard, len(item)),
            });
            gpu.bind_local(&bindings.collect::<Vec<_>>(), challenges)
        });
        let is_short = |v: &Ext<D>| v.len >> (self.units_log + LINEAR_ROUNDS) == 0;
        let short = bound
            .iter_mut()
            .filter(|v| v.data.is_sharded() && is_short(v));
        self.merge_shards(short.collect());
        bound
    }

    /// Moves short sharded vectors to the first GPU, with one download from each GPU.
    fn merge_shards(&self, vectors: Vec<&mut Ext<D>>) {
        if vectors.is_empty() {
            return;
        }
        let mut per_gpu = self.map_parallel(|i, gpu| {
            let shards: Vec<_> = vectors
                .iter()
                .map(|v| self.vector_shard(i, v).data)
                .collect();
            let packed = gpu.concatenate_local(&shards);
            packed.read_words(0, packed.len() / 4).into_iter()
        });
        let mut words: Vec<u32> = Vec::new();
        for v in &vectors {
            for (i, gpu_words) in per_gpu.iter_mut().enumerate() {
                words.extend(gpu_words.take(4 * self.shard_range(i, v.len).len()));
            }
        }
        let merged = self.gpus[0].upload(cast_slice(&words));
        let mut offset = 0;
        for v in vectors {
            v.data = merged.slice(offset, EXT_BYTES * v.len);
            offset += EXT_BYTES * v.len;
        }
    }

    /// Checks whether a sum is computed over shards. The first GPU computes all other sums.
    fn is_sharded_sum(&self, sum: &Sum<'_, CudaBackend<D>>) -> bool {
        match sum {
            Sum::First(_) => false,
            Sum::Column(column, eq) => column.data.is_sharded() && column.len == eq.len,
            Sum::Product(factors, _) => factors.iter().any(|f| self.has_sharded_pairs(f)),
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
                .map(|(&s, operands)| operands.part_of(&sums[s]))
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
        let local = |v: &Ext<D>| self.assigned_vector(shard, v);
        let mut local_column = None;
        let vectors = match sum {
            Sum::First(v) => vec![Ext {
                data: first.local_range(&v.data, 0..EXT_BYTES),
                len: 1,
            }],
            Sum::Column(column, eq) => {
                local_column = Some(self.assigned_column(shard, column));
                vec![local(eq)]
            }
            Sum::Product(factors, _) => factors.iter().map(|f| local(f)).collect(),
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
    fn part_of<'a>(&'a self, sum: &Sum<'a, CudaBackend<D>>) -> Sum<'a, CudaBackend<D>> {
        let vectors = &self.vectors;
        match *sum {
            Sum::First(_) => Sum::First(&vectors[0]),
            Sum::Column(column, _) => {
                Sum::Column(self.column.as_ref().unwrap_or(column), &vectors[0])
            }
            Sum::Product(..) => Sum::Product(vectors.iter().collect(), None),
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
