//! Hides the type of a [`Device`] behind trait objects, so that generation is compiled once, and
//! nodes and servers need no type parameter for it.

use super::kernels;
use crate::device::{
    Arg, Call, Collective, Device, DeviceError, Graph, LaunchShape, Location, Rank,
};
use crate::gpu::turns::Turns;
use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The calls that generation makes on a device.
pub(super) trait Driver: Any + Send + Sync {
    /// Compiles and loads the generation kernels, unless they are loaded.
    fn load_kernels(&self) -> Result<(), DeviceError>;

    fn allocate(&self, bytes: usize) -> Result<Box<dyn Allocation>, DeviceError>;

    /// Launches a generation kernel.
    ///
    /// # Safety
    /// As for [`Device::launch`].
    unsafe fn launch(
        &self,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError>;

    /// Captures calls of generation kernels, if the device has graphs.
    ///
    /// # Safety
    /// As for [`Device::capture`].
    unsafe fn capture(
        &self,
        calls: &[Call],
        rank: Option<&Rank>,
    ) -> Result<Option<Box<dyn Graph>>, DeviceError>;

    /// Runs calls of generation kernels with few waits, if the device can. Returns whether it has.
    ///
    /// # Safety
    /// As for [`Device::capture`].
    unsafe fn run_together(&self, calls: &[Call], rank: &Rank) -> Result<bool, DeviceError>;

    fn checks_accesses(&self) -> bool;
    fn synchronise(&self) -> Result<(), DeviceError>;
    fn turns(&self) -> Result<Option<Turns>, DeviceError>;

    /// Connects devices of this one's type.
    fn connect(&self, drivers: &[&dyn Driver]) -> Result<Box<dyn Collective>, DeviceError>;

    /// Returns the seconds that `work` takes by the device's clock, after the prover's queued work.
    fn time(&self, work: &dyn Fn() -> Result<(), DeviceError>) -> Result<f64, DeviceError>;
}

/// Device memory, which is freed on drop.
pub(super) trait Allocation: Any + Send + Sync {
    fn address(&self) -> u64;
    fn upload(&self, offset: usize, bytes: &[u8]) -> Result<(), DeviceError>;
    fn download(&self, offset: usize, out: &mut [u8]) -> Result<(), DeviceError>;
    fn read_words(
        &self,
        offset: usize,
        count: usize,
        receive: &mut dyn FnMut(&[i32]),
    ) -> Result<(), DeviceError>;
    /// Waits for generation's work on the allocation's device.
    fn synchronise(&self) -> Result<(), DeviceError>;
    /// Copies a range of another allocation to `offset`, unless only the host can do that. Returns
    /// whether it has.
    fn fetch(
        &self,
        offset: usize,
        from: &dyn Any,
        range: Range<usize>,
    ) -> Result<bool, DeviceError>;
}

/// A device with the generation kernels.
pub(super) struct DeviceDriver<D: Device> {
    module: OnceLock<D::Module>,
    /// The device's priority queue, or the device itself if it has none.
    queue: OnceLock<Arc<D>>,
    /// The handle that the prover uses too.
    device: Arc<D>,
}

impl<D: Device> DeviceDriver<D> {
    pub(crate) fn new(device: Arc<D>) -> Self {
        Self {
            module: OnceLock::new(),
            queue: OnceLock::new(),
            device,
        }
    }

    fn queue(&self) -> Result<&Arc<D>, DeviceError> {
        if let Some(queue) = self.queue.get() {
            return Ok(queue);
        }
        let queue = self.device.priority_queue()?;
        Ok(self
            .queue
            .get_or_init(|| queue.map_or_else(|| self.device.clone(), Arc::new)))
    }

    fn module(&self) -> Result<&D::Module, DeviceError> {
        if let Some(module) = self.module.get() {
            return Ok(module);
        }
        let module = self.queue()?.compile(kernels::text())?;
        Ok(self.module.get_or_init(|| module))
    }
}

impl<D: Device> Driver for DeviceDriver<D> {
    fn load_kernels(&self) -> Result<(), DeviceError> {
        self.module().map(drop)
    }

    fn allocate(&self, bytes: usize) -> Result<Box<dyn Allocation>, DeviceError> {
        let device = self.queue()?.clone();
        Ok(Box::new(DeviceAllocation {
            memory: device.allocate(bytes)?,
            device,
        }))
    }

    unsafe fn launch(
        &self,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        let module = self.module()?;
        // SAFETY: the caller gives the same guarantees.
        unsafe { self.queue()?.launch(Some(module), kernel, shape, args) }
    }

    unsafe fn capture(
        &self,
        calls: &[Call],
        rank: Option<&Rank>,
    ) -> Result<Option<Box<dyn Graph>>, DeviceError> {
        // SAFETY: the caller gives the same guarantees.
        unsafe { self.queue()?.capture(self.module()?, calls, rank) }
    }

    unsafe fn run_together(&self, calls: &[Call], rank: &Rank) -> Result<bool, DeviceError> {
        // SAFETY: the caller gives the same guarantees.
        unsafe { self.queue()?.run_together(self.module()?, calls, rank) }
    }

    fn checks_accesses(&self) -> bool {
        self.device.checks_accesses()
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.queue()?.synchronise()
    }

    fn turns(&self) -> Result<Option<Turns>, DeviceError> {
        Ok(self.queue()?.turns())
    }

    fn connect(&self, drivers: &[&dyn Driver]) -> Result<Box<dyn Collective>, DeviceError> {
        let mut queues = Vec::new();
        for &driver in drivers {
            let driver = (driver as &dyn Any).downcast_ref::<Self>();
            let foreign = || DeviceError::Link("the devices are of different kinds".to_owned());
            queues.push(&**driver.ok_or_else(foreign)?.queue()?);
        }
        D::connect(&queues)
    }

    fn time(&self, work: &dyn Fn() -> Result<(), DeviceError>) -> Result<f64, DeviceError> {
        let queue = self.queue()?;
        self.device.synchronise()?;
        let start = queue.mark()?;
        work()?;
        queue.seconds(&start, &queue.mark()?)
    }
}

pub(super) struct DeviceAllocation<D: Device> {
    memory: D::Memory,
    device: Arc<D>,
}

impl<D: Device> DeviceAllocation<D> {
    /// Copies a range with [`Device::copy_from`].
    pub(crate) fn copy_to(
        &self,
        range: Range<usize>,
        to: &Location<'_, D>,
    ) -> Result<bool, DeviceError> {
        let from = Location::new(&*self.device, &self.memory, range.start);
        to.device.copy_from(to.memory, to.offset, from, range.len())
    }
}

impl<D: Device> Allocation for DeviceAllocation<D> {
    fn address(&self) -> u64 {
        self.device.address(&self.memory)
    }

    fn upload(&self, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        self.device.upload(&self.memory, offset, bytes)
    }

    fn download(&self, offset: usize, out: &mut [u8]) -> Result<(), DeviceError> {
        self.device.download(&self.memory, offset, out)
    }

    fn read_words(
        &self,
        offset: usize,
        count: usize,
        receive: &mut dyn FnMut(&[i32]),
    ) -> Result<(), DeviceError> {
        self.device.read_words(&self.memory, offset, count, receive)
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.device.synchronise()
    }

    fn fetch(
        &self,
        offset: usize,
        from: &dyn Any,
        range: Range<usize>,
    ) -> Result<bool, DeviceError> {
        let to = Location::new(&*self.device, &self.memory, offset);
        from.downcast_ref::<Self>()
            .map_or(Ok(false), |from| from.copy_to(range, &to))
    }
}
