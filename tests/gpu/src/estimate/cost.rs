//! Turns the counts of sampled blocks into the time of a launch: the largest of its bounds.

use super::resources::KernelResources;
use obelysk_cuda::device::LaunchShape;
use obelysk_cuda::estimate::GpuSpec;
use obelysk_cuda::estimate::assumptions::{EFFICIENCY, MIN_KERNEL_SECONDS};
use obelysk_ptx::{Class, ClassCounts, Counts};
use std::collections::BTreeMap;

/// Warp instructions that a multiprocessor issues per cycle.
pub(super) const ISSUE_WIDTH: f64 = 4.0;
/// Warp instructions per cycle of its integer units, and also of its multipliers.
pub(super) const PIPE_WIDTH: f64 = 2.0;
/// Cycles between two instructions of one warp, of which most depend on the one before.
pub(super) const INSTRUCTION_LATENCY: f64 = 4.0;
/// Cycles that a warp waits for global memory, between the latencies of L2 and of memory.
pub(super) const LOAD_LATENCY: f64 = 400.0;
/// Cycles of a multiprocessor for each atomic operation of a thread on global memory.
pub(super) const ATOMIC_CYCLES: f64 = 2.0;
const SECTOR_BYTES: f64 = 32.0;
/// Sectors that the L1 cache delivers per cycle.
const L1_SECTORS_PER_CYCLE: f64 = 4.0;
/// Products of bytes in one `mma.m16n8k32`.
const PRODUCTS_PER_MMA: f64 = 4096.0;

/// The estimated cost of one launch.
#[derive(Clone, Copy, Default)]
pub(super) struct LaunchCost {
    pub(super) seconds: f64,
    /// The resource that determines the time.
    pub(super) bound: &'static str,
    /// The most PTX instructions of any sampled warp.
    pub(super) longest_warp: u64,
    /// Bytes read from and written to the GPU's memory, past the caches.
    pub(super) memory_bytes: f64,
    pub(super) registers: u32,
    /// The shared memory of a block.
    pub(super) shared_bytes: u32,
    /// The threads that a multiprocessor can run at once.
    pub(super) resident_threads: u32,
}

/// Estimated machine (SASS) instructions, by the unit that executes them. With these weights, the
/// estimate for a kernel's text is typically 0.6 to 1.3 times the length of its code for sm_90.
#[derive(Default)]
struct Instructions {
    integer: f64,
    multiplier: f64,
    /// Those of the multiplier's instructions that produce 64 bits, and occupy it twice as long.
    wide: f64,
    other: f64,
}

impl Instructions {
    fn of(counts: &ClassCounts) -> Self {
        let mut sum = Self::default();
        for class in Class::ALL {
            let [integer, multiplier, wide, other] = match class {
                Class::Move => [0.0; 4],
                Class::Arithmetic => [1.0, 0.0, 0.0, 0.0],
                Class::Arithmetic64 => [2.0, 0.0, 0.0, 0.0],
                Class::Multiply => [0.0, 1.0, 0.0, 0.0],
                Class::MultiplyWide => [0.0, 1.0, 1.0, 0.0],
                Class::Multiply64 => [1.0, 3.0, 1.0, 0.0],
                // Divisions are subroutines that refine a floating-point reciprocal.
                Class::Divide => [10.0, 6.0, 2.0, 4.0],
                Class::Divide64 => [40.0, 24.0, 12.0, 6.0],
                _ => [0.0, 0.0, 0.0, 1.0],
            };
            let count = counts[class] as f64;
            sum.integer += integer * count;
            sum.multiplier += multiplier * count;
            sum.wide += wide * count;
            sum.other += other * count;
        }
        sum
    }

    fn total(&self) -> f64 {
        self.integer + self.multiplier + self.other
    }
}

/// Estimates the number of machine (SASS) instructions that PTX instructions become.
fn machine_instructions(counts: &ClassCounts) -> f64 {
    Instructions::of(counts).total()
}

/// Returns the cycles that one block's slowest warp takes if nothing else is in its way.
fn latency(block: &Counts) -> f64 {
    let expansion = machine_instructions(&block.warp_instructions)
        / block.warp_instructions.total().max(1) as f64;
    block.longest_warp as f64 * expansion * INSTRUCTION_LATENCY
        + block.most_load_waits as f64 * LOAD_LATENCY
}

/// The part of an allocation that all samples accessed.
struct Region {
    start: u64,
    end: u64,
    sectors: u64,
}

