//! Binds the lowest variables of columns and vectors to challenges: several variables and many
//! vectors in one launch.

use super::CudaBackend;
use super::jobs::Jobs;
use super::launch::{Buffer, Column, EXT_BYTES, Ext, WARP_SIZE, ext_to_words};
use super::vectors::BASE_PRODUCT_COST;
use crate::device::Device;
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::field::{M31, QM31, eq_vector};
use std::collections::BTreeMap;
use std::ops::Range;

/// log2 of the number of words that a lane sums before lanes add up their sums.
const LANE_WORDS_LOG: u32 = 4;
/// Number of outputs that a thread works on at once, as in `binding.cu`.
const THREAD_OUTPUTS: usize = 4;
/// The elements that have a single coordinate 1.
const BASIS: [QM31; 4] = [
    QM31::from_u32_unchecked(1, 0, 0, 0),
    QM31::from_u32_unchecked(0, 1, 0, 0),
    QM31::from_u32_unchecked(0, 0, 1, 0),
    QM31::from_u32_unchecked(0, 0, 0, 1),
];

/// The values of a factor in the rows of a sum. They are stored only for the bits of a row on which
/// they depend, so short columns and parameters are never expanded.
pub(super) struct RowVector<D: Device> {
    pub(super) data: Buffer<D>,
    /// The bits of a row that form the index: the lowest, and at most one further range.
    pub(super) row_bits: u32,
    pub(super) is_ext: bool,
}

impl<D: Device> From<&Column<D>> for RowVector<D> {
    fn from(column: &Column<D>) -> Self {
        Self {
            data: column.data.clone(),
            row_bits: (column.len - 1) as u32,
            is_ext: false,
        }
    }
}

impl<D: Device> From<&Ext<D>> for RowVector<D> {
    fn from(vector: &Ext<D>) -> Self {
        Self {
            data: vector.data.clone(),
            row_bits: (vector.len - 1) as u32,
            is_ext: true,
        }
    }
}

impl<D: Device> RowVector<D> {
    /// Returns the number of elements once `vars` variables of the rows are bound.
    pub(super) fn len_after(&self, vars: usize) -> usize {
        1 << (self.row_bits >> vars).count_ones()
    }

    pub(super) fn element_bytes(&self) -> usize {
        if self.is_ext {
            EXT_BYTES
        } else {
            size_of::<M31>()
        }
    }
}

/// A range of the vector that a binding gives.
pub(super) struct Binding<'a, D: Device> {
    pub(super) vector: &'a RowVector<D>,
    pub(super) range: Range<usize>,
}

impl<'a, D: Device> Binding<'a, D> {
    /// Describes the whole result of binding `vars` variables.
    pub(super) fn whole(vector: &'a RowVector<D>, vars: usize) -> Self {
        let range = 0..vector.len_after(vars);
        Self { vector, range }
    }
}

/// `BindingJob` in `binding.cu` must match, and describes the fields.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub(super) struct BindingJob {
    from: u64,
    to: u64,
    weights: u64,
    count: u32,
    words_log: u16,
    lanes_log: u16,
}

impl Jobs<BindingJob> {
    /// Adds the inner products of `count` runs of `2^words_log` words with the same weights.
    pub(super) fn push_runs(
        &mut self,
        from: u64,
        to: u64,
        weights: u64,
        count: usize,
        words_log: u32,
    ) {
        let lanes_log = (words_log.saturating_sub(LANE_WORDS_LOG)).min(WARP_SIZE.ilog2());
        let job = BindingJob {
            from,
            to,
            weights,
            count: count as u32,
            words_log: words_log as u16,
            lanes_log: lanes_log as u16,
        };
        let cost = (THREAD_OUTPUTS * BASE_PRODUCT_COST) << (words_log - lanes_log);
        self.push(job, count.div_ceil(THREAD_OUTPUTS) << lanes_log, cost);
    }
}

impl<D: Device> CudaBackend<D> {
    /// Binds the lowest variables of vectors. One with fewer variables ignores the last challenges.
    pub(super) fn bind_vectors(&self, vectors: &[&Ext<D>], challenges: &[QM31]) -> Vec<Ext<D>> {
        let vectors: Vec<RowVector<D>> = vectors.iter().map(|&v| v.into()).collect();
        self.bind_rows(&vectors.iter().collect::<Vec<_>>(), challenges)
    }

    /// Binds the lowest variables of the rows, on this GPU or on its group.
    pub(super) fn bind_rows(&self, vectors: &[&RowVector<D>], challenges: &[QM31]) -> Vec<Ext<D>> {
        if let Some(group) = &self.group {
            return group.bind_rows(vectors, challenges);
        }
        let whole = vectors.iter().map(|v| Binding::whole(v, challenges.len()));
        self.bind_local(&whole.collect::<Vec<_>>(), challenges)
    }

    /// Computes bindings on this GPU.
    pub(super) fn bind_local(
        &self,
        bindings: &[Binding<'_, D>],
        challenges: &[QM31],
    ) -> Vec<Ext<D>> {
        let bound = self.empty_vectors(bindings.iter().map(|binding| binding.range.len()));
        let outputs: Vec<u64> = bound.iter().map(|v| v.data.address()).collect();
        self.launch_bindings(bindings, challenges, &outputs);
        bound
    }

    /// Writes the result of each binding to its address.
    pub(super) fn launch_bindings(
        &self,
        bindings: &[Binding<'_, D>],
        challenges: &[QM31],
        outputs: &[u64],
    ) {
        let mut jobs = Jobs::default();
        let mut weights = BTreeMap::new();
        // An input that had to be copied to this GPU must live until the launch.
        let mut inputs = Vec::new();
        for (Binding { vector, range }, &to) in bindings.iter().zip(outputs) {
            let bits = vector.row_bits & ((1 << challenges.len()) - 1);
            let weights = weights
                .entry((bits, vector.is_ext))
                .or_insert_with(|| self.word_weights(challenges, bits, vector.is_ext));
            let run_bytes = vector.element_bytes() << bits.count_ones();
            let from =
                self.local_range(&vector.data, run_bytes * range.start..run_bytes * range.end);
            let words_log = (run_bytes / size_of::<M31>()).ilog2();
            jobs.push_runs(
                from.address(),
                to,
                weights.address(),
                range.len(),
                words_log,
            );
            inputs.push(from);
        }
        self.launch_jobs("bind_runs", &jobs, &[]);
    }

    /// Uploads the weight of each word in a run that depends on these `bits` of the row.
    fn word_weights(&self, challenges: &[QM31], bits: u32, is_ext: bool) -> Buffer<D> {
        let used = (0..challenges.len()).filter(|bit| bits >> bit & 1 == 1);
        let mut weights = eq_vector(&used.map(|bit| challenges[bit]).collect::<Vec<_>>());
        if is_ext {
            let of_coordinates = |&weight: &QM31| BASIS.map(|unit| weight * unit);
            weights = weights.iter().flat_map(of_coordinates).collect();
        }
        self.upload(cast_slice(&ext_to_words(&weights)))
    }
}
