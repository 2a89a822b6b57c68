//! Runs a launch: its blocks one after another, and the warps of a block from barrier to barrier.

mod access;
mod arithmetic;
mod async_copy;
mod checked;
mod collective;
mod scalar;
mod sectors;
mod warp;

use crate::counts::Counts;
use crate::error::{Fault, FaultKind};
use crate::memory::{Buffer, Memory};
use crate::program::{Exit, Input, Kernel};
use crate::row::{ALL_LANES, LANES, Row, row};
use sectors::SectorLog;
use std::ops::Range;
use warp::Warp;

/// The shared memory that every supported GPU can give a block.
const MAX_SHARED_BYTES: u32 = 64 << 10;
/// The alignment of dynamic shared memory, and of each thread's local memory.
const FRAME_ALIGNMENT: u32 = 16;
/// The default limit on a warp's instructions. A GPU would need several seconds for as many.
const MAX_WARP_INSTRUCTIONS: u64 = 1 << 31;

/// The shape of a launch, and how to run it.
#[derive(Clone, Debug)]
pub struct Launch {
    blocks: u32,
    threads: u32,
    shared_bytes: u32,
    device: usize,
    order: u64,
    selected_blocks: Range<u32>,
    max_warp_instructions: u64,
}

impl Launch {
    /// Describes a one-dimensional grid on device 0, with `shared_bytes` of dynamic shared memory.
    #[must_use]
    pub fn new(blocks: u32, threads: u32, shared_bytes: u32) -> Self {
        Self {
            blocks,
            threads,
            shared_bytes,
            device: 0,
            order: 0,
            selected_blocks: 0..blocks,
            max_warp_instructions: MAX_WARP_INSTRUCTIONS,
        }
    }

    /// Selects the device. The kernel may access only the memory of that device.
    #[must_use]
    pub fn on_device(self, device: usize) -> Self {
        Self { device, ..self }
    }

    /// Seeds the order in which warps run; 0 is their natural order. An odd seed also reverses the
    /// order of the blocks.
    #[must_use]
    pub fn with_order(self, order: u64) -> Self {
        Self { order, ..self }
    }

    /// Runs only one block of the grid.
    #[must_use]
    pub fn only_block(self, block: u32) -> Self {
        Self {
            selected_blocks: block..block.saturating_add(1).min(self.blocks),
            ..self
        }
    }

    /// Sets the number of instructions after which a warp counts as [endless](FaultKind::Endless).
    #[must_use]
    pub fn with_max_warp_instructions(self, max_warp_instructions: u64) -> Self {
        Self {
            max_warp_instructions,
            ..self
        }
    }
}

/// How often a basic block was executed.
#[derive(Clone, Copy, Default)]
struct Visits {
    warps: u64,
    threads: u64,
}

/// Orders accesses of different blocks that communicate through a fence and an atomic, as when the
/// last block to finish adds up the results of the others.
#[derive(Default)]
struct Handover {
    /// Whether the running block has executed a fence.
    has_fenced: bool,
    /// Whether it has executed an atomic or volatile access to global memory.
    has_acquired: bool,
    /// The stamps of accesses that blocks have published with a fence and then an atomic. Sorted.
    released: Vec<Range<u32>>,
}

/// The state of a launch, apart from its warps.
struct Machine<'a> {
    kernel: &'a Kernel,
    launch: &'a Launch,
    memory: &'a mut Memory,
    shared: Buffer,
    /// The local memory of all threads of a block, one frame after another.
    local: Buffer,
    parameters: Buffer,
    block: u32,
    /// The threads with a true predicate at the barrier that is filling.
    barrier_arrivals: u32,
    /// The same for the last complete barrier.
    barrier_count: u32,
    /// Whether the running basic block has loaded from global memory.
    has_loaded: bool,
    handover: Handover,
    visits: Vec<Visits>,
    sector_log: SectorLog,
    counts: Counts,
}

