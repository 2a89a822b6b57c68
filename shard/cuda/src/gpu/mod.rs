//! Implements [`Device`] for an NVIDIA GPU through the CUDA driver. Nothing is linked at build
//! time: the driver and the compiler are loaded when a GPU is opened, and a missing library gives
//! an error that says what to install.
//!
//! Work goes to one stream in call order, from any thread, except for overlapped uploads, which have a stream of
//! their own. Generation has a second handle on the GPU, with a stream of the highest priority.
//! Memory is allocated from the driver's pool, and freed in the order of the handle that allocated
//! it. GPUs older than [`compile::MIN_ARCHITECTURE`] and allocations beyond the memory budget are
//! rejected.

pub mod cache;
pub mod compile;
mod exchange;
mod exclusion;
mod graph;
pub mod libraries;
mod memory;
mod module;
pub mod nccl;
pub mod preset;
pub mod probe;
mod queue;
mod staging;
mod startup;
mod symbols;
pub mod turns;
mod wait;

pub use memory::GpuMemory;
pub use module::GpuModule;
pub use wait::cpu_time_in_waits;

use crate::device::{
    Arg, Call, Collective, Device, DeviceError, DeviceInfo, Graph, LaunchShape, Location,
    QUEUED_BYTES, Rank,
};
use crate::source;
use cudarc::driver::{CudaEvent, CudaStream, DriverError, result, sys};
use exchange::{PeerCopy, Peers};
use exclusion::Activity;
use graph::GpuGraph;
use module::Compiler;
use obelysk_shard::kernels::InFlight;
use queue::Queue;
use staging::StagingRing;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use turns::Turns;

/// Percentage of the free memory that is left for the driver, the display and other processes on
/// the GPU.
const RESERVE_PERCENT: usize = 8;
/// Minimum free memory needed to open a GPU. With less, every work item of a real model would run
/// out of memory.
pub const MIN_FREE_BYTES: usize = 256 << 20;

/// An open GPU with the kernels loaded.
pub struct Gpu {
    queue: Arc<Queue>,
    /// Pinned buffers for copies in the kernels' stream.
    ordered_copies: StagingRing,
    /// Pinned buffers for uploads in a second stream.
    overlapped_copies: Arc<StagingRing>,
    /// The stream in which a priority queue captures its graphs.
    capture_stream: Option<Mutex<Arc<CudaStream>>>,
    peers: Arc<Peers>,
    kernels: Arc<GpuModule>,
    compiler: Compiler,
    device_info: DeviceInfo,
    used_bytes: Arc<AtomicUsize>,
    /// The NCCL connection to other GPUs, and this GPU's rank (index) in it.
    link: Option<(Arc<nccl::Link>, usize)>,
}

// A poisoned lock is harmless, because no update can panic halfway.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn driver_error(operation: &str) -> impl Fn(DriverError) -> DeviceError {
    move |error| classify_error(error.0, operation.to_owned(), error.to_string())
}

/// Converts a driver result code into a [`DeviceError`]. Running out of memory or launch resources
/// does not mean that the GPU is lost.
fn classify_error(code: sys::CUresult, operation: String, reason: String) -> DeviceError {
    match code {
        sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY
        | sys::CUresult::CUDA_ERROR_LAUNCH_OUT_OF_RESOURCES => DeviceError::Exhausted {
            at: operation,
            reason,
        },
        _ => DeviceError::Failed {
            at: operation,
            reason,
        },
    }
}

