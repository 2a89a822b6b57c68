//! Operations on sharded vectors. Each GPU builds, binds and sums its own shard, and the host adds
//! up the partial sums of a sumcheck round.

use super::super::CudaBackend;
use super::super::launch::{Buffer, Column, EXT_BYTES, Ext};
use super::super::vectors::{Halving, TensorProduct, WeightedTerm};
use super::GpuGroup;
use crate::device::Device;
use bytemuck::cast_slice;
use obelysk_protocol::field::QM31;
use obelysk_shard::kernels::proof::{Combination, Evals, ProofKernels as _, Sum};
use std::ops::Range;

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

    /// Builds one vector for each item. An item is sharded if `is_sharded` says so, and otherwise
    /// belongs to the first GPU. `build` receives a GPU and its items, and returns their vectors or
    /// shards in order.
    fn build_vectors<T: Sync>(
        &self,
        items: &[T],
        is_sharded: impl Fn(&T) -> bool + Sync,
        build: impl Fn(&CudaBackend<D>, &[Assigned<'_, T>]) -> Vec<Ext<D>> + Sync,
    ) -> Vec<Ext<D>> {
        let mut per_gpu = self.map_parallel(|i, gpu| {
            let assign = |item| {
                let shard = is_sharded(item).then_some(i);
                (i == 0 || shard.is_some()).then_some(Assigned { item, shard })
            };
            build(gpu, &items.iter().filter_map(assign).collect::<Vec<_>>()).into_iter()
        });
        let vector = |item| {
            if !is_sharded(item) {
                return per_gpu[0].next();
            }
            let shards: Vec<_> = per_gpu.iter_mut().filter_map(Iterator::next).collect();
            Some(Ext {
                len: shards.iter().map(|shard| shard.len).sum(),
                data: Buffer::from_shards(shards.into_iter().map(|shard| shard.data).collect()),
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
        let is_long = |product: &TensorProduct| self.should_shard(product.range.len());
        self.build_vectors(products, is_long, |gpu, assigned| {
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

    /// Computes linear combinations of columns, the long ones as sharded vectors.
    pub(in super::super) fn combine_columns(
        &self,
        combinations: &[Combination<'_, Column<D>>],
    ) -> Vec<Ext<D>> {
        let is_long = |c: &Combination<'_, Column<D>>| self.should_shard(1 << c.log_size);
        self.build_vectors(combinations, is_long, |gpu, assigned| {
            // A column that had to be copied to this GPU must live until the launch.
            let mut local_columns = Vec::new();
            let mut lens = Vec::new();
            let mut terms = Vec::new();
            for &Assigned { item, shard } in assigned {
                let term = |&(column, weight): &(&Column<D>, QM31)| {
                    let local = self.assigned_column(shard, column);
                    let term = WeightedTerm::new(local.data.address(), weight);
                    local_columns.push(local);
                    term
                };
                terms.push(item.terms.iter().map(term).collect());
                lens.push(self.assigned_range(shard, 1 << item.log_size).len());
            }
            gpu.combine_local_columns(&lens, terms)
        })
    }

    fn has_sharded_pairs(&self, v: &Ext<D>) -> bool {
        v.data.is_sharded() && v.len >> self.units_log >= 2
    }

    /// Halves vectors, and moves those that have become short to the first GPU.
    pub(in super::super) fn halve(&self, vectors: &[&Ext<D>], halving: Halving) -> Vec<Ext<D>> {
        let is_sharded = |v: &&Ext<D>| self.has_sharded_pairs(v);
        let mut halves = self.build_vectors(vectors, is_sharded, |gpu, assigned| {
            let local: Vec<_> = assigned
                .iter()
                .map(|a| self.assigned_vector(a.shard, a.item))
                .collect();
            gpu.halve_local(&local.iter().collect::<Vec<_>>(), halving)
        });
        // An eq vector is half as long as the vector that it weights.
        let min_len = match halving {
            Halving::Bind(_) => self.min_sharded_len(),
            Halving::DropLow => self.min_sharded_len() / 2,
        };
        let short = halves
            .iter_mut()
            .filter(|v| v.data.is_sharded() && v.len < min_len);
        self.merge_shards(short.collect());
        halves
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
            Sum::First(_) | Sum::ChipValue(_) => false,
            Sum::Column(column, eq) => column.data.is_sharded() && column.len == eq.len,
            Sum::Linear(_, vector) => self.has_sharded_pairs(vector),
            Sum::Product(factors, _) => factors.iter().any(|f| self.has_sharded_pairs(f)),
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