/// Returns the bytes that pass the L2 cache. A region that fits in it moves once, and a larger one
/// at most once for each wave of blocks that run together.
fn memory_bytes(spec: &GpuSpec, samples: &[Counts], scale: f64, waves: f64) -> f64 {
    let mut regions = BTreeMap::new();
    for footprint in samples.iter().flat_map(|block| &block.footprints) {
        let empty = Region {
            start: u64::MAX,
            end: 0,
            sectors: 0,
        };
        let region = regions
            .entry((footprint.allocation, footprint.is_written))
            .or_insert(empty);
        region.start = region.start.min(footprint.span.start);
        region.end = region.end.max(footprint.span.end);
        region.sectors += footprint.sectors;
    }
    let moved = |region: &Region| {
        // The samples miss the ends of the region, by about the distance between two of them.
        let coverage = if scale > 1.0 {
            1.0 - 1.0 / samples.len() as f64
        } else {
            1.0
        };
        let size = (region.end - region.start) as f64 / coverage;
        let passes = if size <= spec.l2_bytes() { 1.0 } else { waves };
        (region.sectors as f64 * SECTOR_BYTES * scale).min(size * passes)
    };
    regions.values().map(moved).sum()
}

pub(super) fn launch_cost(
    spec: &GpuSpec,
    resources: KernelResources,
    shape: LaunchShape,
    samples: &[Counts],
) -> LaunchCost {
    let mean = |count: &dyn Fn(&Counts) -> f64| {
        samples.iter().map(count).sum::<f64>() / samples.len() as f64
    };
    let blocks = f64::from(shape.blocks);
    let blocks_per_unit = shape.blocks.div_ceil(spec.multiprocessors);
    let resident_blocks = resources.resident_blocks(spec, shape);
    let waves = f64::from(blocks_per_unit.div_ceil(resident_blocks));
    // The time of the busiest multiprocessor, from the cycles that a block occupies one of its
    // units.
    let throughput = |cycles: &dyn Fn(&Counts) -> f64| {
        mean(cycles) * f64::from(blocks_per_unit) / (EFFICIENCY * spec.cycles_per_second())
    };
    let instructions = |block: &Counts| Instructions::of(&block.warp_instructions);
    let l2_sectors = mean(&|block| {
        block
            .footprints
            .iter()
            .map(|footprint| footprint.sectors as f64)
            .sum()
    });
    let memory_bytes = memory_bytes(spec, samples, blocks / samples.len() as f64, waves);
    let serial_cycles = samples
        .iter()
        .map(latency)
        .fold(mean(&latency) * waves, f64::max);
    let bounds = [
        ("launch", MIN_KERNEL_SECONDS),
        (
            "issue",
            throughput(&|block| instructions(block).total() / ISSUE_WIDTH),
        ),
        (
            "integer",
            throughput(&|block| instructions(block).integer / PIPE_WIDTH),
        ),
        (
            "multiplier",
            throughput(&|block| {
                (instructions(block).multiplier + instructions(block).wide) / PIPE_WIDTH
            }),
        ),
        (
            "tensor",
            throughput(&|block| {
                block.warp_instructions[Class::Tensor] as f64 * PRODUCTS_PER_MMA
                    / f64::from(spec.tensor_products)
            }),
        ),
        (
            "L1",
            throughput(&|block| {
                (block.loads.sectors + block.stores.sectors) as f64 / L1_SECTORS_PER_CYCLE
                    + (block.shared_accesses + block.local_accesses + block.shared_atomics) as f64
            }),
        ),
        (
            "atomics",
            throughput(&|block| block.global_atomics as f64 * ATOMIC_CYCLES),
        ),
        (
            "L2",
            l2_sectors * SECTOR_BYTES * blocks / spec.l2_bytes_per_second(),
        ),
        ("memory", memory_bytes / spec.memory_bytes_per_second()),
        ("latency", serial_cycles / spec.cycles_per_second()),
    ];
    let (bound, seconds) =
        bounds.into_iter().fold(
            bounds[0],
            |slowest, next| if next.1 > slowest.1 { next } else { slowest },
        );
    let longest_warp = samples
        .iter()
        .map(|block| block.longest_warp)
        .max()
        .unwrap_or(0);
    LaunchCost {
        seconds,
        bound,
        longest_warp,
        memory_bytes,
        registers: resources.registers,
        shared_bytes: resources.shared_bytes + shape.shared,
        resident_threads: resident_blocks * shape.threads,
    }
}
