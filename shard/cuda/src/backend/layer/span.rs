//! Merges the witnesses of a span's layers without copying them to the host. In a GPU group, the
//! first GPU computes the layers, and only the merged witness is distributed.

use super::super::CudaBackend;
use super::super::jobs::Jobs;
use super::super::launch::Column;
use super::column_store::allocate_witness;
use crate::device::Device;
use bytemuck::{Pod, Zeroable};
use obelysk_protocol::circuit::merge::MergedCircuit;
use obelysk_shard::kernels::groups::SpanKernels;
use obelysk_shard::kernels::layer::WitnessBuffers;
use std::ops::Range;

/// Instructions that a thread needs to add one value of one source.
const SOURCE_COST: usize = 12;

/// A column of the merged witness. Must match `span.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct MergeJob {
    out: u64,
    n: u64,
    first_source: u32,
    source_count: u32,
}

impl<D: Device> SpanKernels<Self> for CudaBackend<D> {
    fn layer_backend(&self) -> Self {
        Self {
            input_state: self.input_state.clone(),
            ..self.first_member()
        }
    }

    fn layer_weights(&self, weights: &Column<D>, digits: usize, range: Range<usize>) -> Column<D> {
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
        let mut sources = vec![Vec::new(); witness.columns.len()];
        let indices = merged.witness_indices.iter().flatten();
        for (column, &index) in layers.iter().flatten().zip(indices) {
            sources[index].push(column.data.address());
        }
        let mut jobs = Jobs::default();
        let mut first_source = 0;
        for (column, sources) in witness.columns.iter().zip(&sources) {
            let job = MergeJob {
                out: column.data.address(),
                n: column.len as u64,
                first_source,
                source_count: sources.len() as u32,
            };
            jobs.push(job, column.len, SOURCE_COST * sources.len());
            first_source += job.source_count;
        }
        let sources = self.upload_u64(&sources.concat());
        self.launch_jobs("merge_columns", &jobs, &[sources.arg()]);
        self.distribute(witness, Some(row_log))
    }
}
