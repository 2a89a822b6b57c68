//! Defines the [`Device`] trait, the minimal interface that the kernels need (allocation, copies
//! and launches), and its errors.

mod collective;
mod graph;

pub use collective::{Collective, LinkSpeed, Rank, TimeLimits};
pub use graph::{Call, Graph};

use crate::gpu::turns::Turns;
use obelysk_shard::kernels::InFlight;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Reason why a device cannot be used, or why an operation on it failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// The NVIDIA driver is not installed.
    #[error(
        "no NVIDIA driver on this machine (libcuda is missing): install one, or use --device cpu"
    )]
    NoDriver,
    /// The driver failed to initialise, is too old, or does not suit the run-time compiler. The text
    /// gives the cause and the remedy.
    #[error("the NVIDIA driver cannot be used: {0}, or use --device cpu")]
    Driver(String),
    /// The run-time compiler (NVRTC) is not installed.
    #[error(
        "no NVRTC on this machine (neither libnvrtc.so.12 nor libnvrtc.so.13 is found): run `pip \
         install nvidia-cuda-nvrtc-cu12`, with `--break-system-packages` if pip asks for that; if it \
         is installed, activate its virtual environment or put its folder on LD_LIBRARY_PATH"
    )]
    NoCompiler,
    /// The run-time compiler is too old.
    #[error(
        "found NVRTC {major}.{minor}, but the kernels need 12.0 or newer: run `pip install \
         nvidia-cuda-nvrtc-cu12`"
    )]
    OldCompiler {
        /// Major version found.
        major: u32,
        /// Minor version found.
        minor: u32,
    },
    /// There is no device with the requested number.
    #[error(
        "there is no device cuda:{wanted}; the driver reports {found} GPU(s): {}, or use --device cpu",
        remedy_for_missing_device(*found)
    )]
    NoDevice {
        /// Requested device number.
        wanted: usize,
        /// Number of devices found.
        found: usize,
    },
    /// The GPU's architecture is too old.
    #[error(
        "{name} has architecture sm_{found}, but the kernels need sm_{needed} or newer: use \
         --device cpu on this machine"
    )]
    Architecture {
        /// Name of the GPU.
        name: String,
        /// The GPU's architecture.
        found: u32,
        /// Oldest supported architecture.
        needed: u32,
    },
    /// The kernels failed to compile.
    #[error(
        "kernels do not compile for {architecture}: {log}; use CUDA 12's NVRTC 12.8 or newer (`pip install nvidia-cuda-nvrtc-cu12`), and if that does not help, \
         report this with the log"
    )]
    Compile {
        /// Compilation target.
        architecture: String,
        /// The compiler's log.
        log: String,
    },
    /// Other processes use almost all of the GPU's memory.
    #[error("{name} has only {} MiB free: stop other processes on the GPU (`nvidia-smi` lists them), or choose another GPU", free >> 20)]
    Occupied {
        /// Name of the GPU.
        name: String,
        /// Free memory in bytes.
        free: usize,
    },
    /// An allocation exceeds the memory budget or the device's free memory.
    #[error(
        "the GPU is out of memory: {wanted} more bytes do not fit in the budget of {budget}, of \
         which {used} are in use; stop other processes on the GPU, or prove a shorter text"
    )]
    Full {
        /// Bytes requested.
        wanted: usize,
        /// Bytes in use by this process's buffers.
        used: usize,
        /// Bytes this process may use.
        budget: usize,
    },
    /// The driver had no memory or other resources left for a call.
    #[error(
        "the GPU is out of memory or other resources ({at}): {reason}; stop other processes on \
         the GPU, or prove a shorter text"
    )]
    Exhausted {
        /// The kernel or operation that failed.
        at: String,
        /// The driver's error message.
        reason: String,
    },
    /// The device's result differs from the CPU's.
    #[error(
        "{name} computes {what} differently from the CPU: do not use this GPU until its driver \
         and memory have been checked, and report this with the driver's version"
    )]
    Differs {
        /// Name of the device.
        name: String,
        /// The computation that was compared.
        what: &'static str,
    },
    /// A call failed.
    #[error(
        "the device failed ({at}): {reason}; if this happens again, restart the machine and \
         report it with the node's log"
    )]
    Failed {
        /// The kernel or operation that failed.
        at: String,
        /// The driver's error message.
        reason: String,
    },
    /// A kernel does not exist, or was called with arguments that do not match its signature.
    #[error("internal error in GPU kernel {kernel}: {reason}; report this")]
    Kernel {
        /// Name of the kernel.
        kernel: String,
        /// Description of the problem.
        reason: String,
    },
    /// The model is an int8 decoder, which has no kernels. The GPU itself works.
    #[error(
        "GPUs cannot prove an int8 decoder: use `--device cpu` without `--gpu-only`, or register the \
         model's source under a new name with `--weights int16`"
    )]
    Int8Decoder,
    /// GPUs cannot copy or sum over NCCL. Each of them still works.
    #[error("NCCL cannot be used, so the GPUs of a proof copy through the host: {0}")]
    Link(String),
}

