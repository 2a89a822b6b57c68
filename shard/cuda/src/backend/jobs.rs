//! Runs many jobs of one kind in a single launch. The kernel reads a table with one descriptor for
//! each job, and every job gets a number of warps in proportion to its work (see `jobs.cuh`).

use super::CudaBackend;
use super::launch::WARP_SIZE;
use crate::device::{Arg, Device};
use bytemuck::{Pod, cast_slice};

/// Number of threads over which the work of a launch is spread: a few times as many as the largest
/// GPU runs at once, so that the last of them leave little of it idle.
const TARGET_THREADS: u64 = 1 << 19;
/// Minimum number of instructions per thread. Finding its job costs a thread about as many.
pub(super) const MIN_THREAD_COST: u64 = 128;
/// Number of warps in a block. Small blocks waste fewer of the registers of a multiprocessor.
const BLOCK_WARPS: u32 = 4;
/// Alignment in bytes of the part of the table that follows the descriptors.
const STARTS_ALIGNMENT: usize = 16;

/// The size of one job.
#[derive(Clone, Copy)]
struct Work {
    items: u64,
    item_cost: u64,
}

/// Jobs that are waiting for their launch. `J` is the `repr(C)` descriptor that the kernel reads.
pub(super) struct Jobs<J> {
    descriptors: Vec<J>,
    work: Vec<Work>,
}

impl<J> Default for Jobs<J> {
    fn default() -> Self {
        Self {
            descriptors: Vec::new(),
            work: Vec::new(),
        }
    }
}

impl<J: Pod> Jobs<J> {
    /// Adds a job of `items` independent items, each of which takes one thread roughly `item_cost`
    /// instructions. The cost affects only the speed. A job without items is left out.
    pub(super) fn push(&mut self, descriptor: J, items: usize, item_cost: usize) {
        if items > 0 {
            self.descriptors.push(descriptor);
            self.work.push(Work {
                items: items as u64,
                item_cost: item_cost.max(1) as u64,
            });
        }
    }

    /// Returns the number of each job's first warp, followed by the number of warps.
    fn starts(&self) -> Vec<u32> {
        let total: u64 = self.work.iter().map(|w| w.items * w.item_cost).sum();
        let thread_cost = total.div_ceil(TARGET_THREADS).max(MIN_THREAD_COST);
        let mut starts = Vec::with_capacity(self.work.len() + 1);
        let mut warps = 0;
        for &Work { items, item_cost } in &self.work {
            starts.push(warps);
            let threads = (items * item_cost).div_ceil(thread_cost).min(items);
            warps += threads.div_ceil(u64::from(WARP_SIZE)) as u32;
        }
        starts.push(warps);
        starts
    }
}

impl<D: Device> CudaBackend<D> {
    /// Launches a kernel whose parameters are the descriptors, the first warp of each job, the
    /// number of jobs, and `args`. The buffers that the descriptors point to must still be alive.
    pub(super) fn launch_jobs<J: Pod>(&self, kernel: &'static str, jobs: &Jobs<J>, args: &[Arg]) {
        let count = jobs.descriptors.len();
        if count == 0 {
            return;
        }
        let starts = jobs.starts();
        let mut table: Vec<u8> = cast_slice(&jobs.descriptors).to_vec();
        let starts_offset = table.len().next_multiple_of(STARTS_ALIGNMENT);
        table.resize(starts_offset, 0);
        table.extend_from_slice(cast_slice(&starts));
        let table = self.upload(&table);
        let table_args = [
            table.arg(),
            table.arg_at(starts_offset),
            Arg::U32(count as u32),
        ];
        let warps = starts[count];
        let block_warps = warps.min(BLOCK_WARPS);
        self.launch_grid(
            kernel,
            u64::from(warps.div_ceil(block_warps)),
            block_warps * WARP_SIZE,
            0,
            &[&table_args, args].concat(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warps_follow_the_work_but_never_exceed_the_items() {
        let mut jobs = Jobs::default();
        jobs.push(0u32, 1, 1);
        jobs.push(1, 0, 1);
        jobs.push(2, 1 << 24, 30);
        jobs.push(3, 1 << 24, 90);
        jobs.push(4, 33, 1 << 20);
        let warps: Vec<u32> = jobs.starts().windows(2).map(|w| w[1] - w[0]).collect();
        assert_eq!(jobs.descriptors, [0, 2, 3, 4]);
        assert_eq!([warps[0], warps[3]], [1, 2]);
        assert!(warps[1] > 4000 && warps[2].abs_diff(3 * warps[1]) < 3);
    }
}