impl Gpu {
    /// Opens GPU number `ordinal` and loads the kernels, which are cached in `folder`.
    ///
    /// `budget` limits memory use in bytes. It defaults to the currently free memory minus a
    /// reserve, capped by the GPU's preset if there is one.
    ///
    /// # Errors
    /// [`DeviceError`] if the driver or compiler is missing or too old, if they do not suit each other, if the GPU is missing, too
    /// old or short of memory, or if the kernels do not compile.
    pub fn open(ordinal: usize, folder: &Path, budget: Option<usize>) -> Result<Self, DeviceError> {
        let driver = probe::driver(ordinal)?;
        let gpu_count = probe::device_count()?;
        if ordinal >= gpu_count {
            return Err(DeviceError::NoDevice {
                wanted: ordinal,
                found: gpu_count,
            });
        }
        let context = startup::open_context(ordinal)?;
        // SAFETY: this only concerns cudarc's own buffers, which are not used. With tracking, the
        // first new stream would wait for the whole GPU without a timeout.
        unsafe { context.disable_event_tracking() };
        let info = probe::describe(&context)?;
        if info.architecture < compile::MIN_ARCHITECTURE {
            return Err(DeviceError::Architecture {
                name: info.name,
                found: info.architecture,
                needed: compile::MIN_ARCHITECTURE,
            });
        }
        if info.free < MIN_FREE_BYTES {
            return Err(DeviceError::Occupied {
                name: info.name,
                free: info.free,
            });
        }
        let version = compile::version()?;
        let target = compile::target_for_driver(info.architecture, driver)?;
        let compiler = Compiler {
            folder: folder.to_owned(),
            target,
            version,
            driver_version: driver,
        };
        let queue = Arc::new(Queue::new(&context));
        let kernels = compiler.load(&queue, source::text())?;
        let copy_stream = context
            .new_stream()
            .map_err(driver_error("opening the GPU"))?;
        memory::configure_pool(&context)?;
        let preset_budget =
            preset::find(&info.name, info.architecture).map_or(usize::MAX, |p| p.budget_bytes);
        let free = info.free / 100 * (100 - RESERVE_PERCENT);
        let budget = budget.unwrap_or(preset_budget.min(free)).min(info.memory);
        let device_info = DeviceInfo {
            name: info.name,
            architecture: info.architecture,
            memory: info.memory,
            budget,
        };
        Ok(Self {
            ordered_copies: StagingRing::new(&queue, queue.stream.clone())?,
            overlapped_copies: Arc::new(StagingRing::new(&queue, copy_stream)?),
            capture_stream: None,
            peers: Arc::default(),
            queue,
            kernels: Arc::new(kernels),
            compiler,
            device_info,
            used_bytes: Arc::default(),
            link: None,
        })
    }

    fn ordinal(&self) -> usize {
        self.queue.context().ordinal()
    }

    /// Allocates within the budget, in the order of `stream`. The GPU must be bound.
    fn allocate_in(&self, stream: &CudaStream, bytes: usize) -> Result<GpuMemory, DeviceError> {
        let used = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let full = || DeviceError::Full {
            wanted: bytes,
            used,
            budget: self.device_info.budget,
        };
        let allocation = if used.saturating_add(bytes) > self.device_info.budget {
            Err(full())
        } else {
            let allocate = || {
                Ok(GpuMemory::new(
                    &self.queue,
                    stream,
                    bytes,
                    self.used_bytes.clone(),
                ))
            };
            self.queue.retry_if_full(allocate).and_then(|outcome| {
                outcome.map_err(|error| match error.0 {
                    sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => full(),
                    _ => driver_error("allocation")(error),
                })
            })
        };
        if allocation.is_err() {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        allocation
    }
}

impl Device for Gpu {
    type Memory = GpuMemory;
    type Mark = CudaEvent;
    type Module = GpuModule;

    fn facts(&self) -> DeviceInfo {
        self.device_info.clone()
    }

