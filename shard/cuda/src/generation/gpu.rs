//! Defines a GPU as generation sees it: a share of its memory, and launches with checked arguments.

mod barrier;
mod buffer;
mod replay;
mod set;
mod watchdog;

pub(crate) use buffer::Buffer;
pub use set::GpuSet;

use super::check::Check;
use super::driver::{DeviceDriver, Driver};
use super::kernels;
use crate::budget::weight_limit;
use crate::device::{Arg, Call, Device, DeviceError, DeviceInfo, LaunchShape};
use crate::gpu::lock;
use crate::gpu::turns::Turns;
use crate::sharing::GpuSharing;
use crate::source::check_args;
use buffer::LiveBuffers;
use replay::Recordings;
use set::{Connection, Member};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// The memory bandwidth of a device that reports none: that of an H100.
const DEFAULT_MEMORY_BYTES_PER_SECOND: f64 = 3.35e12;
/// Its multiprocessors.
const DEFAULT_MULTIPROCESSORS: usize = 132;

/// A GPU on which models generate. Clones share the kernels and the memory limit.
#[derive(Clone)]
pub struct GenerationGpu {
    // Dropped first, because graphs use the driver's kernels.
    recordings: Arc<Mutex<Recordings>>,
    /// Receives the calls instead of the device, while a pass is recorded.
    collected: Option<Arc<Mutex<Vec<Call>>>>,
    /// The GPU's place in the set that it sums with.
    member: Option<Member>,
    connection: Arc<Mutex<Option<Connection>>>,
    driver: Arc<dyn Driver>,
    live: Arc<LiveBuffers>,
    memory_bytes_per_second: f64,
    multiprocessors: usize,
    /// Whether the device computes, and so can be compared with the CPU.
    is_checked: bool,
    /// The device's properties, with generation's limit as the budget.
    info: DeviceInfo,
    /// Bytes that generation has allocated.
    used: Arc<AtomicUsize>,
    /// Bytes of the weights that generators have assigned to this GPU, uploaded or not.
    assigned: Arc<AtomicUsize>,
    /// Whether the kernels gave the CPU's results, for each [`Check`] that has run.
    pub(super) matches_cpu: Arc<[OnceLock<bool>; Check::ALL.len()]>,
    /// Frees memory that other users of the device can do without.
    reclaim: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for GenerationGpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.info.fmt(f)
    }
}

impl GenerationGpu {
    /// Lets generation use all of a device's budget. Nothing is compiled or allocated yet.
    #[must_use]
    pub fn new<D: Device>(device: Arc<D>) -> Self {
        Self {
            recordings: Arc::default(),
            collected: None,
            member: None,
            connection: Arc::default(),
            live: Arc::default(),
            memory_bytes_per_second: device
                .memory_bytes_per_second()
                .unwrap_or(DEFAULT_MEMORY_BYTES_PER_SECOND),
            multiprocessors: device.multiprocessors().unwrap_or(DEFAULT_MULTIPROCESSORS),
            is_checked: true,
            info: device.facts(),
            driver: Arc::new(DeviceDriver::new(device)),
            used: Arc::default(),
            assigned: Arc::default(),
            matches_cpu: Arc::default(),
            reclaim: None,
        }
    }

    /// Limits generation to `bytes` of a device that has other users. If these leave less than
    /// that, `reclaim` is called to free their caches.
    #[must_use]
    pub fn shared(mut self, bytes: usize, reclaim: impl Fn() + Send + Sync + 'static) -> Self {
        self.info.budget = self.info.budget.min(bytes);
        self.reclaim = Some(Arc::new(reclaim));
        self
    }

    /// Counts generation's memory where the device's prover sees it.
    pub(crate) fn counted_in(self, sharing: &GpuSharing) -> Self {
        Self {
            used: sharing.used.clone(),
            assigned: sharing.assigned.clone(),
            ..self
        }
    }

