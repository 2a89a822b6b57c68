//! Emulates a GPU on the CPU, for tests. A C++ compiler builds the kernels, each CUDA thread runs
//! as a fiber, and a seed chooses the order of the threads.
//!
//! Each allocation has guard regions on both sides and is filled with a pattern that is not a valid
//! field element, which exposes out-of-bounds reads and writes. The emulator checks correctness,
//! not speed, but it counts the operations that a real GPU would receive.

mod build;
mod machine;
mod tally;

use crate::counts::{Counts, DriverCalls};
use crate::device::{Arg, Device, DeviceError, DeviceInfo, LaunchShape, QUEUED_BYTES};
use crate::source;
pub use build::{Kernels, UNOPTIMISED};
use machine::Machine;
use rayon::prelude::*;
use std::alloc::{Layout, alloc, dealloc};
use std::collections::BTreeSet;
use std::ffi::c_void;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tally::Tally;

/// Size in bytes of the guard region on each side of an allocation. Kernels must not write there.
const GUARD_BYTES: usize = 64;
/// Byte that fills guard regions and fresh memory. Repeated as a 32-bit word, it is not a valid
/// field element.
const POISON_BYTE: u8 = 0xa5;
/// Number of blocks that one CPU core runs as a single task.
const BLOCKS_PER_TASK: u32 = 8;

/// A GPU emulated on the CPU.
pub struct Host {
    /// Cache folder for compiled kernels.
    folder: PathBuf,
    /// `None` on a count-only device.
    kernels: Option<Arc<Kernels>>,
    /// Seed of the order in which threads run; 0 selects their natural order.
    thread_order: u64,
    budget: usize,
    used_bytes: Arc<AtomicUsize>,
    peak_bytes: AtomicUsize,
    /// Whether every call fails, as on a GPU that has been lost.
    is_lost: bool,
    tally: Mutex<Tally>,
    launched_kernels: Mutex<BTreeSet<&'static str>>,
    /// The emulated machine and this device's number in it, if there are several devices.
    machine: Option<(Arc<Machine>, usize)>,
}

impl Host {
    /// Creates an emulated device, compiling the kernels into `folder` unless they are cached
    /// there. `order` seeds the order in which threads run; 0 selects their natural order.
    ///
    /// # Errors
    /// [`DeviceError::HostCompiler`] if the C++ compiler is missing or fails.
    pub fn new(folder: &Path, order: u64) -> Result<Self, DeviceError> {
        Self::from_source(folder, source::text(), order)
    }

    /// Like [`Self::new`], with custom kernel source.
    ///
    /// # Errors
    /// [`DeviceError::HostCompiler`] if the C++ compiler is missing or rejects the source.
    pub fn from_source(folder: &Path, text: &str, order: u64) -> Result<Self, DeviceError> {
        let kernels = Some(Arc::new(Kernels::compile(folder, text)?));
        Ok(Self {
            folder: folder.to_owned(),
            kernels,
            thread_order: order,
            ..Self::counting()
        })
    }

    /// Creates a count-only device, which works at any problem size: it allocates no memory, runs
    /// no kernels, and returns zeros for every download. Proofs made on it are not valid.
    #[must_use]
    pub fn counting() -> Self {
        Self {
            folder: PathBuf::new(),
            kernels: None,
            thread_order: 0,
            budget: usize::MAX,
            used_bytes: Arc::default(),
            peak_bytes: AtomicUsize::new(0),
            is_lost: false,
            tally: Mutex::default(),
            launched_kernels: Mutex::default(),
            machine: None,
        }
    }

    /// Returns an unused device with the same kernels and settings.
    fn fresh_device(&self) -> Self {
        let folder = self.folder.clone();
        let kernels = self.kernels.clone();
        Self {
            folder,
            kernels,
            thread_order: self.thread_order,
            budget: self.budget,
            ..Self::counting()
        }
    }

    /// Returns the path of the shared library that contains the kernels.
    #[must_use]
    pub fn library(&self) -> Option<&Path> {
        self.kernels.as_ref().map(|kernels| kernels.path.as_path())
    }

