//! Emulates a GPU on the CPU, for tests. NVRTC compiles the kernels to PTX, as it does for a GPU,
//! and `obelysk-ptx` interprets it.
//!
//! A launch fails if a kernel accesses memory that is out of bounds, misaligned, freed or another
//! device's, reads unwritten memory, races, or diverges at a barrier. The emulator checks
//! correctness, not speed, but it counts the operations that a real GPU would receive.

mod build;
mod calls;
mod machine;
mod sums;
mod tally;

pub use build::{Kernels, launch_of};
pub use calls::{Counts, DriverCalls};
use machine::Machine;
use obelysk_cuda::device::{
    Arg, Collective, Device, DeviceError, DeviceInfo, LaunchShape, LinkSpeed, Location,
};
use obelysk_cuda::gpu::compile::MIN_ARCHITECTURE;
use obelysk_cuda::source;
use obelysk_ptx::Fault;
use obelysk_shard::kernels::InFlight;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use sums::HostSums;
use tally::Tally;

/// The architecture that is emulated unless another is chosen: that of an H100.
const DEFAULT_ARCHITECTURE: u32 = 90;
/// The alignment of a GPU's allocations.
const ALLOCATION_ALIGNMENT: usize = 256;
/// Number of threads in a warp.
const WARP_SIZE: u32 = 32;
/// The speed that a link reports unless another is chosen: about that of an H100's NVLink.
const DEFAULT_LINK_SPEED: LinkSpeed = LinkSpeed::new(10e-6, 200e9);

/// A GPU emulated on the CPU.
pub struct Host {
    /// Cache folder for compiled kernels.
    folder: PathBuf,
    /// `None` on a count-only device.
    kernels: Option<Arc<Kernels>>,
    /// The architecture that kernels are compiled for.
    architecture: u32,
    /// Seed of the order in which warps run; 0 selects their natural order.
    thread_order: u64,
    budget: usize,
    used_bytes: Arc<AtomicUsize>,
    peak_bytes: AtomicUsize,
    peak_threads: AtomicUsize,
    /// Whether every call fails, as on a GPU that has been lost.
    is_lost: bool,
    tally: Arc<Mutex<Tally>>,
    launched_kernels: Mutex<BTreeSet<&'static str>>,
    machine: Arc<Machine>,
    /// This device's number in its machine.
    number: usize,
    link_speed: LinkSpeed,
}

impl Host {
    /// Creates an emulated device, compiling the kernels into `folder` unless they are cached
    /// there. `order` seeds the order in which blocks and warps run; 0 selects their natural order.
    ///
    /// # Errors
    /// [`DeviceError::NoCompiler`] if NVRTC is missing, [`DeviceError::Compile`] if it fails, or
    /// [`DeviceError::Failed`] if its output cannot be stored or interpreted.
    pub fn new(folder: &Path, order: u64) -> Result<Self, DeviceError> {
        Self::from_source(folder, source::text(), order)
    }

    /// Like [`Self::new`], with custom kernel source.
    ///
    /// # Errors
    /// Same as [`Self::new`].
    pub fn from_source(folder: &Path, text: &str, order: u64) -> Result<Self, DeviceError> {
        Self::for_architecture(folder, text, DEFAULT_ARCHITECTURE, order)
    }

    /// Like [`Self::new`], for the oldest supported GPUs, which have no int8 tensor cores.
    ///
    /// # Errors
    /// Same as [`Self::new`].
    pub fn oldest(folder: &Path, order: u64) -> Result<Self, DeviceError> {
        Self::for_architecture(folder, source::text(), MIN_ARCHITECTURE, order)
    }

    /// Like [`Self::new`], for the newest architecture that NVRTC supports.
    ///
    /// # Errors
    /// Same as [`Self::new`].
    pub fn newest(folder: &Path, order: u64) -> Result<Self, DeviceError> {
        Self::for_architecture(folder, source::text(), u32::MAX, order)
    }