const fn remedy_for_missing_device(found: usize) -> &'static str {
    match found {
        0 => {
            "check that `nvidia-smi` lists one, that CUDA_VISIBLE_DEVICES does not hide it and \
             that a container was started with `--gpus all`"
        }
        _ => "choose one of them",
    }
}

impl DeviceError {
    /// Returns `true` if the device ran out of memory or resources, so a retry with less work or
    /// fewer cached buffers may succeed.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        matches!(self, Self::Full { .. } | Self::Exhausted { .. })
    }
}

/// Launch configuration of a kernel: a one-dimensional grid of thread blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaunchShape {
    /// Number of blocks.
    pub blocks: u32,
    /// Threads per block: a multiple of 32, at most 1024.
    pub threads: u32,
    /// Bytes of shared memory per block.
    pub shared: u32,
}

/// One argument of a kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arg {
    /// An address in device memory.
    Address(u64),
    /// A 32-bit number.
    U32(u32),
    /// A 64-bit number.
    U64(u64),
    /// An extension field element, passed by value.
    Ext([u32; 4]),
}

/// Static properties of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// Human-readable name.
    pub name: String,
    /// Architecture, 90 for sm_90; 0 on the host.
    pub architecture: u32,
    /// Total memory in bytes.
    pub memory: usize,
    /// Bytes this process may use.
    pub budget: usize,
}

impl DeviceInfo {
    /// Returns `true` if the device has the int8 tensor core instructions used in `tensor.cuh`:
    /// sm_80 and newer, and the host device, which emulates all instructions.
    #[must_use]
    pub const fn has_tensor_cores(&self) -> bool {
        self.architecture == 0 || self.architecture >= 80
    }
}

/// Largest upload, in bytes, that is queued asynchronously. A larger upload may wait for all
/// earlier work.
pub const QUEUED_BYTES: usize = 64 << 10;

/// The most shared memory of a block, static and dynamic together. Every supported GPU has this much.
pub(crate) const MAX_SHARED_BYTES: usize = 64 << 10;

/// A place in a device's memory.
pub struct Location<'a, D: Device + ?Sized> {
    /// The device.
    pub device: &'a D,
    /// One of its allocations.
    pub memory: &'a D::Memory,
    /// The number of bytes from the start of that allocation.
    pub offset: usize,
}

impl<'a, D: Device + ?Sized> Location<'a, D> {
    /// Returns the location of byte `offset` in one of a device's allocations.
    #[must_use]
    pub const fn new(device: &'a D, memory: &'a D::Memory, offset: usize) -> Self {
        Self {
            device,
            memory,
            offset,
        }
    }
}