    /// Returns the operation counts since the last call, and resets them.
    pub fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.tally().counts)
    }

    /// Returns the driver calls since the last call of this function, and resets them.
    pub fn take_driver_calls(&self) -> DriverCalls {
        std::mem::take(&mut self.tally().calls)
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a fresh device with the same kernels and another thread order.
    #[must_use]
    pub fn with_thread_order(&self, order: u64) -> Self {
        Self {
            thread_order: order,
            ..self.fresh_device()
        }
    }

    /// Returns a fresh device with a memory budget of `budget` bytes.
    #[must_use]
    pub fn with_budget(&self, budget: usize) -> Self {
        Self {
            budget,
            ..self.fresh_device()
        }
    }

    /// Returns `count` fresh devices in one emulated machine. Their direct link fails permanently
    /// at copy number `failing_copy`; with 0 there is no link.
    #[must_use]
    pub fn linked_devices(&self, count: usize, failing_copy: usize) -> Vec<Self> {
        let machine = Arc::new(Machine::new(failing_copy));
        (0..count)
            .map(|number| Self {
                machine: Some((machine.clone(), number)),
                ..self.fresh_device()
            })
            .collect()
    }

    /// Fails if any of the values is an address in another device of the machine.
    fn reject_foreign_addresses(
        &self,
        operation: &str,
        values: impl Iterator<Item = u64>,
    ) -> Result<(), DeviceError> {
        let foreign = self
            .machine
            .as_ref()
            .is_some_and(|(machine, number)| machine.is_foreign(*number, values));
        if foreign {
            Err(operation_error(
                operation,
                "received an address that belongs to another device",
            ))
        } else {
            Ok(())
        }
    }

    /// Returns a fresh device on which every call fails, as on a lost GPU.
    #[must_use]
    pub fn as_lost(&self) -> Self {
        Self {
            is_lost: true,
            ..self.fresh_device()
        }
    }

    fn check_not_lost(&self, operation: &str) -> Result<(), DeviceError> {
        if self.is_lost {
            Err(operation_error(operation, "the device is gone"))
        } else {
            Ok(())
        }
    }

    /// Returns the peak memory use in bytes.
    #[must_use]
    pub fn peak_bytes(&self) -> usize {
        self.peak_bytes.load(Ordering::Relaxed)
    }

    /// Returns the names of the kernels launched so far.
    #[must_use]
    pub fn launched(&self) -> BTreeSet<&'static str> {
        self.launched_kernels
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// An allocation of the emulated device, with its guard regions.
pub struct HostMemory {
    base: *mut u8,
    /// Whether memory backs this allocation. A count-only device hands out addresses without
    /// memory.
    is_backed: bool,
    bytes: usize,
    used_bytes: Arc<AtomicUsize>,
    machine: Option<Arc<Machine>>,
}

// SAFETY: this value exclusively owns the memory. As on a GPU, the code that launches kernels is
// responsible for ordering writes.
unsafe impl Send for HostMemory {}
// SAFETY: as above; a shared reference exposes only the address.
unsafe impl Sync for HostMemory {}

impl HostMemory {
    fn layout(bytes: usize) -> Option<Layout> {
        Layout::from_size_align(bytes.checked_add(2 * GUARD_BYTES)?, GUARD_BYTES).ok()
    }

    fn data(&self) -> *mut u8 {
        self.base.wrapping_add(GUARD_BYTES)
    }

    /// Checks that both guard regions are unmodified.
    fn guards_intact(&self) -> bool {
        let guard_intact = |offset: usize| {
            // SAFETY: both guard regions are inside the allocation and were filled when it was
            // created.
            let guard = unsafe { std::slice::from_raw_parts(self.base.add(offset), GUARD_BYTES) };
            guard.iter().all(|&b| b == POISON_BYTE)
        };
        guard_intact(0) && guard_intact(GUARD_BYTES + self.bytes)
    }
}

impl Drop for HostMemory {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if !self.is_backed {
            return;
        }
        let intact = self.guards_intact();
        self.machine
            .iter()
            .for_each(|machine| machine.record_free(self.data() as u64));
        if let Some(layout) = Self::layout(self.bytes) {
            // SAFETY: allocated with this layout and freed only once.
            unsafe { dealloc(self.base, layout) };
        }
        assert!(
            intact || std::thread::panicking(),
            "a kernel wrote outside a buffer of {} bytes",
            self.bytes
        );
    }
}

