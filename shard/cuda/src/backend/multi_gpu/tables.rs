//! Shards the tables of a sumcheck's stage over a GPU group. Every GPU sums the same monomials over
//! its own rows, and the host adds up the results.

use super::super::sum_tables::{RowSum, StageValues, SumPart, Tails};
use super::GpuGroup;
use crate::device::Device;
use obelysk_protocol::field::QM31;

impl<D: Device> GpuGroup<D> {
    /// Returns the entries of the kernels' tables for each sum, and the tails.
    pub(in super::super) fn stage_values(
        &self,
        sums: &[RowSum<'_, D>],
        tails: &Tails<'_, D>,
    ) -> StageValues<Vec<QM31>> {
        // A run must not span two GPUs. The first GPU computes all other sums.
        let is_sharded = |sum: &RowSum<'_, D>| {
            sum.point.len() >= self.units_log + sum.table_vars()
                && sum.vectors.iter().any(|vector| vector.data.is_sharded())
        };
        let sharded: Vec<usize> = (0..sums.len()).filter(|&s| is_sharded(&sums[s])).collect();
        let mut per_gpu = self.map_parallel(|i, gpu| {
            let mut parts = Vec::new();
            for sum in sums {
                if is_sharded(sum) {
                    let rows = self.shard_range(i, sum.rows());
                    parts.push(SumPart { sum, rows });
                } else if i == 0 {
                    let rows = 0..sum.rows();
                    parts.push(SumPart { sum, rows });
                }
            }
            let no_tails = Tails::none();
            gpu.local_stage_values(&parts, if i == 0 { tails } else { &no_tails })
        });
        let mut values = per_gpu.swap_remove(0);
        for other in per_gpu {
            for (&s, entries) in sharded.iter().zip(other.tables) {
                let totals = values.tables[s].iter_mut().zip(entries);
                totals.for_each(|(total, entry)| *total += entry);
            }
        }
        values
    }
}
