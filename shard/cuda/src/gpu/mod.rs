//! Implements [`Device`] for an NVIDIA GPU through the CUDA driver. Nothing is linked at build
//! time: the driver and the compiler are loaded when a GPU is opened, and a missing library gives
//! an error that says what to install.
//!
//! Work goes to one stream in call order, except for overlapped uploads, which have a stream of
//! their own. Memory is allocated from the driver's pool and freed in the same order. GPUs older than [`compile::MIN_ARCHITECTURE`] and allocations beyond the
//! memory budget are rejected.

pub mod cache;
pub mod compile;
mod memory;
pub mod nccl;
pub mod preset;
pub mod probe;
mod queue;
mod staging;
mod symbols;
mod wait;

pub use memory::GpuMemory;

use crate::device::{Arg, Device, DeviceError, DeviceInfo, LaunchShape, QUEUED_BYTES};
use crate::source;
use cudarc::driver::{
    CudaContext, CudaEvent, CudaFunction, CudaStream, DeviceRepr, DriverError, LaunchConfig,
    PushKernelArg, result, sys,
};
use cudarc::nvrtc::Ptx;
use queue::Queue;
use staging::StagingRing;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[doc(hidden)]
pub use crate::compat::gpu::*;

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
    overlapped_copies: StagingRing,
    kernels: GpuModule,
    compiler: Compiler,
    device_info: DeviceInfo,
    used_bytes: Arc<AtomicUsize>,
    /// The NCCL connection to other GPUs, and this GPU's rank (index) in it.
    link: Option<(Arc<nccl::Link>, usize)>,
}

/// A loaded kernel module.
pub struct GpuModule {
    functions: BTreeMap<String, CudaFunction>,
    queue: Arc<Queue>,
}

impl Drop for GpuModule {
    fn drop(&mut self) {
        if !self.queue.may_release() {
            std::mem::forget(std::mem::take(&mut self.functions));
        }
    }
}

/// Compiler settings and the cache folder for compiled kernels.
struct Compiler {
    folder: PathBuf,
    target: String,
    version: (u32, u32),
    driver_version: u32,
}

impl Compiler {
    fn load(&self, queue: &Arc<Queue>, text: &str) -> Result<GpuModule, DeviceError> {
        let options = compile::options(&self.target);
        let key = cache::Key {
            text,
            options: &options,
            compiler: self.version,
            driver: self.driver_version,
        };
        let compile_image = || compile::compile(text, &self.target).map(|image| image.bytes);
        let load = |bytes: &[u8]| {
            // Loading may wait for the queued kernels, without a timeout.
            queue.finish(&queue.stream)?;
            queue
                .context()
                .load_module(Ptx::from_binary(bytes.to_vec()))
                .map_err(|error| self.load_error(error))
        };
        let module = cache::load_or_compile(&self.folder, &key, compile_image, load)?;
        let function = |kernel: &str| {
            Ok((
                kernel.to_owned(),
                module.load_function(kernel).map_err(driver_error(kernel))?,
            ))
        };
        let functions = source::declarations(text).into_keys().map(function);
        Ok(GpuModule {
            functions: functions.collect::<Result<_, DeviceError>>()?,
            queue: queue.clone(),
        })
    }

    /// Converts the driver's refusal of compiled code. Some refusals mean that the driver and the
    /// compiler do not suit each other, which no restart would cure.
    fn load_error(&self, error: DriverError) -> DeviceError {
        use sys::CUresult as Code;
        match error.0 {
            Code::CUDA_ERROR_UNSUPPORTED_PTX_VERSION
            | Code::CUDA_ERROR_INVALID_IMAGE
            | Code::CUDA_ERROR_NO_BINARY_FOR_GPU => compile::newer_than_driver(
                self.version,
                self.driver_version,
                &format!("refused the code for {} ({error})", self.target),
            ),
            Code::CUDA_ERROR_JIT_COMPILER_NOT_FOUND => DeviceError::Driver(
                "its PTX compiler (libnvidia-ptxjitcompiler) is missing; install the whole driver"
                    .to_owned(),
            ),
            _ => driver_error("loading kernels")(error),
        }
    }
}

/// An extension field element, passed to a kernel by value.
#[derive(Clone, Copy)]
#[repr(C, align(16))]
struct ExtArg([u32; 4]);

// SAFETY: sixteen plain bytes with sixteen-byte alignment, the same layout as the kernels' QM31.
unsafe impl DeviceRepr for ExtArg {}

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
        let context = CudaContext::new(ordinal).map_err(driver_error("opening the GPU"))?;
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
        memory::retain_pool_memory(&context)?;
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
            overlapped_copies: StagingRing::new(&queue, copy_stream)?,
            queue,
            kernels,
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
            GpuMemory::new(&self.queue, stream, bytes, self.used_bytes.clone()).map_err(|error| {
                match error.0 {
                    sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => full(),
                    _ => driver_error("allocation")(error),
                }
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
        // The pool gives another stream only memory whose free has run, or makes that stream wait.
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
        self.queue.admit()?;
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
        self.synchronise()?;
        // SAFETY: both ranges are within allocations of these GPUs, which stay borrowed until the
        // copy has finished.
        Ok(unsafe { link.copy((*their_rank, source), (*rank, destination), bytes) })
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
        let missing = || DeviceError::Kernel {
            kernel: kernel.to_owned(),
            reason: "no kernel has this name".to_owned(),
        };
        let function = module
            .unwrap_or(&self.kernels)
            .functions
            .get(kernel)
            .ok_or_else(missing)?;
        self.queue.admit()?;
        let elements: Vec<ExtArg> = args
            .iter()
            .filter_map(|a| {
                if let Arg::Ext(v) = a {
                    Some(ExtArg(*v))
                } else {
                    None
                }
            })
            .collect();
        let mut elements = elements.iter();
        let mut builder = self.queue.stream.launch_builder(function);
        for arg in args {
            match arg {
                Arg::Address(v) | Arg::U64(v) => builder.arg(v),
                Arg::U32(v) => builder.arg(v),
                Arg::Ext(_) => match elements.next() {
                    Some(v) => builder.arg(v),
                    None => continue,
                },
            };
        }
        let config = LaunchConfig {
            grid_dim: (shape.blocks, 1, 1),
            block_dim: (shape.threads, 1, 1),
            shared_mem_bytes: shape.shared,
        };
        // SAFETY: the caller guarantees that the arguments match the kernel and refer to this GPU's
        // memory. The call copies them.
        unsafe { builder.launch(config) }
            .map(|_| ())
            .map_err(driver_error(kernel))
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.queue.finish(&self.queue.stream)
    }

    fn mark(&self) -> Result<CudaEvent, DeviceError> {
        self.queue.admit()?;
        // Without an explicit flag, the event would be created with timing disabled.
        self.queue
            .stream
            .record_event(Some(sys::CUevent_flags::CU_EVENT_DEFAULT))
            .map_err(driver_error("recording a timing event"))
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