impl Memory {
    /// Runs a kernel. Each argument is given as its bytes.
    ///
    /// # Errors
    /// The first check that fails. The kernel's earlier writes remain.
    pub fn launch(
        &mut self,
        kernel: &Kernel,
        launch: &Launch,
        arguments: &[&[u8]],
    ) -> Result<Counts, Fault> {
        validate(kernel, launch, arguments)?;
        let variables = self.variables(&kernel.variables, launch.device)?;
        let mut parameters = Buffer::new(
            kernel
                .parameters
                .last()
                .map_or(0, |last| last.end.next_multiple_of(4)),
        );
        for (range, bytes) in kernel.parameters.iter().zip(arguments) {
            parameters.write(range.start, bytes);
        }
        let mut rows = std::mem::take(&mut self.spare_rows);
        self.clock.start_launch();
        let mut machine = Machine {
            kernel,
            launch,
            memory: self,
            shared: Buffer::default(),
            local: Buffer::default(),
            parameters,
            block: 0,
            barrier_arrivals: 0,
            barrier_count: 0,
            has_loaded: false,
            handover: Handover::default(),
            visits: vec![Visits::default(); kernel.blocks.len()],
            sector_log: SectorLog::default(),
            counts: Counts::default(),
        };
        let counts = machine
            .run(&mut rows, &variables)
            .map(|()| machine.into_counts());
        self.spare_rows = rows;
        counts
    }
}

fn dynamic_shared_start(kernel: &Kernel) -> u32 {
    kernel.static_shared_bytes.next_multiple_of(FRAME_ALIGNMENT)
}

fn validate(kernel: &Kernel, launch: &Launch, arguments: &[&[u8]]) -> Result<(), Fault> {
    let problem = if launch.blocks == 0 || launch.blocks > i32::MAX as u32 {
        format!("{} blocks", launch.blocks)
    } else if !(1..=kernel.max_threads).contains(&launch.threads) {
        format!(
            "{} threads per block, but the limit is {}",
            launch.threads, kernel.max_threads
        )
    } else if dynamic_shared_start(kernel).saturating_add(launch.shared_bytes) > MAX_SHARED_BYTES {
        format!("more than {MAX_SHARED_BYTES} bytes of shared memory")
    } else if !arguments
        .iter()
        .map(|bytes| bytes.len())
        .eq(kernel.parameters.iter().map(Range::len))
    {
        format!(
            "arguments whose sizes are not {:?}",
            kernel.parameter_sizes()
        )
    } else {
        return Ok(());
    };
    Err(Fault::new(
        FaultKind::InvalidLaunch,
        format!("kernel {} is launched with {problem}", kernel.name),
    ))
}

/// Advances a SplitMix64 generator.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ *state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