/// A device with the kernels of [`crate::source`] loaded. Operations execute in call order.
pub trait Device: Send + Sync + 'static {
    /// A device allocation. Dropping it frees the memory after all previously queued work.
    type Memory: Send + Sync;
    /// A timing event: a point in the work queue, timestamped by the device's clock.
    type Mark: Send;
    /// A module of kernels compiled from separate source code.
    type Module: Send + Sync;

    /// Returns the device's name, architecture and memory limits.
    fn facts(&self) -> DeviceInfo;
    /// Returns the bytes of device memory used by this process's buffers.
    fn used(&self) -> usize;
    /// Allocates uninitialised memory.
    ///
    /// # Errors
    /// [`DeviceError::Full`] if the memory does not fit; [`DeviceError::Failed`] if the driver
    /// fails.
    fn allocate(&self, bytes: usize) -> Result<Self::Memory, DeviceError>;
    /// Returns `true` if the device checks that kernels stay inside their allocations. The backend
    /// then gives each buffer an allocation of its own, instead of pooling memory.
    fn checks_accesses(&self) -> bool {
        false
    }
    /// Returns the device address of an allocation, for use as a kernel argument.
    fn address(&self, memory: &Self::Memory) -> u64;
    /// Copies `bytes` from the host into an allocation, starting at byte `offset`.
    ///
    /// # Errors
    /// [`DeviceError::Failed`], including when the range exceeds the allocation.
    fn upload(&self, memory: &Self::Memory, offset: usize, bytes: &[u8])
    -> Result<(), DeviceError>;
    /// Returns `true` if [`Self::upload_overlapped`] runs at the same time as kernels, so that it
    /// pays to call it from a second thread.
    fn has_copy_stream(&self) -> bool {
        false
    }
    /// Like [`Self::allocate`], but returns memory that no queued work uses. An ordinary allocation
    /// may reuse memory that was dropped while kernels that read it are still in the queue.
    ///
    /// # Errors
    /// Same as [`Self::allocate`].
    fn allocate_idle(&self, bytes: usize) -> Result<Self::Memory, DeviceError> {
        self.allocate(bytes)
    }
    /// Like [`Self::upload`], but neither waits for queued work nor delays it. Work that is queued
    /// after the call has returned sees the bytes.
    ///
    /// `memory` must come from [`Self::allocate_idle`], and no work may have used the range yet.
    ///
    /// # Errors
    /// Same as [`Self::upload`].
    fn upload_overlapped(
        &self,
        memory: &Self::Memory,
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), DeviceError> {
        self.upload(memory, offset, bytes)
    }
    /// Waits for all earlier work, then copies from byte `offset` of an allocation into `out`.
    ///
    /// # Errors
    /// [`DeviceError::Failed`], including when the range exceeds the allocation.
    fn download(
        &self,
        memory: &Self::Memory,
        offset: usize,
        out: &mut [u8],
    ) -> Result<(), DeviceError>;
    /// Like [`Self::download`] for `count` words, which are lent to `receive` a piece at a time. That
    /// spares a copy if the caller divides them among several places.
    fn read_words(
        &self,
        memory: &Self::Memory,
        offset: usize,
        count: usize,
        receive: &mut dyn FnMut(&[i32]),
    ) -> Result<(), DeviceError> {
        let mut words = vec![0; count];
        self.download(memory, offset, bytemuck::cast_slice_mut(&mut words))?;
        receive(&words);
        Ok(())
    }
    /// Copies `bytes` bytes from `offset` in another device's memory to the start of `memory`,
    /// without going through the host, and waits for the copy. The work that wrote the source must
    /// have finished.
    ///
    /// Returns `false` if the two devices have no direct link; the contents of `memory` are then
    /// undefined.
    ///
    /// # Errors
    /// [`DeviceError::Failed`], including when the range exceeds either allocation.
    fn fetch(
        &self,
        memory: &Self::Memory,
        from: (&Self, &Self::Memory),
        offset: usize,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        self.fetch_to((memory, 0), from, offset, bytes)
    }
    /// Like [`Self::fetch`], but copies to any byte offset in the destination.
    ///
    /// # Errors
    /// Same as [`Self::fetch`].
    fn fetch_to(
        &self,
        _to: (&Self::Memory, usize),
        _from: (&Self, &Self::Memory),
        _offset: usize,
        _bytes: usize,
    ) -> Result<bool, DeviceError> {
        Ok(false)
    }
    /// Returns `true` if this device currently has a direct link from the other device.
    fn reaches(&self, _from: &Self) -> bool {
        false
    }
    /// Copies `bytes` bytes from this or another device to byte `offset` of `memory`, and waits for
    /// the copy. Unlike [`Self::fetch`], it needs no link that was set up before. The work that
    /// wrote the source must have finished.
    ///
    /// Returns `false` if the caller has to copy through the host instead.
    ///
    /// # Errors
    /// [`DeviceError::Failed`] if either device fails, or if the range exceeds either allocation.
    fn copy_from(
        &self,
        memory: &Self::Memory,
        offset: usize,
        from: Location<'_, Self>,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        Ok(self.reaches(from.device)
            && self.fetch_to(
                (memory, offset),
                (from.device, from.memory),
                from.offset,
                bytes,
            )?)
    }
    /// Returns a second handle on this device, whose work goes before this handle's and does not
    /// wait for it. The two share their budget and modules, but no order: an allocation is freed
    /// after the work of the handle that made it. Returns `None` if the device has only one queue.
    ///
    /// # Errors
    /// [`DeviceError::Failed`] or [`DeviceError::Exhausted`] if the queue cannot be created.
    fn priority_queue(&self) -> Result<Option<Self>, DeviceError>
    where
        Self: Sized,
    {
        Ok(None)
    }
    /// Runs tasks that use this device. One that works while the host goes on gives them several
    /// threads, whose calls it executes in the order of their arrival.
    fn run_in_flight(&self, tasks: InFlight<'_>) {
        tasks.run_in_order();
    }
    /// Returns the means to make the other handle yield, if this is a [`Self::priority_queue`].
    fn turns(&self) -> Option<Turns> {
        None
    }
    /// Returns the peak bandwidth of the device's memory, if it is known.
    fn memory_bytes_per_second(&self) -> Option<f64> {
        None
    }
    /// Returns the number of the device's multiprocessors, if it is known.
    fn multiprocessors(&self) -> Option<usize> {
        None
    }
    /// Connects devices for all-reduces in their queues. A device's rank is its index.
    ///
    /// # Errors
    /// [`DeviceError::Link`] if the devices work but cannot be connected in time; otherwise a
    /// device's error.
    fn connect(_devices: &[&Self]) -> Result<Box<dyn Collective>, DeviceError> {
        Err(DeviceError::Link("these devices have no link".to_owned()))
    }
    /// Captures calls without running them, or returns `None` if the device has no graphs. All
    /// ranks must capture their all-reduces together.
    ///
    /// # Safety
    /// As for [`Self::launch`] and [`Collective::all_reduce`].
    ///
    /// # Errors
    /// [`DeviceError::Link`] if the link has failed. After any other error, the calls may still
    /// work one by one.
    unsafe fn capture(
        &self,
        _module: &Self::Module,
        _calls: &[Call],
        _rank: Option<&Rank>,
    ) -> Result<Option<Box<dyn Graph>>, DeviceError> {
        Ok(None)
    }
    /// Runs calls without a wait after each all-reduce, and waits for the last. Returns `false`, and
    /// runs nothing, if the device cannot. All ranks must run their all-reduces together.
    ///
    /// # Safety
    /// As for [`Self::capture`].
    unsafe fn run_together(
        &self,
        _module: &Self::Module,
        _calls: &[Call],
        _rank: &Rank,
    ) -> Result<bool, DeviceError> {
        Ok(false)
    }
    /// Compiles additional, special-purpose kernels. They are cached in the same way as the
    /// built-in kernels.
    ///
    /// # Errors
    /// [`DeviceError::Compile`] if the source does not compile;
    /// [`DeviceError::Failed`] if the result cannot be loaded.
    fn compile(&self, text: &str) -> Result<Self::Module, DeviceError>;
    /// Launches a kernel from `module`, or a built-in kernel if `module` is `None`.
    ///
    /// # Safety
    /// `args` must match the kernel's declaration. Every address and length among them must
    /// describe memory of this device that is not freed before the call returns.
    ///
    /// # Errors
    /// [`DeviceError::Kernel`] if no kernel has this name; [`DeviceError::Failed`] if the launch
    /// fails.
    unsafe fn launch(
        &self,
        module: Option<&Self::Module>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError>;
    /// Waits for all work.
    ///
    /// # Errors
    /// [`DeviceError::Failed`] if any of it failed.
    fn synchronise(&self) -> Result<(), DeviceError>;
    /// Records a timing event after all work queued so far.
    ///
    /// # Errors
    /// [`DeviceError::Failed`] if the device cannot record the event.
    fn mark(&self) -> Result<Self::Mark, DeviceError>;
    /// Waits for both events and returns the seconds between them by the device's clock.
    ///
    /// # Errors
    /// [`DeviceError::Failed`], including when earlier work failed.
    fn seconds(&self, from: &Self::Mark, to: &Self::Mark) -> Result<f64, DeviceError>;
}

