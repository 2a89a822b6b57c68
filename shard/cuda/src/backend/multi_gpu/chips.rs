//! Shards the sumcheck of a chip (the sub-circuit of one operation) over a GPU group. Every GPU
//! evaluates the same monomials on its own rows.

use super::super::CudaBackend;
use super::super::chip::Chip;
use super::super::launch::{Column, EXT_BYTES};
use super::super::sources::RowShard;
use super::GpuGroup;
use crate::device::Device;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::QM31;

impl<D: Device> GpuGroup<D> {
    /// Sets up the chip on every GPU.
    pub(in super::super) fn new_chip(
        &self,
        circuit: &Circuit,
        rows_log: usize,
        terms: &[(QM31, Vec<Source>)],
        columns: &[Column<D>],
    ) -> Chip<D> {
        let rows = |i| RowShard {
            range: self.shard_range(i, 1 << rows_log),
            total: 1 << rows_log,
        };
        Chip::from_shards(
            self.map_sequential(|i, gpu| gpu.new_chip(circuit, rows(i), terms, columns)),
        )
    }

    /// Binds the lowest row variable on every GPU. Once few rows remain, merges the shards on the
    /// first GPU.
    pub(in super::super) fn bind_chip(&self, chip: &mut Chip<D>, r: QM31) {
        self.map_parallel_with(chip.shards.iter_mut().collect(), |_, gpu, shard| {
            gpu.bind_chip(shard, r)
        });
        if chip.shards[0].rows.total < self.min_sharded_len() {
            let remaining_values = self.map_parallel(|i, _| chip.shards[i].sharded_values());
            *chip = self.gpus[0].merge_chip_shards(chip.shards.swap_remove(0), &remaining_values);
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Turns this GPU's shard into the complete chip. `remaining_values` contains the values of the
    /// sharded sources, indexed by GPU and then by source.
    fn merge_chip_shards(&self, mut chip: Chip<D>, remaining_values: &[Vec<Vec<u8>>]) -> Chip<D> {
        let sharded_sources = std::mem::take(&mut chip.sharded_sources);
        let bytes: Vec<u8> = (0..sharded_sources.len())
            .flat_map(|s| {
                remaining_values
                    .iter()
                    .flat_map(move |gpu_values| &gpu_values[s])
            })
            .copied()
            .collect();
        let merged = self.upload(&bytes);
        for (k, source) in sharded_sources.into_iter().enumerate() {
            chip.sources[source].data = merged.address() + (k * EXT_BYTES * chip.rows.total) as u64;
            chip.buffer_indices[source] = chip.buffers.len();
        }
        chip.push_buffer(merged);
        chip.rows.range = 0..chip.rows.total;
        chip
    }
}