impl Machine<'_> {
    fn local_frame_bytes(&self) -> u32 {
        self.kernel.local_bytes.next_multiple_of(FRAME_ALIGNMENT)
    }

    fn create_block_memory(&mut self) {
        let shared_bytes = match self.launch.shared_bytes {
            0 => self.kernel.static_shared_bytes,
            dynamic => dynamic_shared_start(self.kernel) + dynamic,
        };
        self.shared = Buffer::new(shared_bytes as usize);
        self.local = Buffer::new(self.local_frame_bytes() as usize * self.launch.threads as usize);
    }

    fn input(&self, input: Input, variables: &[u64]) -> Row {
        Row::splat(match input {
            Input::Number(number) => number,
            Input::Parameter(word) => self.parameters.words[word as usize],
            Input::Variable(index) => (variables[index] >> 32) as u32,
            Input::DynamicSharedStart => dynamic_shared_start(self.kernel),
            Input::DynamicSharedBytes => self.launch.shared_bytes,
            Input::BlockSize => self.launch.threads,
            Input::GridSize => self.launch.blocks,
            Input::Lane => return row!(lane => lane as u32),
            // These are set whenever a warp starts.
            Input::Thread | Input::Block => 0,
        })
    }

    fn run(&mut self, rows: &mut Vec<Row>, variables: &[u64]) -> Result<(), Fault> {
        let warp_count = self.launch.threads.div_ceil(LANES as u32) as usize;
        // Without barriers each warp runs to its end, so all can use the same registers.
        let has_barriers = self
            .kernel
            .blocks
            .iter()
            .any(|block| matches!(block.exit, Exit::Barrier { .. }));
        let file_count = if has_barriers { warp_count } else { 1 };
        let file_size = self.kernel.slot_count.max(1);
        rows.resize(rows.len().max(file_count * file_size), Row::ZERO);
        let mut files: Vec<&mut [Row]> =
            rows.chunks_exact_mut(file_size).take(file_count).collect();
        for input in &self.kernel.inputs {
            let row = self.input(input.input, variables);
            files.iter_mut().for_each(|file| file[input.slot] = row);
        }
        self.create_block_memory();
        let mut warps: Vec<Warp> = (0..warp_count).map(|_| Warp::default()).collect();
        let selected = self.launch.selected_blocks.clone();
        for index in selected.clone() {
            let is_reversed = self.launch.order & 1 == 1;
            self.block = if is_reversed {
                selected.end - 1 - (index - selected.start)
            } else {
                index
            };
            self.run_block(&mut warps, &mut files)?;
        }
        Ok(())
    }

    fn run_block(&mut self, warps: &mut [Warp], files: &mut [&mut [Row]]) -> Result<(), Fault> {
        if self.memory.clock.is_running_out() {
            self.memory.reset_stamps();
            self.create_block_memory();
            self.handover.released.clear();
        }
        self.memory.clock.start_block();
        self.handover.has_fenced = false;
        self.handover.has_acquired = false;
        for (first_thread, warp) in (0..).step_by(LANES).zip(warps.iter_mut()) {
            let missing_lanes = (first_thread + LANES as u32).saturating_sub(self.launch.threads);
            warp.restart(first_thread, ALL_LANES >> missing_lanes);
        }
        let mut random = self.launch.order ^ u64::from(self.block) << 32;
        loop {
            let bits = if self.launch.order == 0 {
                0
            } else {
                next_random(&mut random) as usize
            };
            for turn in 0..warps.len() {
                let turn = if bits & 1 == 1 {
                    warps.len() - 1 - turn
                } else {
                    turn
                };
                let index = (turn + (bits >> 8)) % warps.len();
                let file = &mut *files[index % files.len()];
                self.set_position(&warps[index], file);
                self.memory.clock.start_warp();
                self.resume(&mut warps[index], file)?;
            }
            if !self.release_barrier(warps)? {
                break;
            }
            self.barrier_count = std::mem::take(&mut self.barrier_arrivals);
            self.memory.clock.start_interval();
        }
        for warp in warps {
            self.counts.longest_warp = self.counts.longest_warp.max(warp.instructions);
            self.counts.most_load_waits = self.counts.most_load_waits.max(warp.load_waits);
        }
        Ok(())
    }

    /// Sets the inputs that differ between warps.
    fn set_position(&self, warp: &Warp, file: &mut [Row]) {
        for input in self.kernel.inputs.iter().rev() {
            file[input.slot] = match input.input {
                Input::Block => Row::splat(self.block),
                Input::Thread => row!(lane => warp.first_thread + lane as u32),
                _ => break,
            };
        }
    }

    fn into_counts(mut self) -> Counts {
        for (block, visits) in self
            .kernel
            .blocks
            .iter()
            .zip(&self.visits)
            .filter(|(_, visits)| visits.warps > 0)
        {
            self.counts
                .warp_instructions
                .add_multiple(&block.instructions, visits.warps);
            self.counts
                .thread_instructions
                .add_multiple(&block.instructions, visits.threads);
        }
        self.counts.footprints = self.sector_log.into_footprints();
        self.counts
    }
}