    fn used(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn allocate(&self, bytes: usize) -> Result<GpuMemory, DeviceError> {
        self.queue.bind()?;
        self.allocate_in(&self.queue.stream, bytes)
    }

    fn has_copy_stream(&self) -> bool {
        true
    }

    fn allocate_idle(&self, bytes: usize) -> Result<GpuMemory, DeviceError> {
        // The pool gives another stream only memory whose free has run.
        let stream = &self.overlapped_copies.stream;
        self.queue.bind()?;
        let memory = self.allocate_in(stream, bytes)?;
        self.queue.finish(stream)?;
        Ok(memory)
    }

    fn address(&self, memory: &GpuMemory) -> u64 {
        memory.address()
    }

    fn upload(&self, memory: &GpuMemory, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        let address = memory.range_address("upload", offset, bytes.len())?;
        let _admission = self.queue.admit()?;
        if bytes.len() > QUEUED_BYTES {
            // SAFETY: the range is within the allocation, whose free comes later in this stream.
            return unsafe { self.ordered_copies.upload(address, bytes) };
        }
        // The driver puts so few bytes into the queue itself, which is cheaper than a buffer and
        // its event.
        // SAFETY: as above. The source is pageable, so the driver has its own copy when the call
        // returns.
        unsafe { result::memcpy_htod_async(address, bytes, self.queue.stream.cu_stream()) }
            .map_err(driver_error("upload"))
    }

    fn upload_overlapped(
        &self,
        memory: &GpuMemory,
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), DeviceError> {
        let address = memory.range_address("upload", offset, bytes.len())?;
        // SAFETY: the range is within the allocation, which stays borrowed until the copies have
        // finished, even if only some of them could be queued.
        let queued = unsafe { self.overlapped_copies.upload(address, bytes) };
        queued.and(self.queue.finish(&self.overlapped_copies.stream))
    }

    fn download(
        &self,
        memory: &GpuMemory,
        offset: usize,
        out: &mut [u8],
    ) -> Result<(), DeviceError> {
        let address = memory.range_address("download", offset, out.len())?;
        // SAFETY: the range is within the allocation.
        unsafe { self.ordered_copies.download(address, out) }
    }

    fn read_words(
        &self,
        memory: &GpuMemory,
        offset: usize,
        count: usize,
        receive: &mut dyn FnMut(&[i32]),
    ) -> Result<(), DeviceError> {
        let bytes = count * size_of::<i32>();
        let address = memory.range_address("download", offset, bytes)?;
        // A pinned buffer is aligned, and holds a whole number of words.
        let receive = |piece: &[u8]| receive(bytemuck::cast_slice(piece));
        // SAFETY: the range is within the allocation.
        unsafe { self.ordered_copies.read(address, bytes, receive) }
    }

    fn reaches(&self, from: &Self) -> bool {
        let (Some((link, rank)), Some((their_link, their_rank))) = (&self.link, &from.link) else {
            return false;
        };
        Arc::ptr_eq(link, their_link) && rank != their_rank && link.is_up()
    }

    fn fetch_to(
        &self,
        (memory, to): (&GpuMemory, usize),
        (other, from): (&Self, &GpuMemory),
        offset: usize,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        let (Some((link, rank)), Some((_, their_rank))) = (&self.link, &other.link) else {
            return Ok(false);
        };
        if !self.reaches(other) {
            return Ok(false);
        }
        let destination = memory.range_address("a copy between GPUs", to, bytes)?;
        let source = from.range_address("a copy between GPUs", offset, bytes)?;
        // Pool memory becomes usable by another stream only after this stream has reached its
        // allocation.
        self.queue.admit()?;
        self.synchronise()?;
        // SAFETY: both ranges are within allocations of these GPUs, which stay borrowed until the
        // copy has finished.
        Ok(unsafe { link.copy((*their_rank, source), (*rank, destination), bytes) })
    }

    fn copy_from(
        &self,
        memory: &GpuMemory,
        offset: usize,
        from: Location<'_, Self>,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        let copy = PeerCopy {
            source: from.device,
            from: from
                .memory
                .range_address("a copy between GPUs", from.offset, bytes)?,
            to: memory.range_address("a copy between GPUs", offset, bytes)?,
            bytes,
        };
        // SAFETY: both ranges are within allocations of these GPUs, which stay borrowed until the
        // copy has finished.
        unsafe { self.copy_peer(copy) }
    }