    /// Skips the comparison with the CPU, for a device that only counts operations.
    #[must_use]
    pub fn without_check(mut self) -> Self {
        self.is_checked = false;
        for matches in &*self.matches_cpu {
            matches.get_or_init(|| true);
        }
        self
    }

    /// Returns the device's properties. The budget is the memory that generation may use.
    #[must_use]
    pub const fn info(&self) -> &DeviceInfo {
        &self.info
    }

    /// Returns whether the device has [other users](Self::shared).
    #[must_use]
    pub(crate) const fn is_shared(&self) -> bool {
        self.reclaim.is_some()
    }

    /// Returns the peak bandwidth of the GPU's memory.
    #[must_use]
    pub const fn memory_bytes_per_second(&self) -> f64 {
        self.memory_bytes_per_second
    }

    pub(super) const fn multiprocessors(&self) -> usize {
        self.multiprocessors
    }

    /// Waits for generation's work on this GPU.
    ///
    /// # Errors
    /// [`DeviceError::Failed`] if any of it failed.
    pub fn synchronise(&self) -> Result<(), DeviceError> {
        self.driver.synchronise()
    }

    /// Calls `pass` while the prover yields this GPU. Calls must not be nested.
    pub fn in_turn<T>(&self, pass: impl FnOnce() -> T) -> T {
        // If the GPU has failed, the pass reports it.
        let turns = self.driver.turns().ok().flatten();
        Turns::run(turns.into_iter().collect(), pass)
    }

    /// Returns the bytes of weights, KV caches and activations that generation holds on the GPU.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns the memory for weights that is not assigned to a generator.
    #[must_use]
    pub fn free_weight_bytes(&self) -> usize {
        weight_limit(self.info.budget).saturating_sub(self.assigned.load(Ordering::Relaxed))
    }

    /// Assigns memory to weights until the result is dropped.
    pub(super) fn assign(&self, bytes: usize) -> CountedBytes {
        CountedBytes::new(&self.assigned, bytes)
    }

    pub(super) fn load_kernels(&self) -> Result<(), DeviceError> {
        self.driver.load_kernels()
    }

    /// Allocates uninitialised memory within generation's limit.
    pub(super) fn allocate(&self, bytes: usize) -> Result<Buffer, DeviceError> {
        let counted = CountedBytes::new(&self.used, bytes);
        let used = self.used_bytes();
        if used > self.info.budget {
            return Err(DeviceError::Full {
                wanted: bytes,
                used: used - bytes,
                budget: self.info.budget,
            });
        }
        let allocation = match (self.driver.allocate(bytes), &self.reclaim) {
            (Err(error), Some(reclaim)) if error.is_full() => {
                match self.driver.turns()? {
                    Some(turns) => turns.suspend(&**reclaim),
                    None => reclaim(),
                }
                self.driver.allocate(bytes)
            }
            (outcome, _) => outcome,
        }?;
        Ok(Buffer::new(allocation, counted, &self.live))
    }

    /// Launches a generation kernel, after checking the arguments against its declaration.
    pub(super) fn launch(
        &self,
        kernel: &'static str,
        grid: Grid,
        args: &[&dyn KernelArg],
    ) -> Result<(), DeviceError> {
        let too_large = || DeviceError::Exhausted {
            at: kernel.to_owned(),
            reason: "the batch is too large for one launch".to_owned(),
        };
        let args: Option<Vec<Arg>> = args.iter().map(|arg| arg.to_arg()).collect();
        let args = args.ok_or_else(too_large)?;
        check_args(kernels::signatures().get(kernel), kernel, &args)?;
        let shape = LaunchShape {
            blocks: i32::try_from(grid.blocks)
                .map_err(|_| too_large())?
                .cast_unsigned(),
            threads: grid.threads as u32,
            shared: grid.shared_bytes as u32,
        };
        self.submit(Call::Launch {
            kernel,
            shape,
            args,
        })
    }