    fn for_architecture(
        folder: &Path,
        text: &str,
        architecture: u32,
        order: u64,
    ) -> Result<Self, DeviceError> {
        let kernels = Some(Arc::new(Kernels::compile(folder, text, architecture)?));
        Ok(Self {
            architecture,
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
            architecture: DEFAULT_ARCHITECTURE,
            thread_order: 0,
            budget: usize::MAX,
            used_bytes: Arc::default(),
            peak_bytes: AtomicUsize::new(0),
            peak_threads: AtomicUsize::new(1),
            is_lost: false,
            tally: Arc::default(),
            launched_kernels: Mutex::default(),
            machine: Arc::new(Machine::new(0)),
            number: 0,
            link_speed: DEFAULT_LINK_SPEED,
        }
    }

    /// Returns an unused device with the same kernels and settings.
    fn fresh_device(&self) -> Self {
        let folder = self.folder.clone();
        let kernels = self.kernels.clone();
        Self {
            folder,
            kernels,
            architecture: self.architecture,
            thread_order: self.thread_order,
            budget: self.budget,
            link_speed: self.link_speed,
            ..Self::counting()
        }
    }

    /// Returns the path of the file that contains the kernels' PTX.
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
        lock(&self.tally)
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

    /// Returns a fresh device whose [linked devices](Self::linked_devices) report this speed.
    #[must_use]
    pub fn with_link_speed(&self, link_speed: LinkSpeed) -> Self {
        Self {
            link_speed,
            ..self.fresh_device()
        }
    }

    /// Returns `count` fresh devices in one emulated machine. Their link, which stands for NCCL,
    /// fails permanently at copy or all-reduce number `failing_copy`; with 0 there is no link.
    #[must_use]
    pub fn linked_devices(&self, count: usize, failing_copy: usize) -> Vec<Self> {
        let machine = Arc::new(Machine::new(failing_copy));
        (0..count)
            .map(|number| Self {
                machine: machine.clone(),
                number,
                ..self.fresh_device()
            })
            .collect()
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

    /// Returns the most tasks that a GPU would have had in flight. This device runs them in order.
    #[must_use]
    pub fn peak_threads(&self) -> usize {
        self.peak_threads.load(Ordering::Relaxed)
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

/// An allocation of the emulated device.
pub struct HostMemory {
    address: u64,
    bytes: usize,
    used_bytes: Arc<AtomicUsize>,
    /// The machine that stores the contents. A count-only device hands out addresses without
    /// memory.
    machine: Option<Arc<Machine>>,
}

impl HostMemory {
    /// Returns the address of a range that must be inside the allocation.
    fn locate(&self, operation: &str, offset: usize, bytes: usize) -> Result<u64, DeviceError> {
        match offset.checked_add(bytes) {
            Some(end) if end <= self.bytes => Ok(self.address + offset as u64),
            _ => Err(operation_error(
                operation,
                "the range exceeds the allocation",
            )),
        }
    }
}

impl Drop for HostMemory {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if let Some(machine) = &self.machine {
            // This value is the allocation's only owner, so freeing it cannot fail.
            let _ = machine.memory().free(self.address);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn fault_in(operation: &str) -> impl Fn(Fault) -> DeviceError {
    move |fault| operation_error(operation, &fault.to_string())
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
            // Architecture 0 stands for a host that has all instructions.
            architecture: if self.architecture < DEFAULT_ARCHITECTURE {
                self.architecture
            } else {
                0
            },
            memory: self.budget,
            budget: self.budget,
        }
    }

    fn used(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn allocate(&self, bytes: usize) -> Result<HostMemory, DeviceError> {
        let used = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let machine = self.kernels.as_ref().map(|_| self.machine.clone());
        let address = match &machine {
            _ if used.saturating_add(bytes) > self.budget => None,
            Some(machine) => machine.memory().allocate(self.number, bytes).ok(),
            None => {
                let reserved = bytes.max(1).checked_next_multiple_of(ALLOCATION_ALIGNMENT);
                reserved.map(|bytes| {
                    (ALLOCATION_ALIGNMENT + self.tally().reserve_addresses(bytes)) as u64
                })
            }
        };
        let Some(address) = address else {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(DeviceError::Full {
                wanted: bytes,
                used,
                budget: self.budget,
            });
        };
        self.peak_bytes.fetch_max(used + bytes, Ordering::Relaxed);
        self.tally().record_allocation(bytes);
        Ok(HostMemory {
            address,
            bytes,
            used_bytes: self.used_bytes.clone(),
            machine,
        })
    }

    fn checks_accesses(&self) -> bool {
        self.kernels.is_some()
    }

    fn address(&self, memory: &HostMemory) -> u64 {
        memory.address
    }

    fn upload(&self, memory: &HostMemory, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        self.check_not_lost("upload")?;
        let address = memory.locate("upload", offset, bytes.len())?;
        self.tally().record_upload(bytes, memory.machine.is_some());
        match &memory.machine {
            Some(machine) => machine
                .memory()
                .write(address, bytes)
                .map_err(fault_in("upload")),
            None => Ok(()),
        }
    }

    fn download(
        &self,
        memory: &HostMemory,
        offset: usize,
        out: &mut [u8],
    ) -> Result<(), DeviceError> {
        self.check_not_lost("download")?;
        let address = memory.locate("download", offset, out.len())?;
        self.tally().record_download(out.len());
        let Some(machine) = &memory.machine else {
            out.fill(0);
            return Ok(());
        };
        machine
            .memory()
            .read(address, out)
            .map_err(fault_in("download"))
    }

    fn reaches(&self, from: &Self) -> bool {
        Arc::ptr_eq(&self.machine, &from.machine)
            && self.number != from.number
            && self.machine.is_linked()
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
        let target = memory.locate("fetching", to, bytes)?;
        let source = from.locate("fetching", offset, bytes)?;
        if !self.reaches(other) || !self.machine.try_copy() {
            return Ok(false);
        }
        other.tally().record_send(bytes);
        self.tally().counts.waits += 1;
        if self.kernels.is_some() {
            self.machine
                .memory()
                .copy(target, source, bytes)
                .map_err(fault_in("fetching"))?;
        }
        Ok(true)
    }

    fn copy_from(
        &self,
        memory: &HostMemory,
        offset: usize,
        from: Location<'_, Self>,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        let other = from.device;
        self.check_not_lost("copying")
            .and(other.check_not_lost("copying"))?;
        let target = memory.locate("copying", offset, bytes)?;
        let source = from.memory.locate("copying", from.offset, bytes)?;
        if !std::ptr::eq(self, other) {
            other.tally().record_send(bytes);
        }
        self.tally().counts.waits += 1;
        let copied = match (&memory.machine, &from.memory.machine) {
            (Some(own), Some(theirs)) if Arc::ptr_eq(own, theirs) => {
                own.memory().copy(target, source, bytes)
            }
            (Some(own), Some(theirs)) => {
                let mut contents = vec![0; bytes];
                let read = theirs.memory().read(source, &mut contents);
                read.and_then(|()| own.memory().write(target, &contents))
            }
            _ => Ok(()),
        };
        copied.map(|()| true).map_err(fault_in("copying"))
    }

    fn run_in_flight(&self, tasks: InFlight<'_>) {
        self.peak_threads
            .fetch_max(tasks.threads, Ordering::Relaxed);
        tasks.run_in_order();
    }

    fn connect(devices: &[&Self]) -> Result<Box<dyn Collective>, DeviceError> {
        Ok(Box::new(HostSums::connect(devices)?))
    }

    fn compile(&self, text: &str) -> Result<Option<Kernels>, DeviceError> {
        self.check_not_lost("compilation")?;
        self.kernels
            .as_ref()
            .map(|_| Kernels::compile(&self.folder, text, self.architecture))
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
        self.tally().record_launch(kernel, args);
        let Some(kernels) = module.map_or(self.kernels.as_deref(), Option::as_ref) else {
            return Ok(());
        };
        if !shape.threads.is_multiple_of(WARP_SIZE) {
            return Err(operation_error(kernel, "the launch has a partial warp"));
        }
        self.launched_kernels
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(kernel);
        let launch = launch_of(shape)
            .on_device(self.number)
            .with_order(self.thread_order);
        kernels
            .run(&mut self.machine.memory(), kernel, &launch, args)
            .map(|_| ())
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