    fn priority_queue(&self) -> Result<Option<Self>, DeviceError> {
        let failed = driver_error("creating generation's stream");
        let create = || {
            let queue = Arc::new(self.queue.with_priority().map_err(&failed)?);
            let capture_stream = queue.context().new_stream().map_err(&failed)?;
            Ok(Some(Self {
                ordered_copies: StagingRing::new(&queue, queue.stream.clone())?,
                overlapped_copies: self.overlapped_copies.clone(),
                capture_stream: Some(Mutex::new(capture_stream)),
                peers: self.peers.clone(),
                queue,
                kernels: self.kernels.clone(),
                compiler: self.compiler.clone(),
                device_info: self.device_info.clone(),
                used_bytes: self.used_bytes.clone(),
                link: None,
            }))
        };
        self.queue.when_idle(create)?
    }

    fn run_in_flight(&self, tasks: InFlight<'_>) {
        tasks.run_on_threads();
    }

    fn turns(&self) -> Option<Turns> {
        self.queue.turns()
    }

    fn memory_bytes_per_second(&self) -> Option<f64> {
        use sys::CUdevice_attribute as Attribute;
        let read = |attribute| {
            let value = self.queue.context().attribute(attribute).ok();
            value.filter(|&value| value > 0).map(f64::from)
        };
        let kilohertz = read(Attribute::CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE)?;
        let bits = read(Attribute::CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH)?;
        // The bus moves data on both edges of its clock.
        Some(2.0 * kilohertz * 1e3 * bits / 8.0)
    }

    fn multiprocessors(&self) -> Option<usize> {
        let attribute = sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT;
        let count = self.queue.context().attribute(attribute).ok()?;
        usize::try_from(count).ok().filter(|&count| count > 0)
    }

    fn connect(gpus: &[&Self]) -> Result<Box<dyn Collective>, DeviceError> {
        Ok(Box::new(nccl::Sums::connect(gpus)?))
    }

    fn compile(&self, text: &str) -> Result<GpuModule, DeviceError> {
        self.queue.bind()?;
        self.compiler.load(&self.queue, text)
    }

    unsafe fn launch(
        &self,
        module: Option<&GpuModule>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        let _admission = self.queue.admit()?;
        let module = module.unwrap_or(&self.kernels);
        // SAFETY: guaranteed by the caller.
        unsafe { module.launch(&self.queue.stream, kernel, shape, args) }
    }

    unsafe fn capture(
        &self,
        module: &GpuModule,
        calls: &[Call],
        rank: Option<&Rank>,
    ) -> Result<Option<Box<dyn Graph>>, DeviceError> {
        // SAFETY: guaranteed by the caller.
        let capture = || unsafe { GpuGraph::capture(self, module, calls, rank) };
        let graph = Activity::Generation.run(capture)?;
        Ok(graph.map(|graph| Box::new(graph) as _))
    }

    unsafe fn run_together(
        &self,
        module: &GpuModule,
        calls: &[Call],
        rank: &Rank,
    ) -> Result<bool, DeviceError> {
        // SAFETY: guaranteed by the caller.
        unsafe { graph::run_without_graph(self, module, calls, rank) }.map(|()| true)
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.queue.finish(&self.queue.stream)
    }

    fn mark(&self) -> Result<CudaEvent, DeviceError> {
        self.queue.admit()?;
        self.queue.mark()
    }

    fn seconds(&self, from: &CudaEvent, to: &CudaEvent) -> Result<f64, DeviceError> {
        self.queue.wait(from)?;
        self.queue.wait(to)?;
        from.elapsed_ms(to)
            .map(|ms| f64::from(ms) / 1e3)
            .map_err(driver_error("reading a timing event"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_memory_counts_as_full_and_not_as_lost() {
        let full = |code| classify_error(code, "upload".to_owned(), String::new()).is_full();
        assert!(
            full(sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY)
                && full(sys::CUresult::CUDA_ERROR_LAUNCH_OUT_OF_RESOURCES)
        );
        assert!(!full(sys::CUresult::CUDA_ERROR_ILLEGAL_ADDRESS));
    }
}