/// Test pattern that [`is_responsive`] sends. It differs from the contents of fresh memory.
const PROBE_BYTES: [u8; 64] = [0x3c; 64];

/// Checks that a device still works by uploading bytes and reading them back. A lost device fails
/// every call, whereas a device that failed only a single call passes. A device with no free memory
/// also counts as responsive.
pub fn is_responsive<D: Device>(device: &D) -> bool {
    let round_trip = || {
        let memory = device.allocate(PROBE_BYTES.len())?;
        device.upload(&memory, 0, &PROBE_BYTES)?;
        let mut received = [0; PROBE_BYTES.len()];
        device.download(&memory, 0, &mut received)?;
        Ok(received == PROBE_BYTES)
    };
    round_trip().unwrap_or_else(|error: DeviceError| error.is_full())
}

/// Aborts the current step with a device error by unwinding; [`attempt`] catches it at the step's
/// boundary.
///
/// Kernels return plain values instead of `Result`s, because a proving step is a long chain of
/// kernels and no partial result is useful once the device is lost. Unwinding prints nothing; the
/// caller of [`attempt`] reports the error.
pub(crate) fn abort_step(error: DeviceError) -> ! {
    resume_unwind(Box::new(error))
}

/// Runs a step that uses a device, and converts a device failure inside it into an error.
///
/// # Errors
/// The [`DeviceError`] that aborted the step. Any other panic propagates.
pub fn attempt<T>(step: impl FnOnce() -> T) -> Result<T, DeviceError> {
    catch_unwind(AssertUnwindSafe(step)).map_err(|payload| {
        match payload.downcast::<DeviceError>() {
            Ok(error) => *error,
            Err(other) => resume_unwind(other),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_returns_the_error_that_aborted_the_step() {
        let full = DeviceError::Full {
            wanted: 2,
            used: 3,
            budget: 4,
        };
        let payload = full.clone();
        assert_eq!(
            attempt(|| if full.to_string().is_empty() {
                1
            } else {
                abort_step(payload)
            }),
            Err(full)
        );
        assert_eq!(attempt(|| 7), Ok(7));
    }

    #[test]
    fn error_messages_include_a_hint() {
        let all = [
            DeviceError::NoDriver,
            DeviceError::NoCompiler,
            DeviceError::NoDevice {
                wanted: 1,
                found: 1,
            },
        ];
        assert!(all.iter().all(|e| e.to_string().contains(": ")));
    }
}
