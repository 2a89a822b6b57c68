//! Computes the [`SumTable`]s of a stage of a sumcheck, with one wait for all of them.
//!
//! A linear sum gets a table over six variables. Any other gets a Gram matrix over three, and a cubic
//! sum one more for each row of a run, at which it reads its third factors.

use super::CudaBackend;
use super::binding::{Binding, RowVector};
use super::jobs::{Jobs, MIN_THREAD_COST};
use super::launch::{Buffer, Column, EXT_BYTES, Ext, WARP_SIZE, coordinates, ext_from_words};
use super::layout::NO_SOURCE;
use super::monomials::GroupedMonomials;
use super::sums::{TOTAL_BYTES, reduce_total};
use super::vectors::TensorProduct;
use crate::device::Device;
use bytemuck::{Pod, Zeroable, cast_slice, cast_slice_mut};
use obelysk_protocol::field::QM31;
use obelysk_shard::kernels::stages::{MonomialSum, STAGE_ROUNDS, StageKernels, SumTable};
use std::collections::BTreeMap;
use std::ops::Range;

/// Number of variables of a linear sum's table.
pub(super) const LINEAR_ROUNDS: usize = 2 * STAGE_ROUNDS;
/// Number of entries that a kernel computes for a table, as in `sum_tables.cu`.
const TABLE_ENTRIES: usize = 1 << LINEAR_ROUNDS;
/// Bytes of a vector that a step of a linear table reads. They pay for its coefficient's product.
const LINEAR_STEP_BYTES: usize = 32 << 10;
/// Number of warps over which the work of a launch is spread: a few times as many as the largest GPU
/// runs at once. Each ends with atomic additions to a whole table.
const TARGET_SHARES: usize = 8192;
/// Maximum number of steps whose products of bytes fit in 32 bits.
const MAX_SHARE_STEPS: usize = 128;

/// The sum over `x` of `eq(point, x)` times monomials, whose vectors are all in one field.
pub(super) struct RowSum<'a, D: Device> {
    pub(super) point: &'a [QM31],
    pub(super) vectors: Vec<&'a RowVector<D>>,
    pub(super) monomials: &'a GroupedMonomials,
}

impl<D: Device> RowSum<'_, D> {
    pub(super) fn rows(&self) -> usize {
        1 << self.point.len()
    }

    /// Returns the number of axes of the table. Constants and vectors that repeat need those of a Gram matrix.
    fn axes(&self) -> usize {
        let last_row = (self.rows() - 1) as u32;
        let is_full = |vector: &&RowVector<D>| last_row & !vector.row_bits == 0;
        let has_constant = || self.monomials.factors.contains(&NO_SOURCE);
        match self.monomials.degree() {
            1 if self.vectors.iter().all(is_full) && !has_constant() => 1,
            degree => degree.max(2),
        }
    }

    /// Returns the number of variables of the table.
    pub(super) fn table_vars(&self) -> usize {
        let max = match self.axes() {
            1 => LINEAR_ROUNDS,
            _ => STAGE_ROUNDS,
        };
        self.point.len().min(max)
    }

    /// Returns the number of the kernels' tables that this sum needs.
    fn table_count(&self) -> usize {
        1 + (usize::from(self.axes() == 3) << self.table_vars())
    }

    /// Builds the table from the entries of all [`Self::table_count`] tables of the kernels.
    fn table(&self, entries: &[QM31]) -> SumTable {
        let axes = self.axes();
        let vars = self.table_vars();
        let entry = |index: usize| {
            let along = |axis: usize| (index >> (axis * vars)) % (1 << vars);
            let offset = along(0) + (along(1) << STAGE_ROUNDS);
            match axes {
                // Monomials of a lower degree are constant along the third axis.
                3 => entries[offset] + entries[offset + TABLE_ENTRIES * (1 + along(2))],
                _ => entries[offset],
            }
        };
        let entries = (0..1 << (axes * vars)).map(entry).collect();
        SumTable::new(&self.point[..vars], axes, entries)
    }
}