    /// Runs a call, or adds it to the pass that is being recorded.
    fn submit(&self, call: Call) -> Result<(), DeviceError> {
        match &self.collected {
            Some(calls) => lock(calls).push(call),
            None => self.run_call(&call)?,
        }
        Ok(())
    }

    fn run_call(&self, call: &Call) -> Result<(), DeviceError> {
        match call {
            Call::Launch {
                kernel,
                shape,
                args,
            } => {
                // SAFETY: the arguments match the declaration. Only this module launches these
                // kernels. It sizes every buffer from the dimensions that it passes, and checks all
                // indices that come from outside.
                unsafe { self.driver.launch(kernel, *shape, args) }
            }
            &Call::AllReduce { address, count } => {
                let counts_agree = self.agree(count as u64)?;
                self.on_link(|rank| match rank {
                    // SAFETY: as for a launch. Each GPU of a set has one thread.
                    Some(rank) if counts_agree => unsafe {
                        rank.collective.all_reduce(rank.index, address, count)
                    },
                    Some(_) => Err(DeviceError::Link(
                        "the GPUs sum arrays of different lengths".to_owned(),
                    )),
                    None => Ok(()),
                })
            }
        }
    }
}

/// Bytes that are part of a total until this value is dropped.
pub(super) struct CountedBytes {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl CountedBytes {
    fn new(total: &Arc<AtomicUsize>, bytes: usize) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Self {
            total: total.clone(),
            bytes,
        }
    }
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// An address in GPU memory.
#[derive(Clone, Copy)]
pub(super) struct Address(pub u64);

impl Address {
    pub(crate) const NULL: Self = Self(0);
}

/// The size of a launch.
#[derive(Clone, Copy)]
pub(crate) struct Grid {
    pub blocks: usize,
    pub threads: usize,
    pub shared_bytes: usize,
}

impl Grid {
    /// Returns a grid with at least one thread for each of `count` elements.
    pub(crate) fn for_elements(count: usize) -> Self {
        let threads = block_threads(count);
        Self {
            blocks: count.div_ceil(threads),
            threads,
            shared_bytes: 0,
        }
    }

    /// Returns a grid of blocks that each reduce `count` elements.
    pub(crate) fn for_reductions(blocks: usize, count: usize) -> Self {
        let threads = (count.div_ceil(kernels::ELEMENTS_PER_THREAD))
            .next_multiple_of(kernels::WARP)
            .clamp(kernels::WARP, kernels::REDUCTION_THREADS);
        Self {
            blocks,
            threads,
            shared_bytes: threads / kernels::WARP * size_of::<u64>(),
        }
    }
}

/// Returns the size of the smallest block with `wanted` threads, or else of the largest block.
pub(super) fn block_threads(wanted: usize) -> usize {
    wanted
        .next_multiple_of(kernels::WARP)
        .clamp(kernels::WARP, kernels::BLOCK_THREADS)
}

/// A value that can be passed to a kernel.
pub(super) trait KernelArg {
    /// Returns the argument, or `None` if the value does not fit its type in the kernel.
    fn to_arg(&self) -> Option<Arg>;
}

impl KernelArg for Address {
    fn to_arg(&self) -> Option<Arg> {
        Some(Arg::Address(self.0))
    }
}

impl KernelArg for u64 {
    fn to_arg(&self) -> Option<Arg> {
        Some(Arg::U64(*self))
    }
}

impl KernelArg for usize {
    /// Sizes stay below 2^31, so that kernels can round them up in 32 bits.
    fn to_arg(&self) -> Option<Arg> {
        Some(Arg::U32(i32::try_from(*self).ok()?.cast_unsigned()))
    }
}

impl KernelArg for u32 {
    fn to_arg(&self) -> Option<Arg> {
        Some(Arg::U32(*self))
    }
}

impl KernelArg for u8 {
    fn to_arg(&self) -> Option<Arg> {
        Some(Arg::U32((*self).into()))
    }
}
