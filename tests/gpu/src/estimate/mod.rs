//! Estimates how long a proof takes on a named GPU, without using one.
//!
//! The real prover runs on a [`Tracer`]. For each launch, the tracer interprets the PTX of a few
//! blocks, scales their counts to the grid, and takes the largest of the launch's bounds. It
//! replays launches, copies and waits as a GPU's queue would run them. The result follows from
//! counts alone, and so is the same on every machine. [`assumptions`] lists what it rests on.

mod blank_model;
mod cost;
mod error;
mod flight;
mod group;
mod phases;
mod resources;
mod sample;
mod timeline;
mod traced_weights;
mod tracer;

pub(crate) use blank_model::prove_blank_group;
pub use blank_model::{BlankGroup, write_blank_tree};
pub use error::EstimateError;
pub use group::{GroupEstimate, LayerEstimate, estimate_group, estimate_group_on_each};
pub use resources::{KernelResources, kernel_resources};
pub use timeline::{Estimate, KernelEstimate, PhaseEstimate};
pub use tracer::{TracedMemory, TracedModule, Tracer};

use obelysk_cuda::estimate::assumptions::{
    CALL_SECONDS, COPY_BYTES_PER_SECOND, EFFICIENCY, MIN_KERNEL_SECONDS, WAIT_SECONDS,
};
use obelysk_cuda::estimate::{GpuSpec, PROVING_SLOWDOWN};

/// Returns the assumptions behind an estimate for this GPU, one sentence each.
#[must_use]
pub fn assumptions(spec: &GpuSpec) -> Vec<String> {
    vec![
        format!(
            "{} SMs at {} GHz reach {:.0}% of these rates per cycle: {} warp instructions, of \
             which {} integer and {} multiplications (64-bit results count twice); {} int8 tensor \
             products; 128 bytes from L1 or shared memory; one global atomic in {} cycles.",
            spec.multiprocessors,
            spec.clock_ghz,
            100.0 * EFFICIENCY,
            cost::ISSUE_WIDTH,
            cost::PIPE_WIDTH,
            cost::PIPE_WIDTH,
            spec.tensor_products,
            cost::ATOMIC_CYCLES,
        ),
        format!(
            "Memory delivers {:.1} TB/s and the L2 cache of {} MiB {:.1} TB/s. A block fetches \
             each sector once; data larger than L2 is read again by each wave of blocks.",
            spec.memory_bytes_per_second() / 1e12,
            spec.l2_mib,
            spec.l2_bytes_per_second() / 1e12,
        ),
        format!(
            "A warp needs {} cycles an instruction and {} for each group of loads; an SM runs as \
             many blocks at once as their registers, by NVIDIA's assembler, and shared memory \
             allow. A launch takes the largest of these bounds, and at least {:.0} µs.",
            cost::INSTRUCTION_LATENCY,
            cost::LOAD_LATENCY,
            MIN_KERNEL_SECONDS * 1e6,
        ),
        format!(
            "Instructions are counted in the PTX of up to {} blocks a launch. Moves and the \
             addition of a multiply-add are free, simple arithmetic is one machine instruction \
             for each 32 bits, and nothing spills.",
            sample::MAX_SAMPLES,
        ),
        "Kernels read zeros in place of computed data, so table lookups hit the cache, and \
         atomics and shared memory have no conflicts. Grinding takes its expected time."
            .to_owned(),
        format!(
            "The driver takes {:.0} µs a launch or upload, {:.0} µs an allocation with its free, \
             and {:.0} µs a wait. Copies reach {:.0} GB/s.",
            CALL_SECONDS * 1e6,
            timeline::ALLOCATION_SECONDS * 1e6,
            WAIT_SECONDS * 1e6,
            COPY_BYTES_PER_SECOND / 1e9,
        ),
        format!(
            "The host computes for {:.0} µs after each wait, as a server's core does on average. Other \
             cores are taken to build circuits in time. Each span in flight has a core, and all \
             share one queue.",
            timeline::ROUND_SECONDS * 1e6,
        ),
        format!(
            "The model has not been compared with a real GPU. It gives the low end of each range. \
             At the high end every kernel takes {PROVING_SLOWDOWN} times as long, because other \
             provers have measured rates per operation that much lower."
        ),
    ]
}