/// The rows of a sum that one GPU works on.
pub(super) struct SumPart<'a, D: Device> {
    pub(super) sum: &'a RowSum<'a, D>,
    pub(super) rows: Range<usize>,
}

/// Vectors that are so short after a binding that the host receives them along with the tables.
pub(super) struct Tails<'a, D: Device> {
    pub(super) vectors: &'a [&'a RowVector<D>],
    pub(super) challenges: &'a [QM31],
}

impl<D: Device> Tails<'_, D> {
    pub(super) fn none() -> Self {
        Self {
            vectors: &[],
            challenges: &[],
        }
    }
}

/// The results of a stage.
#[derive(Default)]
pub(super) struct StageValues<T> {
    pub(super) tables: Vec<T>,
    /// The bound [`Tails`], end to end.
    pub(super) tails: Vec<QM31>,
}

/// `RowVector` in `sum_tables.cu` must match.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct VectorAccess {
    data: u64,
    row_bits: u32,
    gap: u32,
}

/// `TableJob` in `sum_tables.cu` must match, and describes the fields.
#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
struct TableJob {
    vectors: u64,
    groups: u64,
    coefs: u64,
    factors: u64,
    weights: u64,
    totals: u64,
    first_row: u32,
    runs: u32,
    steps: u32,
    ranges: u32,
    step_runs: u32,
    shares: u32,
    row_in_run: u32,
    /// The time of a step, relative to those of the same kernel.
    step_cost: u32,
}

/// The jobs of a stage on one GPU.
struct TableJobs<'a, D: Device> {
    gpu: &'a CudaBackend<D>,
    by_kernel: BTreeMap<&'static str, Vec<TableJob>>,
    /// The buffers that the jobs point into, held to keep them alive.
    buffers: Vec<Buffer<D>>,
}

