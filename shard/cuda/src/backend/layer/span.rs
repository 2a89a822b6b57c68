//! Shortens and merges the witnesses of layers without copying them to the host. In a GPU group, the
//! first GPU computes the layers, and only the merged witness is distributed.

use super::super::CudaBackend;
use super::super::jobs::Jobs;
use super::super::launch::Column;
use super::column_store::allocate_witness;
use crate::device::Device;
use bytemuck::{Pod, Zeroable};
use obelysk_protocol::circuit::merge::MergedCircuit;
use obelysk_protocol::circuit::short_block::{DroppedVariables, ShortCircuit};
use obelysk_shard::kernels::groups::SpanKernels;
use obelysk_shard::kernels::layer::WitnessBuffers;
use std::ops::Range;

/// Instructions that a thread needs to add four values of one source.
const SOURCE_COST: usize = 20;

/// A column of the merged witness. Must match `span.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct MergeJob {
    out: u64,
    n: u64,
    dropped: u64,
    first_source: u32,
    source_count: u32,
}

/// The columns that add up to one column of a new witness.
#[derive(Clone, Default)]
struct Sources {
    addresses: Vec<u64>,
    dropped: DroppedVariables,
}

impl<D: Device> SpanKernels<Self> for CudaBackend<D> {
    fn layer_backend(&self) -> Self {
        Self {
            input_state: self.input_state.clone(),
            retained_span: self.retained_span.clone(),
            ..self.first_member()
        }
    }

    fn later_layer_backend(&self) -> Self {
        Self {
            input_state: None,
            ..self.layer_backend()
        }
    }

    fn layer_weights(&self, weights: &Column<D>, digits: usize, range: Range<usize>) -> Column<D> {
        if !weights.data.is_sharded() && self.is_local(&weights.data) {
            // A pass finds the distance between digits from the length, so a view keeps the span's.
            let data = (weights.data).slice(range.start, weights.len - range.start);
            return Column { data, ..*weights };
        }
        let planes = (0..digits).map(|digit| digit * (weights.len / digits));
        let slices = planes.flat_map(|plane| {
            weights
                .data
                .slices(&(plane + range.start..plane + range.end))
        });
        Column {
            data: self.concatenate(&slices.collect::<Vec<_>>()),
            len: digits * range.len(),
        }
    }

    fn merge_witnesses(
        &self,
        merged: &MergedCircuit,
        layers: &[Vec<Column<D>>],
        row_log: usize,
    ) -> WitnessBuffers<Self> {
        let witness = allocate_witness(self, &merged.circuit, row_log, 0);
        let mut sources = vec![Sources::default(); witness.columns.len()];
        let indices = merged.witness_indices.iter().flatten();
        for (column, &index) in layers.iter().flatten().zip(indices) {
            sources[index].addresses.push(column.data.address());
        }
        self.fill_columns(&witness.columns, &sources);
        self.distribute(witness, Some(row_log))
    }
}

impl<D: Device> CudaBackend<D> {
    /// Shortens columns as [`shorten_columns`](obelysk_shard::witness::shorten_columns) does, and
    /// stacks them in rows of `2^row_log`.
    pub(super) fn shorten_witness(
        &self,
        short: &ShortCircuit,
        whole: &[Column<D>],
        row_log: usize,
    ) -> WitnessBuffers<Self> {
        let witness = allocate_witness(self, &short.circuit, row_log, 0);
        let sources = short.origins.iter().map(|origin| Sources {
            addresses: vec![whole[origin.index].data.address()],
            dropped: origin.dropped,
        });
        self.fill_columns(&witness.columns, &sources.collect::<Vec<_>>());
        witness
    }

    fn fill_columns(&self, columns: &[Column<D>], sources: &[Sources]) {
        let mut jobs = Jobs::default();
        let mut all_addresses = Vec::new();
        for (column, Sources { addresses, dropped }) in columns.iter().zip(sources) {
            let job = MergeJob {
                out: column.data.address(),
                n: column.len as u64,
                dropped: dropped.mask(),
                first_source: all_addresses.len() as u32,
                source_count: addresses.len() as u32,
            };
            jobs.push(
                job,
                column.len.div_ceil(4),
                SOURCE_COST * (addresses.len() + dropped.count()),
            );
            all_addresses.extend(addresses);
        }
        let sources = self.upload_u64(&all_addresses);
        self.launch_jobs("merge_columns", &jobs, &[sources.arg()]);
    }
}