fn operation_error(operation: &str, reason: &str) -> DeviceError {
    DeviceError::Failed {
        at: operation.to_owned(),
        reason: reason.to_owned(),
    }
}

impl Device for Host {
    type Memory = HostMemory;
    type Mark = Instant;
    type Module = Option<Kernels>;

    fn facts(&self) -> DeviceInfo {
        DeviceInfo {
            name: "host".to_owned(),
            architecture: 0,
            memory: self.budget,
            budget: self.budget,
        }
    }

    fn used(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn allocate(&self, bytes: usize) -> Result<HostMemory, DeviceError> {
        let used = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let layout =
            HostMemory::layout(bytes).filter(|_| used.saturating_add(bytes) <= self.budget);
        let Some(layout) = layout else {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(DeviceError::Full {
                wanted: bytes,
                used,
                budget: self.budget,
            });
        };
        self.peak_bytes.fetch_max(used + bytes, Ordering::Relaxed);
        self.tally().record_allocation(bytes);
        if self.kernels.is_none() {
            let base = std::ptr::without_provenance_mut(
                self.tally().reserve_addresses(layout.pad_to_align().size()),
            );
            return Ok(HostMemory {
                base,
                is_backed: false,
                bytes,
                used_bytes: self.used_bytes.clone(),
                machine: None,
            });
        }
        // SAFETY: the layout is not empty.
        let base = unsafe { alloc(layout) };
        if base.is_null() {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(DeviceError::Full {
                wanted: bytes,
                used,
                budget: self.budget,
            });
        }
        // SAFETY: freshly allocated with this size.
        unsafe { base.write_bytes(POISON_BYTE, layout.size()) };
        let machine = self.machine.as_ref().map(|(machine, number)| {
            machine.record_allocation((base as usize + GUARD_BYTES) as u64, bytes, *number);
            machine.clone()
        });
        Ok(HostMemory {
            base,
            is_backed: true,
            bytes,
            used_bytes: self.used_bytes.clone(),
            machine,
        })
    }

    fn checks_accesses(&self) -> bool {
        self.kernels.is_some()
    }

    fn address(&self, memory: &HostMemory) -> u64 {
        memory.data() as u64
    }

    fn upload(&self, memory: &HostMemory, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        self.check_not_lost("upload")?;
        if offset
            .checked_add(bytes.len())
            .is_none_or(|end| end > memory.bytes)
        {
            return Err(operation_error(
                "upload",
                "the range exceeds the allocation",
            ));
        }
        self.tally().record_upload(bytes, memory.is_backed);
        if !memory.is_backed {
            return Ok(());
        }
        // Uploads also carry column addresses for kernels, so check them for foreign addresses too.
        self.reject_foreign_addresses(
            "upload",
            bytes
                .as_chunks()
                .0
                .iter()
                .take(QUEUED_BYTES / 8)
                .map(|&word| u64::from_le_bytes(word)),
        )?;
        // SAFETY: the range is inside the buffer. Source and target cannot overlap, because no
        // other reference into the buffer exists.
        unsafe {
            memory
                .data()
                .add(offset)
                .copy_from_nonoverlapping(bytes.as_ptr(), bytes.len())
        };
        Ok(())
    }

    fn download(
        &self,
        memory: &HostMemory,
        offset: usize,
        out: &mut [u8],
    ) -> Result<(), DeviceError> {
        self.check_not_lost("download")?;
        if offset
            .checked_add(out.len())
            .is_none_or(|end| end > memory.bytes)
        {
            return Err(operation_error(
                "download",
                "the range exceeds the allocation",
            ));
        }
        self.tally().record_download(out.len());
        if !memory.is_backed {
            out.fill(0);
            return Ok(());
        }
        // SAFETY: as in `upload`; every byte was initialised when the memory was allocated.
        unsafe {
            out.as_mut_ptr()
                .copy_from_nonoverlapping(memory.data().add(offset), out.len())
        };
        if memory.guards_intact() {
            Ok(())
        } else {
            Err(operation_error(
                "download",
                "a kernel wrote outside this buffer",
            ))
        }
    }

    fn reaches(&self, from: &Self) -> bool {
        let (Some((machine, number)), Some((other_machine, other))) =
            (&self.machine, &from.machine)
        else {
            return false;
        };
        Arc::ptr_eq(machine, other_machine) && number != other && machine.is_linked()
    }

    fn fetch_to(
        &self,
        (memory, to): (&HostMemory, usize),
        (other, from): (&Self, &HostMemory),
        offset: usize,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        self.check_not_lost("fetching")
            .and(other.check_not_lost("fetching"))?;
        if [(memory, to), (from, offset)]
            .iter()
            .any(|(memory, offset)| {
                offset
                    .checked_add(bytes)
                    .is_none_or(|end| end > memory.bytes)
            })
        {
            return Err(operation_error(
                "fetching",
                "the range exceeds an allocation",
            ));
        }
        if !self.reaches(other)
            || !self
                .machine
                .as_ref()
                .is_some_and(|(machine, _)| machine.try_copy())
        {
            return Ok(false);
        }
        other.tally().record_send(bytes);
        self.tally().counts.waits += 1;
        if memory.is_backed && from.is_backed {
            // SAFETY: both ranges are inside their buffers, which belong to different devices.
            unsafe {
                memory
                    .data()
                    .add(to)
                    .copy_from_nonoverlapping(from.data().add(offset), bytes)
            };
        }
        Ok(true)
    }

    fn compile(&self, text: &str) -> Result<Option<Kernels>, DeviceError> {
        self.check_not_lost("compilation")?;
        self.kernels
            .as_ref()
            .map(|_| Kernels::compile(&self.folder, text))
            .transpose()
    }

    unsafe fn launch(
        &self,
        module: Option<&Option<Kernels>>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        self.check_not_lost(kernel)?;
        self.tally().record_launch(kernel, shape, args);
        let Some(kernels) = module.map_or(self.kernels.as_deref(), Option::as_ref) else {
            return Ok(());
        };
        let run = *kernels.get(kernel)?;
        self.reject_foreign_addresses(
            kernel,
            args.iter().filter_map(|arg| {
                if let Arg::Address(address) = arg {
                    Some(*address)
                } else {
                    None
                }
            }),
        )?;
        self.launched_kernels
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(kernel);
        let tasks = shape.blocks.div_ceil(BLOCKS_PER_TASK);
        let faults = (0..tasks).into_par_iter().map(|task| {
            let mut pointers: Vec<*mut c_void> = args.iter().map(arg_pointer).collect();
            let from = task * BLOCKS_PER_TASK;
            let to = ((task + 1) * BLOCKS_PER_TASK).min(shape.blocks);
            // The seed's lowest bit reverses the order of blocks. The seed is 0 only if threads run
            // in their natural order.
            let seed = if self.thread_order == 0 {
                0
            } else {
                self.thread_order << 33 | u64::from(task) << 1 | self.thread_order & 1
            };
            // SAFETY: the wrapper was generated for this kernel. The caller guarantees valid
            // arguments, and they outlive the call.
            unsafe {
                run(
                    shape.blocks,
                    shape.threads,
                    shape.shared as usize,
                    pointers.as_mut_ptr(),
                    from,
                    to,
                    seed,
                )
            }
        });
        match faults.max().unwrap_or(0) {
            0 => Ok(()),
            1 => Err(operation_error(
                kernel,
                "not all threads reached a barrier or shuffle",
            )),
            2 => Err(operation_error(
                kernel,
                "the launch exceeds a block's thread or shared memory limit, or has a partial warp",
            )),
            _ => Err(operation_error(
                kernel,
                "a block wrote past the end of its shared memory",
            )),
        }
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.tally().counts.waits += 1;
        self.check_not_lost("waiting")
    }

    fn mark(&self) -> Result<Instant, DeviceError> {
        self.check_not_lost("recording a timing event")
            .map(|()| Instant::now())
    }

    fn seconds(&self, from: &Instant, to: &Instant) -> Result<f64, DeviceError> {
        self.check_not_lost("reading a timing event")
            .map(|()| to.duration_since(*from).as_secs_f64())
    }
}

/// Returns a pointer to an argument's value.
pub(crate) fn arg_pointer(arg: &Arg) -> *mut c_void {
    match arg {
        Arg::Address(v) | Arg::U64(v) => std::ptr::from_ref(v).cast_mut().cast(),
        Arg::U32(v) => std::ptr::from_ref(v).cast_mut().cast(),
        Arg::Ext(v) => v.as_ptr().cast_mut().cast(),
    }
}