impl<D: Device> TableJobs<'_, D> {
    fn hold(&mut self, buffer: Buffer<D>) -> u64 {
        let address = buffer.address();
        self.buffers.push(buffer);
        address
    }

    /// Describes a vector for reading in these rows. Of a long one, a GPU fetches only its own.
    fn access(&mut self, vector: &RowVector<D>, part: &SumPart<'_, D>) -> VectorAccess {
        let row_bits = vector.row_bits;
        let range = if row_bits as usize == part.sum.rows() - 1 {
            part.rows.clone()
        } else {
            0..vector.len_after(0)
        };
        let [start, end] = [range.start, range.end].map(|i| i * vector.element_bytes());
        let address = self.hold(self.gpu.local_range(&vector.data, start..end));
        let high_bits = row_bits.unbounded_shr(row_bits.trailing_ones());
        VectorAccess {
            data: address.wrapping_sub(start as u64),
            row_bits,
            gap: high_bits.trailing_zeros() % u32::BITS,
        }
    }

    /// Adds the jobs that add a part's tables to those at the address `totals`.
    fn push(&mut self, part: &SumPart<'_, D>, weights: &Ext<D>, totals: u64) {
        let (gpu, sum) = (self.gpu, part.sum);
        let GroupedMonomials {
            groups,
            coefs,
            factors,
        } = sum.monomials;
        let vectors: Vec<_> = sum.vectors.iter().map(|v| self.access(v, part)).collect();
        let job = TableJob {
            vectors: self.hold(gpu.upload(cast_slice(&vectors))),
            coefs: self.hold(gpu.upload_ext(coefs)),
            factors: self.hold(gpu.constant(cast_slice(factors))),
            weights: weights.data.address(),
            totals,
            first_row: part.rows.start as u32,
            runs: weights.len as u32,
            ..TableJob::default()
        };
        let with_steps = |count: usize, step_runs: usize, job: TableJob| TableJob {
            steps: (count * weights.len.div_ceil(step_runs)) as u32,
            ranges: weights.len.div_ceil(step_runs) as u32,
            step_runs: step_runs as u32,
            ..job
        };
        let [linear, gram] = match sum.vectors.first() {
            Some(vector) if vector.is_ext => ["linear_tables_ext", "gram_tables_ext"],
            _ => ["linear_tables_base", "gram_tables_base"],
        };
        if sum.axes() == 1 {
            let step_runs = LINEAR_STEP_BYTES / TABLE_ENTRIES / sum.vectors[0].element_bytes();
            let job = TableJob {
                row_in_run: (1 << sum.table_vars()) - 1,
                step_cost: 16 + step_runs.min(weights.len) as u32,
                ..with_steps(coefs.len(), step_runs, job)
            };
            return self.by_kernel.entry(linear).or_default().push(job);
        }
        let first_group = self.hold(gpu.constant(cast_slice(groups)));
        // The cubic groups come first.
        let cubic = groups.partition_point(|group| group.common[1] != NO_SOURCE);
        for table in 0..sum.table_count() {
            let (before, own) = match table {
                0 => groups.split_at(cubic),
                _ => (&groups[..0], &groups[..cubic]),
            };
            let terms: u32 = own.iter().map(|group| group.end - group.first).sum();
            let job = TableJob {
                groups: first_group + size_of_val(before) as u64,
                totals: totals + (table * TABLE_ENTRIES * TOTAL_BYTES) as u64,
                row_in_run: table.saturating_sub(1) as u32,
                step_cost: 2 + 2 * terms / own.len().max(1) as u32,
                ..with_steps(own.len(), WARP_SIZE as usize, job)
            };
            self.by_kernel.entry(gram).or_default().push(job);
        }
    }

    fn launch(self) {
        let cost = |job: &TableJob| job.steps as usize * job.step_cost as usize;
        for (&kernel, all) in &self.by_kernel {
            let share_cost = all.iter().map(cost).sum::<usize>() / TARGET_SHARES + 1;
            let mut jobs = Jobs::default();
            for job in all {
                let steps = job.steps as usize;
                let shares = (cost(job) / share_cost).clamp(steps.div_ceil(MAX_SHARE_STEPS), steps);
                let job = TableJob {
                    shares: shares as u32,
                    ..*job
                };
                jobs.push(job, shares * WARP_SIZE as usize, MIN_THREAD_COST as usize);
            }
            self.gpu.launch_jobs(kernel, &jobs, &[]);
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Computes the tables of sums on this GPU or on its group.
    pub(super) fn stage_values(
        &self,
        sums: &[RowSum<'_, D>],
        tails: &Tails<'_, D>,
    ) -> StageValues<SumTable> {
        let on_one_gpu = || {
            let parts = sums.iter().map(|sum| SumPart {
                sum,
                rows: 0..sum.rows(),
            });
            self.local_stage_values(&parts.collect::<Vec<_>>(), tails)
        };
        let group = self.group.as_ref();
        let values = group.map_or_else(on_one_gpu, |group| group.stage_values(sums, tails));
        let tables = sums.iter().zip(&values.tables);
        StageValues {
            tables: tables.map(|(sum, entries)| sum.table(entries)).collect(),
            tails: values.tails,
        }
    }

    /// Computes the entries of the kernels' tables for each part.
    pub(super) fn local_stage_values(
        &self,
        parts: &[SumPart<'_, D>],
        tails: &Tails<'_, D>,
    ) -> StageValues<Vec<QM31>> {
        let whole = |&vector| Binding::whole(vector, tails.challenges.len());
        let bindings: Vec<_> = tails.vectors.iter().map(whole).collect();
        let tail_len: usize = bindings.iter().map(|binding| binding.range.len()).sum();
        let table_count: usize = parts.iter().map(|part| part.sum.table_count()).sum();
        let table_bytes = table_count * TABLE_ENTRIES * TOTAL_BYTES;
        let mut results = vec![0u64; (table_bytes + EXT_BYTES * tail_len) / size_of::<u64>()];
        if results.is_empty() {
            return StageValues::default();
        }
        let out = self.zeros(2 * results.len());
        let mut jobs = TableJobs {
            gpu: self,
            by_kernel: BTreeMap::new(),
            buffers: Vec::new(),
        };
        let mut address = out.address();
        let weights = self.run_weights(parts);
        for (part, weights) in parts.iter().zip(&weights) {
            jobs.push(part, weights, address);
            address += (part.sum.table_count() * TABLE_ENTRIES * TOTAL_BYTES) as u64;
        }
        jobs.launch();
        let mut outputs = Vec::new();
        for binding in &bindings {
            outputs.push(address);
            address += (EXT_BYTES * binding.range.len()) as u64;
        }
        self.launch_bindings(&bindings, tails.challenges, &outputs);
        out.read(0, cast_slice_mut(&mut results));
        let (totals, tails) = results.split_at(table_bytes / size_of::<u64>());
        let (totals, _) = totals.as_chunks::<{ 4 * TABLE_ENTRIES }>();
        let mut entries = totals.iter().flat_map(|table| {
            let total = |i: usize| std::array::from_fn(|c| table[c * TABLE_ENTRIES + i]);
            (0..TABLE_ENTRIES).map(total).map(reduce_total)
        });
        let tables = parts.iter().map(|part| {
            let count = part.sum.table_count() * TABLE_ENTRIES;
            entries.by_ref().take(count).collect()
        });
        StageValues {
            tables: tables.collect(),
            tails: ext_from_words(cast_slice(tails)),
        }
    }

    /// Returns the eq weights of each part's runs. Parts with equal weights share them.
    fn run_weights(&self, parts: &[SumPart<'_, D>]) -> Vec<Ext<D>> {
        let mut products = Vec::new();
        let mut known = BTreeMap::new();
        let index = |SumPart { sum, rows }: &SumPart<'_, D>| {
            let vars = sum.table_vars();
            let point = &sum.point[vars..];
            let range = rows.start >> vars..rows.end >> vars;
            let words: Vec<_> = point.iter().map(|&z| coordinates(z)).collect();
            *known
                .entry((words, range.start, range.end))
                .or_insert_with(|| {
                    products.push(TensorProduct {
                        range,
                        ..TensorProduct::eq(point)
                    });
                    products.len() - 1
                })
        };
        let indices: Vec<usize> = parts.iter().map(index).collect();
        let weights = self.local_tensor_products(&products);
        let shared = |&i: &usize| Ext {
            data: weights[i].data.clone(),
            len: weights[i].len,
        };
        indices.iter().map(shared).collect()
    }

    fn monomial_tables<'a, V>(&self, sums: &[MonomialSum<'a, V>]) -> Vec<SumTable>
    where
        RowVector<D>: From<&'a V>,
    {
        let group = |sum: &MonomialSum<'a, V>| {
            let key = |factor: &&'a V| std::ptr::from_ref(*factor).addr();
            let (monomials, factors) = GroupedMonomials::new(&sum.terms, key);
            (
                monomials,
                factors.into_iter().map(RowVector::from).collect(),
            )
        };
        let grouped: Vec<(GroupedMonomials, Vec<RowVector<D>>)> = sums.iter().map(group).collect();
        let sums = sums.iter().zip(&grouped);
        let sums = sums.map(|(sum, (monomials, vectors))| RowSum {
            point: &sum.point,
            vectors: vectors.iter().collect(),
            monomials,
        });
        let sums: Vec<_> = sums.collect();
        self.stage_values(&sums, &Tails::none()).tables
    }
}

impl<D: Device> StageKernels<Self> for CudaBackend<D> {
    fn column_tables(&self, sums: &[MonomialSum<'_, Column<D>>]) -> Vec<SumTable> {
        self.monomial_tables(sums)
    }

    fn vector_tables(&self, sums: &[MonomialSum<'_, Ext<D>>]) -> Vec<SumTable> {
        self.monomial_tables(sums)
    }

    fn bind_stage(&self, vectors: &mut [&mut Ext<D>], challenges: &[QM31]) {
        let unbound: Vec<_> = vectors.iter().map(|v| &**v).collect();
        let bound = self.bind_vectors(&unbound, challenges);
        for (vector, bound) in vectors.iter_mut().zip(bound) {
            **vector = bound;
        }
    }
}
